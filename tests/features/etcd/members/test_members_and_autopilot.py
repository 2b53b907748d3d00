"""Autopilot and gossip must not undo what clients have decided about the members. The gossip pool is simulated."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Literal
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.config.options import Etcd
from discovery.features.etcd.rpc import install, membership
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.roster import derive_id
from discovery.features.etcd.state.store import EtcdStore
from discovery.replication.snapshots import SnapshotPolicy
from discovery.server.leader import autopilot, promotion
from discovery.syntax.duration import Duration
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import Cluster, Node, start_cluster, unused_host
from tests.framework.waiting import wait_until

from .startup import backend_of

ADDED_ID = 0xADDED


@pytest.fixture
async def servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    """Run three servers whose autopilot promotes and removes without delay."""
    monkeypatch.setattr(autopilot, "DEAD_SERVER_TIMEOUT", 0.0)
    monkeypatch.setattr(membership, "_MATCH_INTERVAL", 0.05)
    async with start_cluster(
        tmp_path,
        autopilot=replace(autopilot.DEFAULTS, server_stabilization_time=Duration(0)),
        server_health_interval=0.05,
        autopilot_interval=0.05,
        snapshots=SnapshotPolicy(threshold=1, interval=0.2),
        rpc_hold_time=20.0,
    ) as cluster:
        cluster.agent_options = replace(cluster.agent_options, etcd=Etcd(enabled=True))
        await cluster.bootstrap(3)
        await cluster.wait_for_reconciliation()
        yield cluster


async def add_learner(servers: Cluster, node: Node, member_id: int = ADDED_ID) -> None:
    added = o.Announcement(member_id, (f"http://{node.address}",), (node.address,), is_learner=True)
    [result] = await write(await backend_of(await servers.leader()), o.AddMember(added))
    assert isinstance(result, o.Done)


async def wait_for_autopilot(servers: Cluster, node: Node, state: Literal["stable", "dead"]) -> Node:
    """Wait until autopilot has finished a pass in which it saw a server in this state, and return the leader."""
    with mock.patch.object(autopilot, "decide", wraps=promotion.decide) as decide:

        def count_passes() -> int:
            return sum(each.id == node.id and getattr(each, state) for call in decide.call_args_list for each in call.args[0])

        await wait_until(lambda: count_passes() > 1, "two passes of autopilot")
    return await servers.leader()


async def assert_is_learner(servers: Cluster, learner: Node) -> None:
    leader = await wait_for_autopilot(servers, learner, "stable")
    assert learner.id not in leader.voters()
    backend = await backend_of(learner)
    assert (backend.member_id, backend.awaits_promotion) == (ADDED_ID, True)


async def test_learner_keeps_its_id_and_role_until_it_is_promoted(servers: Cluster) -> None:
    learner = servers.add_node()
    await add_learner(servers, learner)
    await learner.start()
    await assert_is_learner(servers, learner)

    # It loses its data.
    await learner.stop()
    successor = servers.add_node(learner.name)
    successor.host = learner.host
    await successor.start()
    await assert_is_learner(servers, successor)

    backend = await backend_of(successor)
    await wait_until(lambda: backend.store.announcements[ADDED_ID].joined_as == derive_id(successor.id), "the match")
    nodes = servers.running()
    await servers.stop()
    successor.host = unused_host()
    await asyncio.gather(*(node.start() for node in nodes))
    await assert_is_learner(servers, successor)

    backend = await backend_of(await servers.leader())
    await backend.change_member("promote", ADDED_ID)
    assert successor.id in (await wait_for_autopilot(servers, successor, "stable")).voters()
    await backend.change_member("lead", ADDED_ID)
    assert (await backend_of(successor)).status().leader_id == ADDED_ID


async def test_dead_member_stays_until_it_is_removed_and_cannot_return(
    servers: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    dead = (await servers.followers())[0]
    await dead.stop()
    leader = await wait_for_autopilot(servers, dead, "dead")
    servers.pool.reap(dead.name)
    await wait_until(lambda: leader.serf_status(dead.name) is None, "the node to be deregistered")
    assert dead.id in leader.voters()

    await (await backend_of(leader)).change_member("remove", derive_id(dead.id))
    emptied = servers.add_node(dead.name)
    emptied.host = dead.host
    await emptied.start()
    await wait_until(lambda: "server not added" in caplog.text, "the rejection of the empty server")
    await emptied.stop()

    # The new member has the same address, so only the id of the server tells the old data from it.
    await add_learner(servers, dead)
    await dead.start()
    told = asyncio.Event()
    (await dead.server.context.load_feature(install)).membership.start_leaving = told.set
    await wait_until(told.is_set, "the order to exit")
    await dead.stop()
    assert set(leader.server.replica.configuration.ids()).isdisjoint({dead.id, emptied.id})

    await emptied.start()
    await assert_is_learner(servers, emptied)
    await emptied.stop()
    with pytest.raises(EtcdError, match="in sync with leader"):
        await (await backend_of(leader)).change_member("promote", ADDED_ID)


async def test_host_name_may_get_its_address_after_member_add(servers: Cluster) -> None:
    learner = servers.add_node()
    unresolved = o.Announcement(ADDED_ID, (f"http://{learner.address}",), ("not-yet:8300",), is_learner=True)
    backend = await backend_of(await servers.leader())
    await write(backend, o.AddMember(unresolved))
    await wait_until(lambda: backend.store.announcements[ADDED_ID].addresses == (learner.address,), "the new address")


def test_restore_keeps_the_members_of_the_cluster_and_not_those_of_the_backup() -> None:
    present, backup = EtcdStore(), EtcdStore()
    present.announcements = {1: o.Announcement(1, is_learner=True)}
    backup.announcements = {2: o.Announcement(2, is_learner=True)}
    list(backup.take_over(present, 1))
    assert list(backup.announcements) == [1]
