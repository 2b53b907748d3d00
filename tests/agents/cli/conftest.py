"""Fixtures: a fake agent for each test, and a real agent for each module that uses one."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import HTTP_PORT, Agent, fresh_address
from tests.framework.command_line import FakeAgent


@pytest.fixture(scope="session")
def loopback_address() -> str:
    """Return a loopback address for fake agents, which listen on any free port."""
    return fresh_address()


@pytest.fixture
def fake_agent(loopback_address: str) -> Iterator[FakeAgent]:
    agent = FakeAgent(loopback_address)
    yield agent
    agent.close()


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory: Path = tmp_path_factory.mktemp("agent")
    started = Agent(directory, "node1", "-dev").start()
    try:
        yield started.ready()
    finally:
        started.kill()


@pytest.fixture
def address(agent: Agent) -> str:
    return f"{agent.address}:{HTTP_PORT}"
