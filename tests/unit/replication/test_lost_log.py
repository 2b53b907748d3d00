"""Servers that return with their ID but without their log, and founders that crash before they have one."""

import asyncio
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from discovery.base.errors import NoLeader
from discovery.model.rpc.requests import BootstrapReply, BootstrapRequest
from discovery.replication.bootstrap import Bootstrap
from discovery.replication.condition import Condition
from discovery.replication.quorum_recovery import apply_plan, plan_recovery, read_survivor
from discovery.replication.snapshots import SnapshotPolicy
from tests.framework.server_rig import ALIVE, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until

FREQUENT_SNAPSHOTS = SnapshotPolicy(threshold=5, interval=0.05)


async def lose_log(node: Node, *, with_snapshots: bool = True) -> None:
    await node.stop(ALIVE)
    if with_snapshots:
        shutil.rmtree(node.directory)
    else:
        for file in node.directory.glob("raft.db*"):
            file.unlink()


async def fill(cluster: Cluster) -> Node:
    """Write keys until all servers have a snapshot, and return the leader."""
    leader = await cluster.wait_for_reconciliation()
    for number in range(20):
        await leader.put(f"k{number}")
    await cluster.wait_for_replication()
    await wait_until(lambda: all(node.server.replica.snapshot for node in cluster.nodes), "snapshots")
    return leader


async def wait_for_refused_vote(node: Node, empty: Node) -> None:
    def has_ended() -> bool:
        return node.server.replica.is_leader or empty.id in node.server.replica.followers.find_rebuilding_servers()

    await wait_until(has_ended, "the end of an election")
    assert not node.server.replica.is_leader


@pytest.mark.parametrize("with_snapshots", [True, False])
async def test_leader_sends_a_lost_log_again_and_the_server_votes(tmp_path: Path, with_snapshots: bool) -> None:
    async with start_cluster(tmp_path, 3, snapshots=FREQUENT_SNAPSHOTS) as cluster:
        leader = await fill(cluster)
        victim, term = (await cluster.followers())[0], leader.server.replica.term
        await lose_log(victim, with_snapshots=with_snapshots)
        await victim.start()
        replica = victim.server.replica
        await wait_until(lambda: replica.known_leader, "contact with the leader")
        assert await victim.get("k19", allow_stale=True) == b"v"
        await wait_until(
            lambda: replica.applied_index > 20 and replica.freshness.condition is not Condition.CATCHING_UP, "the log"
        )
        assert leader.server.replica.term == term
        await leader.stop()
        await victim.put("after")


async def test_server_without_log_lets_no_outdated_server_lead(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, rpc_hold_time=0.5) as cluster:
        first = await cluster.wait_for_reconciliation()
        await first.stop(ALIVE)
        second = await cluster.leader()
        (third,) = await cluster.followers()
        await second.put("acknowledged")
        await second.stop(ALIVE)
        await lose_log(third)
        await asyncio.gather(first.start(), third.start())
        await wait_for_refused_vote(first, third)
        await wait_until(lambda: f"no vote because the log was lost: {third.name}" in first.server._quorum.reason, "the reason")
        with pytest.raises(NoLeader):
            await third.get("acknowledged", allow_stale=True)
        await second.start()
        await cluster.wait_for_replication()
        assert [await node.get("acknowledged", allow_stale=True) for node in cluster.nodes] == [b"v"] * 3


@pytest.mark.parametrize("with_snapshots", [True, False])
async def test_operator_recovers_after_a_majority_has_lost_its_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, with_snapshots: bool
) -> None:
    async with start_cluster(tmp_path, 3, snapshots=FREQUENT_SNAPSHOTS) as cluster:
        await fill(cluster)
        survivor, *others = cluster.nodes
        for node in others:
            await lose_log(node, with_snapshots=with_snapshots)
        await asyncio.gather(*(node.start() for node in others))
        await wait_until(lambda: "operator recover" in caplog.text, "the advice")
        await cluster.stop()
        directories = [node.directory for node in ([survivor] if with_snapshots else cluster.nodes)]
        apply_plan(plan_recovery([read_survivor(each) for each in directories], is_reachable=lambda _: False), datetime.now(UTC))
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        await cluster.wait_for_replication()
        assert [await node.get("k19", allow_stale=True) for node in cluster.nodes] == [b"v"] * 3


async def test_only_server_continues_from_its_snapshot_after_a_recovery(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with start_cluster(tmp_path, 1, snapshots=FREQUENT_SNAPSHOTS) as cluster:
        only = await fill(cluster)
        await lose_log(only, with_snapshots=False)
        await only.start()
        await wait_until(lambda: "operator recover" in caplog.text or only.server.replica.is_leader, "the advice")
        assert not only.server.replica.is_leader
        await only.stop(ALIVE)
        apply_plan(plan_recovery([read_survivor(only.directory)], is_reachable=lambda _: False), datetime.now(UTC))
        await only.start()
        await only.put("after")


# --- Founders ---


async def start_with_one_founder(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> list[Node]:
    """Return three founders, of which only the first has written the configuration."""
    handle = Bootstrap.handle_request

    def ignore_confirmation(self: Bootstrap, request: BootstrapRequest) -> BootstrapReply:
        return BootstrapReply() if request.token else handle(self, request)

    monkeypatch.setattr(Bootstrap, "handle_request", ignore_confirmation)
    nodes = [cluster.add_node(expect=3), cluster.add_node(), cluster.add_node()]
    await asyncio.gather(*(node.start() for node in nodes))
    await wait_until(lambda: nodes[0].server.raft_node.log_store.last_index, "the first configuration")
    return nodes


@pytest.mark.parametrize("crashed", [(0,), (1,), (1, 2), (0, 1, 2)])
async def test_founders_that_crash_before_their_first_entry_elect_a_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashed: tuple[int, ...]
) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = await start_with_one_founder(cluster, monkeypatch)
        for position in crashed:
            await nodes[position].stop(ALIVE)
        monkeypatch.undo()
        await asyncio.gather(*(nodes[position].start() for position in crashed))
        assert (await cluster.leader()).voters() == {node.id for node in nodes}


@pytest.mark.parametrize("crashed", [0, 1])
async def test_new_cluster_elects_a_leader_without_one_founder(tmp_path: Path, crashed: int) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = [cluster.add_node(expect=3), cluster.add_node(), cluster.add_node()]
        await asyncio.gather(*(node.start() for node in nodes))
        await wait_until(lambda: not nodes[2].server.replica.is_uninitialized, "the confirmation")
        if not crashed:
            await wait_until(lambda: not nodes[1].server.replica.is_uninitialized, "the other confirmation")
        await nodes[crashed].stop()
        await cluster.leader()


async def test_founder_that_missed_all_elections_does_not_found_the_cluster_again(tmp_path: Path) -> None:
    """It has only the first entry, and cannot tell a server that lost its log from one that never had any."""
    async with start_cluster(tmp_path) as cluster:
        first, second, third = nodes = [cluster.add_node(expect=3) for _ in range(3)]
        await first.start()
        with first.isolated():
            await asyncio.gather(second.start(), third.start())
            await wait_until(lambda: all(node.server.raft_node.log_store.last_index for node in nodes), "the first entry")
            await first.stop(ALIVE)
        await (await cluster.leader()).put("acknowledged")
        await second.stop(ALIVE)
        await lose_log(third)
        await asyncio.gather(first.start(), third.start())
        await wait_for_refused_vote(first, third)
        await first.server._bootstrap.maybe_create_cluster()
        assert third.server.replica.is_uninitialized
        await second.start()
        assert await (await cluster.leader()).get("acknowledged") == b"v"
