"""Reception of snapshot archives: stores an archive in a temporary file and verifies it, before it is used or forwarded."""

import asyncio
import tempfile
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from typing import BinaryIO, Final, cast

from discovery.model.errors import RequestFailed

_MEMORY_BYTES: Final = 1 << 20
"""Size up to which an archive is held in memory."""
_MAX_CONCURRENT: Final = 4


class ArchiveReceiver:
    """Receives archives from the clients of this agent, only a few at a time, because they need disk space."""

    def __init__(self) -> None:
        self._receiving = 0

    @asynccontextmanager
    async def receive(self, chunks: AsyncIterable[bytes]) -> AsyncIterator[BinaryIO]:
        """Yield a file with a complete and verified archive. It is deleted afterwards. Raises `RequestFailed`."""
        if self._receiving >= _MAX_CONCURRENT:
            raise RequestFailed(f"{_MAX_CONCURRENT} other snapshots are being restored, try again later")
        self._receiving += 1
        try:
            with tempfile.SpooledTemporaryFile(_MEMORY_BYTES) as spooled:
                file = cast(BinaryIO, spooled)
                await _store(chunks, file)
                file.seek(0)
                from discovery.wire import archive

                await asyncio.to_thread(archive.verify, file)
                yield file
        finally:
            self._receiving -= 1


async def _store(chunks: AsyncIterable[bytes], file: BinaryIO) -> None:
    async for chunk in chunks:
        try:
            await asyncio.to_thread(file.write, chunk)
        except OSError as error:
            directory = tempfile.gettempdir()
            raise RequestFailed(f"cannot store the snapshot archive in {directory}: {error.strerror}") from None
