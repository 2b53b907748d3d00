"""Replacement of the token while the library waits."""

import asyncio
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from discovery_client import AgentError, AsyncClient, Client, HeldLock, PermissionDenied, Service, connection, registration
from tests.framework.waiting import wait_until

from .helpers import before_blocking_query
from .servers import Server, with_long_consul
from .web_servers import WAIT_SECONDS, wait_for

pytestmark = with_long_consul


class TokenFile:
    """File with a token for the keys and the service `name`."""

    def __init__(self, server: Server, name: str, directory: Path) -> None:
        self.path = directory / "token"
        self._server, self._name = server, name
        rules = f'key_prefix "{name}" {{ policy = "write" }} service "{name}" {{ policy = "write" }}'
        server.create_token(name, rules + ' session_prefix "" { policy = "write" } node_prefix "" { policy = "read" }')
        self.replace()

    def replace(self) -> None:
        token = self._server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": self._name}]})
        self.url = f"/v1/acl/token/{token['AccessorID']}"
        self.path.write_text(token["SecretID"])


@pytest.fixture
def token(server: Server, name: str, tmp_path: Path) -> TokenFile:
    return TokenFile(server, name, tmp_path)


def rotate(server: Server, token: TokenFile, method: str = "DELETE") -> None:
    """Replace the token. Delete the old one, or with `PUT` remove its policy."""
    old = token.url
    token.replace()
    server.http(method, old, {"Policies": []} if method == "PUT" else None)


@pytest.mark.parametrize("method", ["DELETE", "PUT"])
@pytest.mark.parametrize("form", [Client, AsyncClient])
async def test_watch_continues_with_the_new_token(server: Server, name: str, token: TokenFile, form: Any, method: str) -> None:
    server.http("PUT", f"/v1/kv/{name}", b"old")
    client = form(server.address, token_file=token.path)

    def rotate_and_write() -> None:
        rotate(server, token, method)
        server.http("PUT", f"/v1/kv/{name}", b"new")

    before_blocking_query(client, rotate_and_write)
    trees = client.kv.watch_prefix(name)
    for expected in ("old", "new"):
        assert (next(trees) if form is Client else await anext(trees))[name].text == expected
    client.close() if form is Client else await client.close()


def test_leader_keeps_its_term(server: Server, name: str, token: TokenFile) -> None:
    terms: SimpleQueue[HeldLock] = SimpleQueue()
    with Client(server.address, token_file=token.path) as client:
        first = before_blocking_query(client, lambda: rotate(server, token))
        with client.elect(name, terms.put, ttl=60):
            term = terms.get(timeout=WAIT_SECONDS)
            wait_for(lambda: first, "the replacement")
            second = before_blocking_query(client, lambda: None)
            server.http("PUT", f"/v1/kv/{name}?flags={0x2DDCCBC058A50C18}", b"")
            wait_for(lambda: second or not term.is_held, "the next query")
            assert term.is_held


async def test_watch_waits_for_a_file_that_follows_late(
    server: Server, name: str, token: TokenFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "_REPLACEMENT_SECONDS", 600, raising=False)
    errors: list[AgentError] = []
    async with AsyncClient(server.address, token_file=token.path) as client:
        entries = client.kv.watch(name, on_error=errors.append)
        assert await anext(entries) is None
        server.http("DELETE", token.url)
        server.http("PUT", f"/v1/kv/{name}", b"new")
        following = asyncio.ensure_future(anext(entries))
        await wait_until(lambda: errors or following.done(), "the rejection", 90)
        token.replace()
        assert await following
        monkeypatch.setattr(connection, "_REPLACEMENT_SECONDS", 0)
        server.http("DELETE", token.url)
        server.http("DELETE", f"/v1/kv/{name}")
        with pytest.raises(PermissionDenied):
            await anext(entries)


def test_token_stays_in_use_while_its_file_is_rewritten(server: Server, name: str, token: TokenFile) -> None:
    with Client(server.address, token_file=token.path) as client:
        client.kv.put(name, "1")
        token.path.write_text("")
        assert client.kv.get(name) == "1"
        token.path.unlink()
        assert client.kv.get(name) == "1"


def test_agent_gets_the_new_token_of_a_registration(
    server: Server, name: str, token: TokenFile, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_statuses() -> list[str]:
        return [check["Status"] for check in server.http("GET", f"/v1/health/checks/{name}")]

    monkeypatch.setattr(registration, "_POLL_SECONDS", 0.05)
    client = Client(server.address, token_file=token.path)
    service = Service(name, 1, id=name, client=client, check={"HTTP": "", "Interval": "0s", "Timeout": "0s", "TTL": "10m"})
    with client, closing(registration.Registration(service)):
        wait_for(read_statuses, "the registration")
        server.http("PUT", f"/v1/agent/check/pass/service:{name}")
        wait_for(lambda: read_statuses() == ["passing"], "the passing check")
        requests: list[str] = []
        send = client._connection.runtime.send

        async def record(request: dict[str, Any], timeout: float | None) -> Any:
            response = await send(request, timeout)
            requests.append(request["method"])
            return response

        vars(client._connection.runtime)["send"] = record
        rotate(server, token)
        wait_for(lambda: "PUT" in requests, "the second registration")
        assert server.http("GET", "/v1/agent/checks")[f"service:{name}"]["Status"] == "passing"
        server.http("PUT", f"/v1/agent/check/warn/service:{name}")
        wait_for(lambda: read_statuses() == ["warning"], "the agent to report the check")
