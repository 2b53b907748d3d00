"""Check that distinguishes an interrupted last transaction in SQLite's write-ahead log from corruption of older ones.

SQLite stops reading at the first frame with an invalid checksum and ignores the rest. This is correct for the last transaction,
which a crash may interrupt. But a transaction only starts when the previous one is durable. If valid frames of a later
transaction follow an invalid frame, the corrupt transaction was acknowledged. Opening the database would then delete it for good.

Format: https://www.sqlite.org/fileformat2.html#walformat. Checksums are cumulative, but every frame header contains the checksum
up to this frame. The frames after an invalid one can therefore still be checked.
"""

import struct
from pathlib import Path

import msgspec

from .errors import CorruptLog

HEADER_SIZE = 32
FRAME_HEADER_SIZE = 24
MAGIC_LITTLE_ENDIAN = 0x377F0682
MAGIC_BIG_ENDIAN = 0x377F0683


class _Frame(msgspec.Struct, frozen=True):
    commits: bool
    intact: bool


def check_wal(database: Path) -> None:
    """Raise `CorruptLog` if opening `database` would silently drop durable transactions."""
    path = database.with_name(database.name + "-wal")
    if not path.exists():
        return
    data = path.read_bytes()
    if len(data) <= HEADER_SIZE + FRAME_HEADER_SIZE:
        return
    frames = _parse_frames(path, data)
    first_invalid = next((number for number, frame in enumerate(frames) if not frame.intact), len(frames))
    rest = frames[first_invalid:]
    commit = next((number for number, frame in enumerate(rest) if frame.commits), len(rest))
    if any(frame.intact for frame in rest[commit + 1 :]):
        raise CorruptLog(path, None, f"frame {first_invalid} of {len(frames)} is invalid, but later transactions follow it")


def _parse_frames(path: Path, data: bytes) -> list[_Frame]:
    """Return all frames of a write-ahead log.

    A frame whose salt differs from the salt in the file's header is left over from earlier use of the file, and counts as
    invalid.
    """
    magic, _, page_size, _ = struct.unpack_from(">IIII", data)
    salt = data[16:24]
    checksum = struct.unpack_from(">II", data, 24)
    if magic not in (MAGIC_LITTLE_ENDIAN, MAGIC_BIG_ENDIAN) or _checksum(data[:24], (0, 0), magic) != checksum:
        raise CorruptLog(path, None, "the header of the write-ahead log is invalid, but frames follow it")
    frames = []
    size = FRAME_HEADER_SIZE + page_size
    for start in range(HEADER_SIZE, len(data) - size + 1, size):
        frame = data[start : start + size]
        stored = struct.unpack_from(">II", frame, 16)
        computed = _checksum(frame[:8] + frame[FRAME_HEADER_SIZE:], checksum, magic)
        is_current = frame[8:16] == salt
        frames.append(_Frame(commits=is_current and frame[4:8] != b"\0\0\0\0", intact=is_current and computed == stored))
        checksum = stored
    return frames


def _checksum(data: bytes, start: tuple[int, ...], magic: int) -> tuple[int, int]:
    """Return SQLite's checksum: two interleaved 32-bit sums over pairs of words."""
    order = ">" if magic == MAGIC_BIG_ENDIAN else "<"
    words = struct.unpack(f"{order}{len(data) // 4}I", data)
    first, second = start
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
