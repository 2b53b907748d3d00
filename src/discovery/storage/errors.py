"""Errors of a server's data directory."""

from __future__ import annotations

from pathlib import Path

from discovery.model.identifiers import ServerId


class StorageError(Exception):
    """Base class of all errors in this package."""


class CorruptLog(StorageError):
    """Log that was damaged after it was written, or that lacks its snapshot. `index` is the first unusable entry, if known."""

    def __init__(self, path: Path, index: int | None, reason: str) -> None:
        where = "" if index is None else f" at index {index}"
        super().__init__(f"{path} is damaged{where}: {reason}")
        self.path = path
        self.index = index


class MissingCount(CorruptLog):
    """Used log without a valid count of its acknowledged writes. Its newest writes may be lost."""


class UnsupportedFormat(StorageError):
    """Intact log or snapshot that this release cannot read."""


class CorruptSnapshot(StorageError):
    """Stored or received snapshot that does not match its metadata."""


class DataDirectoryLocked(StorageError):
    """Data directory that another process is using."""


class DataDirectoryOwnerMismatch(StorageError):
    """Data directory of a different server. This server must not continue that server's votes and acknowledgements."""

    def __init__(self, directory: Path, owner: str, server_id: ServerId) -> None:
        super().__init__(f"{directory} belongs to server {owner}, not to {server_id}")
        self.owner = owner


class StorageFailed(StorageError):
    """Failed write. The content of the disk is unknown, so the server must stop and must not retry."""


class DiskFull(StorageFailed):
    """Write that failed for lack of space. Nothing has changed, and the same write may be repeated."""
