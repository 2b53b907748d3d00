"""Agent in development mode. The tests of a file share it, so each must use its own names for services, keys and nodes."""

from collections.abc import Iterator

import pytest

from tests.framework.agents import Agent


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("agent"), "dev", "-dev").start()
    try:
        agent.ready()
        yield agent
    finally:
        agent.kill()
