"""Division of a run of pytest into several shorter ones."""

import zlib
from collections.abc import Sequence

import pytest

from .back_ends import is_twin


class Share:
    """Plugin that keeps only the K-th of N shares of the tests, for the option `--share K/N`.

    The tests of a file stay together, because they may share agents. Only if the run names a single file, its tests are divided.
    A checksum of the name selects the share, so that a new test moves no other one between two commits.
    """

    def __init__(self, option: str) -> None:
        self._number, self._count = map(int, option.split("/"))

    def contains(self, nodeid: str, paths: Sequence[str]) -> bool:
        is_single_file = len(paths) == 1 and paths[0].endswith(".py")
        name = nodeid if is_single_file else nodeid.partition("::")[0]
        return zlib.crc32(name.encode()) % self._count == self._number - 1

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if self.contains(item.nodeid, config.args)]


class Twins(Share):
    """Plugin for the option `--twins K/N`, which keeps only one share of the tests that repeat virtual time on real processes."""

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if not is_twin(item) or self.contains(item.nodeid, ())]
