"""Tokens that the agent uses itself: configuration, API, and storage in the data directory."""

import itertools
import json
from pathlib import Path

import pytest

from discovery.acl.identity import TokenUnknown
from discovery.acl.permissions import AGENT, NODE, SERVICE, Access
from discovery.acl.settings import TokenSlots
from discovery.base.errors import NotFound
from discovery.daemon.agent_tokens import FILE_NAME, AgentIdentities, AgentTokens
from tests.unit.http.identities import FakeIdentities


async def test_stored_tokens_override_configuration_after_restart(tmp_path: Path) -> None:
    tokens = AgentTokens(TokenSlots(default="configured"), tmp_path)
    tokens.set("acl_token", "new")
    tokens.set("agent_recovery", "r")
    await tokens.wait_until_stored()
    file = tmp_path / FILE_NAME
    stored = json.loads(file.read_text())
    assert (stored["default"], stored["agent_master"], file.stat().st_mode & 0o777) == ("new", "r", 0o600)
    assert "configured" not in file.read_text()
    restarted = AgentTokens(TokenSlots(default="configured", agent="a"), tmp_path)
    assert restarted.slots == TokenSlots(default="new", agent="a", agent_recovery="r")


@pytest.mark.parametrize("restarts", [False, True])
async def test_later_change_of_a_token_wins(restarts: bool, tmp_path: Path) -> None:
    for number, changes in enumerate(itertools.product(["api", "a", "b"], repeat=3)):
        directory = tmp_path / str(number)
        directory.mkdir()
        configured = expected = "a"
        tokens = AgentTokens(TokenSlots(dns=configured), directory)
        for change in changes:
            if change == "api":
                tokens.set("dns", expected := change)
            elif change != configured:
                configured = expected = change
            if restarts:
                await tokens.close()
                tokens = AgentTokens(TokenSlots(dns=configured), directory)
            else:
                tokens.configure(TokenSlots(dns=configured))
            assert tokens.slots.dns == expected, changes
        await tokens.close()


async def test_token_stored_by_consul_wins_until_the_configured_one_changes(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text('{"agent": "api", "dns": "api"}')
    for configured, expected in (("a", "api"), ("", "api"), ("a", "api"), ("b", "b"), ("a", "a")):
        tokens = AgentTokens(TokenSlots(agent=configured, dns="unchanged"), tmp_path)
        await tokens.close()
        assert (tokens.slots.agent, tokens.slots.dns) == (expected, "api")


async def test_cleared_token_is_that_of_the_configuration_after_restart(tmp_path: Path) -> None:
    tokens = AgentTokens(TokenSlots(default="configured"), tmp_path)
    tokens.set("default", "")
    await tokens.wait_until_stored()
    assert tokens.slots.default == ""
    assert AgentTokens(TokenSlots(default="configured"), tmp_path).slots.default == "configured"


def test_reload_uses_configured_token_without_persistence() -> None:
    tokens = AgentTokens(TokenSlots(), None)
    tokens.set("default", "api")
    tokens.configure(TokenSlots())
    assert tokens.slots.default == "api"
    tokens.configure(TokenSlots(default="configured"))
    assert tokens.slots.default == "configured"


def test_unknown_slot_is_refused() -> None:
    with pytest.raises(NotFound, match='Token "bogus" is unknown'):
        AgentTokens(TokenSlots(), None).set("bogus", "x")


def test_corrupt_file_stops_the_start(tmp_path: Path) -> None:
    (tmp_path / FILE_NAME).write_text("{")
    with pytest.raises(ValueError, match="is corrupt"):
        AgentTokens(TokenSlots(), tmp_path)


async def test_recovery_token_controls_only_this_agent() -> None:
    identities = AgentIdentities(FakeIdentities(), TokenSlots(agent_recovery="r"), "node1")
    authorizer = (await identities.resolve("r")).authorizer
    assert authorizer.allows(AGENT, Access.WRITE, "node1")
    assert authorizer.allows(NODE, Access.READ, "any")
    assert not authorizer.allows(AGENT, Access.READ, "node2")
    assert not authorizer.allows(SERVICE, Access.READ, "web")
    with pytest.raises(TokenUnknown):
        identities.find("r")
    with pytest.raises(TokenUnknown):
        await AgentIdentities(FakeIdentities(), TokenSlots(), "node1").resolve("r")
