"""Format of a snapshot: the whole state as a sequence of bytes.

A snapshot consists of frames. Each frame has a length (4 bytes, big-endian), a section number (1 byte) and a MessagePack body:

- The first frame is the header with the format version, the state index, and the features that a reader must know.
- The next frames have rows of one section each, such as `kv` or `nodes`. Rows are maps with field names, so later versions may
  add fields.
- The last frame is the footer with the number of rows. It detects truncated snapshots.

Sections and rows have a fixed order, so servers with the same log write identical bytes.
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from types import GenericAlias
from typing import Any, Final, Protocol

import msgspec

from discovery.features.agent_commands.schema import StoredCommand
from discovery.features.interim import find_unknown
from discovery.features.mesh.schema import CaAuthority, CaRoot, Intention
from discovery.model.acl import AclPolicy, AclRole, AuthMethod, BindingRule, TokenRow
from discovery.model.commands import FIRST_DISPOSABLE
from discovery.model.errors import NEWER_FORMAT_ADVICE, InvalidRequest, NewerFormat
from discovery.model.records import (
    AutopilotConfig,
    DirEntry,
    HealthCheck,
    Node,
    NodeCoordinate,
    NodeService,
    PreparedQuery,
    Session,
)

from .tables import Steps

FORMAT: Final = 1

_FRAME: Final = struct.Struct(">IB")
_FRAME_BYTES: Final = 256 * 1024
_FRAME_ROWS: Final = 500
_MAX_FRAME: Final = 64 * 1024 * 1024
"""Maximum size in bytes that the reader accepts. Frames of valid snapshots are much smaller."""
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
    features: list[str] = []


class Footer(msgspec.Struct, frozen=True):
    rows: int


class IndexRow(msgspec.Struct, frozen=True, gc=False):
    """Tombstone of a KV key or prefix."""

    name: str
    index: int


class TopicRow(msgspec.Struct, frozen=True, gc=False):
    """Topic and its state index."""

    topic: tuple[str, ...]
    index: int


class ServiceRow(msgspec.Struct, frozen=True, gc=False):
    node: str
    service: NodeService


class RestoreRow(msgspec.Struct, frozen=True, gc=False):
    """Chunk of an unfinished restore (`model.commands.RestoreChunk`)."""

    restore_id: str
    data: bytes


class ScopeRow(msgspec.Struct, frozen=True):
    """Mark of a partial snapshot. It replaces only these keys and nodes (folded), and all sessions, queries and coordinates."""

    keys: list[str]
    nodes: list[str]


SECTIONS: Final[Mapping[int, tuple[str, Any]]] = {
    1: ("topics", TopicRow),
    2: ("kv", DirEntry),
    3: ("key_tombstones", IndexRow),
    4: ("tree_tombstones", IndexRow),
    5: ("nodes", Node),
    6: ("services", ServiceRow),
    7: ("checks", HealthCheck),
    8: ("sessions", Session),
    9: ("coordinates", NodeCoordinate),
    10: ("queries", PreparedQuery),
    11: ("config_entries", dict[str, Any]),
    12: ("intentions", Intention),
    13: ("autopilot", AutopilotConfig),
    14: ("restore", RestoreRow),
    15: ("topic_tombstones", TopicRow),
    16: ("acl_policies", AclPolicy),
    17: ("acl_roles", AclRole),
    18: ("acl_tokens", TokenRow),
    19: ("acl_auth_methods", AuthMethod),
    20: ("acl_binding_rules", BindingRule),
    21: ("acl_bootstrap", IndexRow),
    22: ("ca_roots", CaRoot),
    23: ("ca_authority", CaAuthority),
    24: ("scope", ScopeRow),
    25: ("etcd", bytes),
    26: ("etcd_versions", bytes),
    130: ("agent_commands", StoredCommand),
    131: ("replication_source", str),
}
"""Name and row type of each section by its number. The order is the order in the snapshot.

A section without rows is not written. So older versions can read a snapshot unless it has rows that they do not know.
They skip unknown sections from `FIRST_DISPOSABLE` on. A new section needs an entry in `model/capabilities.py`.
"""

_encoder: Final = msgspec.msgpack.Encoder(enc_hook=int)
_header: Final = msgspec.msgpack.Decoder(Header)
_footer: Final = msgspec.msgpack.Decoder(Footer)


def _convert(kind: type, value: Any) -> Any:
    return kind(value)


_decoders: Final = {
    number: msgspec.msgpack.Decoder(GenericAlias(list, (kind,)), dec_hook=_convert) for number, (_, kind) in SECTIONS.items()
}

Rows = Callable[[], Iterable[Any]]


class Releasable(Protocol):
    """Rows that can be freed in steps."""

    def release(self) -> Iterator[None]: ...


class Snapshot:
    """Immutable copy of the state. `sections` has a function for each section name that returns the rows in order.

    These functions read from `views`.
    """

    def __init__(
        self, index: int, sections: Mapping[str, Rows], views: Iterable[Releasable] = (), features: Iterable[str] = ()
    ) -> None:
        self.index = index
        self._features = sorted(features)
        self._sections = sections
        self._views = views

    def release(self) -> Steps[None]:
        """Free the rows in steps that the store has dropped meanwhile. The snapshot cannot be encoded afterwards."""
        for view in self._views:
            yield from view.release()

    def chunks(self) -> Iterator[bytes]:
        """Yield the encoded snapshot. May run in another thread while the store changes."""
        yield _encode_frame(_HEADER, Header(FORMAT, self.index, self._features))
        count = 0
        for number, (name, _) in SECTIONS.items():
            for rows in _batches(self._sections[name]()):
                count += len(rows)
                yield _encode_frame(number, rows)
        yield _encode_frame(_FOOTER, Footer(count))


def _encode_frame(section: int, content: object) -> bytes:
    body = _encoder.encode(content)
    return _FRAME.pack(len(body), section) + body


def _batches(rows: Iterable[Any]) -> Iterator[list[Any]]:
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


def read_rows(chunks: Iterable[bytes]) -> Iterator[tuple[str, list[Any]]]:
    """Yield batches of rows with the name of their section, without building a store. Raises `InvalidSnapshot`."""
    batches: list[tuple[str, list[Any]]] = []
    reader = SnapshotReader(lambda section, rows: batches.append((section, rows)))
    for chunk in chunks:
        for _ in reader.feed(chunk):
            yield from batches
            batches.clear()
    reader.finish()


class SnapshotReader:
    """Incremental decoder. It calls `load_rows` with a section name and rows, which may raise `InvalidSnapshot`."""

    def __init__(self, load_rows: Callable[[str, list[Any]], None]) -> None:
        self._load_rows = load_rows
        self._pending = bytearray()
        self._index: int | None = None
        self._count = 0
        self._complete = False
        self.features: list[str] = []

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
            elif section not in SECTIONS:
                if section < FIRST_DISPOSABLE:
                    raise NewerSnapshot(f"section {section} is unknown")
                self._count += len(msgspec.msgpack.decode(body, type=list[msgspec.Raw]))
                yield
            else:
                rows = _decoders[section].decode(body)
                self._count += len(rows)
                for start in range(0, len(rows), _ROWS_PER_STEP):
                    self._load_rows(SECTIONS[section][0], rows[start : start + _ROWS_PER_STEP])
                    yield
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise InvalidSnapshot(str(error)) from None

    def _read_header(self, header: Header) -> None:
        if self._index is not None:
            raise InvalidSnapshot("there is a second header")
        if header.format != FORMAT:
            raise NewerSnapshot(f"format {header.format} is not supported, expected {FORMAT}")
        if unknown := find_unknown(header.features):
            raise NewerSnapshot(f"it needs unknown features: {', '.join(unknown):.200}")
        self._index, self.features = header.index, header.features

    def _read_footer(self, footer: Footer) -> None:
        if self._count != footer.rows:
            raise InvalidSnapshot(f"it has {self._count} rows, expected {footer.rows}")
        self._complete = True
