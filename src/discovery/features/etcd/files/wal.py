"""Reader of etcd's write-ahead log: its positions, which tell whether the database has all writes, and its last requests.

A file consists of frames: 8 bytes with the sizes of a `walpb.Record` and of its padding, and then both. Zeros follow the last.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from discovery.wire.protobuf import InvalidMessage, decode_trusted

from . import messages as m

_MAX_RECORD_BYTES: Final = 256 << 20


class Position(NamedTuple):
    term: int
    log_index: int


def read_positions(file: Path) -> Iterator[Position]:
    """Yield the position of each entry, and each commit index with its term. Raises `InvalidMessage` and `OSError`."""
    for encoded in _read_records(file):
        record = decode_trusted(m.Record, encoded)
        if record.type == record.ENTRY:
            entry = decode_trusted(m.Entry, record.data)
            yield Position(entry.term, entry.index)
        elif record.type == record.HARD_STATE:
            state = decode_trusted(m.HardState, record.data)
            yield Position(state.term, state.commit)


def list_late_changes(files: Sequence[Path], index: int) -> list[str]:
    """Return the kinds of the requests after log index `index` that etcd executes despite the alarm CORRUPT, if they write.

    `files` are those of a stopped member, the oldest first. The log does not show whether a request has succeeded.
    Raises `InvalidMessage` and `OSError`.
    """
    changes = set()
    for entry in _read_entries_backwards(files):
        if entry.index <= index:
            break
        if entry.type != entry.REQUEST:
            changes.add("change of members")
            continue
        request = decode_trusted(m.Request, entry.data)
        names = [field.name for field, _ in request.ListFields() if field.number != m.Request.ALARM_FIELD_NUMBER]
        changes |= {name.replace("_", " ", 1).replace("_", "-") for name in names}
        if request.alarm.action == m.Alarm.DEACTIVATE:
            changes.add("alarm disarm")
    return sorted(changes)


def _read_entries_backwards(files: Sequence[Path]) -> Iterator[m.Entry]:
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


def _decode_entry(encoded: bytes) -> list[m.Entry]:
    record = decode_trusted(m.Record, encoded)
    return [decode_trusted(m.Entry, record.data)] if record.type == record.ENTRY else []


def _read_records(file: Path, *, may_be_cut: bool = False) -> Iterator[bytes]:
    with file.open("rb") as frames:
        while sizes := int.from_bytes(frames.read(8), "little"):
            size = sizes % 2**56
            padding = (sizes >> 56) % 8
            if size > _MAX_RECORD_BYTES or (len(encoded := frames.read(size + padding)) < size and not may_be_cut):
                raise InvalidMessage("a record is incomplete")
            yield encoded[:size]
