"""Requests to the names of prepared queries, against real servers and real instances."""

import asyncio
from collections import Counter
from itertools import product
from typing import Any

import pytest

from discovery.dns.names import PreparedQueryLookup, Zones, classify
from discovery_client import Client, NoInstance, Resolver, resolver
from tests.framework.waiting import wait_until

from .helpers import ERRORS, LIBRARIES, list_watches, open_client, start_backend, wait_for_only
from .servers import Server, with_long_consul

__all__ = ["start_backend"]

_READ = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'


@pytest.fixture(autouse=True)
def _poll_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery_client.queries._POLL_SECONDS", 0.05)


def create_query(server: Server, name: str, **service: Any) -> str:
    return server.http("POST", "/v1/query", {"Name": name, "Service": {"Service": name, **service}})["ID"]


@with_long_consul
@pytest.mark.parametrize("library", LIBRARIES)
async def test_requests_follow_a_switch_and_a_deletion(server: Server, start_backend, name: str, library: str) -> None:
    blue, green = start_backend(), start_backend()
    server.register(name, blue.port, Tags=["blue"])
    server.register(name, green.port, Tags=["green"])
    query_id, url = create_query(server, name, Tags=["blue"]), f"http://{name}.query.consul/"
    async with open_client(library, server.connect_synchronously()) as send:
        for host in (f"{name}.query", f"{query_id}.query.dc1"):
            assert {await send(f"http://{host}.consul/") for _ in range(4)} == {blue.port}
        server.http("PUT", f"/v1/query/{query_id}", {"Name": name, "Service": {"Service": name, "Tags": ["green"]}})
        await wait_for_only(send, url, green.port)
        server.http("DELETE", f"/v1/query/{query_id}")
        with pytest.raises(ERRORS, match="check that the prepared query exists") as caught:
            await wait_for_only(send, url, blue.port)
        assert isinstance(caught.value.__cause__, NoInstance)


@pytest.mark.parametrize("server", ["discovery"], indirect=True, scope="module")
async def test_requests_follow_the_shares_of_a_split(server: Server, start_backend, name: str) -> None:
    blue, *green = (start_backend() for _ in range(3))
    server.register(name, blue.port, Tags=["blue"])
    for each in green:
        server.register(name, each.port, Tags=["green"])
    create_query(server, name, Near="_agent", Splits=[{"Tags": ["blue"], "Weight": 90}, {"Tags": ["green"], "Weight": 10}])
    async with open_client("aiohttp", server.connect_synchronously()) as send:
        counts = Counter([await send(f"http://{name}.query.consul/") for _ in range(80)])
    assert 68 <= counts[blue.port] <= 76


@with_long_consul
async def test_query_decides_about_health_and_weights_apply(server: Server, start_backend, name: str) -> None:
    large, ignored, critical = (start_backend() for _ in range(3))
    server.register(name, large.port, Weights={"Passing": 3, "Warning": 1})
    server.register(name, ignored.port, "critical")
    server.register(name, critical.port, "critical")
    create_query(server, name, IgnoreCheckIDs=[f"{name}-{ignored.port}"])
    async with open_client("aiohttp", server.connect_synchronously()) as send:
        counts = Counter([await send(f"http://{name}.query.consul/") for _ in range(80)])
    assert counts.keys() == {large.port, ignored.port}
    assert 56 <= counts[large.port] <= 64


@with_long_consul
@pytest.mark.parametrize("rules", [_READ, _READ + ' query_prefix "" { policy = "read" }'], ids=["no-query-rule", "query-rule"])
async def test_nearest_node_gets_all_requests_until_it_fails(server: Server, start_backend, name: str, rules: str) -> None:
    far, near = start_backend(), [start_backend(), start_backend()]
    server.register(name, far.port)
    for backend in near:
        service = {"Service": name, "ID": f"{name}-{backend.port}", "Port": backend.port}
        server.http("PUT", "/v1/catalog/register", {"Node": "near", "Address": "127.0.0.1", "Service": service})
    create_query(server, name, Near="near")
    url = f"http://{name}.query.consul/"
    async with open_client("aiohttp", server.connect_synchronously(server.create_token(name, rules))) as send:
        assert {await send(url) for _ in range(20)} == {backend.port for backend in near}
        for backend in near:
            backend.drops = 100
        assert await send(url) == far.port


@with_long_consul
async def test_unused_query_is_not_executed_and_its_old_result_not_used(
    server: Server, start_backend, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolver, "_QUERY_IDLE_SECONDS", 0.1)
    old, new = start_backend(), start_backend()
    server.register(name, old.port)
    create_query(server, name)
    url = f"http://{name}.query.consul/"
    async with open_client("aiohttp", server.connect_synchronously(), idle_seconds=3600) as send:
        assert await send(url) == old.port
        await wait_until(lambda: not list_watches(name), "the end of the watch", 90)
        server.register(name, new.port)
        server.deregister(name, old.port)
        assert await send(url) == new.port


@with_long_consul
async def test_requests_cause_no_further_executions(server: Server, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery_client.queries._POLL_SECONDS", 3600)
    server.register(name, 1)
    create_query(server, name)
    client, paths = server.connect_synchronously(), []
    request = client._connection.request

    def record(method: str, path: str, **options: Any) -> Any:
        paths.append(path)
        return request(method, path, **options)

    monkeypatch.setattr(client._connection, "request", record)
    shared = Resolver(client, timeout=90)
    for _ in range(100):
        attempts = shared.begin("GET", f"{name}.query.consul")
        assert attempts
        await asyncio.wait_for(attempts.wait(), 90)
        assert attempts.choose() == ("127.0.0.1", 1)
    shared.close()
    assert paths == [f"/v1/query/{name}/execute", f"/v1/query/{name}/explain"]


def test_names_of_queries_mean_the_same_as_in_dns() -> None:
    subjects = ["shop", "Shop.EU", "_shop._tcp", "_a.b._udp", "_shop", "a.service", "a.query", "query"]
    localities = ["", ".dc2", ".dc2.dc", ".default.ns", ".dc2.dc.default.ap", ".default.ap.default.ns.dc2.dc"]
    others = [".a.b", ".other.ns", ".dc2.peer", ".node", ".service", ".b.service", ".connect", "._tcp"]
    parser = Resolver(Client())
    for subject, locality in product(subjects, localities + others):
        host = f"{subject}.query{locality}.consul"
        lookup = classify(tuple(host.encode().split(b".")), Zones((b"consul",)))
        parsed = parser._parse(host)
        found = PreparedQueryLookup(parsed.name.lower(), parsed.datacenter) if parsed and parsed.is_query else None
        assert found == (lookup if isinstance(lookup, PreparedQueryLookup) else None), host
