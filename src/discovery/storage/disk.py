"""The one place at which a simulation makes a disk small, full or slow.

The log, snapshots and state files announce each write here, and all checks of free space read it here. In an agent, `Disk` only
asks the operating system. No setting replaces it.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Space(NamedTuple):
    """Size of a file system, and the part that this user may still fill. Some network file systems report 0 for both."""

    free_bytes: int
    total_bytes: int


class Disk:
    """File systems of the operating system."""

    def measure_space(self, directory: Path) -> Space:
        stats = os.statvfs(directory)
        return Space(stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize)

    def admit_write(self, path: Path, size: int) -> None:
        """Do nothing: a real disk reports its faults during the write."""


_disk = Disk()


@contextlib.contextmanager
def use_disk(disk: Disk) -> Iterator[None]:
    """Give `disk` to all threads of this process within the context."""
    global _disk
    previous, _disk = _disk, disk
    try:
        yield
    finally:
        _disk = previous


def measure_space(directory: Path) -> Space:
    """Return the space of the file system that contains `directory`. Raise `OSError`."""
    return _disk.measure_space(directory)


def admit_write(path: Path, size: int) -> None:
    """Announce a write of about `size` bytes to a file. A simulated disk may block, or raise `OSError` with `ENOSPC`."""
    _disk.admit_write(path, size)
