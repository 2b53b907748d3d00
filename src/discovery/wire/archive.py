"""Snapshot archives for operators: a gzip-compressed tar file with `meta.json`, `state.bin` and `SHA256SUMS`, in this order.

Consul's archives have the same structure, so that tools can verify and store both. Only the format of `state.bin` is different.

An archive may come from any client, and a small one can expand to gigabytes. It is therefore read in chunks, and everything that
an archive of a server does not contain is rejected: other members, special types of members, and larger ones.
"""

import hashlib
import re
import struct
import tarfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, Final, NoReturn

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import NEWER_FORMAT_ADVICE, InvalidRequest, NewerFormat, RequestFailed
from discovery.model.feature import START_BYTES

_META = "meta.json"
_STATE = "state.bin"
_CHECKSUMS = "SHA256SUMS"
_MEMBERS: Final = (_META, _STATE, _CHECKSUMS)
_SIZE_LIMITS: Final = {_META: 1 << 20, _STATE: 1 << 63, _CHECKSUMS: 4096}
"""Maximum size in bytes of each file in the archive."""
VERSION: Final = 1
"""Highest archive version that can be read. Consul's archives and our oldest ones have this version."""
OWN_VERSION: Final = -1
"""Version of the archives that our servers write. It is chosen so that Consul refuses to restore them.

Consul must reject them, because reading our `state.bin` would end its process. Consul also rejects version 0, but only after it
has cancelled its unfinished writes.
"""
_CHUNK_BYTES: Final = 256 * 1024
_MAX_PADDING_BYTES: Final = 64 * 1024
"""Maximum size of the empty blocks at the end of the tar file. Tools write up to 10 KiB."""
_USTAR_LIMIT_BYTES: Final = 8 << 30
_PAX_SIZE: Final = re.compile(rb"\d+ size=(\d{1,19})\n")
_GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
_LAST_DEFLATE_BLOCK: Final = b"\x03\x00"
_PIECE_BYTES: Final = 512 * 1024
"""Amount of data that is compressed at once."""
_SMALL_STATE_BYTES: Final = 32 << 20
"""Size up to which a state is compressed thoroughly. That takes about a second."""
_MAX_COMPRESSED_PIECE_BYTES: Final = 64 << 20
"""Size above which a piece is not compressed. Such a piece is a single row, which `verify_backup` compares with the archive."""
_SAMPLES: Final = 4
_SAMPLE_BYTES: Final = 2048
_USEFUL_RATIO: Final = 0.7
"""Ratio of compressed to original size above which data is stored without compression.

Compressing such data is slow and gains little: zlib needs half a minute for a gigabyte of random bytes.
"""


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


def pack(meta: ArchiveMeta, state: Iterable[bytes]) -> Iterator[bytes]:
    """Yield an archive in pieces. Raises `RequestFailed` if `state` does not have `meta.size` bytes."""
    packer = Packer(meta)
    yield from packer.add(state)
    yield from packer.finish()


class Packer:
    """Encoder of an archive whose state arrives in several parts.

    Each piece is compressed by itself, so that it can have its own level. Together they are one gzip stream (RFC 1952).
    """

    def __init__(self, meta: ArchiveMeta) -> None:
        self._state_size = meta.size
        self._document = msgspec.json.encode(meta)
        self._pending = bytearray(_encode_member(_META, self._document) + _encode_member_header(_STATE, meta.size))
        self._digest = hashlib.sha256()
        self._written = 0
        self._gzip_header = _GZIP_HEADER
        self._gzip_checksum = 0
        self._gzip_size = 0

    def add(self, state: Iterable[bytes]) -> Iterator[bytes]:
        """Add the next chunks of the state, and yield the pieces of the archive that are now complete."""
        for chunk in state:
            self._digest.update(chunk)
            self._written += len(chunk)
            self._pending += chunk
            if len(self._pending) >= _PIECE_BYTES:
                yield self._compress_pending()

    def finish(self) -> Iterator[bytes]:
        """Yield the last pieces. Raises `RequestFailed` if the state does not have the size that the metadata states."""
        if self._written != self._state_size:
            raise RequestFailed(f"failed to write snapshot file: {_STATE} has {self._written} bytes, expected {self._state_size}")
        checksums = f"{hashlib.sha256(self._document).hexdigest()}  {_META}\n{self._digest.hexdigest()}  {_STATE}\n"
        self._pending += bytes(-self._written % tarfile.BLOCKSIZE) + _encode_member(_CHECKSUMS, checksums.encode())
        # Consul rejects archives with padding after the two empty blocks at the end.
        self._pending += bytes(2 * tarfile.BLOCKSIZE)
        yield self._compress_pending()
        yield _LAST_DEFLATE_BLOCK + struct.pack("<II", self._gzip_checksum, self._gzip_size % 2**32)

    def _compress_pending(self) -> bytes:
        piece = self._pending
        self._pending = bytearray()
        header = self._gzip_header
        self._gzip_header = b""
        self._gzip_checksum = zlib.crc32(piece, self._gzip_checksum)
        self._gzip_size = self._gzip_size + len(piece)
        if self._state_size <= _SMALL_STATE_BYTES:
            level = 6
        else:
            level = 1 if len(piece) <= _MAX_COMPRESSED_PIECE_BYTES and _is_compressible(piece) else 0
        compressor = zlib.compressobj(level, wbits=-zlib.MAX_WBITS)
        return b"".join((header, compressor.compress(piece), compressor.flush(zlib.Z_SYNC_FLUSH)))


def _encode_member(name: str, content: bytes) -> bytes:
    return _encode_member_header(name, len(content)) + content + bytes(-len(content) % tarfile.BLOCKSIZE)


def _encode_member_header(name: str, size: int) -> bytes:
    member = tarfile.TarInfo(name)
    member.size = size
    member.mode = 0o600
    return member.tobuf(tarfile.USTAR_FORMAT if size < _USTAR_LIMIT_BYTES else tarfile.GNU_FORMAT)


def _is_compressible(data: bytearray) -> bool:
    starts = range(0, len(data), max(_SAMPLE_BYTES, len(data) // _SAMPLES))
    samples = [data[start : start + _SAMPLE_BYTES] for start in starts]
    # Together, the samples would show repetitions that are too far apart for zlib to use.
    return sum(len(zlib.compress(sample, 1)) for sample in samples) < sum(map(len, samples)) * _USEFUL_RATIO


def verify(file: BinaryIO, check_state: Callable[[Iterator[bytes]], object] = iter) -> ArchiveMeta:
    """Read a whole archive once, check its structure and its checksums, and return the metadata. Raises `RequestFailed`.

    `check_state` gets the chunks of `state.bin`. Its `RequestFailed` is raised only if the archive itself is intact.
    """
    digests = {name: hashlib.sha256() for name in _MEMBERS}
    small_members = {_META: bytearray(), _CHECKSUMS: bytearray()}
    found: set[str] = set()
    reader = _GzipReader(file)

    def read_all() -> Iterator[bytes]:
        for name, chunk in _read_members(reader):
            found.add(name)
            digests[name].update(chunk)
            if name in small_members:
                small_members[name] += chunk
            elif chunk:
                yield chunk

    state = read_all()
    state_error = None
    try:
        check_state(state)
    except RequestFailed as error:
        if error.kind is ErrorKind.INVALID_ARCHIVE:
            raise
        state_error = error
    for _ in state:
        pass
    missing = [name for name in _MEMBERS if name not in found]
    if missing:
        raise InvalidRequest(
            f"failed to read snapshot file: failed checking integrity of snapshot: {missing[0]} is missing",
            kind=ErrorKind.INVALID_ARCHIVE,
        )
    expected = _parse_checksums(bytes(small_members[_CHECKSUMS]))
    for name in (_META, _STATE):
        if expected.get(name) != digests[name].hexdigest():
            raise InvalidRequest(
                f'failed checking integrity of snapshot: hash check failed for "{name}"', kind=ErrorKind.INVALID_ARCHIVE
            )
    try:
        meta = msgspec.json.decode(small_members[_META], type=ArchiveMeta)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(f"failed to decode snapshot metadata: {error}", kind=ErrorKind.INVALID_ARCHIVE) from None
    if meta.version > VERSION:
        raise NewerFormat(f"the snapshot archive has version {meta.version}, expected {VERSION}; {NEWER_FORMAT_ADVICE}")
    if state_error is not None:
        raise state_error
    return meta


def read_state(file: BinaryIO) -> Iterator[bytes]:
    """Yield the content of `state.bin` from a verified archive, in chunks of 256 KiB. The last chunk may be shorter."""
    yield from (chunk for name, chunk in _read_members(_GzipReader(file)) if name == _STATE and chunk)


def read_start(file: BinaryIO) -> bytes:
    """Return the first bytes of the state in an archive, or of the file itself if it is not an archive.

    The file is rewound afterwards. Raises `RequestFailed`.
    """
    file.seek(0)
    start = file.read(START_BYTES)
    if is_compressed(start):
        file.seek(0)
        start = next(read_state(file), b"")
    file.seek(0)
    return start


def is_compressed(start: bytes) -> bool:
    return start.startswith(_GZIP_HEADER[:3])


def _parse_checksums(text: bytes) -> dict[str, str]:
    """Return the checksums of the members by name."""
    lines = (line.partition("  ") for line in text.decode(errors="replace").splitlines())
    return {name: checksum for checksum, _, name in lines}


def _read_members(reader: _GzipReader) -> Iterator[tuple[str, bytes]]:
    """Yield (name, chunk) for the content of all files in the archive. The first chunk of each file is empty."""
    found: set[str] = set()
    while any(block := reader.read(tarfile.BLOCKSIZE)):
        name, size = _read_member_header(block, reader)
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


def _read_member_header(block: bytes, reader: _GzipReader) -> tuple[str, int]:
    """Return the name and the size of a member."""
    member = _parse_header(block)
    if member.type == tarfile.XHDTYPE and 0 < member.size <= tarfile.BLOCKSIZE:
        # Consul states a size of 8 GiB or more in an extended header.
        extended = _PAX_SIZE.search(reader.read(tarfile.BLOCKSIZE))
        member = _parse_header(reader.read(tarfile.BLOCKSIZE))
        member.size = int(extended[1]) if extended else member.size
    if member.type not in (tarfile.REGTYPE, tarfile.AREGTYPE):
        _refuse(f"it contains an unexpected member of type {member.type!r}")
    if member.name not in _MEMBERS:
        _refuse(f'unexpected file "{member.name[:100]}" in snapshot')
    if not 0 <= member.size <= _SIZE_LIMITS[member.name]:
        _refuse(f"{member.name} has {member.size} bytes, the limit is {_SIZE_LIMITS[member.name]}")
    return member.name, member.size


def _parse_header(block: bytes) -> tarfile.TarInfo:
    try:
        return tarfile.TarInfo.frombuf(block, "utf-8", "replace")
    except tarfile.HeaderError as error:
        _refuse(f"invalid tar header: {error}")


def _check_gzip_header(start: bytes) -> None:
    if not is_compressed(start):
        if not start:
            reason = "EOF"
        elif len(start) < len(_GZIP_HEADER):
            reason = "unexpected EOF"
        else:
            reason = "gzip: invalid header"
        raise InvalidRequest(f"failed to decompress snapshot: {reason}")


class EndFinder:
    """Detector for the end of an archive that arrives in chunks, and whose size is unknown.

    It checks only the gzip stream and its checksum, and not the files inside.
    """

    def __init__(self) -> None:
        self._decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        self._start = b""

    def is_in(self, chunk: bytes) -> bool:
        """Process the next chunk, and return whether the archive ends in it. Raises `RequestFailed` if it is corrupt."""
        self._start += chunk[: len(_GZIP_HEADER) - len(self._start)]
        try:
            while chunk and not self._decompressor.eof:
                self._decompressor.decompress(chunk, _CHUNK_BYTES)
                chunk = self._decompressor.unconsumed_tail
        except zlib.error as error:
            _check_gzip_header(self._start)
            _refuse(str(error))
        return self._decompressor.eof

    def refuse_incomplete(self) -> NoReturn:
        """Raise `RequestFailed` because the data has ended before the end of the archive. `verify` raises the same error."""
        _check_gzip_header(self._start)
        _refuse("unexpected EOF")


def peek_compressed(file: BinaryIO) -> bytes:
    """Return the first decompressed bytes of a gzip file, and rewind the file.

    The result is empty if the file is corrupt, which `verify` reports.
    """
    try:
        return _GzipReader(file).read(START_BYTES)
    except InvalidRequest:
        return b""
    finally:
        file.seek(0)


def decompress(file: BinaryIO) -> Iterator[bytes]:
    """Yield the content of a gzip file in chunks. Raises `RequestFailed`."""
    reader = _GzipReader(file)
    while chunk := reader.read_some(_CHUNK_BYTES):
        yield chunk
    reader.finish()


class _GzipReader:
    """Reader of a gzip stream. It decompresses no more than the caller needs."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._decompressor = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        start = file.read(_CHUNK_BYTES)
        _check_gzip_header(start)
        self._compressed = start

    def read(self, size: int) -> bytes:
        """Return exactly `size` bytes. Raises `RequestFailed` if the stream ends before."""
        chunks: list[bytes] = []
        while size:
            chunk = self.read_some(size)
            if not chunk:
                _refuse("unexpected EOF")
            chunks.append(chunk)
            size -= len(chunk)
        return b"".join(chunks)

    def finish(self) -> None:
        """Check that only padding follows, and that the stream is complete, which includes its own checksum."""
        padding = 0
        while chunk := self.read_some(_CHUNK_BYTES):
            padding += len(chunk)
            if any(chunk) or padding > _MAX_PADDING_BYTES:
                _refuse("there is data after the end of the archive")
        if not self._decompressor.eof:
            _refuse("unexpected EOF")

    def read_some(self, size: int) -> bytes:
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
    raise InvalidRequest(f"failed to read snapshot file: {reason}", kind=ErrorKind.INVALID_ARCHIVE)
