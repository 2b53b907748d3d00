"""Snapshot archives for operators: a gzip-compressed tar file with `meta.json`, `state.bin` and `SHA256SUMS`, in this order.

Consul's archives have the same structure, so that tools can verify and store both. Only the format of `state.bin` is different.

An archive may come from any client, and a small one can expand to gigabytes. It is therefore read in chunks, and everything that
an archive of a server does not contain is refused: other members, special types of members, and larger ones.
"""

import gzip
import hashlib
import io
import tarfile
import zlib
from collections.abc import Iterator
from typing import BinaryIO, Final, NoReturn

import msgspec

from discovery.model.errors import NEWER_FORMAT_ADVICE, NewerFormat, RequestFailed

_META, _STATE, _CHECKSUMS = "meta.json", "state.bin", "SHA256SUMS"
_MEMBERS: Final = (_META, _STATE, _CHECKSUMS)
_SIZE_LIMITS: Final = {_META: 1 << 20, _STATE: 4 << 30, _CHECKSUMS: 4096}
"""Limits for the members in bytes."""
_CONSUL_HEADER: Final = b"\x81\xa9LastIndex"
VERSION: Final = 1
_CHUNK_BYTES: Final = 256 * 1024
_MAX_PADDING_BYTES: Final = 64 * 1024
"""Limit for the empty blocks at the end. Tools write up to 10 KiB."""


class ArchiveMeta(msgspec.Struct, frozen=True, rename="pascal"):
    """Metadata that `snapshot inspect` prints. `id` is "term-index-milliseconds", and `size` the size of `state.bin` in bytes."""

    version: int
    id: str = msgspec.field(name="ID")
    index: int
    term: int
    peers: str | None
    configuration: dict[str, object]
    configuration_index: int
    size: int


def pack(meta: ArchiveMeta, state: bytes) -> bytes:
    """Return an archive of `state`."""
    document = msgspec.json.encode(meta)
    checksums = "".join(
        f"{hashlib.sha256(data).hexdigest()}  {name}\n" for name, data in (("meta.json", document), ("state.bin", state))
    )
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for name, data in zip(_MEMBERS, (document, state, checksums.encode()), strict=True):
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(data), 0o600
            archive.addfile(member, io.BytesIO(data))
        end = archive.offset + 2 * tarfile.BLOCKSIZE
    # Consul refuses archives with padding after the two empty blocks at the end.
    return gzip.compress(buffer.getbuffer()[:end], compresslevel=6, mtime=0)


def verify(file: BinaryIO) -> ArchiveMeta:
    """Read a whole archive, check its structure and its checksums, and return the metadata. Raises `RequestFailed`."""
    digests = {name: hashlib.sha256() for name in _MEMBERS}
    small_members = {_META: bytearray(), _CHECKSUMS: bytearray()}
    found: set[str] = set()
    for name, chunk in _read_members(file):
        found.add(name)
        digests[name].update(chunk)
        if name in small_members:
            small_members[name] += chunk
    missing = [name for name in _MEMBERS if name not in found]
    if missing:
        raise RequestFailed(f"failed to read snapshot file: failed checking integrity of snapshot: {missing[0]} is missing")
    expected = _parse_checksums(bytes(small_members[_CHECKSUMS]))
    for name in (_META, _STATE):
        if expected.get(name) != digests[name].hexdigest():
            raise RequestFailed(f'failed checking integrity of snapshot: hash check failed for "{name}"')
    try:
        meta = msgspec.json.decode(small_members[_META], type=ArchiveMeta)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise RequestFailed(f"failed to decode snapshot metadata: {error}") from None
    if meta.version > VERSION:
        raise NewerFormat(f"the snapshot archive has version {meta.version}, expected {VERSION}; {NEWER_FORMAT_ADVICE}")
    return meta


def read_state(file: BinaryIO) -> Iterator[bytes]:
    """Yield the state of a verified archive in chunks. Only the last one has less than 256 KiB."""
    return (chunk for name, chunk in _read_members(file) if name == _STATE and chunk)


def is_from_consul(file: BinaryIO) -> bool:
    """Return whether Consul wrote the state of an archive, and rewind the file. Raises `RequestFailed`."""
    file.seek(0)
    start = next(read_state(file), b"")
    file.seek(0)
    return start.startswith(_CONSUL_HEADER)


def _parse_checksums(text: bytes) -> dict[str, str]:
    """Return the checksums of the members by name."""
    lines = (line.partition("  ") for line in text.decode(errors="replace").splitlines())
    return {name: checksum for checksum, _, name in lines}


def _read_members(file: BinaryIO) -> Iterator[tuple[str, bytes]]:
    """Yield the names and the content of all members, in chunks. The first chunk of each member is empty."""
    reader = _GzipReader(file)
    found: set[str] = set()
    while any(block := reader.read(tarfile.BLOCKSIZE)):
        name, size = _read_member_header(block)
        if name in found:
            _refuse(f"it contains {name} twice")
        found.add(name)
        yield name, b""
        remaining = size
        while remaining:
            chunk = reader.read(min(remaining, _CHUNK_BYTES))
            remaining -= len(chunk)
            yield name, chunk
        reader.read(-size % tarfile.BLOCKSIZE)
    reader.finish()


def _read_member_header(block: bytes) -> tuple[str, int]:
    """Return the name and the size of a member."""
    try:
        member = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
    except tarfile.HeaderError as error:
        _refuse(f"invalid tar header: {error}")
    if member.type not in (tarfile.REGTYPE, tarfile.AREGTYPE):
        _refuse(f"it contains an unexpected member of type {member.type!r}")
    if member.name not in _MEMBERS:
        _refuse(f'unexpected file "{member.name[:100]}" in snapshot')
    if not 0 <= member.size <= _SIZE_LIMITS[member.name]:
        _refuse(f"{member.name} has {member.size} bytes, the limit is {_SIZE_LIMITS[member.name]}")
    return member.name, member.size


class _GzipReader:
    """Reader of a gzip stream. It decompresses no more than the caller needs."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        start = file.read(_CHUNK_BYTES)
        if not start.startswith(b"\x1f\x8b\x08"):
            reason = "EOF" if not start else "unexpected EOF" if len(start) < 10 else "gzip: invalid header"
            raise RequestFailed(f"failed to decompress snapshot: {reason}")
        self._compressed = start

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes. Raises `RequestFailed` if the stream ends before."""
        chunks: list[bytes] = []
        while size:
            chunk = self._decompress(size)
            if not chunk:
                _refuse("unexpected EOF")
            chunks.append(chunk)
            size -= len(chunk)
        return b"".join(chunks)

    def finish(self) -> None:
        """Check that only padding follows, and that the stream is complete, which includes its own checksum."""
        padding = 0
        while chunk := self._decompress(_CHUNK_BYTES):
            padding += len(chunk)
            if any(chunk) or padding > _MAX_PADDING_BYTES:
                _refuse("there is data after the end of the archive")
        if not self._decompressor.eof:
            _refuse("unexpected EOF")

    def _decompress(self, size: int) -> bytes:
        """Return between 1 and `size` bytes. Empty at the end of the stream or of the file."""
        while not self._decompressor.eof:
            compressed = self._compressed or self._file.read(_CHUNK_BYTES)
            try:
                data = self._decompressor.decompress(compressed, size)
            except zlib.error as error:
                _refuse(str(error))
            self._compressed = self._decompressor.unconsumed_tail
            if data or not compressed:
                return data
        return b""


def _refuse(reason: str) -> NoReturn:
    raise RequestFailed(f"failed to read snapshot file: {reason}")
