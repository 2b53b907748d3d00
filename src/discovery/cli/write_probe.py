"""Child process of `doctor` that tries one durable write. It is outside `features/`, whose import would slow down its start."""

import os
import sys
import tempfile
from pathlib import Path


def try_write(directory: Path) -> None:
    """Sync a temporary file in `directory`, or in its nearest existing parent. Raises `OSError`."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    with tempfile.TemporaryFile(dir=existing, buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())


if __name__ == "__main__":
    try_write(Path(sys.argv[1]))
