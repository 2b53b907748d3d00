"""Prepared statements and portals of one connection, and the limits on them."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, Generic, NamedTuple, TypeVar

from ..errors import SqlError, State
from ..results import Prepared, Result
from . import messages
from .values.registry import create_encoder

MAX_NAMES: Final = 2000
"""For statements, and for portals. Drivers cache up to 512 statements by default."""
MAX_STATEMENT_BYTES: Final = 4 << 20
"""Texts of all statements. Their syntax trees are many times as large."""
MAX_PORTAL_BYTES: Final = 64 << 20
"""Parameters and unsent rows of all portals. The last portal may exceed it, so that a cursor can read any result."""


class Statement(NamedTuple):
    prepared: Prepared
    type_numbers: Sequence[int]
    """Types in which the client sends the parameters."""
    size_bytes: int


@dataclass
class Portal:
    """Statement with its parameters and, after the first `Execute`, its result."""

    prepared: Prepared
    parameters: Sequence[object]
    is_binary: Sequence[bool]
    result: Result | None = None
    sent_rows: int = 0

    def describe(self) -> bytes:
        columns = self.prepared.columns
        return messages.NO_DATA if columns is None else messages.encode_row_description(columns, self.is_binary)

    def send_rows(self, result: Result, max_rows: int) -> Iterator[bytes]:
        """Yield the next rows, all if `max_rows` is 0, and the message that ends them."""
        if self.result is not None:
            self.result.require_permissions()
        self.result = result
        if self.prepared.columns is None:
            yield messages.encode_command_complete(result.tag) if result.tag else messages.EMPTY_QUERY_RESPONSE
            return
        encoders = [create_encoder(each.type, binary) for each, binary in zip(self.prepared.columns, self.is_binary, strict=True)]
        rows = result.rows[self.sent_rows : self.sent_rows + max_rows if max_rows else None]
        for row in rows:
            yield messages.encode_row(
                [None if value is None else encode(value) for encode, value in zip(encoders, row, strict=True)]
            )
        self.sent_rows += len(rows)
        if max_rows and len(rows) == max_rows:
            yield messages.PORTAL_SUSPENDED
            return
        self.result = Result(result.tag)
        # As in PostgreSQL, the tag counts only the rows of the last `Execute`.
        command, _, count = result.tag.rpartition(" ")
        yield messages.encode_command_complete(f"{command} {len(rows)}" if count.isdigit() else result.tag)


def measure_rows(rows: Sequence[Sequence[object]]) -> int:
    """Return about how many bytes of memory the rows use."""
    elements = (element for row in rows for value in row if isinstance(value, list) for element in value)
    return sum(map(sys.getsizeof, chain(rows, chain.from_iterable(rows), elements)))


T = TypeVar("T")


class Names(Generic[T]):
    """Statements or portals by name. The one with the empty name is replaced by the next. The methods raise `SqlError`."""

    def __init__(self, kind: str, missing: State, duplicate: State, max_bytes: int) -> None:
        self._kind = kind
        self._missing = missing
        self._duplicate = duplicate
        self._max_bytes = max_bytes
        self._entries: dict[str, tuple[T, int]] = {}
        self._bytes = 0

    def get(self, name: str) -> T:
        if name not in self._entries:
            raise SqlError(self._missing, f'{self._kind} "{name}" does not exist')
        return self._entries[name][0]

    def require_free(self, name: str) -> None:
        """Refuse a name that is in use or exceeds the limits. The empty name always works, so that a client can clean up."""
        if not name:
            self.remove(name)
        elif name in self._entries:
            raise SqlError(self._duplicate, f'{self._kind} "{name}" already exists')
        elif len(self._entries) >= MAX_NAMES:
            raise self._refuse(f"{MAX_NAMES} {self._kind}s")
        else:
            self.require_memory()

    def require_memory(self) -> None:
        if self._bytes >= self._max_bytes:
            raise self._refuse(f"{self._max_bytes >> 20} MiB for {self._kind}s")

    def _refuse(self, limit: str) -> SqlError:
        hint = "Close those that are no longer needed."
        return SqlError(State.PROGRAM_LIMIT_EXCEEDED, f"the connection has reached its limit of {limit}", hint)

    def add(self, name: str, entry: T, size_bytes: int) -> None:
        self._entries[name] = entry, size_bytes
        self._bytes += size_bytes

    def grow(self, name: str, size_bytes: int) -> None:
        if name in self._entries:
            entry, before = self._entries[name]
            self._entries[name] = entry, before + size_bytes
            self._bytes += size_bytes

    def remove(self, name: str) -> None:
        if name in self._entries:
            self._bytes -= self._entries.pop(name)[1]

    def clear(self, *, keep_unnamed: bool = False) -> None:
        for name in list(self._entries):
            if name or not keep_unnamed:
                self.remove(name)
