"""Snapshots on their way between the clusters."""

import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO

from discovery.cli.errors import CommandError


@contextmanager
def store_temporarily(chunks: Iterable[bytes], data_dir: str) -> Iterator[BinaryIO]:
    """Yield a file without a name on the disk of `data_dir`, which need not exist yet. Raises `CommandError`."""
    path = Path(data_dir).absolute()
    directory = next(each for each in (path, *path.parents) if each.is_dir())
    with ExitStack() as cleanup:
        try:
            file = cleanup.enter_context(tempfile.TemporaryFile(dir=directory, buffering=0))
            with open(file.fileno(), "wb", closefd=False) as writer:
                writer.writelines(chunks)
        except OSError as error:
            raise CommandError(f"cannot store a snapshot in {directory}: {error.strerror}") from None
        file.seek(0)
        yield file
