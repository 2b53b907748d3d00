"""The SQLite file in which a server keeps the records of all nodes.

The other servers and the agents have copies of everything in it. So a corrupt file is replaced by an empty one.
"""

import asyncio
import logging
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.errors import NewerFormat, RequestFailed
from discovery.base.identifiers import fold
from discovery.storage.sqlite_file import SqliteFile
from discovery.tasks import DATA_THREADS, runtime
from discovery.telemetry import fields

from . import record as r

FILE_NAME: Final = "callers.db"
_ACCESS_SECONDS: Final = 20.0
"""Timeout of an access, so that reports go to another server instead of accumulating while the disk hangs."""
MAX_BYTES: Final = 128 << 20
_FEW_SHARED_ENTRIES: Final = 64
"""Limit for each record while half of the file is used, so that floods at many agents leave space for the uses of services."""
_PAGE_BYTES: Final = 256 << 10
_SCRIPT: Final = """BEGIN;
CREATE TABLE records (node TEXT PRIMARY KEY, time INTEGER NOT NULL, sequence INTEGER NOT NULL UNIQUE, record BLOB NOT NULL);
CREATE INDEX records_by_time ON records (time);
PRAGMA user_version = 1;
COMMIT;"""

_log = logging.getLogger(__name__)


class StoreUnavailable(RequestFailed):
    """Error for records that this server cannot read or write at the moment."""


class Page(NamedTuple):
    """Encoded records in the order of their last change. `end` is the sequence number of the last one."""

    records: list[bytes]
    end: int
    has_more: bool


class RecordStore(SqliteFile):
    """Records by node. All coroutines work in a thread, and raise `StoreUnavailable`."""

    def __init__(self, path: Path | None) -> None:
        super().__init__(path, 1, f"delete the files {FILE_NAME}*, which loses the records unless another server has them")
        self.id = runtime.create_uuid()
        """Changes whenever sequence numbers may repeat: with each start, and with a new file."""
        self._sequence = 0
        self.run_tags: dict[str, str] = {}
        """`run_tag` of each record that was merged since the start, by the folded name of its node."""
        self.is_behind = False
        """Whether the last write has failed, so that lookups are missing from the file."""
        self._has_failed = False
        # No call may open a corrupt file again while it is being replaced.
        self._turn = asyncio.Lock()

    async def load(self, node: str = "") -> list[bytes]:
        """Return the encoded records of all nodes, or of one. None of them is corrupt."""
        return await self._access(lambda connection: [data for data, _ in _select(connection, node)])

    async def read_times(self) -> dict[str, int]:
        """Return the time of each record, by the folded name of its node."""
        times = await self._access(lambda connection: dict(connection.execute("SELECT node, time FROM records").fetchall()))
        self.run_tags = {node: self.run_tags.get(node, "") for node in times}
        return times

    async def read_changes(self, after: int) -> Page:
        """Return the first records that have changed after a sequence number."""
        return await self._access(partial(_read_page, after))

    async def put_report(self, record: r.Record, now: int) -> int:
        """Merge the newest record of a node. Return its sequence number if it says more than that the agent runs, or else 0."""
        return await self._write(now, partial(self._put_report, record, now))

    async def put_copies(self, records: Sequence[bytes], now: int) -> None:
        """Merge encoded records from another server."""
        await self._write(now, partial(self._put_copies, records, now))

    def prepare(self, connection: sqlite3.Connection, *, is_new: bool) -> None:
        if is_new:
            connection.executescript(_SCRIPT)
        connection.execute(f"PRAGMA max_page_count = {MAX_BYTES // _read_pragma(connection, 'page_size')}")
        self._sequence = max(self._sequence, connection.execute("SELECT max(sequence) FROM records").fetchone()[0] or 0)

    async def _write[T](self, now: int, function: Callable[[sqlite3.Connection], T]) -> T:
        def write(connection: sqlite3.Connection) -> T:
            with connection:
                connection.execute("BEGIN")
                connection.execute("DELETE FROM records WHERE time < ?", [now - r.RETENTION_SECONDS])
                return function(connection)

        try:
            result = await self._access(write)
        except StoreUnavailable:
            self.is_behind = True
            raise
        self.is_behind = self._has_failed = False
        return result

    async def _access[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        try:
            async with asyncio.timeout(_ACCESS_SECONDS):
                return await self._access_in_turn(function)
        except TimeoutError:
            raise StoreUnavailable(f"this server could not use {FILE_NAME} in {_ACCESS_SECONDS:g} s; check its disk") from None

    async def _access_in_turn[T](self, function: Callable[[sqlite3.Connection], T]) -> T:
        async with self._turn:
            try:
                return await self.run(function)
            except (sqlite3.Error, OSError, NewerFormat) as error:
                # Its subclasses stand for other problems, such as a full disk.
                if type(error) is sqlite3.DatabaseError and self.path is not None:
                    await self._replace_file(self.path, error)
                elif not self._has_failed:
                    _log.warning("cannot use the file of the callers, check the disk", extra=fields(file=self.path, error=error))
                self._has_failed = True
                raise StoreUnavailable(f"this server cannot use its file {FILE_NAME}, see its log: {error}") from None

    async def _replace_file(self, path: Path, corruption: Exception) -> None:
        await self.close()
        try:
            for suffix in ("-wal", "-shm", ""):
                await DATA_THREADS.run(Path(f"{path}{suffix}").unlink, missing_ok=True)
        except OSError as error:
            raise StoreUnavailable(f"this server cannot remove its corrupt file {FILE_NAME}: {error}") from None
        self.id = runtime.create_uuid()
        _log.warning("callers file was corrupt, refilling it from other agents", extra=fields(file=path, error=corruption))

    def _put_report(self, record: r.Record, now: int, connection: sqlite3.Connection) -> int:
        old = _find(connection, record.node, now)
        record = replace(record, unverified_until=0 if old.run_tag else now)
        # The report must be the newer version, even if the previous one came in the same second.
        new = self._merge(connection, old, replace(record, time=max(now, old.time + 1), kept_since=now), now)
        return self._sequence if _summarize(new) != _summarize(old) else 0

    def _put_copies(self, records: Sequence[bytes], now: int, connection: sqlite3.Connection) -> None:
        for data in records:
            try:
                record = r.decode(data)
            except r.DECODE_ERRORS as error:
                _log.warning("another server has sent a corrupt record of callers, check its disk", extra=fields(error=error))
                continue
            # Most copies arrive a second time, through a third server.
            row = fold(record.node), data
            if not connection.execute("SELECT 1 FROM records WHERE node = ? AND record = ?", row).fetchone():
                self._merge(connection, _find(connection, record.node, now), r.admit(record, now), now)

    def _merge(self, connection: sqlite3.Connection, old: r.Record, record: r.Record, now: int) -> r.Record:
        pages = _read_pragma(connection, "page_count") - _read_pragma(connection, "freelist_count")
        is_tight = 2 * pages > _read_pragma(connection, "max_page_count")
        new = r.limit(r.merge(old, record), now, _FEW_SHARED_ENTRIES if is_tight else r.MAX_SHARED_ENTRIES)
        self.run_tags[fold(new.node)] = new.run_tag
        if new != old:
            self._sequence += 1
            row = fold(new.node), new.time, self._sequence, r.encode(new)
            connection.execute("INSERT OR REPLACE INTO records VALUES (?, ?, ?, ?)", row)
        return new


def _summarize(record: r.Record) -> object:
    """Return the parts of a record that do not change while its agent is idle."""
    entries = [(entry.key, entry.count, entry.is_open) for entry in record.entries]
    return entries, [(each.start, each.is_stopped) for each in record.periods], record.dropped


def _find(connection: sqlite3.Connection, node: str, now: int) -> r.Record:
    record = next((each for _, each in _select(connection, node)), r.Record()) if node else r.Record()
    # This server's own clock may have been ahead.
    return r.admit(record, now) if record.time > now + r.CLOCK_TOLERANCE_SECONDS else record


def _select(connection: sqlite3.Connection, node: str) -> Iterator[tuple[bytes, r.Record]]:
    condition, values = ("WHERE node = ?", [fold(node)]) if node else ("", [])
    for (data,) in connection.execute(f"SELECT record FROM records {condition}", values):
        try:
            yield data, r.decode(data)
        except (*r.DECODE_ERRORS, TypeError) as error:
            raise sqlite3.DatabaseError(f"a record is corrupt: {error}") from None


def _read_page(after: int, connection: sqlite3.Connection) -> Page:
    records: list[bytes] = []
    size = 0
    end = after
    for sequence, data in connection.execute("SELECT sequence, record FROM records WHERE sequence > ? ORDER BY 1", [after]):
        if size > _PAGE_BYTES:
            return Page(records, end, has_more=True)
        records.append(data)
        size = size + len(data)
        end = sequence
    return Page(records, end, has_more=False)


def _read_pragma(connection: sqlite3.Connection, name: str) -> int:
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])
