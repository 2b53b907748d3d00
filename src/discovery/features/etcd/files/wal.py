"""Reader of the positions in etcd's write-ahead log, which tell whether its database has all writes.

A file consists of frames: 8 bytes with the sizes of a `walpb.Record` and of its padding, and then both. Zeros follow the last.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from discovery.wire.protobuf import InvalidMessage, Message

_ENTRY, _HARD_STATE = 2, 3
_MAX_RECORD_BYTES: Final = 256 << 20


class Position(NamedTuple):
    term: int
    log_index: int


def read_positions(file: Path) -> Iterator[Position]:
    """Yield the position of each entry, and each commit index with its term. Raises `InvalidMessage` and `OSError`."""
    with file.open("rb") as frames:
        while sizes := int.from_bytes(frames.read(8), "little"):
            size, padding = sizes % 2**56, (sizes >> 56) % 8
            if size > _MAX_RECORD_BYTES or len(encoded := frames.read(size + padding)) < size:
                raise InvalidMessage("a record is incomplete")
            record = Message(encoded[:size])
            if (kind := record.get_integer(1)) in (_ENTRY, _HARD_STATE):
                content = Message(record.get_bytes(3))
                yield Position(content.get_integer(2 if kind == _ENTRY else 1), content.get_integer(3))
