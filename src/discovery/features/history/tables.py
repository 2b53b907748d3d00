"""Schema of the history's SQLite file.

An *item* is one check, node, service instance or key. Each row in the `checks`, `catalog` and `kv` tables holds an item's state
from `time` until `ended`, which is the time of the item's next row. Times are Unix times in microseconds. For example:

1. A check is created as passing at 10:00. In its row, `time` is 10:00 and `ended` is `FOREVER`.
2. The check turns critical at 10:30. When the second row is inserted, a trigger sets the first row's `ended` to 10:30.
3. A query for 10:15 to 11:00 selects `ended >= 10:15 AND time <= 11:00`. This matches both rows, so the result includes the state
   at the start of the period.

Rows expire by `ended`, so an item's current state is kept no matter how old it is. Deletions and `objects` rows describe an event
rather than a state, so their `ended` equals their `time`. Columns ending in `_key` hold lowercase copies of names.

SQLite does not detect corrupt data, so each `kv` row has a `checksum`. Rows written by releases that predate this column have no
checksum and are not verified.
"""

import sqlite3
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from discovery.base.identifiers import fold

from .records import CATALOG, CHECKS, DELETED, KV, OBJECTS, CatalogRow, CheckRow, KeyRow, ObjectRow, Row

FORMAT_VERSION: Final = 2
FOREVER: Final = 2**62
"""Value of `ended` in the row that holds an item's current state."""

ROW_TYPES: Final[dict[str, type[Row]]] = {CHECKS: CheckRow, CATALOG: CatalogRow, KV: KeyRow, OBJECTS: ObjectRow}
_ROW_OVERHEAD_BYTES: Final = 200
_NAMES: Final = """node TEXT, service TEXT, service_id TEXT,
    item TEXT, node_key TEXT, service_key TEXT, service_id_key TEXT"""
_AUTHOR: Final = ("author_accessor", "author_description", "author_agent")
_ADDED_COLUMNS: Final = ((KV, "checksum", "INTEGER"), *((CATALOG, name, "TEXT DEFAULT ''") for name in (*_AUTHOR, "override")))
"""Table, name and type of each column that is missing from files created by earlier releases."""
_COLUMNS: Final = {
    OBJECTS: "item TEXT, kind TEXT, name TEXT, source TEXT, name_key TEXT",
    CHECKS: f"{_NAMES}, check_id TEXT, old_status TEXT, status TEXT, output TEXT",
    CATALOG: f"{_NAMES}, kind TEXT",
    # Flags are unsigned 64-bit numbers. They are stored as text, because SQLite's integers are signed.
    KV: "key TEXT, flags TEXT, value BLOB, previous_index INTEGER",
}
_NAME_INDEXES: Final = ("node_key", "service_key", "service_id_key", "service_key, ended", "node_key, ended")
"""Indexes for lookups by name. SQLite appends `id` to every index, so rows with the same name are in insertion order."""
_INDEXES: Final = {CHECKS: _NAME_INDEXES, CATALOG: _NAME_INDEXES, KV: ("key",), OBJECTS: ("name_key",)}
_CHECKED_COLUMNS: Final = (
    *("key", "value", "flags", "state_index", "action", "time", "clock_offset"),
    *_AUTHOR,
)
"""The `kv` columns that the checksum covers. The other columns either change after insertion or are never shown."""

_OTHER_TABLES: Final = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value);
CREATE TABLE totals (name TEXT PRIMARY KEY, rows INTEGER, bytes INTEGER, complete_since INTEGER);
CREATE TABLE gaps (id INTEGER PRIMARY KEY AUTOINCREMENT, start_time INTEGER, end_time INTEGER, reason TEXT, tables TEXT);
CREATE INDEX gaps_end ON gaps (end_time);
"""
_TABLE: Final = """
CREATE TABLE {name} (
    id INTEGER PRIMARY KEY AUTOINCREMENT, time INTEGER, ended INTEGER, bytes INTEGER, state_index INTEGER, action TEXT, {columns},
    clock_offset INTEGER
);
INSERT INTO totals VALUES ('{name}', 0, 0, 0);
CREATE UNIQUE INDEX {name}_present ON {name} ({item}) WHERE ended = {forever};
CREATE TRIGGER {name}_insert BEFORE INSERT ON {name} BEGIN
    UPDATE {name} SET ended = NEW.time WHERE {item} = NEW.{item} AND ended = {forever};
    UPDATE totals SET rows = rows + 1, bytes = bytes + NEW.bytes WHERE name = '{name}';
END;
CREATE TRIGGER {name}_delete AFTER DELETE ON {name} BEGIN
    UPDATE totals SET rows = rows - 1, bytes = bytes - OLD.bytes,
        complete_since = max(complete_since, CASE OLD.ended WHEN {forever} THEN OLD.time ELSE OLD.ended END)
        WHERE name = '{name}';
END;
"""
_KEY_TOTALS: Final = f"""
INSERT INTO meta VALUES ('displaced bytes', 0);
CREATE TABLE key_totals (key TEXT PRIMARY KEY, rows INTEGER, bytes INTEGER) WITHOUT ROWID;
CREATE TRIGGER key_totals_insert AFTER INSERT ON {KV} BEGIN
    INSERT INTO key_totals VALUES (NEW.key, 1, NEW.bytes)
        ON CONFLICT (key) DO UPDATE SET rows = rows + 1, bytes = bytes + NEW.bytes;
END;
CREATE TRIGGER key_totals_delete AFTER DELETE ON {KV} BEGIN
    UPDATE key_totals SET rows = rows - 1, bytes = bytes - OLD.bytes WHERE key = OLD.key;
    DELETE FROM key_totals WHERE key = OLD.key AND rows = 0;
END;
"""


def build_script() -> str:
    """Return the SQL script that creates all tables in one transaction."""
    parts = [_OTHER_TABLES]
    for name, columns in _COLUMNS.items():
        all_columns = columns if name == CATALOG else ", ".join([*(f"{each} TEXT" for each in _AUTHOR), columns])
        item_column = "key" if name == KV else "item"
        parts.append(_TABLE.format(name=name, columns=all_columns, item=item_column, forever=FOREVER))
        indexes = ("time", "ended", *_INDEXES[name])
        parts += [f"CREATE INDEX {name}_{number} ON {name} ({index});" for number, index in enumerate(indexes)]
    parts.append(_KEY_TOTALS)
    identity = "INSERT INTO meta VALUES ('id', lower(hex(randomblob(16))));"
    return f"BEGIN; {''.join(parts)} {identity} PRAGMA user_version = {FORMAT_VERSION}; COMMIT;"


def add_columns(connection: sqlite3.Connection) -> None:
    """Add any columns that are missing from the file.

    This leaves the format version unchanged, so that earlier releases can still use the file.
    """
    for table, name, kind in _ADDED_COLUMNS:
        if not connection.execute("SELECT 1 FROM pragma_table_info(?) WHERE name = ?", [table, name]).fetchone():
            connection.execute(f"ALTER TABLE {table} ADD COLUMN {name} {kind}")


def _compute_checksum(columns: Iterable[bytes]) -> int:
    checksum = 0
    for column in columns:
        checksum = zlib.crc32(column, zlib.crc32(len(column).to_bytes(4), checksum))
    return checksum


def find_corrupt_versions(connection: sqlite3.Connection, ids: Sequence[int], key: str) -> dict[int, str]:
    """Verify the `kv` rows with these `ids`, and return a map from the id of each corrupt row to its key.

    `key` is the key that every row should have, or empty if the query was not for a single key.
    """
    # A corrupt column can have any type or contain invalid UTF-8. Only `hex` can read such values safely.
    columns = ",".join(f"hex({name})" for name in ("checksum", *_CHECKED_COLUMNS))
    statement = f"SELECT json_group_array(json_array(id, {columns})) FROM {KV} WHERE id IN (SELECT value FROM json_each(?))"
    (text,) = connection.execute(statement, [str(list(ids))]).fetchone()
    corrupt = {}
    for row_id, *encoded in msgspec.json.decode(text):
        checksum, *content = map(bytes.fromhex, encoded)
        # Also compare the key, because a corrupt SQLite index can point to an intact row of a different key.
        if checksum not in (b"", b"%d" % _compute_checksum(content)) or (key and key.encode() != content[0]):
            corrupt[row_id] = key or content[0].decode(errors="replace")
    return corrupt


def estimate_bytes(row: Row) -> int:
    """Return a row's approximate size on disk. Names count several times, because columns and indexes repeat them."""
    author = row.author_accessor + row.author_description + row.author_agent
    return _estimate_content_bytes(row) + len(author.encode())


def _estimate_content_bytes(row: Row) -> int:
    if isinstance(row, ObjectRow):
        return _ROW_OVERHEAD_BYTES + 3 * len(row.item.encode())
    if isinstance(row, KeyRow):
        return _ROW_OVERHEAD_BYTES + 3 * len(row.key.encode()) + len(row.value or b"")
    names = len(f"{row.item}{row.service}{row.service_id}".encode())
    return _ROW_OVERHEAD_BYTES + 4 * names + len((row.output if isinstance(row, CheckRow) else row.override).encode())


def insert(connection: sqlite3.Connection, table: str, rows: Sequence[Row]) -> None:
    """Insert rows with as few statements as possible, because the thread has to reacquire the GIL after each statement."""
    records = [_to_columns(row) for row in rows]
    names = list(records[0])
    count = connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER) // len(names)
    for start in range(0, len(records), count):
        part = records[start : start + count]
        values = ",".join([f"({','.join('?' * len(names))})"] * len(part))
        parameters = [value for record in part for value in record.values()]
        connection.execute(f"INSERT INTO {table} ({','.join(names)}) VALUES {values}", parameters)


def _to_columns(row: Row) -> dict[str, object]:
    columns = msgspec.structs.asdict(row)
    columns.update(ended=row.time if row.action == DELETED else FOREVER, bytes=estimate_bytes(row))
    if isinstance(row, KeyRow):
        content = ((row.value or b"") if name == "value" else str(columns[name]).encode() for name in _CHECKED_COLUMNS)
        columns.update(flags=str(row.flags), checksum=_compute_checksum(content))
    elif isinstance(row, ObjectRow):
        columns.update(item=row.item, ended=row.time, name_key=fold(row.name))
    else:
        columns.update(item=row.item, node_key=fold(row.node), service_key=fold(row.service), service_id_key=fold(row.service_id))
    return columns


def select_present(connection: sqlite3.Connection, table: str, condition: str = "1", *parameters: object) -> Iterator[Any]:
    """Yield the current row of each existing item that matches an SQL condition."""
    return _select(connection, table, f"INDEXED BY {table}_present WHERE ended = {FOREVER} AND {condition}", parameters)


def select_newest_keys(connection: sqlite3.Connection, rows: Sequence[Row]) -> Iterator[KeyRow]:
    """Yield the newest stored row for each key in `rows`, even if that row is a deletion."""
    keys = ",".join(["(?)"] * len(rows))
    ids = f"SELECT (SELECT max(id) FROM {KV} WHERE key = column1) FROM (VALUES {keys})"
    return _select(connection, KV, f"WHERE id IN ({ids})", [row.item for row in rows])


def select_intact(connection: sqlite3.Connection, table: str, after: int, last: int) -> Iterator[Row]:
    """Yield the rows after the id `after` up to the id `last`. Omit corrupt versions, whose copy would get a valid checksum."""
    within = f"WHERE id > {after:d} AND id <= {last:d}"
    corrupt: Iterable[int] = ()
    if table == KV:
        (ids,) = connection.execute(f"SELECT json_group_array(id) FROM {KV} {within}").fetchone()
        corrupt = find_corrupt_versions(connection, msgspec.json.decode(ids), "")
    return _select(connection, table, f"{within} AND id NOT IN (SELECT value FROM json_each(?)) ORDER BY id", [str([*corrupt])])


def _select(connection: sqlite3.Connection, table: str, clauses: str, parameters: Sequence[object]) -> Iterator[Any]:
    kind = ROW_TYPES[table]
    names = kind.__struct_fields__
    for values in connection.execute(f"SELECT {','.join(names)} FROM {table} {clauses}", parameters):
        columns = dict(zip(names, values, strict=True))
        yield kind(**{**columns, "flags": int(columns["flags"])}) if table == KV else kind(**columns)
