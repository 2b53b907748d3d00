"""Format of a snapshot: the whole state as a sequence of bytes.

A snapshot consists of frames. Each frame has a length (4 bytes, big-endian), a section number (1 byte) and a MessagePack body:

- The first frame is the header with the format version, the state index, and the capabilities that a reader must know.
- The next frames have rows of one section each, such as `kv` or `nodes`. Rows are maps with field names, so later versions may
  add fields.
- The last frame is the footer with the number of rows. It detects truncated snapshots.

Sections and rows have a fixed order, so servers with the same log write identical bytes.

In a backup, further snapshots may follow the footer. They have data that is stored elsewhere (`server/external_data.py`).
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from typing import Any, Final, Protocol

import msgspec

from discovery.model.commands import FIRST_DISPOSABLE
from discovery.model.errors import NEWER_FORMAT_ADVICE, InvalidRequest, NewerFormat
from discovery.model.feature import Schema
from discovery.model.records import (
    DirEntry,
)
from discovery.model.snapshot_rows import RestoreRow

from .tables import Steps

FORMAT: Final = 1

_FRAME: Final = struct.Struct(">IB")
_FRAME_BYTES: Final = 256 * 1024
_FRAME_ROWS: Final = 500
_MAX_FRAME: Final = 64 * 1024 * 1024
"""Maximum size of a frame, in bytes, that the reader accepts. Frames of valid snapshots are much smaller."""
_ROWS_PER_STEP: Final = 128
"""Number of rows that are loaded at once."""
_HEADER: Final = 0
_FOOTER: Final = 255


class InvalidSnapshot(InvalidRequest):
    """The data is damaged, incomplete, or not a snapshot."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"failed to restore snapshot: {reason}")


class NewerSnapshot(InvalidSnapshot, NewerFormat):
    """Snapshot that only a later release can read."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; {NEWER_FORMAT_ADVICE}")


class Header(msgspec.Struct, frozen=True, omit_defaults=True):
    format: int
    index: int
    capabilities: list[str] = msgspec.field(name="features", default=[])


class Footer(msgspec.Struct, frozen=True):
    rows: int


_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
_header: Final = msgspec.msgpack.Decoder(Header)
_footer: Final = msgspec.msgpack.Decoder(Footer)


Rows = Callable[[], Iterable[Any]]


class Releasable(Protocol):
    """Rows that can be freed in steps."""

    def release(self) -> Iterator[None]: ...


class Snapshot:
    """Immutable copy of the state. `sections` has a function for each section name that returns the rows in order.

    These functions read from `views`. Sections without a function are empty.
    """

    def __init__(
        self,
        schema: Schema,
        index: int,
        sections: Mapping[str, Rows],
        views: Iterable[Releasable] = (),
        capabilities: Iterable[str] = (),
    ) -> None:
        self.index = index
        self._schema = schema
        self.capabilities = sorted(capabilities)
        self._sections = sections
        self._views = views

    def rows(self, section: str) -> Iterable[Any]:
        return self._sections.get(section, tuple)()

    def release(self) -> Steps[None]:
        """Free, in steps, the rows that only this snapshot still holds. The snapshot cannot be encoded afterwards."""
        for view in self._views:
            yield from view.release()

    def measure(self) -> Steps[int]:
        """Return the number of bytes that `chunks` yields."""
        size = 0
        for chunk in self.chunks():
            size += len(chunk)
            yield
        return size

    def chunks(self) -> Iterator[bytes]:
        """Yield the encoded snapshot. May run in another thread while the store changes."""
        yield _encode_frame(_HEADER, Header(FORMAT, self.index, self.capabilities))
        count = 0
        for number, (name, _) in self._schema.sections.items():
            for rows in divide_rows(self.rows(name)):
                count += len(rows)
                yield _encode_frame(number, rows)
        yield _encode_frame(_FOOTER, Footer(count))


def _encode_frame(section: int, content: object) -> bytes:
    body = _encoder.encode(content)
    return _FRAME.pack(len(body), section) + body


def divide_rows(rows: Iterable[Any]) -> Iterator[list[Any]]:
    """Divide rows into batches of limited size, one for each frame. Large values end a batch early."""
    batch: list[Any] = []
    size = 0
    for row in rows:
        batch.append(row)
        if type(row) is DirEntry and row.value is not None:
            size += len(row.value)
        elif type(row) is RestoreRow:
            size += len(row.data)
        elif type(row) is bytes:
            size += len(row)
        if len(batch) >= _FRAME_ROWS or size >= _FRAME_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


_SORT_BATCH: Final = 4096


def iterate_sorted(keys: Iterable[Any]) -> Iterator[Any]:
    """Iterate over `keys` in order. Sorts in batches, because one long sort would block all other threads."""
    all_keys = list(keys)
    batches = [sorted(all_keys[start : start + _SORT_BATCH]) for start in range(0, len(all_keys), _SORT_BATCH)]
    return iter(batches[0]) if len(batches) == 1 else merge(*batches)


def read_rows(schema: Schema, chunks: Iterable[bytes]) -> Iterator[tuple[str, list[Any]]]:
    """Yield batches of rows of all snapshots of a backup, with the name of their section. Raises `InvalidSnapshot`."""
    batches: list[tuple[str, list[Any]]] = []
    for snapshot in split_snapshots(chunks):
        reader = SnapshotReader(schema, lambda section, rows: batches.append((section, rows)))
        for chunk in snapshot:
            for _ in reader.feed(chunk):
                yield from batches
                batches.clear()
        reader.finish()


def split_snapshots(chunks: Iterable[bytes]) -> Iterator[Iterator[bytes]]:
    """Split a backup into its snapshots, and yield an iterator over the bytes of each. The content is not validated.

    When the caller advances to the next snapshot, any unread rest of the previous snapshot is skipped.
    """
    stream = _ChunkStream(chunks)
    while True:
        yield (snapshot := _read_to_footer(stream))
        for _ in snapshot:
            pass
        if not stream.has_more():
            return


class _ChunkStream:
    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._pending = memoryview(b"")

    def has_more(self) -> bool:
        self._pending = self._pending or memoryview(next(self._chunks, b""))
        return bool(self._pending)

    def take(self, size: int) -> Iterator[bytes]:
        """Yield the next `size` bytes of the stream in pieces. Stop early if the stream ends."""
        while size and self.has_more():
            piece, self._pending = bytes(self._pending[:size]), self._pending[size:]
            size -= len(piece)
            yield piece


def _read_to_footer(stream: _ChunkStream) -> Iterator[bytes]:
    section = _HEADER
    while section != _FOOTER and (start := b"".join(stream.take(_FRAME.size))):
        yield start
        if len(start) == _FRAME.size:
            size, section = _FRAME.unpack(start)
            yield from stream.take(size)


class SnapshotReader:
    """Decoder that receives a snapshot piece by piece.

    It calls `load_rows` with a section name and a batch of rows. `load_rows` may raise `InvalidSnapshot`.
    """

    def __init__(self, schema: Schema, load_rows: Callable[[str, list[Any]], None]) -> None:
        self._schema = schema
        self._load_rows = load_rows
        self._pending = bytearray()
        self._index: int | None = None
        self._count = 0
        self._complete = False
        self.capabilities: list[str] = []

    def feed(self, chunk: bytes) -> Iterator[None]:
        """Decode the next bytes, which may end anywhere, and yield so that the caller can pause.

        Raises `InvalidSnapshot`; do not call the reader again after that.
        """
        self._pending += chunk
        start = 0
        while len(self._pending) - start >= _FRAME.size:
            size, section = _FRAME.unpack_from(self._pending, start)
            if self._index is None and (section != _HEADER or size > _MAX_FRAME):
                raise InvalidSnapshot("the header is missing")
            if size > _MAX_FRAME:
                raise InvalidSnapshot(f"a frame has {size} bytes, expected at most {_MAX_FRAME}")
            end = start + _FRAME.size + size
            if end > len(self._pending):
                break
            yield from self._read_frame(section, bytes(memoryview(self._pending)[start + _FRAME.size : end]))
            start = end
        del self._pending[:start]

    def finish(self) -> int:
        """Return the state index after the last `feed`. Raises `InvalidSnapshot` if the snapshot is incomplete."""
        if self._pending:
            raise InvalidSnapshot("the data ends within a frame")
        if self._index is None:
            raise InvalidSnapshot("the header is missing")
        if not self._complete:
            raise InvalidSnapshot("the footer is missing")
        return self._index

    def _read_frame(self, section: int, body: bytes) -> Iterator[None]:
        if self._complete:
            raise InvalidSnapshot("there is data after the footer")
        try:
            if section == _HEADER:
                self._read_header(_header.decode(body))
            elif section == _FOOTER:
                self._read_footer(_footer.decode(body))
            elif section not in self._schema.sections:
                if section < FIRST_DISPOSABLE:
                    raise NewerSnapshot(f"section {section} is unknown")
                self._count += len(msgspec.msgpack.decode(body, type=list[msgspec.Raw]))
                yield
            else:
                rows = self._schema.row_decoders[section].decode(body)
                self._count += len(rows)
                for start in range(0, len(rows), _ROWS_PER_STEP):
                    self._load_rows(self._schema.sections[section][0], rows[start : start + _ROWS_PER_STEP])
                    yield
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidSnapshot(str(error)) from None

    def _read_header(self, header: Header) -> None:
        if self._index is not None:
            raise InvalidSnapshot("there is a second header")
        if header.format != FORMAT:
            raise NewerSnapshot(f"format {header.format} is not supported, expected {FORMAT}")
        if unknown := self._schema.find_unknown(header.capabilities):
            raise NewerSnapshot(f"it needs unknown features: {', '.join(unknown):.200}")
        self._index, self.capabilities = header.index, header.capabilities

    def _read_footer(self, footer: Footer) -> None:
        if self._count != footer.rows:
            raise InvalidSnapshot(f"it has {self._count} rows, expected {footer.rows}")
        self._complete = True
