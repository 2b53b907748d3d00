"""Interface to the disk that lets a simulation make it small, full or slow.

The code that writes the log, snapshots and state files calls `admit_write` before each write, and all checks of free space call
`measure_space`. In a real agent, `Disk` only asks the operating system, and no configuration can replace it.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec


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
    """Make all threads of this process use `disk` until the context ends."""
    global _disk
    previous = _disk
    _disk = disk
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


class SpaceReserve(msgspec.Struct, frozen=True):
    """Free space below which writes are rejected: `bytes`, but at most `fraction` of the file system."""

    bytes: int = 64 << 20
    fraction: float = 0.05

    def compute_bytes(self, total_bytes: int) -> int:
        """Return the reserve for a file system of this size."""
        return min(self.bytes, int(total_bytes * self.fraction))
