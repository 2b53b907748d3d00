"""State machine of a connection after its login. Source: PostgreSQL 15, section 55.2, "Message Flow"."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from typing import Final, Protocol

from ..errors import SqlError, State
from ..results import Cursors, Prepared, Result
from ..types import SqlType
from . import messages
from .portals import MAX_PORTAL_BYTES, MAX_STATEMENT_BYTES, Names, Portal, Portals, Statement, measure_rows
from .values.registry import decode_parameter, find_declared_type

OUTPUT_BYTES: Final = 64 << 10
"""Output after which `Backend.respond` pauses."""
MAX_COLUMNS: Final = 1664
MAX_PARAMETERS: Final = 65535
"""PostgreSQL's limits. Messages count both in 16 bits."""

_QUERY: Final = b"Q"
_EXECUTE: Final = b"E"
_SYNC: Final = b"S"
_FLUSH: Final = b"H"
_FUNCTION_CALL: Final = b"F"
_ENDS_WITH_READY: Final = (_QUERY, _SYNC, _FUNCTION_CALL)
_WITHOUT_EFFECT: Final = (_FLUSH, b"d", b"c", b"f")
"""A client may send `CopyData`, `CopyDone` and `CopyFail` before it sees that `COPY` was rejected."""
_PAUSE: Final = b""
"""Item among the responses that makes `Backend.respond` return."""


class Executor(Protocol):
    """What the protocol needs of a `Session`."""

    on_deallocate: Callable[[str | None], None]
    on_close_portals: Callable[[], None]
    on_notification: Callable[[], None]
    cursors: Cursors | None

    @property
    def status(self) -> str: ...
    @property
    def settings(self) -> Mapping[str, str]: ...
    @property
    def notifications(self) -> deque[tuple[str, str]]: ...
    def split(self, text: str, /) -> Sequence[str]: ...
    def prepare(self, text: str, parameter_types: Sequence[SqlType | None], /) -> Prepared: ...
    def execute(self, prepared: Prepared, parameters: Sequence[object], /) -> Result: ...
    def begin_implicit(self) -> None: ...
    def end_implicit(self) -> None: ...
    def fail(self) -> None: ...


class Backend:
    """Converter of a client's bytes to calls of its session, and of their results to bytes. It is not thread-safe.

    After `receive`, call `respond` while `has_work` is true. The responses do not depend on how the input is divided.
    """

    def __init__(self, session: Executor) -> None:
        self.is_closed = False
        self._session = session
        self._input = bytearray()
        self._responses: Iterator[bytes] | None = None
        self._is_ready = False
        self._is_discarding = False
        self._reported: dict[str, str] = {}
        self._statements = Names[Statement](
            "prepared statement", State.INVALID_SQL_STATEMENT_NAME, State.DUPLICATE_PREPARED_STATEMENT, MAX_STATEMENT_BYTES
        )
        self._portals = Portals(lambda: session.settings.get("TimeZone", ""))
        session.on_deallocate = self._deallocate
        session.on_close_portals = self._portals.clear
        session.cursors = self._portals

    def start(self, key: messages.BackendKey) -> bytes:
        """Return the messages that follow `AuthenticationOk`."""
        return self._report_settings() + messages.encode_backend_key(key) + self._become_ready()

    def receive(self, data: bytes) -> None:
        self._input += data

    @property
    def has_work(self) -> bool:
        return not self.is_closed and (self._responses is not None or self._has_message())

    def respond(self) -> bytes:
        """Handle the messages that have arrived, and return the next part of the responses.

        One call executes at most one statement, so the caller can limit the time of each.
        """
        self._responses = self._responses or self._handle_messages()
        output = bytearray()
        for response in self._responses:
            output += response
            if len(output) >= OUTPUT_BYTES or response == _PAUSE:
                break
        else:
            self._responses = None
        return bytes(output)

    def take_notifications(self) -> bytes:
        """Return the waiting notifications, unless a transaction or an exchange of messages is in progress."""
        if not self._is_ready or self._session.status != "I":
            return b""
        queue = self._session.notifications
        return b"".join(messages.encode_notification(*queue.popleft()) for _ in range(len(queue)))

    # Framing and errors

    def _has_message(self) -> bool:
        """Return whether the next message can be handled or rejected."""
        if len(self._input) < messages.HEADER_BYTES:
            return False
        try:
            end = self._find_end()
        except SqlError:
            return True
        # `Execute` needs the kind of the next message. The wait is invisible: without `Flush` or `Sync`, no response is due.
        return len(self._input) >= end + self._input.startswith(_EXECUTE)

    def _find_end(self) -> int:
        kind = bytes(self._input[:1])
        length = bytes(self._input[1 : messages.HEADER_BYTES])
        if kind not in _HANDLERS and kind != messages.TERMINATE:
            raise messages.violation(f"invalid frontend message type {kind[0]}")
        return messages.HEADER_BYTES + messages.decode_length(length, messages.MAX_MESSAGE_BYTES)

    def _handle_messages(self) -> Iterator[bytes]:
        while not self.is_closed and self._has_message():
            try:
                end = self._find_end()
            except SqlError as error:
                self.is_closed = True
                yield messages.encode_error(error, fatal=True)
                return
            kind = bytes(self._input[:1])
            body = bytes(self._input[messages.HEADER_BYTES : end])
            del self._input[:end]
            if kind == messages.TERMINATE:
                self.is_closed = True
            elif kind == _SYNC or not self._is_discarding:
                yield from self._handle(kind, body)

    def _handle(self, kind: bytes, body: bytes) -> Iterator[bytes]:
        self._is_discarding = False
        # psycopg sends `Flush` after the last `Sync` of a pipeline, and then waits for notifications.
        self._is_ready &= kind in _WITHOUT_EFFECT
        try:
            yield from _HANDLERS[kind](self, body)
        except SqlError as error:
            yield from self._fail(kind, error)
        except MemoryError:
            yield from self._fail(kind, SqlError(State.OUT_OF_MEMORY, "out of memory", "Select fewer or smaller values."))
        if kind in _ENDS_WITH_READY:
            yield self._become_ready()
        is_response_due = kind in (*_ENDS_WITH_READY, _FLUSH) or (kind == _EXECUTE and not self._input.startswith(_SYNC))
        if is_response_due and self._has_message():
            yield _PAUSE

    def _fail(self, kind: bytes, error: SqlError) -> Iterator[bytes]:
        self._session.fail()
        self._is_discarding = kind not in _ENDS_WITH_READY
        if not self._is_discarding:
            self._session.end_implicit()
        yield messages.encode_error(error)

    def _become_ready(self) -> bytes:
        self._is_ready = True
        if self._session.status == "I":
            self._portals.clear()
        return self.take_notifications() + self._report_settings() + messages.encode_ready(self._session.status)

    def _report_settings(self) -> bytes:
        changed = {name: value for name, value in self._session.settings.items() if self._reported.get(name) != value}
        self._reported.update(changed)
        return b"".join(messages.encode_parameter_status(name, value) for name, value in changed.items())

    # Simple queries

    def _query(self, body: bytes) -> Iterator[bytes]:
        self._statements.remove("")
        self._portals.remove("")
        texts = self._session.split(messages.decode_string(body)) or [""]
        for number, text in enumerate(texts, 1):
            if number > 1:
                yield _PAUSE
            prepared = self._prepare(text, ())
            if prepared.parameter_types:
                raise SqlError(State.UNDEFINED_PARAMETER, "there is no parameter $1")
            portal = Portal(prepared, (), [False] * len(prepared.columns or ()))
            result = self._run(portal, is_last=number == len(texts))
            yield from map(messages.encode_warning, result.warnings)
            if prepared.columns is not None:
                yield portal.describe()
            yield from portal.send_rows(result, 0)

    def _prepare(self, text: str, parameter_types: Sequence[SqlType | None]) -> Prepared:
        prepared = self._session.prepare(text, parameter_types)
        if len(prepared.columns or ()) > MAX_COLUMNS or len(prepared.parameter_types) > MAX_PARAMETERS:
            message = f"a statement can have at most {MAX_COLUMNS} columns and {MAX_PARAMETERS} parameters"
            raise SqlError(State.PROGRAM_LIMIT_EXCEEDED, message)
        return prepared

    def _run(self, portal: Portal, *, is_last: bool) -> Result:
        """Execute a statement. `is_last` means that it ends its `Query`, or that `Sync` follows it.

        A statement that is alone is its own transaction, which the session can repeat after a conflict. The last of several
        reports a failed commit as its own error: psycopg cannot continue after an error that belongs to no statement.
        """
        if not is_last:
            self._session.begin_implicit()
        result = self._session.execute(portal.prepared, portal.parameters)
        if is_last:
            self._session.end_implicit()
        return result

    def _deallocate(self, name: str | None) -> None:
        if name is None:
            self._statements.clear(keep_unnamed=True)
        else:
            self._statements.get(name)
            self._statements.remove(name)

    # Extended queries

    def _parse(self, body: bytes) -> Iterator[bytes]:
        message = messages.decode_parse(body)
        self._statements.require_free(message.name)
        texts = self._session.split(message.text) or [""]
        if len(texts) > 1:
            raise SqlError(State.SYNTAX_ERROR, "cannot insert multiple commands into a prepared statement")
        declared = [find_declared_type(number) for number in message.type_numbers]
        prepared = self._prepare(texts[0], declared)
        numbers = [
            number if declared_type else inferred or SqlType.TEXT
            for number, declared_type, inferred in zip_longest(message.type_numbers, declared, prepared.parameter_types)
        ]
        self._statements.add(message.name, Statement(prepared, numbers, len(body)), len(body))
        yield messages.PARSE_COMPLETE

    def _bind(self, body: bytes) -> Iterator[bytes]:
        message = messages.decode_bind(body)
        prepared, numbers, statement_bytes = self._statements.get(message.statement)
        self._portals.require_free(message.portal)
        if len(message.parameters) != len(numbers):
            raise messages.violation(
                f"bind message supplies {len(message.parameters)} parameters, "
                f'but prepared statement "{message.statement}" requires {len(numbers)}'
            )
        formats = messages.expand_formats(message.parameter_formats, len(numbers), "parameters")
        parameters = list(map(decode_parameter, numbers, message.parameters, formats))
        is_binary = messages.expand_formats(message.result_formats, len(prepared.columns), "columns") if prepared.columns else []
        # The statement counts too, because the portal retains it after the client has closed it.
        size_bytes = statement_bytes * (MAX_PORTAL_BYTES // MAX_STATEMENT_BYTES) + len(body) + measure_rows([parameters])
        self._portals.add(message.portal, Portal(prepared, parameters, is_binary), size_bytes)
        yield messages.BIND_COMPLETE

    def _describe(self, body: bytes) -> Iterator[bytes]:
        target = messages.decode_target(body)
        if target.is_portal:
            yield self._portals.get(target.name).describe()
        else:
            prepared, numbers, _ = self._statements.get(target.name)
            yield messages.encode_parameter_description(numbers)
            yield Portal(prepared, (), [False] * len(prepared.columns or ())).describe()

    def _execute(self, body: bytes) -> Iterator[bytes]:
        name, max_rows = messages.decode_execute(body)
        portal = self._portals.resume(name)
        if (result := portal.result) is None:
            if name:
                self._portals.require_memory()
            result = self._run(portal, is_last=self._input.startswith(_SYNC))
            if 0 < max_rows <= len(result.rows):
                self._portals.grow(name, measure_rows(result.rows))
            yield from map(messages.encode_warning, result.warnings)
        elif self._session.status == "E":
            raise SqlError(
                State.IN_FAILED_SQL_TRANSACTION, "current transaction is aborted, commands ignored until end of transaction block"
            )
        elif portal.prepared.columns is None and result.tag:
            raise SqlError(State.OBJECT_NOT_IN_PREREQUISITE_STATE, f'portal "{name}" cannot be run')
        yield from portal.send_rows(result, max_rows)

    def _close(self, body: bytes) -> Iterator[bytes]:
        target = messages.decode_target(body)
        (self._portals if target.is_portal else self._statements).remove(target.name)
        yield messages.CLOSE_COMPLETE

    def _sync(self, body: bytes) -> Iterable[bytes]:
        messages.Fields(body).require_end()
        self._session.end_implicit()
        return ()

    def _call_function(self, _body: bytes) -> Iterable[bytes]:
        raise SqlError(State.FEATURE_NOT_SUPPORTED, "function calls of the fast-path interface are not supported")

    def _ignore(self, _body: bytes) -> Iterable[bytes]:
        return ()


_HANDLERS: Final[Mapping[bytes, Callable[[Backend, bytes], Iterable[bytes]]]] = {
    _QUERY: Backend._query,
    b"P": Backend._parse,
    b"B": Backend._bind,
    b"D": Backend._describe,
    _EXECUTE: Backend._execute,
    b"C": Backend._close,
    _SYNC: Backend._sync,
    _FUNCTION_CALL: Backend._call_function,
    **dict.fromkeys(_WITHOUT_EFFECT, Backend._ignore),
}
