"""Subscription to the agent's event stream, in a thread of its own."""

import logging
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from discovery.api_client.client import Client, RequestError
from discovery.telemetry.logs import fields

from ..errors import SqlError
from .reading import decode
from .records import Change

_log = logging.getLogger(__name__)

_SILENCE_SECONDS: Final = 45.0
"""Time without data after which the connection counts as broken. The agent sends a comment every 15 s."""
_RETRY_PAUSE_SECONDS: Final = 1.0


class Batch(NamedTuple):
    """Events of one response of the servers. `is_reset`: earlier changes were missed.

    `excluded` has the prefixes of the keys that the stream leaves out from now on. None: they are as before.
    """

    last_index: int
    changes: list[Change]
    is_reset: bool
    excluded: list[str] | None = None


class ChangeStream:
    """Stream that passes each change after its creation to `deliver`, and reconnects until it is stopped.

    If `deliver` raises `RequestError` or `SqlError`, it gets these changes again.
    """

    def __init__(self, client: Client, kinds: Sequence[str], deliver: Callable[[Batch], None], prefix: str = "") -> None:
        """Open the stream, which has only the keys under `prefix`. Raises `RequestError`."""
        self._client = client._replace(timeout_seconds=_SILENCE_SECONDS)
        self._filters = {"kind": kinds, "prefix": prefix or None}
        self._deliver: Callable[[Batch], None] | None = deliver
        self._index = 0
        batches = self._read()
        ready = next(batches)
        if ready is None:
            raise RequestError("the event stream did not start")
        self._index = ready.last_index
        self.excluded = ready.excluded or []
        """Prefixes of the keys that are left out, because ranges serve them. It is updated before a batch is delivered."""
        self._contact_time = time.monotonic()
        self.is_connected = True
        threading.Thread(target=self._run, args=(batches,), name="sql-stream", daemon=True).start()

    @property
    def age_seconds(self) -> float:
        """Time since the last response of the servers, or 0 while they respond."""
        return 0.0 if self.is_connected else time.monotonic() - self._contact_time

    def stop(self) -> None:
        """Release the receiver. The thread ends with the next message."""
        self._deliver = None

    def _run(self, batches: Generator[Batch | None]) -> None:
        while self._deliver is not None:
            try:
                with closing(batches):
                    for batch in batches:
                        if not self._pass_on(batch):
                            return
            except (RequestError, SqlError, MemoryError) as error:
                _log.debug("event stream failed, will retry", extra=fields(error=error, retry_seconds=_RETRY_PAUSE_SECONDS))
            finally:
                self.is_connected = False
            time.sleep(_RETRY_PAUSE_SECONDS)
            batches = self._read()

    def _pass_on(self, batch: Batch | None) -> bool:
        """Deliver a batch, and return whether to continue."""
        if (deliver := self._deliver) is None:
            return False
        if batch is not None:
            self.excluded = self.excluded if batch.excluded is None else batch.excluded
            deliver(batch)
            self._index = batch.last_index or self._index
            self._contact_time = time.monotonic()
        self.is_connected = batch is not None
        return True

    def _read(self) -> Generator[Batch | None]:
        """Connect, and yield what `parse_batches` yields. Raises `RequestError`, also at the end of the stream."""
        with self._client.stream("/v1/events/stream", {**self._filters, "index": self._index or None}) as lines:
            try:
                yield from parse_batches(lines)
            except OSError as error:
                raise RequestError(f"the event stream failed: {error}") from None
        raise RequestError("the event stream ended")


def parse_batches(lines: Iterable[bytes]) -> Iterator[Batch | None]:
    """Yield each complete batch, and None for each report that no server responds. Raises `RequestError`."""
    name = b""
    index = 0
    is_reset = False
    changes: list[Change] = []
    excluded: list[str] | None = None
    for line in lines:
        field, _, value = line.rstrip(b"\n").partition(b": ")
        if field == b"event":
            name = value
        elif field == b"data":
            change = decode(value, Change)
            index = change.index
            if name == b"ready":
                yield Batch(index, [], is_reset=False, excluded=change.excluded_prefixes)
            elif name == b"reset":
                is_reset = True
                excluded = change.excluded_prefixes or []
            else:
                changes.append(change)
        elif field == b":":
            yield Batch(index, changes, is_reset, excluded)
            changes = []
            is_reset = False
            excluded = None
        elif value and not field:
            yield None
