"""Persistent count of the acknowledged writes of a log, in a file next to it.

An interrupted write and a write that was damaged later look the same: SQLite drops both when it opens the log. This count
distinguishes them. It is updated after every durable write, but without fsync. After a crash of the process it is exact. After a
power failure it may be too low. This never causes a false alarm, but damage to the very last writes may go unnoticed.
"""

from __future__ import annotations

import errno
import os
import struct
import zlib
from pathlib import Path

_RECORD = struct.Struct("<QI")


class AcknowledgedWrites:
    """Count of acknowledged writes for the log at `path`. The methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path.with_name(path.name + ".mark"), os.O_RDWR | os.O_CREAT, 0o600)

    def read(self) -> int:
        """Return the stored count, or 0 if it is missing or damaged."""
        return decode_count(os.pread(self._file, _RECORD.size, 0))

    def write(self, count: int) -> None:
        packed = count.to_bytes(8, "little")
        try:
            os.pwrite(self._file, packed + zlib.crc32(packed).to_bytes(4, "little"), 0)
        except OSError as error:
            # The write itself is durable, and a count that is too low causes no false alarm.
            if error.errno != errno.ENOSPC:
                raise

    def close(self) -> None:
        os.close(self._file)


def decode_count(data: bytes) -> int:
    """Return the count in the content of the file, or 0 if that is damaged."""
    if len(data) < _RECORD.size:
        return 0
    count, checksum = _RECORD.unpack_from(data)
    return count if zlib.crc32(data[:8]) == checksum else 0
