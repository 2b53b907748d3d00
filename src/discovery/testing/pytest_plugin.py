"""Fixtures for pytest, which finds this module through the entry point `pytest11`."""

from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from .agent import Agent
from .launch import run_agent


@pytest.fixture
def discovery_config() -> Mapping[str, Any]:
    """Return the configuration of `discovery_agent`. Override or parametrize this fixture to change it."""
    return {}


@pytest.fixture
def discovery_agent(discovery_config: Mapping[str, Any]) -> Iterator[Agent]:
    """Run a new agent for one test. The report of a failed test shows its log."""
    with run_agent(discovery_config) as agent:
        yield agent
        print(agent.read_log())
