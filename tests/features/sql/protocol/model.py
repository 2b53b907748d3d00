"""Session without an engine, so that the state machine can be tested and fuzzed quickly."""

import re
from collections import deque
from collections.abc import Callable, Sequence

from discovery.features.sql.errors import SqlError, State
from discovery.features.sql.protocol.backend import Backend
from discovery.features.sql.protocol.messages import BackendKey
from discovery.features.sql.results import Cursors, Prepared, Result
from discovery.features.sql.types import Column, SqlType

KEY = BackendKey(1, b"abcd")


class ModelSession:
    """Session with the statements `echo` (returns its parameters), `rows N`, `notify`, `set TEXT` and a few others.

    `rows Nk` returns N rows of 10 kB.
    """

    def __init__(self) -> None:
        self.status = "I"
        self.settings = {"application_name": ""}
        self.notifications: deque[tuple[str, str]] = deque()
        self.on_deallocate: Callable[[str | None], None] = lambda name: None
        self.on_close_portals: Callable[[], None] = lambda: None
        self.on_notification: Callable[[], None] = lambda: None
        self.cursors: Cursors | None = None
        self.calls: list[str] = []

    def notify(self, payload: str) -> None:
        self.notifications.append(("channel", payload))
        self.on_notification()

    def split(self, text: str) -> list[str]:
        return [part.strip() for part in text.split(";") if part.strip()]

    def prepare(self, text: str, parameter_types: Sequence[SqlType | None]) -> Prepared:
        types = [each or SqlType.TEXT for each in parameter_types]
        if text == "echo":
            return Prepared(text, types, [Column("value", each) for each in types])
        if re.fullmatch("rows [0-9]{1,3}k?", text):
            return Prepared(text, types, [Column("value", SqlType.TEXT)])
        if text.partition(" ")[0] in ("", "begin", "commit", "rollback", "notify", "set", "deallocate"):
            return Prepared(text, types, None)
        raise SqlError(State.SYNTAX_ERROR, f"syntax error in {text}")

    def execute(self, prepared: Prepared, parameters: Sequence[object]) -> Result:
        command, _, argument = str(prepared.statement).partition(" ")
        self.calls.append(command)
        if command in ("commit", "rollback"):
            self.status = "I"
        elif self.status == "E":
            raise SqlError(State.IN_FAILED_SQL_TRANSACTION, "current transaction is aborted")
        elif command == "begin":
            self.status = "T"
        elif command == "echo":
            return Result.public("SELECT 1", [parameters])
        elif command == "rows":
            count = int(argument.removesuffix("k"))
            return Result.public(f"SELECT {count}", [["x" * (10_000 if argument.endswith("k") else 1)]] * count)
        elif command == "notify":
            self.notify(argument)
        elif command == "set":
            self.settings["application_name"] = argument
        elif command == "deallocate":
            self.on_deallocate(argument or None)
        return Result.public(command.upper())

    def begin_implicit(self) -> None:
        self.calls.append("begin_implicit")

    def end_implicit(self) -> None:
        self.calls.append("end_implicit")

    def fail(self) -> None:
        self.status = "I" if self.status == "I" else "E"


def exchange(backend: Backend, *pieces: bytes) -> bytes:
    """Send each piece as one packet, and return all responses."""
    output = []
    for piece in pieces:
        backend.receive(piece)
        while backend.has_work:
            output.append(backend.respond())
    return b"".join(output)
