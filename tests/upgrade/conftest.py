from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.agents import Agent

from . import sample_data
from .releases import Release, unpack_previous


@pytest.fixture(scope="session")
def previous(tmp_path_factory: pytest.TempPathFactory) -> Release:
    return unpack_previous(tmp_path_factory.mktemp("previous"))


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    """Return a server for `sample_data` that has not started."""
    agent = sample_data.create_server(tmp_path)
    yield agent
    agent.kill()
