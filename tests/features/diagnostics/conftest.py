"""Fixtures of the tests of commands."""

from tests.agents.cli.conftest import address, agent, fake_agent, loopback_address

__all__ = ["address", "agent", "fake_agent", "loopback_address"]
