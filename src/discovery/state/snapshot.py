"""Format of a snapshot: the whole state as a sequence of bytes.

A snapshot consists of frames. Each frame has a length (4 bytes, big-endian), a section number (1 byte) and a MessagePack body:

- The first frame is the header with the format version, the state index, and the capabilities that a reader must know.
- The next frames have rows of one section each, such as `kv` or `nodes`. Rows are maps with field names, so later versions may
  add fields.
- The last frame is the footer with the number of rows. It detects truncated snapshots.

Sections and rows have a fixed order, so servers with the same log write identical bytes.

The rule: each state can be written and read again. A frame has at most `_FRAME_BYTES` of encoded rows, or else a single row.
Releases up to 0.4.0 put 500 rows of any size into a frame. The reader divides such a frame while it arrives, so it needs memory
only for the largest row.

In a backup, further snapshots may follow the footer. They have data that is stored elsewhere (`server/external_data.py`).
"""

import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from itertools import chain
from typing import Any, Final, Protocol

import msgpack
import msgspec

from discovery.base.errors import NEWER_FORMAT_ADVICE, InvalidRequest, NewerFormat, RequestFailed
from discovery.model.commands import FIRST_DISPOSABLE, encode_array_header
from discovery.model.feature import Schema

from .containers.tables import Steps

FORMAT: Final = 1

_FRAME: Final = struct.Struct(">IB")
_FRAME_BYTES: Final = 256 * 1024
_FRAME_ROWS: Final = 500
_LONG_FRAME_BYTES: Final = 1 << 20
"""Size above which a frame is divided before it is decoded."""
_MAX_ROW_BYTES: Final = (1 << 32) - 2
"""Size of the largest row whose frame has a length that fits into 4 bytes."""
_ROWS_PER_STEP: Final = 128
"""Number of rows that are loaded at once."""
_HEADER: Final = 0
_FOOTER: Final = 255


class InvalidSnapshot(InvalidRequest):
    """The data is corrupt, incomplete, or not a snapshot."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"failed to restore snapshot: {reason}")
        self.reason = reason


class NewerSnapshot(InvalidSnapshot, NewerFormat):
    """Snapshot that only a later release can read."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; {NEWER_FORMAT_ADVICE}")


class Header(msgspec.Struct, frozen=True, omit_defaults=True):
    format: int
    index: int
    capabilities: list[str] = msgspec.field(name="features", default=[])
    is_restored: bool = False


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
        self.is_restored = False
        self._sections = sections
        self._views = views

    def add_section(self, section: str, rows: Rows) -> None:
        self._sections = {**self._sections, section: rows}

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
        """Yield the frames of the snapshot. May run in another thread while the store changes.

        Raises `RequestFailed` if a row cannot be encoded.
        """
        yield _make_frame(_HEADER, _encoder.encode(Header(FORMAT, self.index, self.capabilities, self.is_restored)))
        count = 0
        for number, (name, _) in self._schema.sections.items():
            try:
                for rows in _divide_rows(map(_encoder.encode, self.rows(name))):
                    count += len(rows)
                    yield _make_frame(number, _join_rows(rows))
            except (msgspec.MsgspecError, struct.error, OverflowError, RecursionError, TypeError, ValueError) as error:
                raise RequestFailed(f"a row of the snapshot section {name} cannot be encoded: {error}") from error
        yield _make_frame(_FOOTER, _encoder.encode(Footer(count)))


def _make_frame(section: int, body: bytes) -> bytes:
    return _FRAME.pack(len(body), section) + body


def _join_rows(rows: list[bytes]) -> bytes:
    return b"".join((encode_array_header(len(rows)), *rows))


def _divide_rows(rows: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Divide encoded rows into batches, one for each frame."""
    batch: list[bytes] = []
    size = 0
    for row in rows:
        size += len(row)
        if (size > _FRAME_BYTES and batch) or len(batch) == _FRAME_ROWS:
            yield batch
            batch = []
            size = len(row)
        batch.append(row)
    if batch:
        yield batch


_SORT_BATCH: Final = 4096


def iterate_sorted(keys: Iterable[Any]) -> Iterator[Any]:
    """Iterate over `keys` in order. Sorts in batches, because one long sort would block all other threads."""
    all_keys = list(keys)
    batches = [sorted(all_keys[start : start + _SORT_BATCH]) for start in range(0, len(all_keys), _SORT_BATCH)]
    return iter(batches[0]) if len(batches) == 1 else merge(*batches)


class SortedCopy:
    """Copy of the items of mappings that have no key in common. It needs a third of the memory of a dict with sorted keys."""

    def __init__(self, *mappings: Mapping[Any, Any]) -> None:
        self._keys = list(chain.from_iterable(mappings))
        self._values = list(chain.from_iterable(each.values() for each in mappings))

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Iterate over the items in the order of their keys. Sorts in batches, like `iterate_sorted`."""
        keys = self._keys
        values = self._values
        batches = []
        for start in range(0, len(keys), _SORT_BATCH):
            positions = array("I", sorted(range(start, min(start + _SORT_BATCH, len(keys))), key=keys.__getitem__))
            batches.append((keys[position], values[position]) for position in positions)
        return merge(*batches)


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


def read_capabilities(schema: Schema, chunks: Iterable[bytes]) -> list[str]:
    """Return the capabilities that a snapshot uses. Only its start is read. Raises `InvalidSnapshot`."""
    reader = SnapshotReader(schema, lambda _section, _rows: None)
    for chunk in chunks:
        for _ in reader.feed(chunk):
            return reader.capabilities
    return reader.capabilities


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
            piece = bytes(self._pending[:size])
            self._pending = self._pending[size:]
            size -= len(piece)
            yield piece


def _read_to_footer(stream: _ChunkStream) -> Iterator[bytes]:
    section = _HEADER
    while section != _FOOTER and (start := b"".join(stream.take(_FRAME.size))):
        yield start
        if len(start) == _FRAME.size:
            size, section = _FRAME.unpack(start)
            yield from stream.take(size)


def limit_frames(chunks: Iterable[bytes], max_row_bytes: int = _MAX_ROW_BYTES) -> Iterator[bytes]:
    """Yield the frames of a snapshot, with each long frame divided into short ones. Rows are not validated.

    Raises `InvalidSnapshot` if a frame is malformed, or if a row has more than `max_row_bytes`.
    """
    frames = _FrameSplitter(max_row_bytes)
    for chunk in chunks:
        for section, body in frames.feed(chunk):
            yield _make_frame(section, body)
    frames.finish()


class _FrameSplitter:
    """Parser that finds the frames in the bytes of a snapshot, and divides the long ones."""

    def __init__(self, max_row_bytes: int = _MAX_ROW_BYTES) -> None:
        self._max_row_bytes = max_row_bytes
        self._pending = bytearray()
        self._has_header = False
        self._long_frame: _LongFrame | None = None

    def feed(self, chunk: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the section number and the body of each frame that `chunk` completes. Raises `InvalidSnapshot`."""
        pending = self._pending
        pending += chunk
        while len(pending) >= (1 if self._long_frame else _FRAME.size):
            if frame := self._long_frame:
                for rows in _divide_rows(frame.feed(_take(pending, min(frame.missing_bytes, _FRAME_BYTES)))):
                    yield frame.section, _join_rows(rows)
                self._long_frame = frame if frame.missing_bytes else None
                continue
            size, section = _FRAME.unpack_from(pending)
            is_long = size > _LONG_FRAME_BYTES
            if not self._has_header and (section != _HEADER or is_long):
                raise InvalidSnapshot("the header is missing")
            if not is_long and len(pending) < _FRAME.size + size:
                return
            self._has_header = True
            del pending[: _FRAME.size]
            if is_long:
                self._long_frame = _LongFrame(section, size, self._max_row_bytes)
            else:
                yield section, _take(pending, size)

    def finish(self) -> None:
        if self._pending or self._long_frame:
            raise InvalidSnapshot("the data ends within a frame")


class _LongFrame:
    """Frame whose rows are taken from its body while it arrives."""

    def __init__(self, section: int, size: int, max_row_bytes: int) -> None:
        self.section = section
        self.missing_bytes = size
        self._max_row_bytes = max_row_bytes
        # Unlike msgspec, this parser can continue a value with the next piece.
        self._unpacker = msgpack.Unpacker(max_buffer_size=_MAX_ROW_BYTES)
        self._pending = bytearray()
        self._offset = 0
        """Position in the body at which `_pending` begins."""
        self._missing_rows: int | None = None

    def feed(self, piece: bytes) -> Iterator[bytes]:
        """Yield the encoded rows that the next piece of the body completes. Raises `InvalidSnapshot`."""
        self.missing_bytes -= len(piece)
        self._pending += piece
        try:
            self._unpacker.feed(piece)
            if self._missing_rows is None:
                self._missing_rows = self._unpacker.read_array_header()
                self._take_parsed()
            while self._missing_rows:
                self._unpacker.skip()
                self._missing_rows -= 1
                yield self._take_parsed()
        except msgpack.OutOfData:
            if len(self._pending) > self._max_row_bytes:
                raise InvalidSnapshot(
                    f"a row has more than {self._max_row_bytes} bytes, which is more than its archive; if you trust the file, "
                    "decompress it and repack it with gzip compression level 0"
                ) from None
            if self.missing_bytes:
                return
        except msgpack.UnpackException, ValueError:
            raise InvalidSnapshot(f"a frame of section {self.section} is not a list of rows") from None
        if self._missing_rows != 0 or self.missing_bytes or self._pending:
            raise InvalidSnapshot(f"a frame of section {self.section} does not end with its last row")

    def _take_parsed(self) -> bytes:
        start = self._offset
        self._offset = self._unpacker.tell()
        return _take(self._pending, self._offset - start)


def _take(buffer: bytearray, size: int) -> bytes:
    """Remove up to `size` bytes from the start of `buffer`, and return them."""
    taken = bytes(memoryview(buffer)[:size])
    del buffer[:size]
    return taken


class SnapshotReader:
    """Decoder that receives a snapshot piece by piece.

    It calls `load_rows` with a section name and a batch of rows. `load_rows` may raise `InvalidSnapshot`.
    """

    def __init__(self, schema: Schema, load_rows: Callable[[str, list[Any]], None]) -> None:
        self._schema = schema
        self._load_rows = load_rows
        self._frames = _FrameSplitter()
        self._index: int | None = None
        self._count = 0
        self._complete = False
        self.capabilities: list[str] = []
        self.is_restored = False

    def feed(self, chunk: bytes) -> Iterator[None]:
        """Decode the next bytes, which may end anywhere, and yield so that the caller can pause.

        Raises `InvalidSnapshot`; do not call the reader again after that.
        """
        for section, body in self._frames.feed(chunk):
            yield from self._read_frame(section, body)

    def finish(self) -> int:
        """Return the state index after the last `feed`. Raises `InvalidSnapshot` if the snapshot is incomplete."""
        self._frames.finish()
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
        self._index = header.index
        self.capabilities = header.capabilities
        self.is_restored = header.is_restored

    def _read_footer(self, footer: Footer) -> None:
        if self._count != footer.rows:
            raise InvalidSnapshot(f"it has {self._count} rows, expected {footer.rows}")
        self._complete = True
