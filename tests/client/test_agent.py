"""Requests of the library's `Agent`."""

from pathlib import Path

import pytest

from discovery.client import Agent, AgentUnavailable, PermissionDenied
from discovery.testing import run_agent
from tests.ports import free_port


async def test_agent_sends_current_token_and_exact_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token_file, key = tmp_path / "token", "a b?c#%41/é"
    token_file.write_text("")
    with run_agent({"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "secret"}}}) as running:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", running.environment["CONSUL_HTTP_ADDR"])
        monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(token_file))
        async with Agent() as agent:
            with pytest.raises(PermissionDenied, match="status 403"):
                await agent.request("PUT", f"/v1/kv/{key}", data="1")
            token_file.write_text("secret\n")
            missing = await agent.request("GET", f"/v1/kv/{key}")
            assert (missing.status, missing.index > 0) == (404, True)
            assert (await agent.request("PUT", f"/v1/kv/{key}", data="1", params={"cas": 0})).body is True
            assert (await agent.request("GET", "/v1/kv/", params={"keys": ""})).body == [key]


async def test_closed_port_is_reported_with_its_address() -> None:
    async with Agent(f"127.0.0.1:{free_port()}") as agent:
        with pytest.raises(AgentUnavailable, match=agent.address):
            await agent.request("GET", "/v1/status/leader")


@pytest.mark.parametrize("address", ["ftp://host", "http://", "host:port"])
def test_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(ValueError):
        Agent(address)
