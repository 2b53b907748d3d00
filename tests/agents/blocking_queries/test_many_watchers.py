"""Hundreds of blocking queries on one agent: each returns once, after a write that changes its result."""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.waiting import wait_until

pytestmark = pytest.mark.processes("real clock")

WEB_WATCHERS: Final = 150
"""Clients that watch each of the two queries about `web`."""
OTHER_WATCHERS: Final = 10
"""Clients that watch each of the other queries."""
UNRELATED: Final = 30
WEB: Final = ("/v1/health/service/web?passing&", "/v1/health/service/web?")


def instance(node: str, service: str, port: int, status: str = "passing") -> dict[str, Any]:
    check = {"CheckID": service, "Name": service, "ServiceID": service, "Status": status}
    return {"Node": node, "Address": "10.0.0.1", "Service": {"Service": service, "Port": port}, "Check": check}


Write = tuple[str, str, object]
OTHERS: Final[dict[str, Write]] = {
    "/v1/kv/key?": ("PUT", "/v1/kv/key", b"2"),
    "/v1/kv/missing?": ("PUT", "/v1/kv/missing", b"2"),
    "/v1/kv/tree/?recurse&": ("PUT", "/v1/kv/tree/leaf", b"2"),
    "/v1/kv/tree/?keys&stale&": ("PUT", "/v1/kv/tree/leaf", b"2"),
    # As in Consul, a prefix without keys watches the nearest prefix with keys, which is `app/`.
    "/v1/kv/app/empty/?recurse&": ("PUT", "/v1/kv/app/empty/leaf", b"2"),
    "/v1/kv/consistent?consistent&": ("PUT", "/v1/kv/consistent", b"2"),
    "/v1/health/service/absent?": ("PUT", "/v1/catalog/register", instance("n3", "absent", 1)),
    "/v1/catalog/service/absent?": ("PUT", "/v1/catalog/register", instance("n3", "absent", 1)),
    "/v1/health/checks/absent?": ("PUT", "/v1/catalog/register", instance("n3", "absent", 1)),
    "/v1/catalog/node/n4?": ("PUT", "/v1/catalog/register", {"Node": "n4", "Address": "10.0.0.4"}),
    "/v1/health/node/n3?": ("PUT", "/v1/catalog/register", instance("n3", "absent", 1)),
    "/v1/session/node/n1?": ("PUT", "/v1/session/create", {"Node": "n1", "Checks": []}),
    "/v1/query?": ("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}}),
    "/v1/connect/intentions?": ("POST", "/v1/connect/intentions", {"SourceName": "x", "DestinationName": "y", "Action": "allow"}),
    "/v1/config/service-defaults/web?": ("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}),
}
"""Other watched queries, each with a write that changes its result."""


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    telemetry = 'telemetry { prometheus_retention_time = "1h" disable_hostname = true }'
    # The tests count blocking queries, and the CA has one of its own.
    settings = f"-hcl=limits {{ http_max_conns_per_client = 1000 }} connect {{ enabled = false }} {telemetry}"
    created = Agent(tmp_path, "a", "-server", "-bootstrap", settings).start()
    try:
        yield created.ready()
    finally:
        created.kill()


class Watcher:
    """Client that sends blocking queries on one connection."""

    def __init__(self, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.target = target
        self.index = 0
        self._reader = reader
        self.writer = writer

    def send_request(self) -> None:
        query = f"index={self.index}&wait=2m" if self.index else ""
        self.writer.write(f"GET {self.target}{query} HTTP/1.1\r\nHost: agent\r\n\r\n".encode())

    async def receive_response(self) -> bytes:
        """Return the body of the next response, and store its index for the next request."""
        head = await self._reader.readuntil(b"\r\n\r\n")
        length, index = re.search(rb"Content-Length: (\d+)", head), re.search(rb"X-Consul-Index: (\d+)", head)
        assert length is not None, head
        assert index is not None, head
        self.index = int(index[1])
        return await self._reader.readexactly(int(length[1]))

    async def has_no_pending_response(self) -> bool:
        """Return whether no response is pending: the next response must belong to a new request."""
        self.writer.write(b"GET /v1/status/leader HTTP/1.1\r\nHost: agent\r\n\r\n")
        head = await self._reader.readuntil(b"\r\n\r\n")
        return b"X-Consul-Index" not in head


async def start_watcher(agent: Agent, target: str) -> Watcher:
    created = Watcher(target, *await asyncio.open_connection(agent.address, HTTP_PORT))
    created.send_request()
    await created.receive_response()
    created.send_request()
    return created


def metric(agent: Agent, name: str) -> float:
    found = re.search(rf"^{name} (\S+)$", agent.http("GET", "/v1/agent/metrics?format=prometheus").decode(), re.MULTILINE)
    assert found is not None
    return float(found[1])


async def wait_for_blocking_queries(agent: Agent, count: int) -> None:
    await wait_until(lambda: metric(agent, "consul_rpc_queries_blocking") == count, f"{count} queries", pause_seconds=0.02)


async def test_blocking_queries_wake_only_for_relevant_writes(agent: Agent) -> None:
    for key in ("key", "consistent", "tree/leaf", "app/color"):
        agent.put(key, b"1")
    agent.http("PUT", "/v1/catalog/register", instance("n1", "web", 80))
    web_watchers = [await start_watcher(agent, target) for target in WEB for _ in range(WEB_WATCHERS)]
    others = [await start_watcher(agent, target) for target in OTHERS for _ in range(OTHER_WATCHERS)]
    await wait_for_blocking_queries(agent, len(web_watchers) + len(others))
    queries_before = metric(agent, "consul_rpc_query")

    for number in range(UNRELATED):
        agent.http("PUT", f"/v1/kv/unrelated/{number}", b"x")
        agent.http("PUT", "/v1/catalog/register", instance("n2", "unrelated", number, ("passing", "critical")[number % 2]))
        agent.http("PUT", "/v1/session/create", {"Name": f"s{number}"})
    agent.http("PUT", "/v1/catalog/register", instance("n1", "web", 81, "critical"))
    bodies = await asyncio.gather(*(each.receive_response() for each in web_watchers))
    assert metric(agent, "consul_rpc_query") - queries_before < OTHER_WATCHERS, (
        "identical queries share one read; the few others may come from the agent itself"
    )
    assert {(each.target, body) for each, body in zip(web_watchers, bodies, strict=True)} == {
        (target, agent.exchange("GET", target)[2]) for target in WEB
    }
    assert await _are_up_to_date(agent, web_watchers)
    await wait_for_blocking_queries(agent, len(others))

    for write in OTHERS.values():
        agent.http(*write)
    await asyncio.gather(*(each.receive_response() for each in others))
    assert await _are_up_to_date(agent, others)
    await wait_for_blocking_queries(agent, 0)


async def _are_up_to_date(agent: Agent, watchers: list[Watcher]) -> bool:
    """Return whether all watchers have the current index of their query and received no second response."""
    now = {target: agent.exchange("GET", target)[1]["X-Consul-Index"] for target in {each.target for each in watchers}}
    assert {each.target: str(each.index) for each in watchers} == now
    return all(await asyncio.gather(*(each.has_no_pending_response() for each in watchers)))


async def test_closed_connections_end_their_blocking_queries(agent: Agent) -> None:
    agent.http("PUT", "/v1/catalog/register", instance("n1", "web", 80))
    web_watchers = [await start_watcher(agent, target) for target in (*WEB, "/v1/kv/missing?") for _ in range(WEB_WATCHERS)]
    await wait_for_blocking_queries(agent, len(web_watchers))
    for each in web_watchers[::2]:
        each.writer.close()
    await wait_for_blocking_queries(agent, len(web_watchers) // 2)
    agent.http("PUT", "/v1/catalog/register", instance("n1", "web", 81))
    agent.http("PUT", "/v1/kv/missing", b"here")
    await asyncio.gather(*(each.receive_response() for each in web_watchers[1::2]))
    await wait_for_blocking_queries(agent, 0)
