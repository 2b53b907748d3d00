"""The servers that the clients use.

If the environment variable REAL_ETCD has the path of etcd, the tests run against that program. This verifies their expectations.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS
from tests.framework.features.etcd.servers import Server, run_discovery, run_etcd


def run_servers(directory: Path, *flags: str) -> AbstractContextManager[list[Server]]:
    """Run three servers. `flags` apply only to ours."""
    etcd = os.environ.get("REAL_ETCD")
    return run_etcd(etcd, directory) if etcd else run_discovery(directory, *flags)


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Server]]:
    """Start three servers that the tests of a module share."""
    with run_servers(tmp_path_factory.mktemp("servers")) as started:
        yield started


@pytest.fixture
def own_servers(tmp_path: Path) -> Iterator[list[Server]]:
    """Start three servers that the test may kill."""
    with run_servers(tmp_path, SHORT_TIMEOUTS) as started:
        yield started
