"""Files for snapshot archives, which contain secrets and may share their disk with the Raft log."""

import errno
from pathlib import Path
from typing import Final

from .disk import measure_space
from .files import LargeFile

_RESERVE_BYTES: Final = 256 << 20
_RESERVE_FRACTION: Final = 0.1
"""Fraction of a small file system that archives must leave free.

Archives must leave this fraction or `_RESERVE_BYTES` free, whichever is less. A server rejects writes only when even less space
is free, so an archive alone cannot make it reject writes.
"""


class ArchiveFile(LargeFile):
    """New file that only its owner can read. `write` raises `OSError` if it would leave too little space for the Raft log."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, 0o600)

    def write(self, data: bytes) -> None:
        require_space(self.path.parent, len(data))
        super().write(data)


def require_space(directory: Path, size: int) -> None:
    """Raise `OSError` if `size` more bytes in `directory` would leave too little space for the Raft log."""
    free, total = measure_space(directory)
    reserve = min(_RESERVE_BYTES, int(total * _RESERVE_FRACTION))
    # Some network file systems report no sizes.
    if total and free - size < reserve:
        raise OSError(errno.ENOSPC, f"{free} bytes are free, expected at least {size + reserve}; free disk space")
