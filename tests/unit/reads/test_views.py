"""Views of a client agent, with real servers and sockets. Only the gossip pool is simulated."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied, is_refusal
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError, NoLeader, RequestFailed
from discovery.config.options import Options
from discovery.daemon.client_mode import ClientMode
from discovery.model.records import CheckServiceNode, Connect, HealthCheck, NodeService, Proxy
from discovery.model.records import Node as CatalogNode
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.delegate import WatchedReply
from discovery.reads import condition, subscriptions
from discovery.reads.condition import Condition
from discovery.reads.view import ViewReply
from discovery.telemetry import Metrics
from discovery.transport.tls import Tls, TlsOptions
from tests.framework.plugins.tiers import split_cases
from tests.framework.samples.archives import MemorySink, iterate
from tests.framework.server_rig import TIMEOUT, Cluster, Node, start_cluster
from tests.framework.virtual.event_loop import in_virtual_time
from tests.framework.waiting import wait_until
from tests.unit.http.identities import FakeIdentities
from tests.unit.local.helpers import run_ready_tasks
from tests.unit.reads.helpers import create_views
from tests.unit.server.access.tokens import ROOT, Tokens, start_protected_cluster

READ = methods.HEALTH_SERVICE_NODES
WEB = r.ServiceSpecificRequest(service_name="web", token=ROOT)
STALE = replace(WEB, allow_stale=True)
MILLISECOND = 10**6


@pytest.fixture(autouse=True)
def resume_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "SPREAD_SECONDS", 0.02)


class Client:
    def __init__(self, cluster: Cluster, servers: list[Node], **options: Any) -> None:
        self.metrics = Metrics(node="client")
        self.mode = ClientMode(
            Options(**options),
            cluster.pool.members.values,
            access=cluster.options.get("access", AccessOptions()),
            tls=Tls(TlsOptions()),
            metrics=self.metrics,
            rng=random.Random(cluster.seed),
            on_new_server=lambda: None,
        )
        self.delegate = self.mode.delegate
        for server in servers:
            self.mode.on_member_changed(server.member())

    async def read(self, request: r.ServiceSpecificRequest, **fields: Any) -> r.IndexedCheckServiceNodes:
        async with asyncio.timeout(TIMEOUT):
            return await self.delegate.call(READ, replace(request, **fields))

    async def read_view(self, request: r.ServiceSpecificRequest) -> WatchedReply[r.IndexedCheckServiceNodes]:
        """Repeat a blocking query with an old index until a view answers it."""
        async with asyncio.timeout(TIMEOUT):
            while True:
                watched = await self.delegate.call_watched(
                    READ, replace(request, min_query_index=1, max_query_time=50 * MILLISECOND)
                )
                if isinstance(watched.reply, ViewReply):
                    return watched
                await asyncio.sleep(0.005)

    async def start_waiting(self, request: r.ServiceSpecificRequest) -> asyncio.Task[r.IndexedCheckServiceNodes]:
        index, before = (await self.read_view(request)).reply.index, self.count_waiting()
        task = asyncio.create_task(self.read(request, min_query_index=index))
        await wait_until(lambda: self.count_waiting() > before, "the query to wait")
        return task

    def count_waiting(self) -> int:
        return sum(view.waiting for view in self.delegate.subscriptions.views.values())

    def list_conditions(self) -> list[Condition]:
        return list(map(self.delegate.subscriptions.find_condition, self.delegate.subscriptions.views.values()))

    def list_views(self) -> list[str]:
        return [key.name for key in self.delegate.subscriptions.views]

    def disconnect(self) -> None:
        for address in self.mode._servers.in_order():
            self.mode._forwarder.on_server_failed(address)


@asynccontextmanager
async def start_client(cluster: Cluster, *servers: Node, **options: Any) -> AsyncIterator[Client]:
    client = Client(cluster, list(servers or cluster.running()), **options)
    try:
        yield client
    finally:
        await client.mode.stop()


def list_nodes(reply: r.IndexedCheckServiceNodes) -> list[str]:
    return [instance.node.node for instance in reply.nodes]


# --- Property: a view equals a direct read at its index ---

PERMISSIONS = [
    ("service:read", "node:read"),
    ("service:read", "node:read:a", "node:read:c"),
    ("service:read:web", "node:read"),
    ("service:read:db", "node:read:b"),
]
TOKENS = ("first", "second")
QUERIES = [
    replace(WEB, token=token, **fields)
    for token in (ROOT, *TOKENS, "")
    for fields in (
        {},
        {"service_name": "Web", "allow_stale": True},
        {"connect": True, "tag_filter": True, "service_tags": ["v1"]},
        {"tag_filter": True, "service_tag": "V1"},
        {"node_meta_filters": {"zone": "1"}, "allow_stale": True},
    )
]


def draw_write(rng: random.Random) -> tuple[Any, Any]:
    node, service_id, check_id = rng.choice("aAbcde"), rng.choice("sStu"), rng.choice("xXy")
    name, tags = rng.choice(["web", "web", "Web", "db"]), rng.sample(["v1", "v2"], rng.randint(0, 2))
    service = rng.choice([
        NodeService(id=service_id, service=name, tags=tags, port=1, connect=Connect(native=rng.random() < 0.3)),
        NodeService(id=service_id, service=name, tags=tags),
        NodeService(id=service_id, service="proxy", port=1, kind="connect-proxy", proxy=Proxy(destination_service_name=name)),
    ])  # fmt: skip
    check = HealthCheck(check_id=check_id, service_id=rng.choice(["", service_id]), status=rng.choice(["passing", "critical"]))
    register = r.RegisterRequest(node=node, address="10.0.0.1", node_meta={"zone": rng.choice("12")}, token=ROOT)
    writes = [
        (methods.CATALOG_REGISTER, replace(register, service=service)),
        (methods.CATALOG_REGISTER, replace(register, check=check, skip_node_update=True)),
        (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=node, service_id=service_id, token=ROOT)),
        (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=node, token=ROOT)),
    ]
    return rng.choices(writes, [12, 6, 4, 1])[0]


class Scenario:
    """Random writes and faults. `expected` has what a direct read returned, by the number of the query and the index."""

    def __init__(self, cluster: Cluster, tokens: Tokens, client: Client, rng: random.Random) -> None:
        self.cluster, self.tokens, self.client, self.rng = cluster, tokens, client, rng
        self.expected: dict[tuple[int, int], object] = {}
        self.latest: dict[int, int] = {}
        self.returned: dict[int, int] = {}
        self.archive = b""

    async def record(self) -> None:
        leader = await self.cluster.leader()
        for number, query in enumerate(QUERIES):
            try:
                reply = await leader.call(READ, replace(query, allow_stale=False))
            except PermissionDenied:
                self.latest.pop(number, None)
                continue
            self.expected[number, reply.index] = (reply.nodes, reply.results_filtered_by_acls)
            self.latest[number] = reply.index

    async def write(self) -> None:
        # The instance of a check may be missing.
        with suppress(RequestFailed):
            await (await self.cluster.leader()).call(*draw_write(self.rng))
        await self.record()

    async def compare(self) -> None:
        """Compare each reply of the views, until they have the latest index."""
        for number, query in enumerate(QUERIES):
            if number not in self.latest:
                with pytest.raises(DiscoveryError, check=is_refusal):
                    await self.client.read(query, min_query_index=1)
                continue
            async with asyncio.timeout(TIMEOUT):
                while True:
                    reply = (await self.client.read_view(query)).reply
                    assert (reply.nodes, reply.results_filtered_by_acls) == self.expected[number, reply.index], query
                    assert reply.index >= self.returned.get(number, 0), query
                    if reply.index <= self.latest[number]:
                        self.returned[number] = reply.index
                    if reply.index == self.latest[number]:
                        break
                    await asyncio.sleep(0.002)

    async def wait_for_permissions(self) -> None:
        await self.cluster.wait_for_replication()
        resolvers = ((await self.cluster.leader()).server.identities, self.client.mode.identities)
        async with asyncio.timeout(TIMEOUT):
            for token in TOKENS:
                while len({(await resolver.resolve(token)).authorizer.key for resolver in resolvers}) > 1:  # noqa: ASYNC110
                    await asyncio.sleep(0.005)
        await self.record()

    async def change_permissions(self) -> None:
        await self.tokens.grant(self.rng.choice(TOKENS), *self.rng.choice(PERMISSIONS))
        await self.wait_for_permissions()

    async def disconnect(self) -> None:
        self.client.disconnect()

    async def restart_leader(self) -> None:
        await (await self.cluster.leader()).restart()
        await self.cluster.wait_for_replication()

    async def save(self) -> None:
        await (await self.cluster.leader()).server.save_snapshot(sink := MemorySink(), datacenter="dc1", token=ROOT, stale=False)
        self.archive = bytes(sink.data)

    async def restore(self) -> None:
        await (await self.cluster.leader()).server.restore_snapshot(iterate(self.archive), datacenter="dc1", token=ROOT)
        await self.wait_for_permissions()
        self.returned.clear()

    async def restore_while_disconnected(self) -> None:
        with mock.patch.object(self.client.mode._forwarder._subscriptions, "subscribe", side_effect=RequestFailed("lost")):
            self.client.disconnect()
            await self.restore()


@pytest.mark.parametrize("seed", split_cases(short=range(2), long=[2]))
async def test_view_equals_a_direct_read_at_its_index(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    async with start_protected_cluster(tmp_path, 3, seed=seed) as (cluster, tokens), start_client(cluster) as client:
        scenario = Scenario(cluster, tokens, client, rng)
        for token in TOKENS:
            await tokens.grant(token, *PERMISSIONS[seed % 2])
        await scenario.wait_for_permissions()
        await scenario.write()
        await scenario.save()
        faults = [scenario.restart_leader, scenario.restore, scenario.restore_while_disconnected]
        faults += [scenario.change_permissions, scenario.disconnect] * 4 + [scenario.save] * 2
        for fault in rng.sample(faults, len(faults)):
            for step in (scenario.write,) * 4 + (fault,) + (scenario.write,) * 2:
                await step()
                if rng.random() < 0.6:
                    await scenario.compare()
        await scenario.compare()


# --- Consistency ---


async def test_only_stale_reads_and_blocking_queries_use_a_view(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, start_client(cluster) as client:
        server = await cluster.wait_for_reconciliation()
        for node in "ca":
            await server.register(node, "web")
        first = await client.read_view(WEB)
        assert isinstance(await client.read(STALE), ViewReply)
        for fields in ({}, {"require_consistent": True, "min_query_index": 1}, {"with_times": True, "allow_stale": True}):
            assert not isinstance(await client.read(WEB, **fields), ViewReply)
        unchanged = await client.read(WEB, min_query_index=first.reply.index, max_query_time=MILLISECOND)
        assert (type(unchanged), unchanged.index) == (ViewReply, first.reply.index)

        waiting, calls = await client.start_waiting(WEB), client.metrics.client_rpc.total
        assert first.watch is not None
        assert not first.watch.fired
        await server.register("B", "web")
        changed = await waiting
        assert list_nodes(changed) == ["a", "B", "c"]
        assert changed.nodes[0] is first.reply.nodes[0]
        assert first.watch.fired
        assert (client.metrics.client_rpc.total, client.metrics.client_view_snapshots.total) == (calls, 1)


async def test_index_does_not_go_back_to_that_of_a_lagging_server(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.register("a", "web")
        await cluster.wait_for_replication()
        async with start_client(cluster, follower) as client:
            old = await client.read_view(STALE)
            client.mode.on_member_changed(leader.member())
            client.mode._servers.demote(follower.address)
            with follower.isolated():
                await leader.register("b", "web")
                index = (await client.read(WEB)).index
                assert old.watch is not None
                assert old.watch.fired
                assert (await client.read(STALE)).index == index > old.reply.index
                assert (await client.read(WEB, min_query_index=1)).index == index
                assert (await client.read(STALE, min_query_index=index, max_query_time=MILLISECOND)).index == index


async def test_default_consistency_needs_a_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.01) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.register("a", "web")
        async with start_client(cluster, follower, performance=replace(Options().performance, rpc_hold_timeout=0.01)) as client:
            watch = (await client.read_view(WEB)).watch
            assert watch is not None
            with follower.isolated():
                await wait_until(lambda: Condition.CURRENT not in client.list_conditions(), "a heartbeat")
                assert watch.fired
                with pytest.raises(DiscoveryError, match="No cluster leader"):
                    await client.read(WEB, min_query_index=1)
                assert not (await client.read(STALE)).known_leader


async def test_view_without_a_server_is_not_used_and_resumes_on_another(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader, follower = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.register("a", "web")
        await cluster.wait_for_replication()
        async with start_client(cluster, follower) as client:
            watch, waiting = (await client.read_view(STALE)).watch, await client.start_waiting(WEB)
            await follower.stop()
            await wait_until(lambda: watch is not None and watch.fired, "the view to notice")
            with pytest.raises(RequestFailed):
                await client.mode.look_up(READ, STALE)
            client.mode.on_member_changed(leader.member())
            await leader.register("b", "web")
            assert list_nodes(await waiting) == list_nodes((await client.read_view(WEB)).reply) == ["a", "b"]
            assert client.metrics.client_view_snapshots.total == 1


async def test_late_view_answers_with_its_age(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "SILENCE_SECONDS", 0.05)
    async with start_cluster(tmp_path, 1) as cluster, start_client(cluster) as client:
        await (await cluster.wait_for_reconciliation()).register("a", "web")
        watch = (await client.read_view(STALE)).watch
        await wait_until(lambda: watch is not None and watch.fired, "the view to notice")
        reply = await client.read(STALE)
        assert (reply.is_confirmed, reply.known_leader, list_nodes(reply)) == (False, False, ["a"])
        assert reply.last_contact >= 50 * MILLISECOND


async def test_restore_ends_waiting_queries(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, start_client(cluster) as client:
        server = await cluster.wait_for_reconciliation()
        await server.register("a", "web")
        await server.server.save_snapshot(sink := MemorySink(), datacenter="dc1", token="", stale=False)
        await server.register("b", "web")
        waiting = await client.start_waiting(STALE)
        await server.server.restore_snapshot(iterate(bytes(sink.data)), datacenter="dc1", token="")
        assert list_nodes(await waiting) == list_nodes((await client.read_view(STALE)).reply) == ["a"]


async def test_other_datacenter_reports_changes_with_its_own_permissions(tmp_path: Path) -> None:
    async with (
        start_protected_cluster(tmp_path / "2", datacenter="dc2") as (second, tokens),
        start_cluster(tmp_path / "1", 1) as first,
        start_client(first) as client,
    ):
        remote, request = await second.leader(), replace(STALE, datacenter="dc2")
        (await first.leader()).server._forwarder.update({"dc2": [remote.address]})
        await tokens.grant("t", "service:read:web", "node:read:a")
        await remote.register("a", "web", token=ROOT)
        waiting = await client.start_waiting(request)
        await remote.register("b", "web", token=ROOT)
        assert list_nodes(await waiting) == ["a", "b"]
        assert list_nodes((await client.read_view(replace(request, token="t"))).reply) == ["a"]
        assert not isinstance(await client.read(request), ViewReply)


# --- Tokens ---


async def test_revoked_token_ends_its_queries_but_not_those_of_an_equal_one(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens), start_client(cluster) as client:
        await (await cluster.leader()).register("a", "web", token=ROOT)
        requests = [replace(WEB, token=await tokens.grant(token, *PERMISSIONS[0])) for token in ("owner", "second", "third")]
        owner, second, third = [await client.start_waiting(request) for request in requests]
        assert client.list_views() == ["web"]
        for token, waiting in (("second", second), ("owner", owner)):
            await tokens.revoke(token)
            with pytest.raises(DiscoveryError, check=is_refusal):
                await waiting
            with pytest.raises(DiscoveryError, check=is_refusal):
                await client.read(STALE, token=token)
        assert list_nodes(await third) == list_nodes((await client.read_view(requests[2])).reply) == ["a"]


async def test_token_does_not_read_the_view_of_one_that_has_just_got_more_permissions(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens), start_client(cluster) as client:
        for node in "ab":
            await (await cluster.leader()).register(node, "web", token=ROOT)
        with mock.patch.object(client.mode.identities, "_wait", mock.Mock(side_effect=lambda _: asyncio.Future())):
            for token in TOKENS:
                await client.mode.identities.resolve(await tokens.grant(token, *PERMISSIONS[1]))
            await tokens.grant("first", *PERMISSIONS[0])
            assert list_nodes((await client.read_view(replace(WEB, token="first"))).reply) == ["a", "b"]
            assert list_nodes(await client.read(STALE, token="second")) == ["a"]
            assert list_nodes(await client.read(WEB, token="second", min_query_index=1)) == ["a"]


@pytest.mark.parametrize("changed", ["owner", "other"])
async def test_tokens_that_share_a_view_and_diverge_get_their_own_instances(tmp_path: Path, changed: str) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens), start_client(cluster) as client:
        for node in "ab":
            await (await cluster.leader()).register(node, "web", token=ROOT)
        for token in ("owner", "other"):
            await client.read_view(replace(WEB, token=await tokens.grant(token, *PERMISSIONS[0])))
        assert client.list_views() == ["web"]
        unchanged = "other" if changed == "owner" else "owner"
        # The first edit hides nothing, so it needs no snapshot.
        for permissions, expected, snapshots in (
            ((*PERMISSIONS[0], "key:read"), ["a", "b"], 1),
            (PERMISSIONS[1], ["a"], 2),
            (PERMISSIONS[2], ["a", "b"], 3),
        ):
            waiting = await client.start_waiting(replace(STALE, token=changed))
            await tokens.grant(changed, *permissions)
            assert list_nodes(await waiting) == list_nodes(await client.read(STALE, token=changed)) == expected
            assert list_nodes(await client.read(STALE, token=unchanged)) == ["a", "b"]
            assert client.metrics.client_view_snapshots.total == snapshots


async def test_view_of_proxies_is_refused_once_their_service_is_hidden(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, tokens), start_client(cluster) as client:
        native = NodeService(service="web", port=1, connect=Connect(native=True))
        registration = r.RegisterRequest(node="a", address="10.0.0.1", service=native, token=ROOT)
        await (await cluster.leader()).call(methods.CATALOG_REGISTER, registration)
        request = replace(STALE, connect=True, token=await tokens.grant("t", *PERMISSIONS[0]))
        waiting = await client.start_waiting(request)
        await tokens.grant("t", "node:read")
        with pytest.raises(DiscoveryError, check=is_refusal):
            await waiting
        with pytest.raises(DiscoveryError, check=is_refusal):
            await client.read(request, min_query_index=1)


# --- Limits ---


async def test_views_are_limited_and_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions, "MAX_VIEWS", 2)
    monkeypatch.setattr(subscriptions, "MAX_INSTANCES", 2)
    monkeypatch.setattr(subscriptions, "REPEAT_SECONDS", 3600.0)
    async with start_cluster(tmp_path, 1) as cluster, start_client(cluster) as client:
        server = await cluster.wait_for_reconciliation()
        for node, name in ("aw", "bw", "ax", "ay", "az"):
            await server.register(node, name)
        for name in ("missing", "missing", "x"):
            await client.read(STALE, service_name=name)
        await client.read(WEB, service_name="n" * 1000, min_query_index=1, max_query_time=1)
        assert client.list_views() == []

        waiting = await client.start_waiting(replace(WEB, service_name="x"))
        assert list_nodes(await client.read(WEB, service_name="w", min_query_index=1)) == ["a", "b"]
        assert client.list_views() == ["x"], "too many instances"
        await client.read_view(replace(WEB, service_name="y"))
        assert list_nodes(await client.read(WEB, service_name="z", min_query_index=1)) == ["a"]
        assert sorted(client.list_views()) == ["x", "y"], "too many views"

        monkeypatch.setattr(subscriptions, "UNUSED_SECONDS", 0.01)
        await wait_until(lambda: server.server.publisher.count_subscriptions() == 1, "the unused view to end")
        assert client.list_views() == ["x"]
        await server.register("b", "x")
        assert list_nodes(await waiting) == ["a", "b"]


async def test_views_can_be_turned_off(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster, start_client(cluster, use_streaming_backend=False) as client:
        await (await cluster.wait_for_reconciliation()).register("a", "web")
        assert list_nodes(await client.read(WEB, min_query_index=1)) == ["a"]
        assert client.list_views() == []


# --- Without a server ---

READER = 'service_prefix "" { policy = "read" }'


class Scripted:
    """Views whose subscriptions get the updates of the test. `""`, `a` and `b` have equal permissions, `other` has none."""

    def __init__(self, *, has_acls: bool = True) -> None:
        self.identities = FakeIdentities(**{"": READER, "a": READER, "b": READER, "other": ""})
        self.identities.enabled = has_acls
        self.subscriptions: list[asyncio.Queue[r.ServiceUpdate]] = []
        self.resumed_from = (0, "")
        """Index and cursor of the latest subscription."""
        self.is_responding = True
        source = subscriptions.Source(self._subscribe, lambda: self.is_responding, lambda: None)
        self.views, self.feeds = create_views(source, self.identities)

    async def _subscribe(self, request: r.ServiceSpecificRequest, cursor: str) -> Any:
        self.resumed_from = (request.min_query_index, cursor)
        self.subscriptions.append(updates := asyncio.Queue[r.ServiceUpdate]())
        while True:
            yield await updates.get()

    async def send(self, index: int, nodes: str = "", **fields: Any) -> None:
        """Send an update to the latest subscription."""
        service = NodeService(id="web", service="web")
        instances = [CheckServiceNode(node=CatalogNode(node=node), service=service, checks=[]) for node in nodes]
        defaults: Any = {"known_leader": True, "permissions": self.identities.find("a").authorizer.key}
        self.subscriptions[-1].put_nowait(r.ServiceUpdate(index=index, nodes=instances, **defaults | fields))
        await run_ready_tasks()

    async def read(self, **fields: Any) -> asyncio.Task[WatchedReply[r.IndexedCheckServiceNodes]]:
        forward = mock.AsyncMock(return_value=r.IndexedCheckServiceNodes(index=5))
        request = replace(WEB, **{"token": "a", "min_query_index": 1} | fields)
        task = asyncio.create_task(self.views.read(request, forward))
        await run_ready_tasks()
        return task

    async def read_from_server(self) -> None:
        """Execute a stale read, for which a server returns an instance."""
        instance = CheckServiceNode(node=CatalogNode(node="s"), service=NodeService(id="web"), checks=[])
        forward = mock.AsyncMock(return_value=r.IndexedCheckServiceNodes(index=5, nodes=[instance]))
        assert list_nodes((await self.views.read(replace(STALE, token="a"), forward)).reply) == ["s"]

    async def find(self, **fields: Any) -> str | None:
        """Return the nodes that a view answers with at once, or None."""
        task = await self.read(**fields)
        task.cancel()
        return "".join(list_nodes(task.result().reply)) if task.done() and isinstance(task.result().reply, ViewReply) else None


@asynccontextmanager
async def start_scripted(*, has_acls: bool = True, **fields: Any) -> AsyncIterator[Scripted]:
    """Start a view of the token `a` with the nodes x and z at the index 5."""
    scripted = Scripted(has_acls=has_acls)
    first = await scripted.read(**fields)
    await scripted.send(5, "zx", is_snapshot=True)
    assert list_nodes((await first).reply) == ["x", "z"]
    yield scripted
    await scripted.feeds.close()


@pytest.mark.parametrize(
    ("first", "second", "is_shared"),
    [
        *(({}, fields, True) for fields in ({"token": "b"}, {"datacenter": "dc1"}, {"min_query_index": 0, "allow_stale": True})),
        *(({}, {"token": token}, False) for token in ("other", "", "unknown")),
        *(({}, {name: True}, False) for name in ("connect", "ingress", "require_consistent", "with_times")),
        *(({}, fields, False) for fields in ({"service_name": "WEB"}, {"service_address": "::1"}, {"min_query_index": 0})),
        ({"has_acls": False}, {"token": "b"}, False),
        ({"datacenter": "dc2"}, {"datacenter": "dc2"}, True),
        ({"datacenter": "dc2"}, {"datacenter": "dc3"}, False),
        ({"datacenter": "dc2"}, {"datacenter": "dc2", "token": "b"}, False),
        ({"datacenter": "dc2"}, {"datacenter": "dc2", "min_query_index": 0, "allow_stale": True}, False),
    ],
)
async def test_scripted_view_answers_only_requests_with_the_same_result(first: Any, second: Any, is_shared: bool) -> None:
    async with start_scripted(**first) as scripted:
        assert await scripted.find(**second) == ("xz" if is_shared else None)


@pytest.mark.parametrize(
    ("index", "nodes", "update", "query", "expected"),
    [
        (6, "Yz", {}, {}, "xYz"),
        (6, "", {"removed": [("x", "web"), ("y", "web")]}, {}, "z"),
        (6, "X", {}, {}, "Xz"),
        (6, "y", {"is_snapshot": True}, {}, "y"),
        (6, "", {"is_snapshot": True}, {}, ""),
        (5, "xz", {"is_snapshot": True}, {}, "xz"),
        (5, "x", {"is_snapshot": True}, {}, "x"),
        (4, "", {}, {}, "xz"),
        (5, "", {"known_leader": False}, {}, None),
        (5, "", {"last_contact": 1999 * MILLISECOND}, {}, "xz"),
        (5, "", {"last_contact": 2000 * MILLISECOND}, {}, None),
        (5, "", {"known_leader": False}, {"allow_stale": True}, "xz"),
        (5, "", {"permissions": "new"}, {}, "xz"),
        (5, "", {"permissions": "new"}, {"token": "b"}, None),
        (5, "", {"permissions": "new"}, {"tag_filter": True}, None),
        (5, "", {"permissions": "new"}, {"node_meta_filters": {"a": "b"}}, None),
    ],
)
async def test_scripted_update_decides_what_a_view_answers(
    index: int, nodes: str, update: Any, query: Any, expected: Any
) -> None:
    async with start_scripted() as scripted:
        await scripted.send(index, nodes, **update)
        assert await scripted.find(**query) == expected


@pytest.mark.parametrize("rules", [READER, "", None])
async def test_scripted_change_reaches_a_waiting_token_only_with_its_permissions(rules: str | None) -> None:
    async with start_scripted() as scripted:
        waiting = await scripted.read(token="b", min_query_index=5)
        scripted.identities.rules = {"a": READER} if rules is None else {"a": READER, "b": rules}
        await scripted.send(6, "y")
        if rules == "":
            assert not waiting.done()
            await scripted.send(6, is_snapshot=True, permissions=scripted.identities.find("b").authorizer.key)
        assert list_nodes((await waiting).reply) == (["x", "y", "z"] if rules else [])


@pytest.mark.parametrize(("token", "is_narrowed", "expected"), [("a", False, False), ("a", True, True), ("", True, False)])
async def test_scripted_view_confirms_no_guess(token: str, is_narrowed: bool, expected: bool) -> None:
    async with start_scripted(token=token) as scripted:
        watched = await (await scripted.read(token=token, tag_filter=is_narrowed))
        assert watched.reply.results_filtered_by_acls is expected
        await scripted.send(5, results_filtered_by_acls=True)
        assert watched.watch is not None
        assert watched.watch.fired
        assert (await (await scripted.read(token=token))).reply.results_filtered_by_acls


@pytest.mark.parametrize(("rules", "expected"), [(READER, ["x"]), ("", [])])
async def test_scripted_read_that_starts_a_view_waits_for_its_snapshot(rules: str, expected: list[str]) -> None:
    scripted = Scripted()
    await scripted.read_from_server()
    second = await scripted.read(token="b", min_query_index=0, allow_stale=True)
    scripted.identities.rules = {"a": READER, "b": rules}
    await scripted.send(5, "x", is_snapshot=True)
    if not rules:
        await scripted.send(5, is_snapshot=True, permissions=scripted.identities.find("b").authorizer.key)
    assert (type((await second).reply), list_nodes((await second).reply)) == (ViewReply, expected)
    await scripted.feeds.close()


@in_virtual_time
async def test_scripted_read_fails_instead_of_asking_a_server_that_sends_no_snapshot() -> None:
    scripted = Scripted()
    await scripted.read_from_server()
    with pytest.raises(RequestFailed, match="no server has sent the instances of this service for 30 s"):
        await scripted.read_from_server()
    assert len(scripted.subscriptions) == 1
    await scripted.feeds.close()


@pytest.mark.parametrize(
    ("seconds", "is_responding", "fields", "expected"),
    [
        (2.9, False, {}, "xz"),
        (4, True, {}, "xz"),
        (29, True, {}, "xz"),
        (31, True, {}, None),
        (4, False, {}, None),
        (4, True, {"max_stale_duration": 5000 * MILLISECOND}, "xz"),
        (6, True, {"max_stale_duration": 5000 * MILLISECOND}, None),
        (4, True, {"allow_stale": False, "min_query_index": 1}, None),
    ],
)
@in_virtual_time
async def test_scripted_late_view_answers_stale_reads_for_a_while_if_a_server_responds(
    seconds: float, is_responding: bool, fields: Any, expected: str | None
) -> None:
    async with start_scripted() as scripted:
        scripted.is_responding = is_responding
        await asyncio.sleep(seconds)
        assert await scripted.find(**{"allow_stale": True, "min_query_index": 0} | fields) == expected
        await scripted.send(5)
        assert await scripted.find(**{"allow_stale": True, "min_query_index": 0} | fields) == "xz"


@pytest.mark.parametrize(("update", "lifetime"), [({}, 3), ({"known_leader": False}, 0.5), (None, 0.5)])
@in_virtual_time
async def test_scripted_reply_for_dns_expires_with_silence_and_soon_if_the_view_is_not_current(
    update: Any, lifetime: float
) -> None:
    async with start_scripted() as scripted:
        await (asyncio.sleep(4) if update is None else scripted.send(5, **update))
        watch = (await scripted.views.read(replace(STALE, token="a"), mock.AsyncMock(), is_dns=True)).watch
        await asyncio.sleep(lifetime - 0.1)
        assert not watch.fired
        await asyncio.sleep(0.2)
        assert watch.fired


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (f'{READER} node_prefix "" {{ policy = "read" }}', "xz"),
        (f'{READER} node "z" {{ policy = "read" }}', "z"),
        ('service "db" { policy = "read" } node_prefix "" { policy = "read" }', None),
    ],
)
@in_virtual_time
async def test_scripted_token_with_new_rules_inherits_only_what_it_may_read(rules: str, expected: str | None) -> None:
    async with start_scripted() as scripted:
        scripted.identities.rules = {"a": READER, "b": rules}
        stale = {"allow_stale": True, "min_query_index": 0}
        assert await scripted.find(token="b", **stale) is None
        await asyncio.sleep(0.6)
        assert await scripted.find(token="b", **stale) == expected
        assert await scripted.find(token="a", **stale) == "xz"
        await scripted.send(5, "wxz", is_snapshot=True, permissions=scripted.identities.find("b").authorizer.key)
        assert await scripted.find(token="b", **stale) == "wxz"
        assert await scripted.find(token="a", **stale) == "xz"


@pytest.mark.parametrize(
    ("first", "second", "nodes", "expected"),
    [
        ({}, {}, "", (5, "cursor")),
        ({}, {}, "z", (5, "")),
        ({"token": ""}, {}, "", (0, "")),
        ({"has_acls": False}, {}, "", (0, "")),
        ({"datacenter": "dc2"}, {"datacenter": "dc2", "token": "a"}, "", (0, "")),
    ],
)
async def test_scripted_view_resumes_only_from_a_complete_view(first: Any, second: Any, nodes: str, expected: object) -> None:
    async with start_scripted(**first) as scripted:
        await scripted.send(5, cursor="cursor")
        scripted.identities.rules = dict.fromkeys("ab", f'{READER} node_prefix "{nodes}" {{ policy = "read" }}')
        await scripted.find(**{"token": "b"} | second)
        assert (len(scripted.subscriptions), scripted.resumed_from) == (2, expected)


@in_virtual_time
async def test_scripted_inherited_view_reports_its_age_and_its_filtering() -> None:
    async with start_scripted() as scripted:
        await scripted.send(5, last_contact=1000 * MILLISECOND)
        scripted.identities.rules = {"a": READER, "b": f'{READER} node "z" {{ policy = "read" }}'}
        reply = (await (await scripted.read(token="b", allow_stale=True, min_query_index=0))).reply
        assert (list_nodes(reply), reply.results_filtered_by_acls) == (["z"], True)
        assert reply.last_contact > 1000 * MILLISECOND


@in_virtual_time
async def test_scripted_token_does_not_inherit_what_the_new_rules_of_another_token_have_filtered() -> None:
    scripted = Scripted()
    scripted.identities.rules = dict.fromkeys("ab", f'{READER} node_prefix "" {{ policy = "read" }}')
    first = await scripted.read()
    # The server applies the new rules of `a` before the agent learns of them, for example after a reconnect.
    await scripted.send(5, "z", is_snapshot=True, permissions="narrowed", results_filtered_by_acls=True)
    assert list_nodes((await first).reply) == ["z"]
    scripted.feeds._retire(*scripted.feeds.views.values())
    second = await scripted.read(token="b", allow_stale=True, min_query_index=0)
    await asyncio.sleep(1)
    await scripted.send(5, "xz", is_snapshot=True)
    assert list_nodes((await second).reply) == ["x", "z"]
    await scripted.feeds.close()


async def test_scripted_stale_read_is_forwarded_after_a_refusal_although_the_clock_advances(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This needs the real clock: in virtual time, two consecutive readings are equal."""
    monkeypatch.setattr(condition, "CATCH_UP_SECONDS", 0.0)
    monkeypatch.setattr(condition, "MOVE_SECONDS", 0.0)
    async with start_scripted() as scripted:
        (view,) = scripted.feeds.views.values()
        scripted.feeds._handle_error(view, NoLeader(), has_received=True)
        async with asyncio.timeout(TIMEOUT):
            await scripted.read_from_server()


@in_virtual_time
async def test_scripted_refused_view_subscribes_again_once_a_forwarded_read_finds_a_leader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subscriptions, "SPREAD_SECONDS", 2.0)
    async with start_scripted() as scripted:
        # Every pause has its maximum length.
        monkeypatch.setattr(scripted.feeds._rng, "uniform", max)
        with mock.patch.object(scripted.feeds, "_apply", side_effect=NoLeader):
            for seconds in (2, 4, 8, 3):
                await scripted.send(5)
                await asyncio.sleep(seconds + 0.1)
        before = len(scripted.subscriptions)
        for has_leader in (False, True):
            forward = mock.AsyncMock(return_value=r.IndexedCheckServiceNodes(index=5, known_leader=has_leader))
            await scripted.views.read(replace(STALE, token="a"), forward)
            await run_ready_tasks()
            assert len(scripted.subscriptions) == before + has_leader


async def test_scripted_updates_build_on_each_other() -> None:
    async with start_scripted() as scripted:
        await scripted.send(6, "X")
        await scripted.send(6)
        await scripted.send(7, removed=[("z", "web")])
        assert await scripted.find() == "X"


@pytest.mark.parametrize("other", [{}, {"service_name": "db"}, {"connect": True}, {"datacenter": "dc2"}])
async def test_scripted_view_waits_for_an_index_that_was_returned_for_its_service(other: Any) -> None:
    async with start_scripted() as scripted:
        await scripted.views.read(replace(WEB, **other), mock.AsyncMock(return_value=r.IndexedCheckServiceNodes(index=6)))
        assert await scripted.find() == ("xz" if other else None)
        await scripted.send(6)
        assert (await (await scripted.read())).reply.index == 6


@pytest.mark.parametrize("cause", ["own token", "token of the view", "restore"])
async def test_scripted_wait_ends_when_the_view_no_longer_applies(cause: str) -> None:
    async with start_scripted() as scripted:
        with mock.patch.object(scripted.identities, "on_change") as on_change:
            waiting = await scripted.read(token="b", min_query_index=5)
        if cause == "own token":
            on_change.call_args.args[1]()
            await run_ready_tasks()
        else:
            await (scripted.send(4) if cause == "restore" else scripted.send(6, "y", permissions="new"))
        assert isinstance(waiting.result().reply, ViewReply) is (cause != "token of the view")
        on_change.return_value.assert_called_once_with()
