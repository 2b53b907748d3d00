"""The SQL process: its life, its limits, and its connection to the agent."""

from .agents import SqlAgent


def test_port_answers_without_acls(sql_agent: SqlAgent) -> None:
    assert sql_agent.query("SELECT name FROM nodes WHERE name = 'plain'") == [("plain",)]


def test_port_answers_with_tls_and_a_token(secure_agent: SqlAgent) -> None:
    assert secure_agent.query("SELECT name FROM nodes WHERE name = 'secure'") == [("secure",)]
