"""Reception of snapshot archives: the leader stores an archive in a temporary file and verifies it, before it is used."""

import asyncio
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import BinaryIO, Final, ParamSpec, TypeVar

from discovery.model.errors import RequestFailed
from discovery.storage.archive_file import ArchiveFile, require_space
from discovery.wire import archive

P = ParamSpec("P")
T = TypeVar("T")

_MAX_CONCURRENT: Final = 4


class ArchiveReceiver:
    """Receives archives into `directory`, only a few at a time, because they need disk space."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._receiving = 0

    @asynccontextmanager
    async def receive(self, chunks: AsyncIterable[bytes]) -> AsyncIterator[BinaryIO]:
        """Yield a file with a complete and verified archive. It is deleted afterwards. Raises `RequestFailed`."""
        if self._receiving >= _MAX_CONCURRENT:
            raise RequestFailed(f"{_MAX_CONCURRENT} other snapshots are being restored, try again later")
        self._receiving += 1
        try:
            writer, file = await self._run(self._create_file)
            try:
                async for chunk in chunks:
                    await self._run(writer.write, chunk)
                await self._run(writer.finish)
                meta = await self._run(archive.verify, file)
                # The state is written to the log, on the same disk.
                await self._run(require_space, self._directory, meta.size)
                yield file
            finally:
                # The file system needs time to free gigabytes.
                await asyncio.shield(asyncio.to_thread(_close, writer, file))
        finally:
            self._receiving -= 1

    def _create_file(self) -> tuple[ArchiveFile, BinaryIO]:
        """Return both ends of a file without a name, so that not even a crash leaves it behind."""
        writer = ArchiveFile(self._directory / f"restore-{uuid.uuid4()}.tmp")
        try:
            return writer, writer.path.open("rb")
        finally:
            writer.path.unlink()

    async def _run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run an operation on the file in a thread. Raises `RequestFailed`."""
        try:
            return await asyncio.to_thread(function, *args, **kwargs)
        except OSError as error:
            raise RequestFailed(f"cannot store the snapshot in {self._directory}: {error.strerror}") from None


def _close(writer: ArchiveFile, file: BinaryIO) -> None:
    writer.discard()
    file.close()
