from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.release import PREVIOUS_COMMIT

from . import sample_data
from .releases import Release, build_release


@pytest.fixture(scope="session")
def previous() -> Release:
    return build_release(PREVIOUS_COMMIT)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    """Return a server for `sample_data` that has not started."""
    agent = sample_data.create_server(tmp_path)
    yield agent
    agent.kill()
