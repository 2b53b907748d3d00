"""Record of the last use of each token on one server, so that operators can delete unused ones.

The server records the tokens that it checks, and those whose permissions client agents request or watch. A file keeps the record
during a restart.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

from discovery.model.acl import TokenUse
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from discovery.storage.files import atomic_write
from discovery.tasks import DATA_THREADS, runtime
from discovery.telemetry import fields

_SAVE_SECONDS: Final = 3600.0
"""Time between two saves. After a crash, the uses since the last one are missing."""
_decoder: Final = msgspec.json.Decoder(TokenUse)


class TokenUseLog:
    """Times at which tokens were last used. The record is stored in `file`, if that is given.

    `now` is the time at which the server starts, in seconds since 1970.
    """

    def __init__(self, now: float, file: Path | None = None, log: logging.Logger | None = None) -> None:
        self.last_uses: dict[str, float] = {}
        """Time of each token's last use in seconds since 1970, by accessor. The resolver updates it for each request."""
        self._watches: Counter[str] = Counter()
        self._since = now
        self._file = file
        self._log = log or logging.getLogger(__name__)
        self._load()

    def report(self) -> TokenUse:
        return TokenUse(self._since, self.last_uses | dict.fromkeys(self._watches, runtime.time()))

    @contextmanager
    def record_watch(self, accessor: str) -> Iterator[None]:
        """Count a token as in use for a `with` block, in which a client agent checks requests with it and does not say so."""
        self._watches[accessor] += 1
        try:
            yield
        finally:
            self.last_uses[accessor] = runtime.time()
            self._watches[accessor] -= 1
            if not self._watches[accessor]:
                del self._watches[accessor]

    def _load(self) -> None:
        """Add the uses from before the restart."""
        if self._file is None or not self._file.exists():
            return
        try:
            stored = _decoder.decode(self._file.read_bytes())
        except (OSError, msgspec.DecodeError) as error:
            self._log.warning(
                "the last uses of tokens before this start are unknown, because their file cannot be read",
                extra=fields(file=self._file, error=error),
            )
            return
        self._since = stored.recorded_since
        self.last_uses = stored.last_uses or {}

    async def save_regularly(self, reader: StoreReader) -> None:
        """Save the record every hour, and drop deleted tokens from it."""
        while True:
            await asyncio.sleep(_SAVE_SECONDS)
            await reader.read(self._drop_deleted)
            await self.save()

    def _drop_deleted(self, store: StateStore) -> None:
        self.last_uses = {accessor: time for accessor, time in self.last_uses.items() if accessor in store.acl.tokens.rows}

    async def save(self) -> None:
        if self._file is None:
            return
        try:
            await DATA_THREADS.run(atomic_write, self._file, msgspec.json.encode(self.report()))
        except OSError as error:
            self._log.warning(
                "the last uses of tokens are not saved, and will be unknown after a restart",
                extra=fields(file=self._file, error=error),
            )
