"""Members that claim to be servers: only the Raft configuration or the reply of a server makes them count."""

import asyncio
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.model.capabilities import NEW_RULES, Capability, CapabilityUnavailable
from discovery.model.rpc.requests import BootstrapReply, BootstrapRequest
from discovery.model.server_members import CAPABILITIES_TAG
from discovery.replication import known_servers
from discovery.server.leader import autopilot, promotion
from discovery.server.server import Server
from discovery.syntax.duration import Duration
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import ALIVE, FAILED, LEFT, Cluster, FakeMember, Node, node_id, start_cluster, unused_host
from tests.framework.waiting import wait_until

LASTING: Final = next(each for each in SCHEMA.capabilities.values() if not each.disposable and each is not NEW_RULES)
FALSE_TAGS: Final = {CAPABILITIES_TAG: "", "read_replica": "1", "ca": "", "acls": "0"}
QUICK: Final[dict[str, Any]] = {
    "autopilot": replace(autopilot.DEFAULTS, server_stabilization_time=Duration.from_seconds(0), cleanup_dead_servers=False),
    "autopilot_interval": 0.05,
    "server_health_interval": 0.02,
}


def is_available(node: Node, capability: Capability = LASTING) -> bool:
    try:
        node.server.replica.hooks.require_capability(capability)
    except CapabilityUnavailable:
        return False
    return True


def list_copies(victim: Node) -> list[FakeMember]:
    """Return members with false tags, and with each combination of the name, the id and the address of a server."""
    real = victim.member()
    return [
        replace(real, name=name, address=address, tags=real.tags | FALSE_TAGS | {"id": server_id})
        for name in ("other", real.name.upper(), real.name)
        for server_id in (node_id(99), victim.id)
        for address in (unused_host(), real.address)
    ]


async def wait_for_autopilot() -> None:
    with mock.patch.object(autopilot, "decide", wraps=promotion.decide) as decide:
        await wait_until(lambda: decide.call_count > 1, "passes of autopilot")


async def check_without_effect(cluster: Cluster, victim: Node, copies: list[FakeMember]) -> None:
    leader = await cluster.leader()
    configuration = leader.server.replica.configuration
    for copy in copies:
        cluster.pool.put(copy)
        await wait_for_autopilot()
        assert leader.server.replica.configuration == configuration, copy
        for node in [each for each in cluster.running() if each is not victim]:
            assert is_available(node), copy
            assert node.server.raft_node.addresses.find(victim.id) == victim.address, copy
            assert node.server.raft_node.addresses.is_trusted_host(copy.address) == (copy.address == victim.host), copy
        instances = leader.server.store.catalog_reads.service_nodes("consul").value
        assert {(each.node, each.address) for each in instances} == {(each.name, each.host) for each in cluster.nodes}, copy


async def test_copies_of_a_running_server_have_no_effect(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **QUICK) as cluster:
        await cluster.wait_for_reconciliation()
        victim = (await cluster.followers())[0]
        # Unlike the shared pool of this test, a real pool never accepts gossip about its own member.
        victim.server._gossip = replace(victim.server._gossip, members=lambda: [victim.member()])
        await check_without_effect(cluster, victim, list_copies(victim))


async def test_copies_of_a_stopped_server_have_no_effect(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **QUICK) as cluster:
        leader, victim = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await victim.stop(FAILED)
        await wait_until(lambda: not leader.server.raft_node.has_contact(victim.id), "the loss of contact")
        *copies, exact_copy = list_copies(victim)
        await check_without_effect(cluster, victim, copies)
        # This may be the server itself after a rollback, so only the features follow the tags.
        cluster.pool.put(exact_copy)
        await wait_until(lambda: not is_available(leader), "the feature to wait for the server")
        await wait_for_autopilot()
        assert victim.id in leader.voters()


async def test_copy_that_leaves_removes_no_stopped_server(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **QUICK) as cluster:
        leader, victim = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await victim.stop(FAILED)
        await wait_until(lambda: not leader.server.raft_node.has_contact(victim.id), "the loss of contact")
        await leader.server.leader_tasks._reconciler.reconcile_members([replace(victim.member(), name="other", status=LEFT)])
        assert victim.id in leader.voters()


async def test_tags_cannot_give_a_feature_to_an_older_server(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 2, **QUICK) as cluster:
        leader = await cluster.wait_for_reconciliation()
        old = await cluster.add_node(features="").start()
        await wait_until(lambda: leader.server.replica.configuration.get(old.id), "the server to be added")
        await old.stop(FAILED)
        old.tags = {}
        for status in (FAILED, ALIVE):
            cluster.pool.put(replace(old.member(), name="other", status=status))
            cluster.pool.put(replace(old.member(), status=status))
            await wait_for_autopilot()
            assert not is_available(leader)


async def test_older_server_counts_before_it_is_added(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        leader, added = await cluster.wait_for_reconciliation(), asyncio.Event()
        with mock.patch.object(
            leader.server.replica.changes, "add_server", mock.AsyncMock(side_effect=lambda *_, **__: added.set())
        ):
            await cluster.add_node(features="").start()
            await wait_until(added.is_set, "the attempt to add the server")
            assert not is_available(leader)


async def test_server_that_does_not_describe_itself_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def reply_without_member(server: Server, request: BootstrapRequest) -> BootstrapReply:
        return server._bootstrap.handle_request(request)

    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.wait_for_reconciliation()
        with (
            mock.patch.object(Server, "_handle_bootstrap_proposal", reply_without_member),
            mock.patch.object(known_servers, "_WARNING_BACK_OFF_SECONDS", 0),
        ):
            old = await cluster.add_node().start()
            await wait_until(lambda: any("release is too old" in str(vars(each)) for each in caplog.records), "the warning")
            assert old.id not in {each.id for each in leader.server.context.members.list_servers()}
