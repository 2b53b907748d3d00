"""Small snapshot archives as bytes."""

from collections.abc import AsyncIterator

from msgspec.structs import replace

from discovery.model.requests import QueryMeta
from discovery.wire import archive


def pack(meta: archive.ArchiveMeta, state: bytes) -> bytes:
    return b"".join(archive.pack(replace(meta, size=len(state)), [state]))


async def iterate(data: bytes, chunk_size: int = 1 << 18) -> AsyncIterator[bytes]:
    for start in range(0, len(data), chunk_size):
        yield data[start : start + chunk_size]


class MemorySink:
    """Destination of an archive that collects it."""

    def __init__(self) -> None:
        self.meta = QueryMeta()
        self.data = b""

    async def start(self, meta: QueryMeta) -> None:
        self.meta = meta

    async def write(self, chunk: bytes) -> None:
        self.data += chunk
