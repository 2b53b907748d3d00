"""Snapshot files that commands read."""

import io
from typing import TYPE_CHECKING, BinaryIO

from .errors import CommandError, format_file_error
from .terminal import Progress

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


def open_archive(path: str, progress: Progress | None = None) -> BinaryIO:
    """Open a snapshot file. `progress` counts the bytes that are read from it. Raises `CommandError`."""
    try:
        return io.BufferedReader(_CountingFile(path, progress))
    except OSError as error:
        raise CommandError(f"Error opening snapshot file: {format_file_error('open', error)}") from None


class _CountingFile(io.FileIO):
    def __init__(self, path: str, progress: Progress | None) -> None:
        super().__init__(path)
        self._progress = progress

    def readinto(self, buffer: "WriteableBuffer") -> int:
        size = super().readinto(buffer)
        if self._progress is not None:
            self._progress.advance(size)
        return size
