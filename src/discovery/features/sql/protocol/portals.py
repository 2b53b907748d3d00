"""Prepared statements and portals of one connection, and the limits on them."""

import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

from ..errors import SqlError, State
from ..results import CopyOutput, Prepared, Result, Row
from ..types import Column
from . import messages
from .values.registry import create_encoder, get_formatter

MAX_NAMES: Final = 2000
"""For statements, and for portals. Drivers cache up to 512 statements by default."""
MAX_STATEMENT_BYTES: Final = 4 << 20
"""Texts of all statements. Their syntax trees are many times as large."""
MAX_PORTAL_BYTES: Final = 64 << 20
"""Parameters and unsent rows of all portals. The last portal may exceed it, so that a cursor can read any result."""
_BINARY_COPY_START: Final = b"PGCOPY\n\xff\r\n\0" + bytes(8)
_BINARY_COPY_END: Final = b"\xff\xff"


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
    zone: str = ""
    """Time zone of the session when the portal was opened."""
    cursor_number: int = 0
    """Position among the `DECLARE` statements of the connection, or 0 for a portal from `Bind`."""

    def describe(self) -> bytes:
        columns = self.prepared.columns
        return messages.NO_DATA if columns is None else messages.encode_row_description(columns, self.is_binary)

    def send_rows(self, result: Result, max_rows: int) -> Iterator[bytes]:
        """Yield the next rows, all if `max_rows` is 0, and the message that ends them."""
        if self.result is not None:
            self.result.require_permissions()
        self.result = result
        if result.copy is not None:
            self.result = Result.public(result.tag)
            yield from _send_copy(result.copy, result.rows)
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
        self.result = Result.public(result.tag)
        # As in PostgreSQL, the tag counts only the rows of the last `Execute`.
        command, _, count = result.tag.rpartition(" ")
        yield messages.encode_command_complete(f"{command} {len(rows)}" if count.isdigit() else result.tag)


def _send_copy(output: CopyOutput, rows: Sequence[Row]) -> Iterator[bytes]:
    yield messages.encode_copy_out_response(len(output.columns), output.format.is_binary)
    if output.format.is_binary:
        encoders = [create_encoder(each.type, True) for each in output.columns]
        # Drivers expect the start in the same message as the first row.
        start = _BINARY_COPY_START
        for row in rows:
            values = (None if value is None else encode(value) for encode, value in zip(encoders, row, strict=True))
            yield messages.encode_copy_data(start, len(row).to_bytes(2), *map(messages.encode_value, values))
            start = b""
        yield messages.encode_copy_data(start, _BINARY_COPY_END)
    else:
        formatters = [get_formatter(each.type) for each in output.columns]
        if output.format.header:
            yield messages.encode_copy_data(messages.encode_text(output.format.header))
        for row in rows:
            texts = [None if value is None else show(value) for show, value in zip(formatters, row, strict=True)]
            yield messages.encode_copy_data(messages.encode_text(output.format.format_line(texts)))
    yield messages.COPY_DONE


def measure_rows(rows: Sequence[Sequence[object]]) -> int:
    """Return about how many bytes of memory the rows use."""
    elements = (element for row in rows for value in row if isinstance(value, list) for element in value)
    return sum(map(sys.getsizeof, chain(rows, chain.from_iterable(rows), elements)))


class Names[T]:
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
        """Reject a name that is in use or exceeds the limits. The empty name always works, so that a client can clean up."""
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


class Portals(Names[Portal]):
    """Portals from `Bind`, and cursors from `DECLARE`. They share their names and limits."""

    def __init__(self, get_zone: Callable[[], str]) -> None:
        super().__init__("portal", State.INVALID_CURSOR_NAME, State.DUPLICATE_CURSOR, MAX_PORTAL_BYTES)
        self._get_zone = get_zone
        self._declared = 0

    def add(self, name: str, entry: Portal, size_bytes: int) -> None:
        entry.zone = self._get_zone()
        super().add(name, entry, size_bytes)

    def resume(self, name: str) -> Portal:
        """Return a portal to read its rows. They are computed only once, so they cannot follow a change of the time zone."""
        portal = self.get(name)
        if portal.prepared.columns is not None and portal.zone != self._get_zone():
            message = f'the time zone has changed since portal "{name}" was opened'
            raise SqlError(State.FEATURE_NOT_SUPPORTED, message, "Set the time zone before you open a cursor.")
        return portal

    def declare(self, name: str, query: Prepared, run: Callable[[], Result]) -> None:
        self.require_free(name)
        result = run()
        self._declared += 1
        # The cursor does not retain the syntax tree, which the limit would not count.
        described = query._replace(statement=None)
        portal = Portal(described, (), [False] * len(query.columns or ()), result, cursor_number=self._declared)
        self.add(name, portal, len(name) + measure_rows([*(query.columns or ()), *result.rows]))

    def get_columns(self, name: str) -> Sequence[Column]:
        portal = self.get(name)
        if portal.prepared.columns is None or portal.result is None:
            raise SqlError(State.OBJECT_NOT_IN_PREREQUISITE_STATE, f'portal "{name}" has no result to fetch from')
        return portal.prepared.columns

    def fetch(self, name: str, count: int | None) -> Result:
        portal = self.resume(name)
        result = portal.result or Result.public("")
        result.require_permissions()
        rows = result.rows[portal.sent_rows : count and portal.sent_rows + count]
        portal.sent_rows += len(rows)
        return Result(f"FETCH {len(rows)}", rows, require_permissions=result.require_permissions)

    def close(self, name: str) -> None:
        self.get(name)
        self.remove(name)

    def save(self) -> Callable[[], None]:
        declared = self._declared

        def restore() -> None:
            for name, (portal, _) in list(self._entries.items()):
                if portal.cursor_number > declared:
                    self.remove(name)

        return restore
