"""Durable Raft log, term and vote in an SQLite database. Each write is one transaction with one fsync.

Raft is only safe if a server never forgets a write that it has acknowledged. SQLite appends each transaction to its *write-ahead
log* (`raft.db-wal`), and a *checkpoint* later copies the changed pages to the database file. At a start, SQLite silently drops an
invalid end of the write-ahead log. That is right for a write that a crash has interrupted, but wrong for an acknowledged write
that was corrupted later.

The rule: the log never becomes shorter or changes unnoticed. Opening and loading it raise `CorruptLog` unless these checks pass:

- Writes are numbered. Each entry stores the number of its write, and a CRC over all its fields.
- The *state row* stores the term, the vote and the range of entries that must exist. A write that only appends entries does not
  update this row, and so changes one page instead of two.
- The number of the newest write must reach the count of acknowledged writes, which is in a separate file
  (`acknowledged_writes.py`). A log that has been written to is rejected without that count.
- The write-ahead log must not have older rows than the database file.
- SQLite's own check of its pages must pass, and the tables must be those of `SCHEMA`. Other corruption would only make a later
  write fail.

Example:

1. Write 7 appends the entries 20 and 21. After the fsync, the count becomes 7, and `append` returns.
2. The process crashes in the middle of write 8. At the next start, SQLite drops that write. The newest write is 7, which matches
   the count, so the server starts. No other server was told that write 8 was stored.
3. If a bit flips in write 7 instead, SQLite drops that write too. The newest write is then 6, but the count is 7, so the log is
   reported as corrupt. `replacement.py` handles the repair.

A checksum in each entry would not be enough: after step 3, all remaining entries are intact, and the log just looks shorter.

The database reuses the pages of deleted entries. Only `shrink` returns them to the file system.
"""

import errno
import fcntl
import math
import os
import sqlite3
import struct
import threading
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import msgspec

from discovery.base.errors import NEWER_FORMAT_ADVICE
from discovery.base.identifiers import ServerId
from discovery.raft.errors import InvariantViolated
from discovery.raft.log import entry_size
from discovery.raft.messages import Entry, EntryKind, HardState, SnapshotMeta
from discovery.raft.restart import outline

from .acknowledged_writes import AcknowledgedWrites
from .checkpoints import THRESHOLD_BYTES, Checkpointer, checkpoint, truncate_wal
from .disk import admit_write
from .errors import (
    CorruptLog,
    DataDirectoryLocked,
    DataDirectoryOwnerMismatch,
    DiskFull,
    MissingCount,
    StorageFailed,
    UnsupportedFormat,
)
from .files import RELEASE_BYTES, create_private_file, fsync_dir, make_directory
from .wal import check_wal

FORMAT_VERSION = b"2"
COMPACTION_STEP = 2048
"""Maximum number of entries deleted in one transaction, so that compaction does not delay other writes."""
COMPACTION_STEP_BYTES = 16 << 20
"""Size of deleted entries at which a compaction step ends early. SQLite reads all pages of an entry to delete it."""
MIN_SHRINK_BYTES = 1 << 20
"""Minimum number of bytes that `shrink` must be able to free. For less, it does not rewrite the database."""
LARGE_WAL_BYTES = 4 * THRESHOLD_BYTES
"""Size of the write-ahead log above which `shrink` truncates it. Only a burst of writes makes it this large."""
LARGE_WRITE_BYTES = 64 << 10
"""Minimum size of a write after which the database's size is measured again.

For smaller writes, that query would cost too much.
"""
WRITE_OVERHEAD = 4096
"""Bytes that a transaction adds to the write-ahead log in addition to its entries."""
PAGE_SIZE = 4096
OWNER = "server-id"
_FORMAT = "format"
CHECKSUM_SUFFIX = "-crc"
"""Suffix for checksum keys in the table `meta`: `server-id-crc` has the checksum of `server-id`. Old logs may have none."""

_DISK_ERRORS = frozenset(
    {
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_LOCKED,
        sqlite3.SQLITE_READONLY,
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_FULL,
        sqlite3.SQLITE_CANTOPEN,
    }
)

_NO_SPACE_ERRORS = frozenset({sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE})
"""SQLite's error codes for a full disk, after which it rolls the transaction back.

A failed fsync has a different code, even if a full disk has caused it.
"""

SCHEMA = (
    "CREATE TABLE entries (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, kind INTEGER NOT NULL, write INTEGER NOT NULL,"
    " data BLOB NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE state (id INTEGER PRIMARY KEY CHECK (id = 1), term INTEGER NOT NULL, vote TEXT NOT NULL,"
    " base_index INTEGER NOT NULL, last_index INTEGER NOT NULL, writes INTEGER NOT NULL, crc INTEGER NOT NULL)",
    "CREATE TABLE meta (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID",
)


_Row = tuple[int, int, int, int, bytes, int]
"""Index, term, kind, write number, data, and CRC over these fields. Corrupt rows may contain other types."""


class StoredLog(msgspec.Struct, frozen=True):
    """Content of a stored log. The entries up to `base_index` have been deleted, and `entries` are those after it.

    For a large log, `entries` is only an outline: it omits some older entries to save memory (`raft.restart.outline`).
    """

    hard_state: HardState
    base_index: int
    entries: list[Entry]


class LogStore:
    """Raft log of one server on disk.

    Any thread may use it, but only one at a time. The exceptions are `read` and `measure_growth`, which may run during a write.
    """

    def __init__(self, path: Path, *, is_temporary: bool = False) -> None:
        """Open or create the database at `path` and lock it. Raise `DataDirectoryLocked`, `CorruptLog` or `StorageFailed`.

        Writes to a temporary log do not wait for the disk. Such a log must never be opened again.
        """
        self.path = path
        self._is_temporary = is_temporary
        self._hard_state = HardState()
        self._base_index = 0
        self._last_index = 0
        self._writes = 0
        self._broken = False
        self._page_bytes = 0
        """Size of the database in bytes, including pages that are still in the write-ahead log.

        Measured after each large write.
        """
        self.file_bytes = 0
        """Size of the database file at the last call of `measure_growth`."""
        self.unused_bytes = 0
        """Size of the free pages when the database was opened."""
        self.is_shrinking = False
        """Whether `shrink` has begun to free space, and `compact_step` must still be called to shorten the files."""
        self._reader: sqlite3.Connection | None = None
        self._reader_lock = threading.Lock()
        try:
            make_directory(path.parent)
            self._lock = lock_log(path)
        except OSError as error:
            raise StorageFailed(f"cannot use {path.parent}: {error}") from error
        try:
            self._open()
        except BaseException:
            os.close(self._lock)
            raise

    @property
    def base_index(self) -> int:
        return self._base_index

    @property
    def last_index(self) -> int:
        return self._last_index

    def claim(self, server_id: ServerId) -> None:
        """Assign the log to `server_id` permanently. Raise `DataDirectoryOwnerMismatch`, `CorruptLog` or `StorageFailed`."""
        owner = self.read_owner()
        if owner is not None and owner != server_id:
            raise DataDirectoryOwnerMismatch(self.path.parent, owner, server_id)
        if owner is None or self.get_meta(OWNER + CHECKSUM_SUFFIX) is None:
            with self._transaction() as database:
                _write_meta(database, OWNER, server_id.encode())
                _write_meta(database, _FORMAT, FORMAT_VERSION)

    def read_owner(self) -> ServerId | None:
        """Return the ID that `claim` has stored, or None. Raise `CorruptLog` or `StorageFailed`."""
        owner = self.get_meta(OWNER)
        return None if owner is None else ServerId(owner.decode(errors="replace"))

    def load(self, recent_bytes: float = math.inf) -> StoredLog:
        """Verify all stored data, and return it. Of a large log, return only an outline of the entries (`raft.restart.outline`).

        Raise `CorruptLog` with the index of the first missing or corrupt entry.
        """
        entries = outline(self.iterate(self._base_index + 1), recent_bytes)
        last = entries[-1].index if entries else self._base_index
        if last != self._last_index:
            raise CorruptLog(self.path, last + 1, f"expected entries up to {self._last_index}")
        with self._reading():
            (result,) = self._database.execute("PRAGMA quick_check(1)").fetchone()
        if result != "ok":
            raise CorruptLog(self.path, None, " ".join(result.split()))
        return StoredLog(self._hard_state, self._base_index, entries)

    def iterate(self, low: int) -> Iterator[Entry]:
        """Yield the verified entries from `low` on. Raise `CorruptLog` or `StorageFailed`."""
        with self._reading(), closing(self._database.cursor()) as cursor:
            rows: Iterable[_Row] = cursor.execute("SELECT * FROM entries WHERE idx >= ? ORDER BY idx", (low,))
            for expected, row in enumerate(rows, low):
                yield self._verify(expected, row)

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `low` to `high` (inclusive).

        Stop early after the entry with which their size reaches `max_bytes`. Return an empty list if the entry at `low` is not
        stored. Raise `CorruptLog` or `StorageFailed`. This does not block writes.
        """
        entries: list[Entry] = []
        with self._reader_lock:
            if self._lock < 0:
                raise StorageFailed(f"{self.path} is closed")
            try:
                self._reader = self._reader or sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
                query = "SELECT * FROM entries WHERE idx BETWEEN ? AND ? ORDER BY idx"
                with closing(self._reader.execute(query, (low, high))) as rows:
                    for expected, row in enumerate(rows, low):
                        if max_bytes <= 0 or (not entries and row[0] != low):
                            break
                        entries.append(self._verify(expected, row))
                        max_bytes -= entry_size(entries[-1])
            except sqlite3.Error as error:
                raise _to_storage_error(self.path, error) from error
        return entries

    def append(self, entries: Sequence[Entry], hard_state: HardState | None) -> None:
        """Store `entries`, which replace the log from their first index on, and `hard_state` if given, in one durable write.

        Raise `DiskFull` or `StorageFailed`. After `StorageFailed`, the caller must stop the server and not use the store again.
        """
        first = entries[0].index if entries else self._last_index + 1
        if not self._base_index < first <= self._last_index + 1:
            raise InvariantViolated(f"append at {first} to a log of {self._base_index + 1}..{self._last_index}")
        only_appends = bool(entries) and hard_state is None and first > self._last_index
        with self._transaction(
            sum(len(entry.data) for entry in entries),
            with_state=not only_appends,
            is_one_statement=only_appends and len(entries) == 1,
        ) as database:
            if first <= self._last_index:
                database.execute("DELETE FROM entries WHERE idx >= ?", (first,))
            rows = [_to_row(entry, self._writes) for entry in entries]
            database.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?)", rows)
            self._last_index = first - 1 + len(entries)
            self._hard_state = hard_state or self._hard_state
        if any(entry.kind is EntryKind.CONFIGURATION and entry.index > 1 for entry in entries):
            self.copy_wal_to_database()

    def rewrite(self, entries: Sequence[Entry]) -> None:
        """Replace the data of stored entries in one durable write. Raise `DiskFull` or `StorageFailed`.

        The entries keep their index, term and kind, so the new data must have the same effect as the old.
        """
        with self._transaction(sum(len(entry.data) for entry in entries)) as database:
            for entry in entries:
                # Write numbers must not decrease along the log (`corrupt_log.py`).
                (write,) = database.execute("SELECT write FROM entries WHERE idx = ?", (entry.index,)).fetchone()
                *_, crc = _to_row(entry, write)
                database.execute("UPDATE entries SET data = ?, crc = ? WHERE idx = ?", (entry.data, crc, entry.index))

    def copy_wal_to_database(self) -> None:
        """Copy the write-ahead log into the database file, unless the disk is full. Raise `StorageFailed`.

        This is needed after a membership change. If the write-ahead log were lost, the database file might otherwise show this
        server as the only member, and `replacement.trust_without_count` would wrongly trust it.
        """
        with self._checkpointing():
            truncate_wal(self._database)

    def compact_step(self, up_to: int) -> None:
        """Delete a limited number of the entries up to `up_to`, or continue a `shrink`. Raise `StorageError`.

        Call this repeatedly until `base_index` is `up_to` and `is_shrinking` is false. Other writes can run between the calls.
        """
        if self.is_shrinking:
            self._shorten_files()
            return
        end = self._base_index
        size = 0
        query = "SELECT length(data) FROM entries WHERE idx <= ? ORDER BY idx LIMIT ?"
        try:
            with closing(self._database.execute(query, (up_to, COMPACTION_STEP))) as rows:
                while size < COMPACTION_STEP_BYTES and (row := rows.fetchone()):
                    end = end + 1
                    size = size + row[0]
        except sqlite3.Error as error:
            raise _to_storage_error(self.path, error) from error
        self.compact(end if end > self._base_index else up_to)

    def compact(self, up_to: int) -> None:
        """Delete the entries up to `up_to`, which a durable snapshot must cover. Raise `StorageFailed`."""
        if up_to > self._last_index:
            raise InvariantViolated(f"compaction to {up_to} of a log that ends at {self._last_index}")
        if up_to <= self._base_index:
            return
        with self._transaction() as database:
            database.execute("DELETE FROM entries WHERE idx <= ?", (up_to,))
            self._base_index = up_to

    def shrink(self, up_to: int, max_bytes: int) -> None:
        """Begin to return unused space to the file system. `compact_step` continues. Raise `StorageError`, but not `DiskFull`.

        The database is replaced by a copy that has only the entries after `up_to`, if these entries have at most `max_bytes` and
        fill at most half of the file. That costs one write of their size, however large the file is. A durable snapshot must
        cover the entries up to `up_to`.
        """
        up_to = max(up_to, self._base_index)
        if up_to > self._last_index:
            raise InvariantViolated(f"compaction to {up_to} of a log that ends at {self._last_index}")
        try:
            self.is_shrinking |= self.path.with_name(self.path.name + "-wal").stat().st_size > LARGE_WAL_BYTES
            if up_to == self._base_index and self._measure_pages("freelist_count") < MIN_SHRINK_BYTES:
                return
            sums = "SELECT sum(length(data)) OVER (ORDER BY idx) AS size FROM entries WHERE idx > ?"
            # This query ends at the limit, however long the log is.
            if self._database.execute(f"SELECT 1 FROM ({sums}) WHERE size > ? LIMIT 1", (up_to, max_bytes)).fetchall():
                return
            (size,) = self._database.execute(f"SELECT coalesce(max(size), 0) FROM ({sums})", (up_to,)).fetchone()
            if self._measure_pages("page_count") - size >= max(size, MIN_SHRINK_BYTES):
                self._replace_content(up_to, size)
        except OSError as error:
            raise StorageFailed(f"{self.path}: {error}") from error
        except sqlite3.Error as error:
            raise _to_storage_error(self.path, error) from error

    def _replace_content(self, up_to: int, size: int) -> None:
        """Replace the database by a copy without the entries up to `up_to`, in one transaction (sqlite.org/backup.html).

        A deletion and VACUUM would read all deleted entries, and need space for the pages that the deletion changes.
        """
        # After a failure, the write-ahead log may hold the last free space of the disk.
        self.is_shrinking = True
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as copy:
            copy.execute(f"PRAGMA page_size = {self._database.execute('PRAGMA page_size').fetchone()[0]}")
            copy.execute("PRAGMA auto_vacuum = NONE")
            for statement in SCHEMA:
                copy.execute(statement)
            copy.execute("ATTACH ? AS stored", (str(self.path),))
            copy.execute("INSERT INTO main.meta SELECT * FROM stored.meta")
            copy.execute("INSERT INTO main.state SELECT * FROM stored.state")
            copy.execute("INSERT INTO main.entries SELECT * FROM stored.entries WHERE idx > ?", (up_to,))
            copy.execute("DETACH stored")
            with suppress(DiskFull), self._transaction(size, with_state=False, is_one_statement=True) as database:
                self._base_index = up_to
                self._write_state(copy)
                copy.backup(database)
                self._page_bytes = 0

    def _shorten_files(self) -> None:
        """Cut `RELEASE_BYTES` off the unused end of the database file. If less is left, end the shrinking with a checkpoint.

        A checkpoint alone would free all the space at once, which delays each fsync on the file system by about 0.2 s per
        gigabyte. Cutting is safe while no checkpoint and no read is running, because nothing else can still use those pages.
        """
        with self._checkpointing():
            size = self.path.stat().st_size - RELEASE_BYTES
            if size > self._measure_pages("page_count"):
                os.truncate(self.path, size)
                return
            self.is_shrinking = False
            truncate_wal(self._database)

    @contextmanager
    def _checkpointing(self) -> Iterator[None]:
        """Run the block while no read and no other checkpoint runs.

        Ignore a full disk, and raise `StorageFailed` for other errors.
        """
        self._checkpointer.wait()
        try:
            with self._reader_lock:
                yield
        except (sqlite3.Error, OSError) as error:
            self.is_shrinking = False
            if getattr(error, "sqlite_errorcode", None) not in _NO_SPACE_ERRORS:
                self._broken = True
                raise StorageFailed(f"{self.path}: {error}") from error

    def _measure_pages(self, pragma: str) -> int:
        """Return the size in bytes of the pages that `pragma` counts, such as `page_count` or `freelist_count`."""
        return int(self._database.execute(f"SELECT {pragma} * page_size FROM pragma_{pragma}, pragma_page_size").fetchone()[0])

    def measure_growth(self) -> int:
        """Return by how many bytes the next checkpoint will grow the database file. Recent small writes are not counted.

        This may run concurrently with other methods.
        """
        self.file_bytes = self.path.stat().st_size
        return max(0, self._page_bytes - self.file_bytes)

    def reset(self, meta: SnapshotMeta) -> None:
        """Delete all entries. The log continues after the durable snapshot `meta`. Raise `StorageFailed`."""
        with self._transaction() as database:
            database.execute("DELETE FROM entries")
            self._base_index = self._last_index = meta.index

    def get_meta(self, key: str) -> bytes | None:
        """Return a value stored with the log, or None. Raise `CorruptLog` or `StorageFailed`."""
        with self._reading():
            values = dict(self._database.execute("SELECT key, value FROM meta").fetchall())
        value = values.get(key)
        crc = values.get(key + CHECKSUM_SUFFIX)
        if value is None and crc is None:
            return None
        if not isinstance(value, bytes) or crc not in (None, compute_meta_crc(value)):
            raise CorruptLog(self.path, None, f"the value of {key} is invalid")
        return value

    def set_meta(self, key: str, value: bytes) -> None:
        """Store `value` durably with the log. Raise `StorageFailed`."""
        with self._transaction() as database:
            _write_meta(database, key, value)

    def copy_to(self, directory: Path) -> None:
        """Create a durable copy of the database in a new directory. Raise `StorageFailed` or `OSError`."""
        make_directory(directory)
        create_private_file(directory / self.path.name)
        target = sqlite3.connect(directory / self.path.name)
        try:
            self._database.backup(target)
        except sqlite3.Error as error:
            raise _to_storage_error(self.path, error) from error
        finally:
            target.close()
        with closing(AcknowledgedWrites(directory / self.path.name)) as count:
            count.reset()
            count.write(self._writes)

    def close(self) -> None:
        """Close the files and release the lock. May be called twice."""
        with self._reader_lock:
            if self._lock < 0:
                return
            if self._reader is not None:
                self._reader.close()
            self._checkpointer.close()
            self._database.close()
            self._acknowledged_writes.close()
            os.close(self._lock)
            self._lock = -1

    def _open(self) -> None:
        with self._reading(), ExitStack() as cleanup:
            _check_header(self.path)
            check_wal(self.path)
            self._acknowledged_writes = cleanup.enter_context(closing(AcknowledgedWrites(self.path)))
            self._check_acknowledged_writes()
            # SQLite gives the files next to the database the mode of the database.
            create_private_file(self.path)
            self._database = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
            cleanup.callback(self._database.close)
            self._configure()
            if not self._database.execute("SELECT 1 FROM sqlite_master").fetchone():
                _create(self._database, self.path)
            self._read_state()
            self._checkpointer = Checkpointer(self.path)
            cleanup.pop_all()

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Convert errors to `CorruptLog` and `StorageFailed`."""
        try:
            yield
        except OSError as error:
            raise StorageFailed(f"{self.path}: {error}") from error
        except (sqlite3.Error, UnicodeDecodeError) as error:
            # SQLite's messages quote corrupt text.
            raise _to_storage_error(self.path, error) from error

    def _configure(self) -> None:
        """Set SQLite's options: one fsync per transaction unless the log is temporary, and no automatic checkpoints.

        `checkpoints.py` runs the checkpoints instead. Secure deletion is off, because it writes zeros over all deleted entries,
        so that a compaction would need much free space.
        """
        # `corrupt_log` relies on this layout, and a build of SQLite may have other defaults. Only an empty file can change it.
        self._database.execute(f"PRAGMA page_size = {PAGE_SIZE}")
        self._database.execute("PRAGMA auto_vacuum = NONE")
        synchronous = "OFF" if self._is_temporary else "FULL"
        for setting in (f"synchronous = {synchronous}", "journal_mode = WAL", "wal_autocheckpoint = 0", "secure_delete = OFF"):
            self._database.execute(f"PRAGMA {setting}")

    def _check_acknowledged_writes(self) -> None:
        """Raise `CorruptLog` if acknowledged writes are missing or may be missing. For a new log, create the count of writes.

        The database is opened read-only here, because opening it for writing would delete a corrupt write-ahead log.
        """
        acknowledged = self._acknowledged_writes.read()
        if acknowledged == 0:
            return
        if acknowledged is None and _is_unused(self.path):
            self._acknowledged_writes.reset()
            return
        if not self.path.exists():
            raise CorruptLog(self.path, None, f"the file is missing, but {acknowledged} writes were acknowledged")
        uri = self.path.absolute().as_uri()
        with closing(sqlite3.connect(f"{uri}?mode=ro", uri=True)) as database:
            state = database.execute("SELECT writes, last_index FROM state").fetchone() or (0, 0)
            newest = database.execute("SELECT write, idx FROM entries ORDER BY idx DESC LIMIT 1").fetchone() or (0, 0)
        writes, last = max(row for row in ((0, 0), state, newest) if all(isinstance(value, int) for value in row))
        if acknowledged is not None and writes < acknowledged:
            lost = f"{acknowledged - writes} of {acknowledged} acknowledged writes are lost"
            raise CorruptLog(self.path, last + 1, f"{lost}, because the write-ahead log was corrupted, truncated or removed")
        for (found, _), copied in zip((state, newest), _read_copied_writes(uri), strict=False):
            if isinstance(found, int) and 0 < found < copied:
                raise CorruptLog(self.path, None, f"the write-ahead log was truncated: its rest hides write {copied}")
        if acknowledged is None:
            reason = f"{self._acknowledged_writes.path.name} is missing or invalid, so writes after index {last} may be lost"
            raise MissingCount(self.path, None, reason)

    def _read_state(self) -> None:
        found = self.get_meta(_FORMAT) or b""
        if found != FORMAT_VERSION:
            reason = f"unknown format {found!r}, expected {FORMAT_VERSION!r}"
            if found.isdigit():
                raise UnsupportedFormat(f"{self.path} has the {reason}; {NEWER_FORMAT_ADVICE}")
            raise CorruptLog(self.path, None, reason)
        if not set(SCHEMA) <= {text for (text,) in self._database.execute("SELECT sql FROM sqlite_master")}:
            raise CorruptLog(self.path, None, "the definition of a table is invalid")
        row = self._database.execute("SELECT term, vote, base_index, last_index, writes, crc FROM state").fetchone()
        if not _is_valid_state(row):
            raise CorruptLog(self.path, None, "the row with term and vote is missing or invalid")
        self._hard_state = HardState(row[0], row[1])
        self._base_index, self._last_index, self._writes = row[2:5]
        self._read_appended()
        self.unused_bytes = self._measure_pages("freelist_count")

    def _read_appended(self) -> None:
        """Find the entries that were appended after the state row was written, and update the last index and write number.

        Raise `CorruptLog` if their indexes or their write numbers have a gap.
        """
        rows = self._database.execute("SELECT idx, write FROM entries WHERE idx > ? ORDER BY idx", (self._last_index,))
        for index, write in rows:
            if index != self._last_index + 1:
                raise CorruptLog(self.path, self._last_index + 1, f"the entry is missing, the next one is {index}")
            if write not in (self._writes, self._writes + 1):
                raise CorruptLog(self.path, index, f"it belongs to write {write}, but the previous entry to write {self._writes}")
            self._last_index = index
            self._writes = write

    def _write_state(self, database: sqlite3.Connection) -> None:
        values = (self._hard_state.term, self._hard_state.vote, self._base_index, self._last_index, self._writes)
        database.execute(
            "UPDATE state SET term = ?, vote = ?, base_index = ?, last_index = ?, writes = ?, crc = ?",
            (*values, compute_state_crc(*values)),
        )

    @contextmanager
    def _transaction(
        self, size: int = 0, *, with_state: bool = True, is_one_statement: bool = False
    ) -> Iterator[sqlite3.Connection]:
        """Run one durable write of about `size` bytes.

        If there is no space, undo it and raise `DiskFull`. After any other failure the content of the disk is unknown, so reject
        all further writes.
        """
        if self._broken:
            raise StorageFailed(f"{self.path}: an earlier write failed")
        self._broken = True
        before = self._hard_state, self._base_index, self._last_index, self._writes
        try:
            admit_write(self.path, size + WRITE_OVERHEAD)
            if self._checkpointer.is_finished():
                self._checkpointer.finish(self._database)
            # One statement is a transaction by itself. Each further one would wait for the interpreter lock again.
            if not is_one_statement:
                self._database.execute("BEGIN IMMEDIATE")
            self._writes += 1
            yield self._database
            if with_state:
                self._write_state(self._database)
            if not is_one_statement:
                self._database.execute("COMMIT")
            self._acknowledged_writes.write(self._writes)
        except (sqlite3.Error, OSError) as error:
            if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_CORRUPT:
                raise CorruptLog(self.path, None, str(error)) from error
            if getattr(error, "sqlite_errorcode", None) not in _NO_SPACE_ERRORS and getattr(error, "errno", 0) != errno.ENOSPC:
                raise StorageFailed(f"{self.path}: {error}") from error
            self._hard_state, self._base_index, self._last_index, self._writes = before
            self._recover_from_full_disk()
            raise DiskFull(f"{self.path}: {error}") from error
        self._broken = False
        if size >= LARGE_WRITE_BYTES:
            self._page_bytes = self._measure_pages("page_count")
        if not self.is_shrinking:
            self._checkpointer.record_write(size + WRITE_OVERHEAD)

    def _recover_from_full_disk(self) -> None:
        """Undo the failed transaction, and make the space of the write-ahead log available again if possible."""
        try:
            if self._database.in_transaction:
                self._database.execute("ROLLBACK")
            self._checkpointer.wait()
            checkpoint(self._database)
        except sqlite3.Error as error:
            if error.sqlite_errorcode not in _NO_SPACE_ERRORS:
                raise StorageFailed(f"{self.path}: {error}") from error
        self._broken = False

    def _verify(self, expected: int, row: _Row) -> Entry:
        index, term, kind, _, data, crc = row
        if index != expected:
            raise CorruptLog(self.path, expected, f"the entry is missing, the next one is {index}")
        if not _has_valid_types(row) or compute_entry_crc(*row[:5]) != crc:
            raise CorruptLog(self.path, index, "checksum mismatch")
        return Entry(index, term, EntryKind(kind), data)


def lock_log(path: Path) -> int:
    """Lock the log at `path` until the returned descriptor is closed. Raise `DataDirectoryLocked` or `OSError`."""
    descriptor = os.open(path.with_name(path.name + ".lock"), os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        owner = os.pread(descriptor, 20, 0).decode(errors="replace")
        os.close(descriptor)
        raise DataDirectoryLocked(f"{path.parent} is in use by process {owner or 'unknown'}; stop that process first") from error
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, str(os.getpid()).encode(), 0)
    return descriptor


def _check_header(path: Path) -> None:
    """Raise `CorruptLog` for two kinds of corruption that SQLite does not report when it opens the database.

    If the database file is missing or empty, SQLite deletes the write-ahead log. If the header has an invalid write version,
    SQLite opens the file and rejects only the later writes.
    """
    header = b""
    wal = path.with_name(path.name + "-wal")
    with suppress(FileNotFoundError), path.open("rb") as file:
        header = file.read(19)
    if not header and wal.exists() and wal.stat().st_size:
        raise CorruptLog(path, None, "the file is missing or empty, but its write-ahead log is not")
    if header.startswith(b"SQLite") and header[18:] not in (b"\1", b"\2"):
        raise CorruptLog(path, None, "the header is invalid")


def _is_unused(path: Path) -> bool:
    """Return whether nothing has been written to the database since it was created. An interrupted creation also counts."""
    # A crash before the first table can leave a rollback journal, with which SQLite rejects a read-only connection.
    if sum(file.stat().st_size for file in (path, path.with_name(path.name + "-wal")) if file.exists()) <= PAGE_SIZE:
        return True
    with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
        if not database.execute("SELECT 1 FROM sqlite_master").fetchone():
            return True
        return database.execute("SELECT writes FROM state UNION ALL SELECT 1 FROM entries LIMIT 2").fetchall() == [(0,)]


def _read_copied_writes(uri: str) -> Iterator[int]:
    """Yield the write numbers of the state row and of the last entry, as the database file has them without its write-ahead log.

    An invalid row yields 0. The caller uses the numbers to detect a write-ahead log that was truncated after a checkpoint: its
    remaining old frames would hide the newer pages of the database file.
    """
    # A crash during a checkpoint leaves a file that is not consistent without the write-ahead log.
    with suppress(sqlite3.Error), closing(sqlite3.connect(f"{uri}?immutable=1", uri=True)) as database:
        row = database.execute("SELECT term, vote, base_index, last_index, writes, crc FROM state").fetchone()
        yield row[4] if _is_valid_state(row) else 0
        row = database.execute("SELECT * FROM entries ORDER BY idx DESC LIMIT 1").fetchone()
        yield row[3] if row and _has_valid_types(row) and compute_entry_crc(*row[:5]) == row[5] else 0


def _is_valid_state(row: tuple[int, str, int, int, int, int] | None) -> bool:
    return row is not None and list(map(type, row)) == [int, str, int, int, int, int] and compute_state_crc(*row[:5]) == row[5]


def _write_meta(database: sqlite3.Connection, key: str, value: bytes) -> None:
    # Other values get no checksum, because the previous release would change them without it.
    rows = [(key, value), (key + CHECKSUM_SUFFIX, compute_meta_crc(value))] if key in (OWNER, _FORMAT) else [(key, value)]
    database.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", rows)


def _create(database: sqlite3.Connection, path: Path) -> None:
    database.execute("BEGIN IMMEDIATE")
    for statement in SCHEMA:
        database.execute(statement)
    database.execute("INSERT INTO meta VALUES ('format', ?)", (FORMAT_VERSION,))
    database.execute("INSERT INTO state VALUES (1, 0, '', 0, 0, 0, ?)", (compute_state_crc(0, "", 0, 0, 0),))
    database.execute("COMMIT")
    fsync_dir(path.parent)


def _to_row(entry: Entry, write: int) -> _Row:
    crc = compute_entry_crc(entry.index, entry.term, entry.kind, write, entry.data)
    return entry.index, entry.term, int(entry.kind), write, entry.data, crc


def _has_valid_types(row: _Row) -> bool:
    return isinstance(row[4], bytes) and all(isinstance(value, int) for value in row[:4])


def compute_meta_crc(value: bytes) -> bytes:
    return zlib.crc32(value).to_bytes(4, "little")


def compute_entry_crc(index: int, term: int, kind: int, write: int, data: bytes) -> int:
    return zlib.crc32(data, zlib.crc32(struct.pack("<qqqq", index, term, kind, write)))


def compute_state_crc(term: int, vote: str, base_index: int, last_index: int, writes: int) -> int:
    return zlib.crc32(vote.encode(), zlib.crc32(struct.pack("<qqqq", term, base_index, last_index, writes)))


def _to_storage_error(path: Path, error: Exception) -> StorageFailed | CorruptLog:
    """Return `StorageFailed` for a full or failing disk, and `CorruptLog` for an invalid file."""
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
    if code == sqlite3.SQLITE_IOERR_SHORT_READ:
        # SQLite calls this an I/O error, but the disk has worked. Releases before 3.45 read zeros for the missing part.
        return CorruptLog(path, None, "the file ends within a page")
    if code & 0xFF in _DISK_ERRORS:
        return StorageFailed(f"{path}: {error}")
    return CorruptLog(path, None, str(error))
