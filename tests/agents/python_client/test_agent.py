"""Requests of the library's `AsyncClient`."""

import tempfile
from pathlib import Path
from unittest.mock import AsyncMock

import httpcore
import pytest

from discovery.testing import run_agent
from discovery_client import AgentUnavailable, ApiError, AsyncClient, Client, PermissionDenied, connection
from tests.framework.certificates import Ca
from tests.framework.ports import free_port


async def test_agent_sends_current_token_and_exact_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    token_file, key = tmp_path / "token", "a b?c#%41/é"
    token_file.write_text("")
    with run_agent({"acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": "secret"}}}) as running:
        monkeypatch.setenv("CONSUL_HTTP_ADDR", running.environment["CONSUL_HTTP_ADDR"])
        monkeypatch.setenv("CONSUL_HTTP_TOKEN_FILE", str(token_file))
        async with AsyncClient() as agent:
            with pytest.raises(PermissionDenied, match="status 403"):
                await agent.request("PUT", f"/v1/kv/{key}", data="1")
            token_file.write_text("secret\n")
            missing = await agent.request("GET", f"/v1/kv/{key}")
            assert (missing.status, missing.index > 0) == (404, True)
            assert (await agent.request("PUT", f"/v1/kv/{key}", data="1", params={"cas": 0})).body is True
            assert (await agent.request("GET", "/v1/kv/", params={"keys": ""})).body == [key]
        async with AsyncClient(token="secret\n") as agent:
            assert (await agent.request("GET", "/v1/kv/", params={"keys": ""})).body == [key]


async def test_closed_port_is_reported_with_its_address() -> None:
    async with AsyncClient(f"127.0.0.1:{free_port()}") as agent:
        with pytest.raises(AgentUnavailable, match=agent.address):
            await agent.request("GET", "/v1/status/leader")


@pytest.mark.parametrize("address", ["ftp://host", "http://", "host:port"])
def test_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(ValueError):
        AsyncClient(address)


async def test_agent_is_reached_with_mutual_tls_and_through_a_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, port = Ca(tmp_path), free_port()
    certificate, key = ca.issue("agent", "agent.test")
    tls = {"https": {"ca_file": ca.file, "cert_file": certificate, "key_file": key, "verify_incoming": True}}
    # The path of a socket may have only about 100 characters.
    with tempfile.TemporaryDirectory() as directory:
        socket = f"unix://{directory}/http.sock"
        with run_agent({"tls": tls, "ports": {"https": port}, "addresses": {"http": f"127.0.0.1 {socket}"}}):
            variables = {"HTTP_SSL": "true", "CACERT": ca.file, "CLIENT_CERT": certificate, "CLIENT_KEY": key}
            for name, value in {**variables, "TLS_SERVER_NAME": "agent.test"}.items():
                monkeypatch.setenv(f"CONSUL_{name}", value)
            for address in (f"127.0.0.1:{port}", socket):
                async with AsyncClient(address) as agent:
                    assert (await agent.request("GET", "/v1/catalog/datacenters")).body == ["dc1"]
                with Client(address) as client:
                    assert client.request("GET", "/v1/catalog/datacenters").body == ["dc1"]
            async with AsyncClient(f"127.0.0.1:{port}", tls_server_name="other.test") as agent:
                with pytest.raises(AgentUnavailable, match="certificate"):
                    await agent.request("GET", "/v1/catalog/datacenters")


def test_unknown_token_is_a_temporary_error_only_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    refusal = httpcore.Response(403, content=b"ACL not found")
    refusal.read()
    client = Client()
    monkeypatch.setattr(client._connection.runtime, "send", AsyncMock(side_effect=[refusal, OSError(), refusal, refusal]))
    for kind in (PermissionDenied, AgentUnavailable, AgentUnavailable):
        with pytest.raises(kind):
            client.kv.get("a")
    monkeypatch.setattr(connection, "_START_SECONDS", 0)
    with pytest.raises(PermissionDenied):
        client.kv.get("a")


@pytest.mark.parametrize(("path", "target"), [("/", b"/v1/status/leader"), ("/staging/", b"/staging/v1/status/leader")])
def test_path_of_the_address_is_kept(path: str, target: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    client, send = Client(f"http://proxy{path}"), AsyncMock(side_effect=OSError)
    monkeypatch.setattr(client._connection.runtime, "send", send)
    with pytest.raises(AgentUnavailable):
        client.request("GET", "/v1/status/leader")
    assert send.call_args.args[0]["url"].target == target


def test_page_of_a_different_server_is_no_result(monkeypatch: pytest.MonkeyPatch) -> None:
    page, client = httpcore.Response(200, content=b"<html>"), Client()
    page.read()
    monkeypatch.setattr(client._connection.runtime, "send", AsyncMock(return_value=page))
    for call in (lambda: client.kv.delete("a"), lambda: client.kv.check_and_set("a", "", index=0), client.lock("a").__enter__):
        with pytest.raises(ApiError, match="agent's address"):
            call()
