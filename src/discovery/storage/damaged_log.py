"""Reader for the intact rows of a damaged log. It changes no file, and the log must not be open.

SQLite refuses a whole file for one wrong bit in its header, and ignores all frames after a damaged one in its write-ahead log.
Each of our rows has a checksum, so this module reads the pages itself and skips only what is damaged.

Format: https://www.sqlite.org/fileformat2.html.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from discovery.model.identifiers import ServerId
from discovery.raft.messages import Entry, EntryKind

from .acknowledged_writes import decode_count
from .errors import CorruptLog
from .log import CHECKSUM_SUFFIX, OWNER, compute_entry_crc, compute_meta_crc, compute_state_crc
from .wal import FRAME_HEADER_SIZE, HEADER_SIZE

_PAGE_SIZE: Final = 4096
_ROOT_PAGES: Final = range(2, 6)
"""Pages that can be the root of one of the three tables. With `auto_vacuum`, page 2 is not."""
_TABLE_INTERIOR, _INDEX_LEAF, _TABLE_LEAF = 5, 10, 13
_MAX_LOCAL: Final = _PAGE_SIZE - 35
_MIN_LOCAL: Final = (_PAGE_SIZE - 12) * 32 // 255 - 23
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


class DamagedLog:
    """Intact rows of the log at `path`, of which any file may be missing. The methods block, and raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._frames = _read_frames(_read_file(path.with_name(path.name + "-wal")))
        self._positions: dict[int, _Position] = {}
        self._meta: dict[str, bytes] = {}
        self._writes = 0
        self.term = 0
        """Highest term that the server has seen. 0 if that row is damaged."""
        self.last_index = 0
        """Highest index that is known to have been stored, also if its entry is damaged."""
        self._read_tables()
        self.terms = self._select_entries()
        """Terms of the intact entries, by ascending index."""
        self.lacks_last_writes = self._writes < decode_count(_read_file(path.with_name(path.name + ".mark")))
        """Whether acknowledged writes came after the last intact one. They may have had entries after `last_index`."""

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

    def _read_tables(self) -> None:
        for number, page in self._find_leaves():
            for offset in _list_cells(page, 8):
                with suppress(*_INVALID):
                    self._add_row(number, page, offset)

    def _add_row(self, number: int, page: bytes, offset: int) -> None:
        if page[0] == _INDEX_LEAF:
            size, start = _parse_varint(page, offset)
            key, value = _parse_record(page[start : start + size])
            self._meta[key] = value
            return
        if _parse_varint(page, _parse_varint(page, offset)[1])[0] == self.last_index + 1 and self._positions:
            self.last_index += 1
        index, values = self._parse_row(page, offset)
        if _is_entry(index, values):
            _, term, kind, write, *_ = values
            position = _Position(write, term, EntryKind(kind), number, offset)
            self._positions[index] = max(position, self._positions.get(index, position))
        elif compute_state_crc(*values[1:6]) == values[6]:
            _, self.term, _, _, index, write, _ = values
        else:
            return
        self.last_index, self._writes = max(self.last_index, index), max(self._writes, write)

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
        """Yield the number and the content of each leaf, in the order of the keys."""
        waiting, seen = [*reversed(_ROOT_PAGES)], set()
        while waiting:
            if (number := waiting.pop()) in seen:
                continue
            seen.add(number)
            page = self._read_page(number)
            if page[0] in (_TABLE_LEAF, _INDEX_LEAF):
                yield number, page
            elif page[0] == _TABLE_INTERIOR:
                waiting += [int.from_bytes(page[offset : offset + 4]) for offset in reversed([*_list_cells(page, 12), 8])]

    def _read_page(self, number: int) -> bytes:
        """Return the newest version of a page. Zeros replace what is missing."""
        page = self._frames.get(number, b"")
        if not page and number:
            with suppress(FileNotFoundError), self.path.open("rb", buffering=0) as file:
                if number * _PAGE_SIZE < file.seek(0, 2) + _PAGE_SIZE:
                    file.seek((number - 1) * _PAGE_SIZE)
                    page = file.read(_PAGE_SIZE)
        return page.ljust(_PAGE_SIZE, b"\0")

    def _parse_row(self, page: bytes, offset: int) -> tuple[int, list[Any]]:
        """Return the key and the values of a cell in the leaf of a table."""
        size, offset = _parse_varint(page, offset)
        key, offset = _parse_varint(page, offset)
        local = size if size <= _MAX_LOCAL else _MIN_LOCAL + (size - _MIN_LOCAL) % (_PAGE_SIZE - 4)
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
    return len(values) == 6 and compute_entry_crc(index, *values[1:5]) == values[5]


def _read_file(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def _read_frames(data: bytes) -> dict[int, bytes]:
    """Return the pages of a write-ahead log up to its last commit, by number. Frames with another salt are from earlier use."""
    size = FRAME_HEADER_SIZE + _PAGE_SIZE
    frames = [data[start : start + size] for start in range(HEADER_SIZE, len(data) - size + 1, size)]
    salts = (data[16:24], data[HEADER_SIZE + 8 : HEADER_SIZE + 16])
    while frames and not (frames[-1][8:16] in salts and any(frames[-1][4:8])):
        frames.pop()
    return {int.from_bytes(frame[:4]): frame[FRAME_HEADER_SIZE:] for frame in frames}


def _list_cells(page: bytes, header_size: int) -> list[int]:
    """Return the offsets of the cells in a page."""
    end = min(header_size + 2 * int.from_bytes(page[3:5]), _PAGE_SIZE)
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
