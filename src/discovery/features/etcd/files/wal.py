"""Reader of etcd's write-ahead log: its positions, which tell whether the database has all writes, and its last requests.

A file consists of frames: 8 bytes with the sizes of a `walpb.Record` and of its padding, and then both. Zeros follow the last.
Source of the field numbers: etcd's `record.proto`, `raft.proto` and `raft_internal.proto`.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from discovery.wire.protobuf import InvalidMessage, Message

_ENTRY = 2
_HARD_STATE = 3
_MAX_RECORD_BYTES: Final = 256 << 20
_ALARM_FIELD = 10
_DEACTIVATE = 2
_AUTH_FIELDS: Final = {
    1000: "auth enable",
    1011: "auth disable",
    1100: "user add",
    1101: "user delete",
    1103: "user passwd",
    1104: "user grant-role",
    1105: "user revoke-role",
    1200: "role add",
    1201: "role delete",
    1203: "role grant-permission",
    1204: "role revoke-permission",
}
"""etcdctl's names of the requests that change users and roles, by their field in `InternalRaftRequest`."""


class Position(NamedTuple):
    term: int
    log_index: int


def read_positions(file: Path) -> Iterator[Position]:
    """Yield the position of each entry, and each commit index with its term. Raises `InvalidMessage` and `OSError`."""
    for record in map(Message, _read_records(file)):
        if (kind := record.get_integer(1)) in (_ENTRY, _HARD_STATE):
            content = Message(record.get_bytes(3))
            yield Position(content.get_integer(2 if kind == _ENTRY else 1), content.get_integer(3))


def list_late_changes(files: Sequence[Path], index: int) -> list[str]:
    """Return the kinds of the requests after log index `index` that etcd executes despite the alarm CORRUPT, if they write.

    `files` are those of a stopped member, the oldest first. The log does not show whether a request has succeeded.
    Raises `InvalidMessage` and `OSError`.
    """
    changes = set()
    for entry in _read_entries_backwards(files):
        if entry.get_integer(3) <= index:
            break
        if entry.get_integer(1):
            changes.add("change of members")
            continue
        request = Message(entry.get_bytes(4))
        changes |= {name for field, name in _AUTH_FIELDS.items() if request.get_repeated(field)}
        if Message(request.get_bytes(_ALARM_FIELD)).get_integer(1) == _DEACTIVATE:
            changes.add("alarm disarm")
    return sorted(changes)


def _read_entries_backwards(files: Sequence[Path]) -> Iterator[Message]:
    """Yield each `raftpb.Entry`, the newest first. Decoding a whole file would add seconds to the pause of the clients."""
    for file in reversed(files):
        records = list(_read_records(file, may_be_cut=file == files[-1]))
        if file == files[-1] and records:
            # A killed member may have written only a part of its last record, which it has then not acknowledged.
            last = records.pop()
            with suppress(InvalidMessage):
                yield from _decode_entry(last)
        for encoded in reversed(records):
            yield from _decode_entry(encoded)


def _decode_entry(encoded: bytes) -> list[Message]:
    record = Message(encoded)
    return [Message(record.get_bytes(3))] if record.get_integer(1) == _ENTRY else []


def _read_records(file: Path, *, may_be_cut: bool = False) -> Iterator[bytes]:
    with file.open("rb") as frames:
        while sizes := int.from_bytes(frames.read(8), "little"):
            size = sizes % 2**56
            padding = (sizes >> 56) % 8
            if size > _MAX_RECORD_BYTES or (len(encoded := frames.read(size + padding)) < size and not may_be_cut):
                raise InvalidMessage("a record is incomplete")
            yield encoded[:size]
