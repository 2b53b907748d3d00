"""Fixtures of the tests of SQL. The agents with a SQL port are shared, so each test uses names and keys of its own."""

from collections.abc import Iterator

import pytest

from tests.agents.cli.conftest import address, agent, fake_agent, loopback_address
from tests.framework.features.sql.agents import SqlAgent, run_secure_agent, run_sql_agent

from .postgres import postgres

__all__ = ["address", "agent", "fake_agent", "loopback_address", "postgres"]


@pytest.fixture(scope="package")
def sql_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlAgent]:
    """Agent in development mode, without TLS and ACLs."""
    with run_sql_agent(SqlAgent(tmp_path_factory.mktemp("sql"), "plain", "-dev")) as running:
        yield running


@pytest.fixture(scope="package")
def secure_agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqlAgent]:
    """Agent in development mode, with TLS on the SQL port and ACLs that deny by default."""
    with run_secure_agent(tmp_path_factory.mktemp("secure-sql"), "secure") as running:
        yield running
