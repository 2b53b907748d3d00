"""A history file without an agent."""

import sqlite3
from pathlib import Path
from typing import Any

from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history.recording.writer import CATALOG_TABLES, Position, Progress, Writer

NOW = 1_800_000_000 * r.SECOND
DAY = 86_400 * r.SECOND
MIB = 1 << 20


class File:
    """History file whose clock the test sets."""

    def __init__(self, path: Path, connection: sqlite3.Connection) -> None:
        self.path = path
        self.connection = connection
        self.now = NOW
        self.start()

    def start(self, **options: Any) -> None:
        self.writer = Writer(self.connection, History(retention=30 * 86_400, **options))
        self.writer.start(self.now)

    def advance(self) -> Progress:
        self.now += r.SECOND
        return Progress(Position(self.now // r.SECOND, self.now), self.now)

    def add_checks(self, *rows: r.CheckRow, state: list[r.CheckRow] | None = None) -> None:
        reply = r.CatalogChanges(changes=r.CatalogRows(list(rows)), state=None if state is None else r.CatalogRows(state))
        self.writer.add_catalog(reply, self.advance(), self.writer.read_position(CATALOG_TABLES))

    def put(self, key: str, value: bytes, flags: int = 0) -> None:
        action = r.MODIFIED if self.connection.execute("SELECT 1 FROM kv WHERE key = ?", [key]).fetchone() else r.CREATED
        self.writer.add_keys([r.KeyRow(state_index=1, action=action, key=key, value=value, flags=flags)], self.advance())

    def read_bytes(self) -> bytes:
        return b"".join(path.read_bytes() for path in self.path.parent.glob("history.db*"))

    def select(self, text: str) -> list[Any]:
        return self.connection.execute(f"SELECT {text}").fetchall()


def check(name: str, status: str = "passing", action: str = r.MODIFIED, output: str = "") -> r.CheckRow:
    return r.CheckRow(
        state_index=1, action=action, node="N", service="Web", service_id="w", check_id=name, status=status, output=output
    )
