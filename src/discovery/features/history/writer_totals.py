"""Totals that show which writers have filled the history's file, so that the limits can trim those first.

A *past* row is one that does not hold an item's current state. Each past row counts for three *writers*, each a part of the one
before: its table, its *group* (the service, the key's directory or the kind of object), and its item. Groups are needed because a
flood can consist of many short-lived items, such as sessions or instances with random IDs.

Triggers keep the totals, so they stay correct while an earlier release uses the file. Each table has its own totals, because an
erasure must free every page that has held the name of a key.
"""

import sqlite3
from typing import Final, Literal, NamedTuple

from .records import CATALOG, CHECKS, KV, OBJECTS, TABLES
from .tables import FOREVER

type Measure = Literal["rows", "bytes"]

PROTECTED_ROWS: Final = 2
"""Number of past rows that a busy writer keeps. The rollback of a deleted key needs two."""
_BUSY_SHARE: Final = 0.001
"""Fraction of its table or group above which a writer is *busy*. It also bounds the cost of finding an item's rows."""
_GROUPS: Final = {
    CHECKS: "{row}service_key",
    CATALOG: "{row}service_key",
    KV: "rtrim({row}key, replace({row}key, '/', ''))",
    OBJECTS: "{row}kind",
}
_TOTALS: Final = f"""
CREATE TABLE {{table}}_writers (
    depth INTEGER, parent TEXT, name TEXT, rows INTEGER, bytes INTEGER, since INTEGER, PRIMARY KEY (depth, parent, name)
) WITHOUT ROWID;
CREATE INDEX {{table}}_writers_rows ON {{table}}_writers (depth, parent, rows) WHERE rows > {PROTECTED_ROWS};
CREATE INDEX {{table}}_writers_bytes ON {{table}}_writers (depth, parent, bytes) WHERE rows > {PROTECTED_ROWS};
"""


class WriterTotal(NamedTuple):
    """Past rows of a table (`depth` 0), a group (1), or an item (2) in the group `parent`. None of them ended before `since`."""

    table: str
    depth: int
    parent: str
    name: str
    rows: int
    bytes: int
    since: int

    @property
    def is_item(self) -> bool:
        return self.depth == 2

    def build_condition(self) -> tuple[str, list[object]]:
        """Return the SQL condition that matches the past rows of a group or an item, and its parameters."""
        _, parent, name = _list_writers(self.table, "")[self.depth]
        return f"{parent} = ? AND {name} = ? AND ended >= ? AND ended < {FOREVER}", [self.parent, self.name, self.since]


def _list_writers(table: str, row: str) -> list[tuple[int, str, str]]:
    """Return the depth, and SQL for the parent and the name, of each writer of a row. `row` is the prefix of its columns."""
    group = _GROUPS[table].format(row=row)
    return [(0, "''", "''"), (1, "''", group), (2, group, f"{row}key" if table == KV else f"{row}item")]


def add_totals(connection: sqlite3.Connection) -> None:
    """Create the totals if the file has none yet, and count its rows."""
    if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [f"{KV}_writers"]).fetchone():
        connection.executescript(f"BEGIN; {''.join(map(_build_script, TABLES))} COMMIT;")


def _build_script(table: str) -> str:
    totals = f"{table}_writers"
    add = "rows = rows + 1, bytes = bytes + excluded.bytes, since = min(since, excluded.since)"

    def count(row: str, source: str = "") -> str:
        return "".join(
            f"""INSERT INTO {totals} SELECT {depth}, coalesce({parent}, ''), coalesce({name}, ''), 1, {row}bytes, {row}ended
            {source} WHERE {row}ended < {FOREVER} ON CONFLICT (depth, parent, name) DO UPDATE SET {add};"""
            for depth, parent, name in _list_writers(table, row)
        )

    subtract = "".join(
        f"""UPDATE {totals} SET rows = rows - 1, bytes = bytes - OLD.bytes WHERE {match};
        DELETE FROM {totals} WHERE {match} AND rows = 0;"""
        for depth, parent, name in _list_writers(table, "OLD.")
        for match in [f"depth = {depth} AND parent = {parent} AND name = {name}"]
    )
    # The other tables already have an index on the group and `ended`.
    index = f"CREATE INDEX {table}_group ON {table} ({_GROUPS[table].format(row='')}, ended);" if table in (KV, OBJECTS) else ""
    return f"""{_TOTALS.format(table=table)} {index} {count("row.", f"FROM {table} AS row")}
        CREATE TRIGGER {totals}_insert AFTER INSERT ON {table} WHEN NEW.ended < {FOREVER} BEGIN {count("NEW.")} END;
        CREATE TRIGGER {totals}_end AFTER UPDATE OF ended ON {table} WHEN OLD.ended = {FOREVER} BEGIN {count("NEW.")} END;
        CREATE TRIGGER {totals}_delete AFTER DELETE ON {table} WHEN OLD.ended < {FOREVER} BEGIN {subtract} END;"""


def find_largest(connection: sqlite3.Connection, measure: Measure) -> WriterTotal | None:
    """Return the writer to trim, or None if there are no past rows.

    Start at the table with the most past rows or bytes. Continue to its largest group and then to that group's largest item, for
    as long as they are busy.
    """
    tables = " UNION ALL ".join(f"SELECT '{table}', * FROM {table}_writers WHERE depth = 0" for table in TABLES)
    if not (found := connection.execute(f"{tables} ORDER BY {measure} DESC LIMIT 1").fetchone()):
        return None
    writer = WriterTotal(*found)
    largest = f"""SELECT * FROM {writer.table}_writers INDEXED BY {writer.table}_writers_{measure}
        WHERE depth = ? AND parent = ? AND rows > {PROTECTED_ROWS} AND {measure} > ? ORDER BY {measure} DESC LIMIT 1"""
    while found := connection.execute(
        largest, [writer.depth + 1, writer.name, getattr(writer, measure) * _BUSY_SHARE]
    ).fetchone():
        writer = WriterTotal(writer.table, *found)
    return writer


def skip_removed(connection: sqlite3.Connection, writer: WriterTotal, ended: int) -> None:
    """Record that a writer has no rows left that ended before `ended`, so that the next search does not start before that."""
    statement = f"UPDATE {writer.table}_writers SET since = ? WHERE depth = ? AND parent = ? AND name = ?"
    connection.execute(statement, [ended, writer.depth, writer.parent, writer.name])
