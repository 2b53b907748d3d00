"""Writes to the history file. All methods block, and raise `sqlite3.Error`.

The writer receives two kinds of input:

- *Changes* are stored in the same transaction as the *position*, which is the state index up to which the recorder has read. This
  ensures that the recorder neither repeats nor skips a change after a crash.
- A *state* is a full list of items, which the recorder fetches after a start or a gap. The writer compares it with the current
  rows and adds a row for each difference. The comparison is idempotent, so it can span several transactions.

A *part* is a key prefix that is served by ranges (additional Raft groups). Each part has its own position. A prefix is *paused*
if the file still has rows for it, but it is no longer in `history.kv_prefixes`.
"""

import heapq
import json
import logging
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history import tables
from discovery.features.history.schema import Erasure, Erasures
from discovery.telemetry import fields

from .clock import RowClock
from .erasure import remove_keys, renew_id
from .limits import Limits
from .maintenance import mark_interruptions

_log = logging.getLogger(__name__)

CATALOG_TABLES: Final = (r.CHECKS, r.CATALOG)
KEY_TABLES: Final = (r.KV,)
OBJECT_TABLES: Final = (r.OBJECTS,)
_PART_POSITIONS: Final = "positions of parts"
_PREFIXES: Final = "kv_prefixes"
_PAUSED: Final = "paused prefixes"
"""Name of the `meta` entry that maps each paused prefix to the time at which its recording stopped."""
_ERASURES: Final = "erasures"
_PASSED_ERASURES: Final = "passed erasures"
"""Name of the `meta` entry that stores, for the main group and each part, how many erasures its position has passed.

Until the position has passed an erasure, incoming changes to the erased keys may still contain the erased values, so they are
dropped.
"""
_POSITIONS: Final = tuple(f"position of {names[0]}" for names in (CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES))
_PROGRESS_NAMES: Final = json.dumps([*_POSITIONS, _PART_POSITIONS, _PREFIXES, _PAUSED, _ERASURES, _PASSED_ERASURES])
"""Names of the `meta` entries that describe the rows, and so belong to a copy of them."""
_CHUNK_ROWS: Final = 500
_CHUNK_BYTES: Final = 1 << 20
_MAX_GAPS: Final = 5_000


class Position(msgspec.Struct, frozen=True):
    """Recording progress: the state index up to which changes have been read, and a time earlier than any unread change.

    While keys are being compared after a loss, `loss` holds the reason for that loss. The stored rows may then be newer than
    `index`, so after a restart the recorder must repeat the comparison instead of reading the changes after `index`.
    """

    index: int
    time: int
    loss: str = ""


class Progress(msgspec.Struct, frozen=True):
    """Position reached by a reply that arrived at the time `now`. `gap` is set if changes before that position were lost."""

    position: Position
    now: int
    gap: r.Gap | None = None


class Writer:
    """Writer for one run of the recorder. Do not reuse it after an error."""

    def __init__(self, connection: sqlite3.Connection, options: History) -> None:
        self._connection = connection
        self._options = options
        self.limits = Limits(connection, options)
        self.new_gaps: list[r.Gap] = []
        """Gaps for the caller to log and then remove from this list. Gaps caused by the size limits are not included."""
        self.paused_prefixes: tuple[str, ...] = ()
        """Prefixes that still had rows at startup but were no longer configured. Their rows are hidden, but can be erased."""
        self._has_reported_limit = False
        self._clock = RowClock(connection)
        self.executed: Erasures = _read_meta(connection, _ERASURES, Erasures) or Erasures()
        """All executed erasures in execution order, with the digest of the last list received from the servers."""

    def read_position(self, names: Sequence[str]) -> Position | None:
        """Return the position up to which these tables have been recorded, or None if they have never been recorded."""
        position: Position | None = _read_meta(self._connection, f"position of {names[0]}", Position)
        return position

    def read_part_positions(self) -> dict[str, Position]:
        """Return the position of each part, keyed by prefix."""
        return _read_meta(self._connection, _PART_POSITIONS, dict[str, Position]) or {}

    def has_no_keys(self) -> bool:
        return self._connection.execute("SELECT 1 FROM kv LIMIT 1").fetchone() is None

    def start(self, now: int) -> None:
        """Apply the options, which may have changed since the last run."""
        with self._transaction():
            self._apply_prefixes(now)
        self.expire(now)

    def expire(self, now: int) -> None:
        """Enforce all limits."""
        self.limits.expire(now)
        with self._transaction():
            self._make_space(0)
        self.limits.shrink_file()

    def _apply_prefixes(self, now: int) -> None:
        """Pause prefixes that are no longer configured. Their rows are kept, in case the prefix was removed by mistake."""
        prefixes = self._options.kv_prefixes
        stored = _read_meta(self._connection, _PREFIXES, set[str])
        paused: dict[str, int] = _read_meta(self._connection, _PAUSED, dict[str, int]) or {}
        was_paused = tuple(paused)
        before = (stored or set()) - paused.keys()
        if stored is not None and before != set(prefixes):
            stopped = (self.read_position(KEY_TABLES) or Position(0, now)).time
            stopped = min([stopped, *(position.time for position in self.read_part_positions().values())])
            added = set(prefixes) - before
            resumed = (at for old, at in paused.items() for new in added if old.startswith(new) or new.startswith(old))
            self._add_gap(_describe_key_gap(Position(0, min([stopped, *resumed])), now, r.Reason.PREFIXES_CHANGED))
            names = [f"position of {r.KV}", _PART_POSITIONS, _PASSED_ERASURES]
            self._connection.execute("DELETE FROM meta WHERE name IN (?, ?, ?)", names)
            paused = dict.fromkeys(before, stopped) | paused
        paused = {prefix: at for prefix, at in paused.items() if not prefix.startswith(prefixes)}
        self.paused_prefixes = tuple(sorted(filter(self.has_hidden_keys, paused)))
        if len(self.paused_prefixes) < len(paused):
            # Future erasures will not cover the dropped prefixes, so schedule an overwrite of any bytes that their expired rows
            # left behind.
            remove_keys(self._connection, lambda _key: False)
        if self.paused_prefixes != was_paused or (was_paused and before != set(prefixes)):
            # The set of hidden rows has changed, so a client that keeps a copy of the rows must receive `Reset`.
            renew_id(self._connection)
        self._write_meta(_PAUSED, {prefix: paused[prefix] for prefix in self.paused_prefixes})
        self._write_meta(_PREFIXES, [*prefixes, *self.paused_prefixes])

    def has_hidden_keys(self, prefix: str) -> bool:
        """Return whether the file has rows under `prefix` for keys that are no longer recorded."""
        statement = "SELECT key FROM key_totals WHERE key >= ? AND key < CAST(? AS TEXT)"
        with closing(self._connection.execute(statement, [prefix, prefix.encode() + b"\xff"])) as keys:
            return any(not key.startswith(self._options.kv_prefixes) for (key,) in keys)

    # --- Erasures ---

    def erase(self, wanted: Erasures) -> None:
        """Delete the rows covered by each erasure in `wanted` that has not been executed yet.

        Call this only before starting the key loops, because their in-flight replies could contain erased values.
        """
        known = set(self.executed.erasures)
        new = [erasure for erasure in wanted.erasures if erasure not in known]
        self.executed = Erasures(digest=wanted.digest, erasures=[*self.executed.erasures, *new])
        with self._transaction():
            if new:
                remove_keys(self._connection, partial(_is_covered, new))
            self._write_meta(_ERASURES, self.executed)

    def pass_erasures(self, part: str) -> None:
        """Record that `part` has caught up, which means that all further changes are newer than every executed erasure."""
        self._write_meta(_PASSED_ERASURES, {**self._read_passed_erasures(), part: len(self.executed.erasures)})

    def _drop_erased(self, rows: Sequence[r.KeyRow], part: str) -> Sequence[r.KeyRow]:
        """Return `rows` without the keys covered by erasures that the position of `part` has not passed yet.

        A row's index cannot show whether the row predates an erasure, because each Raft group has its own indexes.
        """
        ahead = self.executed.erasures and self.executed.erasures[self._read_passed_erasures().get(part, 0) :]
        return [row for row in rows if not _is_covered(ahead, row.key)] if ahead else rows

    def _read_passed_erasures(self) -> dict[str, int]:
        return _read_meta(self._connection, _PASSED_ERASURES, dict[str, int]) or {}

    # --- Copy of another server's file (`copying.py`) ---

    def add_copied(self, rows: Sequence[r.Row]) -> None:
        with self._transaction():
            self._insert(rows)

    def finish_copy(self, end: r.CopyEnd) -> None:
        """Store the donor's positions, erasures and gaps. The next `start` handles any difference between the prefixes."""
        execute = self._connection.execute
        with self._transaction():
            execute("DELETE FROM meta WHERE name IN (SELECT value FROM json_each(?))", [_PROGRESS_NAMES])
            self._connection.executemany("INSERT INTO meta VALUES (?, ?)", end.meta.items())
            for table, time in end.complete_since.items():
                execute("UPDATE totals SET complete_since = max(complete_since, ?) WHERE name = ?", [time, table])
            for gap in end.gaps:
                execute("INSERT INTO gaps VALUES (NULL, ?, ?, ?, ?)", _list_columns(gap))
            renew_id(self._connection)

    def discard_copied(self) -> None:
        """Delete all rows and gaps. Call `overwrite_removed` afterwards."""
        execute = self._connection.execute
        if not execute("SELECT 1 FROM totals WHERE rows > 0").fetchone():
            return
        with self._transaction():
            remove_keys(self._connection, lambda _key: True)
            execute("DELETE FROM gaps")
        for table in r.TABLES:
            while execute(f"DELETE FROM {table} WHERE id IN (SELECT id FROM {table} LIMIT {_CHUNK_ROWS})").rowcount:
                pass
        execute("UPDATE totals SET complete_since = 0")

    # --- Catalog ---

    def add_catalog(self, reply: r.CatalogChanges, progress: Progress, previous: Position | None) -> None:
        """Store the reply's transitions and the new position. If the reply includes the full state, also store any differences.

        `previous` is the position that was sent in the request. The reply's `outputs` are those that are due (`outputs.py`).
        """
        now = progress.now
        with self._transaction():
            changes: list[r.Row] = list(heapq.merge(reply.changes.catalog, reply.changes.checks, key=lambda row: row.state_index))
            stamped = self._clock.stamp(changes, now)
            self._insert(stamped)
            mark_interruptions(self._connection, stamped)
            self._advance(CATALOG_TABLES, progress)
        if reply.state is not None:
            self._compare_catalog(reply.state, reply.index, None if progress.gap else previous, now)
        self._add_outputs(reply.outputs, now)

    def add_outage(self, gap: r.Gap) -> None:
        with self._transaction():
            if self._store_gap(gap):
                self.new_gaps.append(gap)

    def _add_outputs(self, rows: Sequence[r.CheckRow], now: int) -> None:
        """Store each row whose check is recorded with the same status, but with a different output."""
        if not rows:
            return
        by_item = {row.item: row for row in rows}
        condition = "item IN (SELECT value FROM json_each(?))"
        changed = [
            replace(row, action=r.MODIFIED, old_status=known.status)
            for known in tables.select_present(self._connection, r.CHECKS, condition, json.dumps([*by_item]))
            for row in [by_item[known.item]]
            if _summarize(row) == _summarize(known) and row.output != known.output
        ]
        self._add_differences(changed, now)

    def _compare_catalog(self, state: r.CatalogRows, index: int, previous: Position | None, now: int) -> None:
        """Store the differences from `state`. `previous` is the position since which no change was reported as lost."""
        checks = self._compare(r.CHECKS, state.checks, index)
        catalog = self._compare(r.CATALOG, state.catalog, index)
        if (checks or catalog) and previous is not None:
            # The server reported no loss, yet its state differs from the history. A restore must have reused the recorded index.
            with self._transaction():
                self._add_gap(r.Gap(start_time=previous.time, end_time=now, reason=r.Reason.SNAPSHOT, tables=r.TABLES))
        self._add_differences([*catalog, *checks], now)

    # --- Objects ---

    def add_objects(self, rows: Sequence[r.ObjectRow], progress: Progress) -> None:
        with self._transaction():
            self._insert(self._clock.stamp(rows, progress.now))
            self._advance(OBJECT_TABLES, replace(progress, gap=None))
            # Log only new gaps. A missing permission keeps extending the same gap, and would otherwise flood the log.
            if progress.gap is not None and self._store_gap(progress.gap):
                self.new_gaps.append(progress.gap)

    # --- Keys ---

    def begin_keys(self, now: int) -> None:
        """Record that the `kv` table is complete only from `now` on.

        A new history backfills earlier catalog changes from the server, but the server may not have the key changes for that
        period.
        """
        self._connection.execute("UPDATE totals SET complete_since = max(complete_since, ?) WHERE name = ?", [now, r.KV])

    def add_keys(self, rows: Sequence[r.KeyRow], progress: Progress, part: str = "") -> None:
        """Store the new position and any rows that are new versions. Add a gap if a row's previous version is missing.

        `part` is the prefix whose position advances, or empty for the main Raft group.
        """
        rows = self._drop_erased(rows, part)
        newest = {row.key: row for chunk in _divide(rows) for row in tables.select_newest_keys(self._connection, chunk)}
        versions = []
        has_skipped = False
        for row in rows:
            known = newest.get(row.key)
            if not _is_next(row, known):
                # Store the row even if its content is unchanged, because the key may have had a different value in between.
                versions.append(replace(row, previous_index=None))
                has_skipped = True
            elif _summarize(row) != _summarize(known):
                versions.append(_link(row, known))
            else:
                continue
            newest[row.key] = row
        start = self.read_part_positions().get(part) if part else self.read_position(KEY_TABLES)
        with self._transaction():
            self._insert(self._clock.stamp(versions, progress.now))
            self._advance(KEY_TABLES, progress, part)
            # If the reply has its own gap, that gap covers the same period and names the real cause.
            if has_skipped and start is not None and progress.gap is None:
                gap = _describe_key_gap(start, progress.now, r.Reason.OVERWRITTEN)
                # Log only new gaps. A busy key keeps extending the same gap, and would otherwise flood the log.
                if self._store_gap(gap):
                    self.new_gaps.append(gap)

    def forget_part(self, part: str, now: int) -> None:
        """Remove the position of a part whose keys have moved back to the main group, and store a gap from that position on."""
        positions = self.read_part_positions()
        if position := positions.pop(part, None):
            with self._transaction():
                self._write_meta(_PART_POSITIONS, positions)
                self._write_meta(_PASSED_ERASURES, {**self._read_passed_erasures(), part: 0})
                self._store_gap(_describe_key_gap(position, now, r.Reason.KEYS_MOVED))

    def compare_keys(self, request: r.KeyValuesRequest, page: r.KeyValues, now: int) -> None:
        """Compare a page of keys with the current rows in the same key range, and store a row for each difference."""
        start = max(request.start, request.prefix)
        prefix = request.prefix
        # The byte 0xff never occurs in UTF-8, so it sorts after every key with this prefix.
        end = page.next_key.encode() or prefix.encode() + b"\xff"
        differences = self._compare(r.KV, page.rows, page.index, "key >= ? AND key < CAST(? AS TEXT)", start, end)
        served = [row for row in differences if isinstance(row, r.KeyRow) and not row.key.startswith(tuple(page.excluded))]
        self._add_differences(self._drop_erased(served, prefix if request.is_part else ""), now)

    # --- All tables ---

    def _compare(self, table: str, state: Iterable[r.Row], index: int, *condition: Any) -> list[r.Row]:
        """Return the rows to add so that the current rows of `table` match `state`.

        `condition` is an SQL condition followed by its parameters, and limits which current rows are compared. Deletions get the
        state index `index`.
        """
        found = {row.item: row for row in state}
        deleted: list[r.Row] = []
        for known in tables.select_present(self._connection, table, *condition):
            row = found.get(known.item)
            if row is None:
                deleted.append(_describe_deletion(known, index))
            elif _summarize(row) == _summarize(known):
                del found[known.item]
            elif isinstance(row, r.CheckRow | r.CatalogRow) and row.service != known.service:
                # The item moved to another service. Add a deletion, so that a token that can read only the old service sees it
                # go.
                deleted.append(_describe_deletion(known, index))
            elif isinstance(row, r.CheckRow):
                found[known.item] = replace(row, old_status=known.status)
        return [*deleted, *found.values()]

    def _add_differences(self, rows: Sequence[r.Row], now: int) -> None:
        for chunk in _divide(self._clock.stamp(rows, now, is_one_change=True)):
            with self._transaction():
                self._insert(chunk)

    def _insert(self, rows: Sequence[r.Row]) -> None:
        for table, kind in tables.ROW_TYPES.items():
            for chunk in _divide(row for row in rows if isinstance(row, kind)):
                self._make_space(sum(map(tables.estimate_bytes, chunk)))
                tables.insert(self._connection, table, chunk)
        if rows:
            self._make_space(0)

    def _make_space(self, new_bytes: int) -> None:
        while gap := self.limits.remove_excess(new_bytes):
            self._store_gap(gap)
            if not self._has_reported_limit:
                self._has_reported_limit = True
                _log.warning(
                    "history is full and is dropping its oldest rows early; raise its limits to keep them",
                    extra=fields(table=gap.tables[0], max_rows=self._options.max_rows, max_bytes=self._options.max_bytes),
                )

    def _advance(self, names: Sequence[str], progress: Progress, part: str = "") -> None:
        if part:
            self._write_meta(_PART_POSITIONS, {**self.read_part_positions(), part: progress.position})
        else:
            self._write_meta(f"position of {names[0]}", progress.position)
        if progress.gap is not None:
            self._add_gap(progress.gap)

    def _add_gap(self, gap: r.Gap) -> None:
        self._store_gap(gap)
        self.new_gaps.append(gap)

    def _store_gap(self, gap: r.Gap) -> bool:
        """Store a gap, and return whether it is new.

        If it overlaps a stored gap with the same reason and tables, extend that gap instead.
        """
        values = _list_columns(gap)
        extend = """UPDATE gaps SET start_time = min(start_time, ?), end_time = max(end_time, ?)
            WHERE reason = ? AND tables = ? AND end_time >= ?"""
        if self._connection.execute(extend, [*values, gap.start_time]).rowcount:
            return False
        self._connection.execute("INSERT INTO gaps VALUES (NULL, ?, ?, ?, ?)", values)
        # The limit applies per reason, so that gaps from a busy key cannot evict the gap from an outage.
        excess = "SELECT id FROM gaps WHERE reason = ? ORDER BY id DESC LIMIT -1 OFFSET ?"
        self._connection.execute(f"DELETE FROM gaps WHERE id IN ({excess})", [gap.reason.value, _MAX_GAPS])
        return True

    def _write_meta(self, name: str, value: object) -> None:
        self._connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", [name, msgspec.json.encode(value).decode()])

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        self._connection.execute("BEGIN IMMEDIATE")
        with self._connection:
            yield


def find_recorded_index(connection: sqlite3.Connection, key: str) -> int:
    """Return the state index up to which every change to `key` is either recorded or covered by a gap."""
    parts = _read_meta(connection, _PART_POSITIONS, dict[str, Position]) or {}
    main = _read_meta(connection, f"position of {r.KV}", Position)
    return min((at.index for part, at in parts.items() if key.startswith(part)), default=main.index if main else 0)


def has_started(connection: sqlite3.Connection) -> bool:
    """Return whether the file has a position, because it has recorded something or is a complete copy."""
    return any(_read_meta(connection, name, Position) for name in _POSITIONS)


def describe_progress(connection: sqlite3.Connection) -> r.CopyEnd:
    """Return what a copy of the file needs besides the rows. Recording must have started."""
    gaps = connection.execute("SELECT start_time, end_time, reason, tables FROM gaps ORDER BY id")
    return r.CopyEnd(
        index=min(position.index for name in _POSITIONS if (position := _read_meta(connection, name, Position))),
        meta=dict(connection.execute("SELECT * FROM meta WHERE name IN (SELECT value FROM json_each(?))", [_PROGRESS_NAMES])),
        gaps=[r.Gap(start_time=a, end_time=b, reason=r.Reason(why), tables=tuple(names.split())) for a, b, why, names in gaps],
        complete_since=dict(connection.execute("SELECT name, complete_since FROM totals")),
    )


def _list_columns(gap: r.Gap) -> list[object]:
    return [gap.start_time, gap.end_time, gap.reason.value, " ".join(gap.tables)]


def _read_meta(connection: sqlite3.Connection, name: str, kind: Any) -> Any:
    row = connection.execute("SELECT value FROM meta WHERE name = ?", [name]).fetchone()
    try:
        return None if row is None else msgspec.json.decode(row[0], type=kind)
    except msgspec.DecodeError as error:
        raise sqlite3.DatabaseError(f'"{name}" is corrupt: {error}') from None


def _is_next(row: r.KeyRow, known: r.KeyRow | None) -> bool:
    """Return whether `row` directly follows `known`, the key's newest stored row, with no version missing in between."""
    if row.previous_index:
        return known is not None and known.state_index == row.previous_index != row.state_index
    return (row.action == r.CREATED) == (_summarize(known) is None)


def _link(row: r.KeyRow, previous: r.KeyRow | None) -> r.KeyRow:
    """Return `row` with `previous_index` set to mark it as the direct successor of `previous`."""
    if previous is None or previous.action == r.DELETED:
        return replace(row, previous_index=0)
    return replace(row, previous_index=previous.state_index)


def _is_covered(erasures: Iterable[Erasure], key: str) -> bool:
    return any(erasure.covers(key) for erasure in erasures)


def _describe_key_gap(start: Position, now: int, reason: r.Reason) -> r.Gap:
    return r.Gap(start_time=min(start.time, now), end_time=now, reason=reason, tables=KEY_TABLES)


def _summarize(row: r.Row | None) -> object:
    """Return a value for comparing two rows of one item. Equal values mean the same state, and None means no such item."""
    if row is None or row.action == r.DELETED:
        return None
    if isinstance(row, r.CheckRow):
        return row.status, row.service, row.service_id
    if isinstance(row, r.ObjectRow):
        return row.state_index
    return (row.value, row.flags) if isinstance(row, r.KeyRow) else (row.state_index, row.service)


def _describe_deletion(row: r.Row, index: int) -> r.Row:
    row = replace(row, time=0, state_index=index, action=r.DELETED).with_author(None)
    if isinstance(row, r.CheckRow):
        return replace(row, old_status=row.status, status="", output="")
    return replace(row, value=None, flags=0, previous_index=None) if isinstance(row, r.KeyRow) else row


def _divide(rows: Iterable[r.Row]) -> Iterator[list[r.Row]]:
    chunk: list[r.Row] = []
    size = 0
    for row in rows:
        chunk.append(row)
        size += tables.estimate_bytes(row)
        if len(chunk) >= _CHUNK_ROWS or size >= _CHUNK_BYTES:
            yield chunk
            chunk = []
            size = 0
    if chunk:
        yield chunk
