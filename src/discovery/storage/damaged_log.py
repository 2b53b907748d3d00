"""Reader for the intact rows of a damaged log. It changes no file, and the log must not be open.

SQLite refuses a whole file for one wrong bit in its header, and ignores all frames after a damaged one in its write-ahead log.
Each of our rows has a checksum, so this module reads the pages itself and skips only what is damaged.

Format: https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from discovery.model.identifiers import ServerId
from discovery.raft.messages import Entry, EntryKind, HardState

from .acknowledged_writes import decode_count
from .errors import CorruptLog
from .log import CHECKSUM_SUFFIX, OWNER, PAGE_SIZE, compute_entry_crc, compute_meta_crc, compute_state_crc
from .wal import FRAME_HEADER_SIZE, HEADER_SIZE

_ENTRIES_ROOT, _STATE_ROOT, _META_ROOT = 2, 3, 4
"""First pages of the tables, in the order of `log.SCHEMA`."""
_TABLE_INTERIOR, _TABLE_LEAF = 5, 13
_MAX_LOCAL: Final = PAGE_SIZE - 35
_MIN_LOCAL: Final = (PAGE_SIZE - 12) * 32 // 255 - 23
"""Limits of the part of a row that is stored in its leaf, in bytes."""
_INTEGER_SIZES: Final = (0, 1, 2, 3, 4, 6, 8)
"""Bytes of an integer, by its serial type."""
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


class DamagedLog:
    """Intact rows of the log at `path`, of which any file may be missing. The methods block, and raise `OSError`."""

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
        """Highest index that is known to have been stored, also if its entry is damaged."""
        has_last_row = self._read_entries()
        self.terms = self._select_entries()
        """Terms of the intact entries, by ascending index."""
        self.is_end_known = (
            self._state.write > 0
            and 0 < self._acknowledged <= self._writes
            and (has_last_row or self._writes == self._state.write)
            and has_all_numbers
            and not self._lacks_write()
            # A checkpoint may have copied frames that the write-ahead log has lost since.
            and not any(self._is_newer(self._read_from_database(number)) for number in {_STATE_ROOT, *self._frames})
            and not any(self._is_newer(page) for _, page in frames)
        )
        """Whether `last_index` and `hard_state` are those of the last acknowledged write."""

    @property
    def owner(self) -> ServerId | None:
        """ID of the server that wrote the log. None if it is damaged."""
        owner = self._meta.get(OWNER)
        if not isinstance(owner, bytes) or self._meta.get(OWNER + CHECKSUM_SUFFIX) not in (None, compute_meta_crc(owner)):
            return None
        return ServerId(owner.decode(errors="replace"))

    def list_configurations(self) -> list[Entry]:
        return [self.read(index) for index in self.terms if self._positions[index].kind is EntryKind.CONFIGURATION]

    def read(self, index: int) -> Entry:
        """Return one of the entries in `terms`. Raise `CorruptLog` if it has changed meanwhile."""
        position = self._positions[index]
        with suppress(*_INVALID):
            found, values = self._parse_row(self._read_page(position.page), position.offset)
            if found == index and _is_entry(index, values):
                return Entry(index, position.term, position.kind, values[4])
        raise CorruptLog(self.path, index, "the entry has changed since it was read")

    # --- Rows ---

    def _read_meta(self) -> dict[str, bytes]:
        page, values = self._read_page(_META_ROOT), {}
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
        """Find the intact entries. Return whether the last row was readable, so that no entry can be hidden after it."""
        previous, is_readable = self._state.base_index, False
        for number, page in self._find_leaves():
            is_readable = False
            for offset, index, values in self._list_rows(page):
                if _is_entry(index, values):
                    position = _Position(values[3], values[1], EntryKind(values[2]), number, offset)
                    if not self._is_deleted(index, position.write):
                        self._positions[index] = max(position, self._positions.get(index, position))
                        self.last_index, self._writes = max(self.last_index, index), max(self._writes, position.write)
                    is_readable, previous = index > previous, max(index, previous)
                elif is_readable := index == previous + 1 and len(values) == 6:
                    # The damage is in the content of this row.
                    previous, self.last_index = index, max(self.last_index, index)
                    if values[3] == self._acknowledged:
                        self._writes = max(self._writes, self._acknowledged)
            # The number of cells may be damaged.
            is_readable &= not any(index > previous and _is_entry(index, row) for _, index, row in self._list_rows(page, extra=1))
        return is_readable

    def _is_deleted(self, index: int, write: int) -> bool:
        """Return whether the state row shows that an entry is left from before a deletion."""
        return index <= self._state.base_index or (index > self._state.last_index and write <= self._state.write)

    def _is_newer(self, page: bytes) -> bool:
        """Return whether a page has a newer row than the tables, as a frame with a damaged page number can."""
        if page[0] != _TABLE_LEAF:
            return False
        for _, index, values in self._list_rows(page):
            if _is_entry(index, values) and not self._is_deleted(index, values[3]):
                known = self._positions.get(index)
                if index > self.last_index or (known is not None and known.write < values[3]):
                    return True
        return any(state.write > self._state.write for state in self._find_states(page))

    def _lacks_write(self) -> bool:
        """Return whether the entries after the state row skip a write. That write has changed the row, so ours is outdated."""
        appended = [(index, self._positions[index].write) for index in self.terms if index > self._state.last_index]
        pairs = pairwise([(self._state.last_index, self._state.write), *appended])
        return any(next_write - write > next_index - index for (index, write), (next_index, next_write) in pairs)

    def _list_rows(self, page: bytes, extra: int = 0) -> Iterator[tuple[int, int, list[Any]]]:
        """Yield offset, key and values of each cell in a leaf, or with `extra` of the unused places after them.

        A cell that cannot be parsed has no values.
        """
        offsets = _list_cells(page, 8, extra)
        for offset in offsets[-extra:]:
            try:
                key, values = self._parse_row(page, offset)
            except _INVALID:
                key, values = 0, []
            yield offset, key, values

    def _select_entries(self) -> dict[int, int]:
        """Leave out entries that a leader has replaced. A damaged page number can lead to an outdated page that has them."""
        terms: dict[int, int] = {}
        newest_write = 0
        for index, position in sorted(self._positions.items()):
            if position.write < newest_write:
                continue
            # No term begins with a command.
            if position.kind is EntryKind.COMMAND and terms.get(index - 1, position.term) != position.term:
                page = self._positions[index - 1].page
                terms = {each: term for each, term in terms.items() if self._positions[each].page != page}
            terms[index], newest_write = position.term, position.write
        return terms

    # --- Pages ---

    def _find_leaves(self) -> Iterator[tuple[int, bytes]]:
        """Yield the number and the content of each leaf with entries, in their order. An unusable page is an empty leaf."""
        waiting, seen = [_ENTRIES_ROOT], set()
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
        following, seen = int.from_bytes(page[offset + local : offset + local + 4]), {0}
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
    """Return number and content of the pages in a write-ahead log up to the last commit, and whether no number is lost.

    Later frames with other salts are from earlier use. An earlier one has lost its header, and may have replaced any page.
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
        value, start = record[start : start + size], start + size
        values.append(int.from_bytes(value, signed=True) if serial_type < 12 else value.decode() if serial_type % 2 else value)
    return values
