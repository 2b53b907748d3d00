"""Reader that extracts the intact rows from the SQLite files of a corrupt Raft log. It changes no file. The log must be closed.

A repair needs every entry that has survived. It must also know whether anything is missing at the end of the log, because a
server that has forgotten an acknowledged entry or its vote must not vote again.

Terms (https://www.sqlite.org/fileformat2.html):

- A table is a tree of *pages*. Its *leaves* hold the rows, each in a *cell*.
- The write-ahead log is a sequence of *frames*. A frame is a newer version of one page. Its *salt* is a number that changes
  whenever SQLite restarts the write-ahead log, so it tells current frames from old ones.
- A *write* is one transaction of the log. Writes are numbered, and every entry and the *state row* (term, vote, first and last
  index) store the number of the write that has stored them. A separate file counts the acknowledged writes.

The rule: a row is trusted if its own checksum is right, regardless of the checksums of SQLite. The end of the log is *known* only
if the rows account for all acknowledged writes, and no corruption could hide a newer row.

Example: the log has the entries 1 to 100, and a bit flips in the data of entry 40, which is in the write-ahead log.

1. The reader takes the newest version of each page from the frames, or else from the database file.
2. It walks through the leaves of the table `entries`. Entry 40 fails its checksum and is skipped.
3. `terms` therefore lists the entries 1 to 39 and 41 to 100.
4. Entry 100 has the number of the last acknowledged write, so `is_end_known` is true.
5. If a snapshot covers entry 40, `salvage.py` can now build a new log without any loss.

Reading the files with SQLite would not work. SQLite ignores all frames after a corrupt one, so it would silently lose the entries
41 to 100. It also rejects a whole file for one wrong bit in its header.
"""

import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from discovery.base.identifiers import ServerId
from discovery.raft.messages import Entry, EntryKind, HardState

from .acknowledged_writes import decode_count
from .errors import CorruptLog
from .log import CHECKSUM_SUFFIX, OWNER, PAGE_SIZE, compute_entry_crc, compute_meta_crc, compute_state_crc
from .wal import FRAME_HEADER_SIZE, HEADER_SIZE

# Numbers of the root pages of the three tables. SQLite assigns them in the order of `log.SCHEMA`.
_ENTRIES_ROOT = 2
_STATE_ROOT = 3
_META_ROOT = 4

_TABLE_INTERIOR = 5
_TABLE_LEAF = 13
_MAX_LOCAL: Final = PAGE_SIZE - 35
_MIN_LOCAL: Final = (PAGE_SIZE - 12) * 32 // 255 - 23
"""Maximum and minimum number of bytes of a large row that SQLite stores in the leaf. The rest is in overflow pages."""
_INTEGER_SIZES: Final = (0, 1, 2, 3, 4, 6, 8)
"""Size of an integer in bytes, indexed by its serial type (SQLite's code for the type and size of a value)."""
_INVALID: Final = (ValueError, TypeError, IndexError, AttributeError, struct.error)
"""Errors that random bytes can cause while they are parsed."""


class _Position(NamedTuple):
    write: int
    term: int
    kind: EntryKind
    page: int
    offset: int


class _State(NamedTuple):
    write: int = 0
    term: int = 0
    vote: str = ""
    base_index: int = 0
    last_index: int = 0


class CorruptLogReader:
    """Intact rows of the log at `path`. Any of the log's files may be missing. The methods block, and raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        frames, has_all_numbers = _read_frames(_read_file(path.with_name(path.name + "-wal")))
        self._frames = dict(frames)
        self._acknowledged = decode_count(_read_file(path.with_name(path.name + ".mark"))) or 0
        self._positions: dict[int, _Position] = {}
        self._meta = self._read_meta()
        self._state = max(self._find_states(self._read_page(_STATE_ROOT)), default=_State())
        self._writes = self._state.write
        self.hard_state = HardState(self._state.term, self._state.vote)
        """Term and vote. They may be missing or outdated unless `is_end_known`."""
        self.last_index = self._state.last_index
        """Highest index that the log is known to have stored, even if the entry at that index is corrupt."""
        has_last_row = self._read_entries()
        self.terms = self._select_entries()
        """Terms of the intact entries, by ascending index."""
        self.is_end_known = (
            self._state.write > 0
            and 0 < self._acknowledged <= self._writes
            and (has_last_row or self._writes == self._state.write)
            and has_all_numbers
            and not self._is_missing_write()
            # A checkpoint may have copied frames that the write-ahead log has lost since.
            and not any(self._is_newer(self._read_from_database(number)) for number in {_STATE_ROOT, *self._frames})
            and not any(self._is_newer(page) for _, page in frames)
        )
        """Whether `last_index` and `hard_state` are those of the last acknowledged write."""

    @property
    def owner(self) -> ServerId | None:
        """ID of the server that wrote the log, or None if the stored ID is missing or corrupt."""
        owner = self._meta.get(OWNER)
        if not isinstance(owner, bytes) or self._meta.get(OWNER + CHECKSUM_SUFFIX) not in (None, compute_meta_crc(owner)):
            return None
        return ServerId(owner.decode(errors="replace"))

    def list_configurations(self) -> list[Entry]:
        return [self.read(index) for index in self.terms if self._positions[index].kind is EntryKind.CONFIGURATION]

    def read(self, index: int) -> Entry:
        """Return the entry at `index`, which must be a key of `terms`.

        Raise `CorruptLog` if it has changed since the first read.
        """
        position = self._positions[index]
        with suppress(*_INVALID):
            found, values = self._parse_row(self._read_page(position.page), position.offset)
            if found == index and _is_entry(index, values):
                return Entry(index, position.term, position.kind, values[4])
        raise CorruptLog(self.path, index, "the entry has changed since it was read")

    # --- Rows ---

    def _read_meta(self) -> dict[str, bytes]:
        page = self._read_page(_META_ROOT)
        values = {}
        for offset in _list_cells(page, 8):
            with suppress(*_INVALID):
                size, start = _parse_varint(page, offset)
                key, value = _parse_record(page[start : start + size])
                values[key] = value
        return values

    def _find_states(self, page: bytes) -> Iterator[_State]:
        for _, _, values in self._list_rows(page):
            with suppress(*_INVALID):
                _, term, vote, base_index, last_index, write, crc = values
                if compute_state_crc(term, vote, base_index, last_index, write) == crc:
                    yield _State(write, term, vote, base_index, last_index)

    def _read_entries(self) -> bool:
        """Record the position of each intact entry. Return whether the last row of the table could be read.

        If it could not, the corruption may hide further entries at the end of the log.
        """
        previous = self._state.base_index
        is_readable = False
        for number, page in self._find_leaves():
            is_readable = False
            for offset, index, values in self._list_rows(page):
                if _is_entry(index, values):
                    position = _Position(values[3], values[1], EntryKind(values[2]), number, offset)
                    if not self._is_deleted(index, position.write):
                        self._positions[index] = max(position, self._positions.get(index, position))
                        self.last_index = max(self.last_index, index)
                        self._writes = max(self._writes, position.write)
                    is_readable = index > previous
                    previous = max(index, previous)
                elif is_readable := index == previous + 1 and len(values) == 6:
                    # The corruption is in the content of this row.
                    previous = index
                    self.last_index = max(self.last_index, index)
                    if values[3] == self._acknowledged:
                        self._writes = max(self._writes, self._acknowledged)
            # The number of cells may be corrupt.
            is_readable &= not any(index > previous and _is_entry(index, row) for _, index, row in self._list_rows(page, extra=1))
        return is_readable

    def _is_deleted(self, index: int, write: int) -> bool:
        """Return whether the state row shows that this entry was deleted, by a compaction or by a truncation of the log."""
        return index <= self._state.base_index or (index > self._state.last_index and write <= self._state.write)

    def _is_newer(self, page: bytes) -> bool:
        """Return whether `page` has an entry or a state row that is newer than those found by walking through the tables.

        For example, if the page number in a frame's header is corrupt, the walk misses that frame and reads an older page.
        """
        if page[0] != _TABLE_LEAF:
            return False
        for _, index, values in self._list_rows(page):
            if _is_entry(index, values) and not self._is_deleted(index, values[3]):
                known = self._positions.get(index)
                if index > self.last_index or (known is not None and known.write < values[3]):
                    return True
        return any(state.write > self._state.write for state in self._find_states(page))

    def _is_missing_write(self) -> bool:
        """Return whether the write numbers of the entries that were appended after the state row have a gap.

        A write that appends no entry always updates the state row. So a gap means that the state row that was found is outdated.
        """
        appended = [(index, self._positions[index].write) for index in self.terms if index > self._state.last_index]
        pairs = pairwise([(self._state.last_index, self._state.write), *appended])
        return any(next_write - write > next_index - index for (index, write), (next_index, next_write) in pairs)

    def _list_rows(self, page: bytes, extra: int = 0) -> Iterator[tuple[int, int, list[Any]]]:
        """Yield the offset, key and values of each cell in a leaf. A cell that cannot be parsed has no values.

        If `extra` is set, read only that many slots after the end of the leaf's cell list. This finds rows that a corrupt cell
        count hides.
        """
        offsets = _list_cells(page, 8, extra)
        for offset in offsets[-extra:]:
            try:
                key, values = self._parse_row(page, offset)
            except _INVALID:
                key = 0
                values = []
            yield offset, key, values

    def _select_entries(self) -> dict[int, int]:
        """Return the terms of the intact entries by index, without old entries that a leader has since overwritten.

        A corrupt page number can point to an outdated page that still has such entries.
        """
        terms: dict[int, int] = {}
        newest_write = 0
        for index, position in sorted(self._positions.items()):
            if position.write < newest_write:
                continue
            # No term begins with a command.
            if position.kind is EntryKind.COMMAND and terms.get(index - 1, position.term) != position.term:
                page = self._positions[index - 1].page
                terms = {each: term for each, term in terms.items() if self._positions[each].page != page}
            terms[index] = position.term
            newest_write = position.write
        return terms

    # --- Pages ---

    def _find_leaves(self) -> Iterator[tuple[int, bytes]]:
        """Yield the page number and content of each leaf of the table `entries`, in key order.

        An unusable page is yielded as zeros.
        """
        waiting = [_ENTRIES_ROOT]
        seen = set()
        while waiting:
            number = waiting.pop()
            page = self._read_page(0 if number in seen else number)
            seen.add(number)
            if page[0] == _TABLE_INTERIOR:
                waiting += [int.from_bytes(page[offset : offset + 4]) for offset in reversed([*_list_cells(page, 12), 8])]
            else:
                yield number, page if page[0] == _TABLE_LEAF else bytes(PAGE_SIZE)

    def _read_page(self, number: int) -> bytes:
        """Return the newest version of a page. Zeros replace what is missing."""
        return self._frames.get(number) or self._read_from_database(number)

    def _read_from_database(self, number: int) -> bytes:
        page = b""
        if number:
            with suppress(FileNotFoundError), self.path.open("rb", buffering=0) as file:
                if number * PAGE_SIZE < file.seek(0, 2) + PAGE_SIZE:
                    file.seek((number - 1) * PAGE_SIZE)
                    page = file.read(PAGE_SIZE)
        return page.ljust(PAGE_SIZE, b"\0")

    def _parse_row(self, page: bytes, offset: int) -> tuple[int, list[Any]]:
        """Return the key and the values of a cell in the leaf of a table."""
        size, offset = _parse_varint(page, offset)
        key, offset = _parse_varint(page, offset)
        local = size if size <= _MAX_LOCAL else _MIN_LOCAL + (size - _MIN_LOCAL) % (PAGE_SIZE - 4)
        local = local if local <= _MAX_LOCAL else _MIN_LOCAL
        record = bytearray(page[offset : offset + local])
        following = int.from_bytes(page[offset + local : offset + local + 4])
        seen = {0}
        while len(record) < size and following not in seen:
            seen.add(following)
            overflow = self._read_page(following)
            following = int.from_bytes(overflow[:4])
            record += overflow[4:]
        return key, _parse_record(bytes(record[:size]))


def _is_entry(index: int, values: list[Any]) -> bool:
    with suppress(*_INVALID):
        return len(values) == 6 and compute_entry_crc(index, *values[1:5]) == values[5]
    return False


def _read_file(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _read_frames(data: bytes) -> tuple[list[tuple[int, bytes]], bool]:
    """Parse a write-ahead log. Return its (page number, page) pairs up to the last commit, and a flag.

    The flag is false if one of these frames has a different salt. That frame's header is then corrupt, so its page number cannot
    be trusted. Frames after the last commit are ignored, including those left over from earlier use of the file.
    """
    size = FRAME_HEADER_SIZE + PAGE_SIZE
    frames = [data[start : start + size] for start in range(HEADER_SIZE, len(data) - size + 1, size)]
    salts = (data[16:24], data[HEADER_SIZE + 8 : HEADER_SIZE + 16])
    while frames and not (frames[-1][8:16] in salts and any(frames[-1][4:8])):
        frames.pop()
    pages = [(int.from_bytes(frame[:4]), frame[FRAME_HEADER_SIZE:]) for frame in frames]
    return pages, all(frame[8:16] == frames[-1][8:16] for frame in frames)


def _list_cells(page: bytes, header_size: int, extra: int = 0) -> list[int]:
    """Return the offsets of the cells in a page."""
    end = min(header_size + 2 * (int.from_bytes(page[3:5]) + extra), PAGE_SIZE)
    return [int.from_bytes(page[start : start + 2]) for start in range(header_size, end, 2)]


def _parse_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return a number of variable length, and the offset after it."""
    value = 0
    for position in range(offset, offset + 8):
        value = value << 7 | data[position] & 0x7F
        if data[position] < 0x80:
            return value, position + 1
    return value << 8 | data[offset + 8], offset + 9


def _parse_record(record: bytes) -> list[Any]:
    """Return the integers, texts and blobs of a row. NULL becomes 0."""
    header_size, offset = _parse_varint(record, 0)
    values: list[Any] = []
    start = header_size
    while offset < header_size and len(values) < 8:
        serial_type, offset = _parse_varint(record, offset)
        if serial_type in (8, 9):
            values.append(serial_type - 8)
            continue
        size = (serial_type - 12) // 2 if serial_type >= 12 else _INTEGER_SIZES[serial_type]
        value = record[start : start + size]
        start = start + size
        if serial_type < 12:
            values.append(int.from_bytes(value, signed=True))
        elif serial_type % 2:
            values.append(value.decode())
        else:
            values.append(value)
    return values
