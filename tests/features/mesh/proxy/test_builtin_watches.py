"""Blocking queries of the built-in proxy, with an agent whose responses are unusual."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from unittest import mock

import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.mesh.proxy.instances import Instances
from discovery.features.mesh.proxy.intentions import Intentions
from discovery.features.mesh.proxy.settings import Address, Upstream
from discovery.features.mesh.proxy.streams import Stream
from discovery.features.mesh.proxy.watches import RETRY_SECONDS, Watch


@contextlib.asynccontextmanager
async def serve(respond: Callable[[str], tuple[int, object]]) -> AsyncIterator[Client]:
    """Run an HTTP server. `respond` returns the index and the body for the head of a request."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            index, body = respond((await reader.readuntil(b"\r\n\r\n")).decode())
            writer.write(f"HTTP/1.0 200 OK\r\nX-Consul-Index: {index}\r\n\r\n{json.dumps(body)}".encode())
            writer.write_eof()
            await reader.read()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        yield Client(Endpoint(*server.sockets[0].getsockname()))


@pytest.mark.parametrize("index", [0, 7])
async def test_pitfall_reads_that_do_not_block_are_paced(index: int) -> None:
    clock = asyncio.get_running_loop().time
    async with serve(lambda head: (index, head)) as client:
        watch, started = Watch(client, "/v1/any"), clock()
        for _ in range(3):
            assert "index=0" not in await watch.read()
    assert clock() - started > 0.9 * RETRY_SECONDS


async def test_lagging_server_does_not_undo_a_denial() -> None:
    applied = asyncio.Event()

    def respond(head: str) -> tuple[int, object]:
        if "authorize" in head:
            return 0, {"Authorized": True, "Reason": "default"}
        if "index=3" in head:
            applied.set()
        if "index=9" in head or "index=3" in head:
            return 3, {"api": []}
        return 9, {"api": [{"SourceNS": "default", "SourceName": "web", "DestinationName": "api", "Action": "deny"}]}

    async with serve(respond) as client, asyncio.TaskGroup() as tasks:
        intentions = Intentions(client, "api")
        task = tasks.create_task(intentions.watch())
        await applied.wait()
        task.cancel()
    assert not intentions.admit(Stream(), "spiffe://a.consul/ns/default/dc/dc1/svc/web")
    assert intentions.admit(Stream(), "spiffe://a.consul/ns/default/dc/dc1/svc/other")
    assert not intentions.admit(Stream(), "spiffe://a.consul/agent/client/dc/dc1/id/other")


@pytest.mark.parametrize(("peer", "count"), [("", 1), ("east", 0)])
async def test_instances_that_a_query_finds_at_a_peer_are_not_called(peer: str, count: int) -> None:
    node = {"Node": {"Address": "10.0.0.1", "Datacenter": "dc1"}, "Service": {"Service": "api", "Address": "", "Port": 80}}
    async with serve(lambda _: (1, {"Service": "api", "PeerName": peer, "Nodes": [node]})) as client:
        upstream = mock.Mock(datacenter="", is_query=True)
        upstream.name = "nearest"
        assert len(await Instances(client, upstream).find()) == count


@pytest.mark.parametrize(("mark", "count"), [("standby", 0), ("", 2)])
async def test_failed_agents_do_not_make_standbys_usable(mark: str, count: int) -> None:
    service = {"Service": "db", "Port": 80}
    checks = [{"CheckID": "serfHealth", "Status": "critical"}]
    entries = [{"Node": {"Address": f"10.0.0.{each}"}, "Service": service, "Checks": checks, "Exclusive": mark} for each in "12"]
    async with serve(lambda head: (1, [] if "passing" in head else entries)) as client, asyncio.TaskGroup() as tasks:
        instances = Instances(client, Upstream(Address("127.0.0.1", 1), "db", connect_seconds=60))
        task = tasks.create_task(instances.watch())
        found = await instances.find()
        task.cancel()
    assert len(found) == count
