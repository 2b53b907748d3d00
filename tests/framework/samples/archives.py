"""Small snapshot archives as bytes."""

import io
import tarfile
from collections.abc import AsyncIterator
from typing import Any

from msgspec.structs import replace

from discovery.model.rpc.requests import QueryMeta
from discovery.wire import archive
from discovery.wire.archive import ArchiveMeta

META = ArchiveMeta(
    version=1, id="2-354-1795444020186", index=354, term=2, peers=None, configuration={}, configuration_index=1, size=5
)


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


class ZeroMember(io.RawIOBase):
    """Content of a member that consists of zeros, without the memory for them."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        buffer[:] = bytes(len(buffer))
        return len(buffer)


def make_archive(*members: tuple[tarfile.TarInfo, int]) -> bytes:
    """Return an archive with members of zeros, given with their sizes."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=1) as target:
        for member, size in members:
            member.size = size
            target.addfile(member, io.BufferedReader(ZeroMember()))
    return buffer.getvalue()


def member(name: str, kind: bytes = tarfile.REGTYPE) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type = kind
    return info
