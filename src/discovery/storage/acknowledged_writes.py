"""Persistent count of the acknowledged writes of a log, in a file next to it.

An interrupted write and a write that was corrupted later look the same: SQLite drops both when it opens the log. This count
distinguishes them. It is updated after every durable write, but without fsync. After a crash of the process it is exact. After a
power failure it may be too low. This never causes a false alarm, but corruption of the very last writes may go unnoticed.

The count 0 is durable before the first write of the log, and later counts overwrite it in place. So no crash leaves a used log
without a valid count. If the count is missing, it may have disappeared together with the write-ahead log, and the log counts as
corrupt.
"""

import errno
import os
import struct
import zlib
from pathlib import Path

from .files import fsync_dir

_RECORD = struct.Struct("<QI")


class AcknowledgedWrites:
    """Count of acknowledged writes for the log at `path`. The methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path.with_name(path.name + ".mark")
        self._file = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)

    def read(self) -> int | None:
        """Return the stored count, or None if it is missing or corrupt."""
        return decode_count(os.pread(self._file, _RECORD.size, 0))

    def reset(self) -> None:
        """Store the count 0 durably. The next start then accepts the log without checking for lost writes."""
        os.pwrite(self._file, _encode_count(0), 0)
        os.fsync(self._file)
        fsync_dir(self.path.parent)

    def write(self, count: int) -> None:
        try:
            os.pwrite(self._file, _encode_count(count), 0)
        except OSError as error:
            # The write itself is durable, and a count that is too low causes no false alarm.
            if error.errno != errno.ENOSPC:
                raise

    def close(self) -> None:
        os.close(self._file)


def _encode_count(count: int) -> bytes:
    return _RECORD.pack(count, zlib.crc32(count.to_bytes(8, "little")))


def decode_count(data: bytes) -> int | None:
    """Return the count that is encoded in `data`, the content of the count's file. Return None if `data` is corrupt."""
    if len(data) < _RECORD.size:
        return None
    count, checksum = _RECORD.unpack_from(data)
    return count if zlib.crc32(data[:8]) == checksum else None
