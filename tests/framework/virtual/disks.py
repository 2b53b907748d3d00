"""Faults of disks in virtual time, and damage to the files of stopped servers."""

import contextlib
import errno
import os
import random
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from discovery.raft.messages import Entry, EntryKind
from discovery.storage.disk import Disk, Space
from discovery.storage.files import LOG_FILE, SNAPSHOTS
from discovery.storage.log import LogStore
from discovery.storage.snapshots import SUFFIX

WRITE_SECONDS: Final = 0.001
"""Duration of a write to the Raft log. Since the clock must advance, watchers see the state after every log entry."""
_CAPACITY_BYTES: Final = 1 << 30
_NEARLY_FULL_BYTES: Final = 32 << 20
"""Free space below the reserve that a server requires of that capacity."""
_WAL_FILE: Final = LOG_FILE + "-wal"


class VirtualDisk(Disk):
    """Disk that contains `directory`. The files are real. Its space is that of the real disk until a test limits it."""

    def __init__(self, directory: Path = Path(os.devnull)) -> None:
        self._directory = directory
        self._capacity_bytes: int | None = None
        self._foreign_bytes = 0
        self.draw_write_seconds: Callable[[], float] = lambda: WRITE_SECONDS
        self.is_hanging = False
        self.writes = 0

    def slow(self, seconds: float | Callable[[], float]) -> None:
        """Let each write that begins from now on take this long. A function gives the time of each write."""
        self.draw_write_seconds = seconds if callable(seconds) else lambda: seconds

    def hang(self) -> None:
        """Let no write end until `heal`."""
        self.is_hanging = True

    def set_capacity(self, size: int) -> None:
        """Give the disk a size in bytes. The files in the directory count against it."""
        self._capacity_bytes = size

    def fill(self, free_bytes: int = 0) -> None:
        """Let another program take all space except `free_bytes`. Files that shrink afterwards return theirs."""
        self._capacity_bytes = self._capacity_bytes or _CAPACITY_BYTES
        self._foreign_bytes = max(0, self._capacity_bytes - self.measure_used_bytes() - free_bytes)

    def fill_nearly(self) -> None:
        """Leave less space than a server's reserve, but enough for its log."""
        self.fill(min(_NEARLY_FULL_BYTES, (self._capacity_bytes or _CAPACITY_BYTES) // 32))

    def heal(self) -> None:
        """End all faults. The capacity remains."""
        self.slow(WRITE_SECONDS)
        self.is_hanging, self._foreign_bytes = False, 0

    def measure_used_bytes(self) -> int:
        size = 0
        for directory, _, names in os.walk(self._directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    size += os.lstat(os.path.join(directory, name)).st_size
        return size

    def measure_space(self, directory: Path) -> Space:
        if self._capacity_bytes is None:
            return super().measure_space(directory)
        return Space(max(0, self._capacity_bytes - self._foreign_bytes - self.measure_used_bytes()), self._capacity_bytes)

    def admit_write(self, path: Path, size: int) -> None:
        self.writes += 1
        if self._capacity_bytes is not None and size > self.measure_space(path.parent).free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


# --- Files of stopped servers. `directory` contains the log, such as `agent.data_dir / "raft"`. ---


def tear_tail(directory: Path, rng: random.Random) -> None:
    """Add the beginning of a further write to an intact log, as a power failure leaves it. No acknowledged write is lost."""
    wal = directory / _WAL_FILE
    old = wal.read_bytes() if wal.exists() else b""
    with tempfile.TemporaryDirectory(dir=directory.parent) as copy:
        for file in directory.glob(LOG_FILE + "*"):
            shutil.copy(file, copy)
        with contextlib.closing(LogStore(Path(copy, LOG_FILE), is_temporary=True)) as log:
            term = log.load().hard_state.term
            log.append([Entry(log.last_index + 1, term, EntryKind.NOOP, rng.randbytes(rng.randrange(20_000)))], None)
            new = Path(copy, _WAL_FILE).read_bytes()
    changed = [offset for offset, byte in enumerate(new) if offset >= len(old) or old[offset] != byte]
    end = rng.choice(changed[1:])
    wal.write_bytes(new[:end] + old[end:])


def flip_log_bit(directory: Path, rng: random.Random) -> Path:
    """Flip any bit of the log, and return its file. The bit may be in unused space, where it does no harm."""
    return _flip_bit([path for path in (directory / LOG_FILE, directory / _WAL_FILE) if path.exists()], rng)


def flip_snapshot_bit(directory: Path, rng: random.Random) -> Path | None:
    """Flip any bit of any snapshot, and return its file. None if there is no snapshot."""
    files = sorted((directory / SNAPSHOTS).glob("*" + SUFFIX))
    return _flip_bit(files, rng) if files else None


def _flip_bit(files: list[Path], rng: random.Random) -> Path:
    (path,) = rng.choices(files, [file.stat().st_size for file in files])
    data = bytearray(path.read_bytes())
    data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    path.write_bytes(data)
    return path
