"""Errors of a server's data directory."""

from pathlib import Path

from discovery.base.identifiers import ServerId


class StorageError(Exception):
    """Base class of all errors in this package."""


class CorruptLog(StorageError):
    """Log that was corrupted after it was written, or that does not have its snapshot.

    `index` is the first unusable entry, if known.
    """

    def __init__(self, path: Path, index: int | None, reason: str) -> None:
        where = "" if index is None else f" at index {index}"
        super().__init__(f"{path} is corrupt{where}: {reason}")
        self.path = path
        self.index = index


class MissingCount(CorruptLog):
    """Error for a log that has been written to, but whose count of acknowledged writes is missing or invalid.

    Without the count, the server cannot tell whether the newest writes are lost.
    """


class UnsupportedFormat(StorageError):
    """Intact log or snapshot that this release cannot read."""


class CorruptSnapshot(StorageError):
    """Stored or received snapshot that does not match its metadata."""


class DataDirectoryLocked(StorageError):
    """Data directory that another process is using."""


class DataDirectoryOwnerMismatch(StorageError):
    """Error for a data directory that belongs to a different server, whose log and vote this server must not take over."""

    def __init__(self, directory: Path, owner: str, server_id: ServerId) -> None:
        super().__init__(f"{directory} belongs to server {owner}, not to {server_id}")
        self.owner = owner


class StorageFailed(StorageError):
    """Failed write. The content of the disk is unknown, so the server must stop and must not retry."""


class DiskFull(StorageFailed):
    """Write that failed for lack of space. Nothing has changed, and the same write may be repeated."""
