"""Subscriptions of our client agents, over real connections."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, RequestLimitExceeded, ViewInvalid, is_unknown_method
from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode, HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import STATUS_PING
from discovery.model.settings import sections
from discovery.server.subscriptions import publisher, rpc_stream, topics
from discovery.tasks import client_address
from discovery.tasks.scheduler import WorkScheduler
from discovery.transport.dialer import Dialer
from discovery.transport.rpc import lookup_forwarder, subscriptions
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.wire import yamux
from tests.framework.plugins.tiers import split_cases
from tests.framework.samples.archives import MemorySink, iterate
from tests.framework.server_rig import TIMEOUT, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.access.tokens import ROOT, start_protected_cluster
from tests.unit.server.subscriptions.helpers import write_randomly


class Client:
    """Forwarder that tries the servers in the given order."""

    def __init__(self, addresses: list[str], stack: AsyncExitStack) -> None:
        self.pool, self.servers, self.stack = RpcPool(Dialer(None)), ServerList(random.Random(0)), stack
        self.servers.update(addresses)
        for address in reversed(addresses):
            self.servers.prefer(address)
        self.forwarder = LookupForwarder(self.pool, self.servers, random.Random(0), datacenter="dc1", hold_time=1)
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
        self.updates: AsyncGenerator[r.ServiceUpdate]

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
            while (index := max(self.last.index, self.last.changed_index)) < direct.index:
                await self.read()
        assert (index, self.last.results_filtered_by_acls) == (direct.index, direct.results_filtered_by_acls)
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
            assert [row.node.node for row in view.last.nodes] == ["node7"]
            await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="NODE8"))
            await view.catch_up(server)
            assert (view.snapshots, len(view.instances)) == (1, 399)
            await view.updates.aclose()
            await wait_until(lambda: server.server.publisher.count_subscriptions() == 1, "the end of the subscription")


@pytest.mark.parametrize("seed", split_cases(short=[0], long=[1]))
async def test_view_that_moves_between_servers_equals_a_direct_read(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    async with start_cluster(tmp_path, 3, connect_ca={}) as cluster:
        leader = await cluster.wait_for_reconciliation()
        view, mesh = View(), View(connect=True)
        for _ in range(30):
            async with connect(rng.choice(cluster.nodes).address) as client:
                for each in (view, mesh):
                    await each.subscribe(client)
                await write_randomly(leader, rng)
                for each in (view, mesh):
                    await each.catch_up(leader)
            for _ in range(rng.choice([0, 1, 6])):
                await write_randomly(leader, rng)
        assert view.snapshots == 1, "servers without the topic resume from their change feed"


async def test_views_follow_their_permissions_and_share_encodings(tmp_path: Path) -> None:
    async with (
        start_protected_cluster(tmp_path) as (cluster, tokens),
        connect((server := await cluster.leader()).address) as client,
    ):
        await tokens.grant("one", "service:read:web", "node:read", "key:read:one")
        await tokens.grant("two", "service:read:web", "node:read", "key:read:two")
        await tokens.grant("part", "service:read:web", "node:read:a")
        await server.register("a", "web", token=ROOT)
        views = one, two, part, _, _ = [View(token=token) for token in ("one", "two", "part", ROOT, "")]
        for view in views:
            await view.subscribe(client)
        with mock.patch.object(
            topics.Update, "_encode_instances", autospec=True, side_effect=topics.Update._encode_instances
        ) as encode:
            await server.register("b", "web", token=ROOT)
            for view in views:
                await view.catch_up(server)
        assert encode.call_count == 2, "once with the instance and once without"
        assert part.last.results_filtered_by_acls

        for view in views:
            await view.catch_up(server)
            await tokens.grant("unrelated", f"key:read:{view.options['token']}")
            await view.updates.aclose()
            await server.register("b", check=HealthCheck(check_id=f"of {view.options['token']}"), token=ROOT)
            assert not (await view.subscribe(client)).is_snapshot
            await view.catch_up(server)
        await server.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="b", token=ROOT))
        await part.catch_up(server)
        assert (part.last.removed, part.last.results_filtered_by_acls) == ([], False)

        await server.register("b", "web", token=ROOT)
        for view, node in ((one, "b"), (part, "*")):
            await view.catch_up(server)
            await tokens.grant(view.options["token"], "service:read:web", f"node:read:{node}")
            with pytest.raises(ViewInvalid):
                await view.read_to_end()
            assert (await view.subscribe(client)).is_snapshot
            await view.catch_up(server)
        await tokens.revoke("two")
        with pytest.raises(ViewInvalid):
            await two.read_to_end()
        with pytest.raises(DiscoveryError, match="ACL not found") as refusal:
            await two.subscribe(client)
        assert refusal.value.status == 403


async def test_restore_with_an_equal_index_causes_a_snapshot(tmp_path: Path) -> None:
    async with start_cluster(tmp_path / "1", 1) as first, start_cluster(tmp_path / "2", 1) as second:
        server, other = await first.wait_for_reconciliation(), await second.wait_for_reconciliation()
        for each, node in ((server, "a"), (other, "b")):
            while each.server.store.index < 50:
                await each.put("key", b"%d" % each.server.store.index)
            await each.register(node, "web")
        await other.server.save_snapshot(sink := MemorySink(), datacenter="dc1", token="", stale=False)
        async with connect(server.address) as client, connect(other.address) as other_client:
            view, foreign = View(), View()
            before = await view.subscribe(client)
            await server.server.restore_snapshot(iterate(bytes(sink.data)), datacenter="dc1", token="")
            with pytest.raises(ViewInvalid):
                await view.read_to_end()
            after = await view.subscribe(client)
            assert (after.index, after.is_snapshot, list(view.instances)) == (before.index, True, [("b", "web")])
            await other.register("c", "web")
            foreign.last = before
            assert (await foreign.subscribe(other_client)).is_snapshot


async def test_slow_subscriber_gets_a_snapshot_and_delays_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "HISTORY_CHANGES", 2)
    monkeypatch.setattr(rpc_stream, "MAX_SNAPSHOTS", 1)
    monkeypatch.setattr(rpc_stream, "_LARGE_INSTANCES", 1)
    async with start_cluster(tmp_path, 1) as cluster:
        server, slow, fast = await cluster.wait_for_reconciliation(), View(), View()
        async with connect(server.address) as client, connect(server.address) as other:
            await slow.subscribe(client)
            await fast.subscribe(other)
            for number in range(20):
                await server.register("n", "web", check=HealthCheck(check_id="c", notes=f"{number:2}" * 100_000))
                await fast.catch_up(server)
            assert sum(each.session.unsent_bytes for each in server.server._rpc.connections) < 500_000
            await slow.catch_up(server)
            assert (slow.snapshots, fast.snapshots) == (2, 1)


async def test_snapshots_wait_for_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rpc_stream, "MAX_SNAPSHOTS", 1)
    monkeypatch.setattr(rpc_stream, "SNAPSHOT_SECONDS", 3600)
    monkeypatch.setattr(rpc_stream, "_LARGE_INSTANCES", 1)
    async with (
        start_protected_cluster(tmp_path) as (cluster, tokens),
        connect((server := await cluster.leader()).address) as client,
    ):
        for number in range(6):
            await server.register(f"n{number}", "web", check=HealthCheck(check_id="c", notes="x" * 100_000), token=ROOT)
        connection = await client.pool.get_connection(server.address)
        unread = connection.open_call(subscriptions.SUBSCRIBE, r.SubscribeRequest(service_name="web", token=ROOT))
        await wait_until(lambda: connection.received_bytes >= yamux.INITIAL_WINDOW, "a full window")
        revoked, waiting = View(token=await tokens.grant("t", "node:read")), View(token=ROOT)
        async with connect(server.address) as other:
            attempts = [asyncio.create_task(view.subscribe(other)) for view in (revoked, waiting)]
            await wait_until(lambda: server.server.publisher.count_subscriptions() == 3, "the subscriptions")
            await tokens.revoke("t")
            with pytest.raises(ViewInvalid):
                await attempts[0]
            assert not attempts[1].done()
            unread.close()
            assert len((await attempts[1]).nodes) == 6


async def test_older_server_gets_one_call_for_all_subscriptions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect((server := await cluster.leader()).address) as client:
        rpc = server.server._rpc
        monkeypatch.setattr(rpc, "_methods", {STATUS_PING: STATUS_PING})
        with mock.patch.object(rpc, "_describe_unknown", wraps=rpc._describe_unknown) as refuse:
            for _ in range(2):
                errors = await asyncio.gather(*(View().subscribe(client) for _ in range(3)), return_exceptions=True)
                assert all(isinstance(error, DiscoveryError) and is_unknown_method(error) for error in errors)
        assert refuse.call_count == 1


async def test_one_heartbeat_serves_all_subscriptions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "HEARTBEAT_SECONDS", 0.02)
    async with start_cluster(tmp_path, 1) as cluster, connect((server := await cluster.leader()).address) as client:
        views = [View(f"service{number}") for number in range(5)]
        for view in views:
            first = await view.subscribe(client)
            assert await view.read() == replace(first, is_snapshot=False)
        assert len(server.server._rpc.blocking_streams) == len(views) + 1
        for view in views:
            await view.updates.aclose()
        await wait_until(lambda: not server.server._rpc.blocking_streams, "the end of the heartbeat")


@pytest.mark.parametrize("fault", ["silent", "cut off", "stopping", "rebalanced"])
async def test_subscriber_resumes_on_the_next_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    monkeypatch.setattr(subscriptions, "HEARTBEAT_SECONDS", 0.05)
    monkeypatch.setattr(lookup_forwarder, "MOVE_SECONDS", 0)
    async with start_cluster(tmp_path, 3) as cluster:
        leader, view = await cluster.wait_for_reconciliation(), View()
        follower = (await cluster.followers())[0]
        async with connect(follower.address, leader.address) as client:
            await leader.register("a", "web")
            await view.subscribe(client)
            await view.catch_up(leader)
            if fault == "rebalanced":
                client.servers.demote(follower.address)
                while not leader.server.publisher.count_subscriptions():
                    await view.read()
            else:
                with monkeypatch.context() as patches:
                    if fault == "silent":
                        patches.setattr(subscriptions, "SILENCE_SECONDS", 0.5)
                        (await client.pool.get_connection(follower.address)).transport.pause_reading()
                    elif fault == "cut off":
                        patches.setattr(follower.server.replica.freshness, "last_contact", lambda: publisher.CONTACT_SECONDS + 1)
                    else:
                        await follower.server.finish_calls()
                    with pytest.raises(DiscoveryError) as end:
                        await view.read_to_end()
                assert not isinstance(end.value, ViewInvalid)
                assert client.servers.first() == leader.address
                await leader.register("b", "web")
                await view.subscribe(client)
            await view.catch_up(leader)
            assert view.snapshots == 1


async def test_invalid_and_excess_subscriptions_are_refused(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, connect((server := await cluster.leader()).address) as client:
        with pytest.raises(DiscoveryError, match="Must provide service name"):
            await View("").subscribe(client)
        server.server.limits.reconfigure(sections.RequestLimits(mode="enforcing", read_rate=0.0001))
        await View().subscribe(client)
        with pytest.raises(RequestLimitExceeded):
            await View().subscribe(client)


@pytest.mark.parametrize("field", ["service_name", "token"])
async def test_subscription_with_a_very_long_text_is_refused(tmp_path: Path, field: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = cluster.nodes[0]
        async with connect(server.address) as client:
            with pytest.raises(DiscoveryError, match="expected at most 16384"):
                await View(**{field: "a" * 100_000}).subscribe(client)


async def test_changes_share_an_update_while_subscribers_wait_for_a_busy_server(tmp_path: Path) -> None:
    is_idle, wait = asyncio.Event(), WorkScheduler.wait

    async def delay_subscribers(scheduler: WorkScheduler, *, is_long: bool = False) -> None:
        if client_address.get():
            await is_idle.wait()
        await wait(scheduler, is_long=is_long)

    async with start_cluster(tmp_path, 1) as cluster:
        server, view = await cluster.wait_for_reconciliation(), View()
        async with connect(server.address) as client:
            await view.subscribe(client)
            ((topic, _),) = server.server.publisher._topics.values()
            with (
                mock.patch.object(WorkScheduler, "has_time", side_effect=lambda **_: not client_address.get()),
                mock.patch.object(WorkScheduler, "wait", delay_subscribers),
            ):
                for number in range(20):
                    await server.register(f"node{number}", "web")
            is_idle.set()
            await view.catch_up(server)
            assert len(topic.history) < 10
