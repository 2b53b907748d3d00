"""Access to the files of the other Raft groups that a feature with `has_external_data` runs (its `local_files.py`)."""

from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Protocol

from discovery.base.identifiers import ServerId
from discovery.config.options import Options
from discovery.model.feature import Feature


class LocalFiles(Protocol):
    """Functions of a feature's `local_files.py`. They block, and raise `OSError` or `StorageError`."""

    def distrust(self, options: Options, raft_directory: Path) -> None:
        """Record on disk that this server's replicas of other Raft groups may have lost data, because its main log has.

        The main log shows its loss only until a leader has rebuilt it, so call this function before the main group starts.
        """

    def find_groups(self, directories: Sequence[Path]) -> dict[str, dict[Path, ServerId]]:
        """Find the replicas of other Raft groups in `directories`, but only of groups that have a replica in the first directory.

        Return the replicas' Raft directories by group name. Each comes with the server ID to use if its log no longer has an ID.
        """


def load_local_files(features: Iterable[Feature]) -> list[LocalFiles]:
    return [import_module(f"{feature.package}.local_files") for feature in features if feature.has_external_data]
