"""Offline access to the replica directories on one machine, for use by the core (`server/external_files.py`)."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from discovery.base.identifiers import ServerId
from discovery.config.options import Options
from discovery.storage.errors import StorageFailed
from discovery.storage.files import fsync_dir

from .process.addresses import raft_id

REPLICA_NAME: Final = re.compile(r"range-([0-9]+)-replica-([0-9]+)")
DISTRUSTED: Final = "distrusted"
"""Name of an empty file that marks a replica's log as a possibly stale copy.

It is removed once the replica has given up its vote.
"""
_DEFAULT_ROOT: Final = "ranges"


def locate_root(options: Options, raft_directory: Path) -> Path:
    """Return the directory that contains a server's replicas."""
    # In development mode, only the Raft directory exists.
    parent = raft_directory if options.dev_mode else raft_directory.parent
    return Path(options.ranges.data_dir or parent / _DEFAULT_ROOT).absolute()


def distrust(options: Options, raft_directory: Path) -> None:
    """Mark all of a server's replicas so that they do not vote until a leader has rebuilt them. Raises `StorageFailed`."""
    root = locate_root(options, raft_directory)
    try:
        for _, directory in _list_replicas(root):
            (directory / DISTRUSTED).touch(0o600)
            fsync_dir(directory)
    except OSError as error:
        raise StorageFailed(
            f"this server has no complete Raft log, and cannot mark its range replicas as possibly outdated: {error}. "
            f"Make {root} readable and writable for the agent, or set ranges.data_dir to an empty directory"
        ) from error


def find_groups(directories: Sequence[Path]) -> dict[str, dict[Path, ServerId]]:
    """Return the directory and Raft id of each replica, grouped by range. Raises `OSError`.

    Only ranges with a replica in the first of `directories` are included, and that replica is listed first. Each directory is a
    data directory or a `ranges.data_dir`. If the first one is a replica directory, all are treated as replica directories.
    """
    if match := REPLICA_NAME.fullmatch(directories[0].resolve().name):
        return {f"range {match[1]}": {each: _infer_id(each) for each in directories}}
    found = [[*_list_replicas(each / _DEFAULT_ROOT), *_list_replicas(each)] for each in directories]
    return {
        f"range {own}": {each: _infer_id(each) for replicas in found for range_id, each in replicas if range_id == own}
        for own, _ in found[0]
    }


def _infer_id(directory: Path) -> ServerId:
    """Return the Raft id from a replica directory's name. For a renamed copy any unique id will do, so use its path."""
    match = REPLICA_NAME.fullmatch(directory.resolve().name)
    return raft_id(int(match[2])) if match else ServerId(str(directory))


def _list_replicas(root: Path) -> list[tuple[int, Path]]:
    """Return the range id and directory of each replica. Raises `OSError`, which `Path.glob` would hide."""
    try:
        matches = [(REPLICA_NAME.fullmatch(path.name), path) for path in root.iterdir()]
    except FileNotFoundError, NotADirectoryError:
        return []
    return sorted((int(match[1]), path) for match, path in matches if match and path.is_dir())
