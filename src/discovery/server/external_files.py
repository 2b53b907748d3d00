"""Files of the other Raft groups, which a feature with `has_external_data` runs. Its `local_files.py` finds them."""

from collections.abc import Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import Protocol

from discovery.config.options import Options
from discovery.model.feature import Feature
from discovery.model.identifiers import ServerId


class LocalFiles(Protocol):
    """Functions of a feature's `local_files.py`. They block, and raise `OSError` or `StorageError`."""

    def distrust(self, options: Options, raft_directory: Path) -> None:
        """Record durably that the replicas of this server may have lost something, because its main log has.

        The main log shows its loss only until a leader has rebuilt it, so call this before the main group starts.
        """

    def find_groups(self, directories: Sequence[Path]) -> dict[str, dict[Path, ServerId]]:
        """Return the Raft directories in `directories` by the name of their group, if the first one has a replica of it.

        Each comes with the ID to use if its log has lost its own.
        """


def load_local_files(features: Iterable[Feature]) -> list[LocalFiles]:
    return [import_module(f"{feature.package}.local_files") for feature in features if feature.has_external_data]
