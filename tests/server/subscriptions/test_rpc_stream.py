"""Subscriptions of our client agents, over real connections."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from discovery.model import methods
from discovery.model import requests as r
from discovery.model.identifiers import fold
from discovery.model.records import CheckServiceNode, HealthCheck
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.forwarder import Forwarder, ServerList
from tests.server.rig import TIMEOUT, Node, start_cluster, wait_until


class Client:
    """Forwarder that tries the servers in the given order."""

    def __init__(self, addresses: list[str], stack: AsyncExitStack) -> None:
        self.pool, self.servers, self.stack = RpcPool(), ServerList(random.Random(0)), stack
        self.servers.update(addresses[:1])
        self.servers.update(addresses)
        self.forwarder = Forwarder(self.pool, self.servers, random.Random(0), datacenter="dc1", hold_time=1)
        stack.push_async_callback(self.pool.close)


@asynccontextmanager
async def connect(*addresses: str) -> AsyncIterator[Client]:
    async with AsyncExitStack() as stack:
        yield Client(list(addresses), stack)


class View:
    def __init__(self, service: str = "web", **options: Any) -> None:
        self.options = {"service_name": service, **options}
        self.instances: dict[tuple[str, str], CheckServiceNode] = {}
        self.last = r.ServiceUpdate()
        self.snapshots = 0
        self.updates: AsyncGenerator[r.ServiceUpdate, None]

    async def subscribe(self, client: Client) -> r.ServiceUpdate:
        request = r.ServiceSpecificRequest(min_query_index=self.last.index, **self.options)
        self.updates = await client.stack.enter_async_context(aclosing(client.forwarder.subscribe(request, self.last.cursor)))
        return await self.read()

    async def read(self) -> r.ServiceUpdate:
        async with asyncio.timeout(TIMEOUT):
            update = self.last = await anext(self.updates)
        if update.is_snapshot:
            self.instances.clear()
            self.snapshots += 1
        for key in update.removed:
            self.instances.pop(key, None)
        self.instances.update({(fold(row.node.node), fold(row.service.id)): row for row in update.nodes})
        return update

    async def read_to_end(self) -> None:
        async with asyncio.timeout(TIMEOUT):
            while True:
                await self.read()

    async def catch_up(self, server: Node) -> None:
        """Read until the view equals a direct read."""
        direct = await server.call(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(**self.options))
        async with asyncio.timeout(TIMEOUT):
            while self.last.index < direct.index:
                await self.read()
        assert (self.last.index, self.last.results_filtered_by_acls) == (direct.index, direct.results_filtered_by_acls)
        assert self.instances == {(fold(row.node.node), fold(row.service.id)): row for row in direct.nodes}


async def register_many(server: Node, count: int) -> None:
    await asyncio.gather(*(server.register(f"node{number}", "web") for number in range(count)))


async def test_subscriber_gets_a_snapshot_and_then_only_changes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server, view, empty = await cluster.wait_for_reconciliation(), View(), View("none")
        await register_many(server, 400)
        async with connect(server.address) as client:
            first = await view.subscribe(client)
            assert (first.is_snapshot, len(first.nodes), first.known_leader) == (True, 400, True)
            await empty.subscribe(client)
            await empty.catch_up(server)
            await server.register("node7", check=HealthCheck(check_id="disk"))
            await view.catch_up(server)
            assert [row.node.node for row in view.last.nodes] in (["node7"], [])
            await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="NODE8"))
            await view.catch_up(server)
            assert (view.snapshots, len(view.instances)) == (1, 399)
            await view.updates.aclose()
            await wait_until(lambda: server.server.publisher.count_subscriptions() == 1, "the end of the subscription")
