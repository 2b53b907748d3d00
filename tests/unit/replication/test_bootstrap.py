"""Creation of the cluster with `bootstrap_expect`: it happens once, with one configuration that all servers accept."""

import asyncio
from pathlib import Path

import pytest

from discovery.base.errors import NoLeader
from discovery.base.identifiers import ServerId
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from tests.framework.server_rig import FAILED, LEFT, Cluster, Node, start_cluster
from tests.framework.waiting import wait_until


def waiting_for(node: Node) -> str:
    return node.server._bootstrap.waiting_for


async def test_cluster_is_not_created_before_all_expected_servers_exist(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, rpc_hold_time=0.2) as cluster:
        first, second, third = (cluster.add_node(expect=3) for _ in range(3))
        await first.start()
        await second.start()
        await wait_until(lambda: "expected 3 servers, found 2" in waiting_for(first), "the second server to be found")
        with pytest.raises(NoLeader) as refused:
            await first.put("a")
        assert "expected 3 servers, found 2: server1" in refused.value.reason
        assert first.server.replica.is_uninitialized
        await third.start()
        leader = await cluster.leader()
        assert leader.voters() == {first.id, second.id, third.id}
        # The other two servers are a quorum, so they can elect the leader before the first one has the log.
        await wait_until(lambda: first.server.replica.last_index > 1, "the first server to get the leader's entries")
        assert waiting_for(first) == ""


async def test_all_founders_write_the_same_first_entry(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 5) as cluster:
        await cluster.wait_for_replication()
        first_entries = {node.server.replica._raft._log.entry(1).data for node in cluster.nodes}
        assert len(first_entries) == 1


async def test_late_server_joins_existing_cluster(tmp_path: Path) -> None:
    """The late server finds as many servers as it expects, but they already have a cluster."""
    async with start_cluster(tmp_path, 3) as cluster:
        late = await cluster.add_node(expect=3).start()
        leader = await cluster.leader()
        await wait_until(
            lambda: late.server.replica.configuration.get(ServerId(late.id)) is not None,
            "the late server to learn of its membership",
        )
        assert late.server.replica.configuration == leader.server.replica.configuration
        assert late.id not in leader.voters()
        # The number is three or four, depending on whether the leader has already added the late server.
        assert "already has a cluster of" in waiting_for(late) or not waiting_for(late)


async def test_different_bootstrap_expect_prevents_creation(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        two, three = cluster.add_node(expect=2), cluster.add_node(expect=3)
        await two.start()
        await three.start()
        await wait_until(
            lambda: "server server2 has bootstrap_expect = 3, but this server has 2" in waiting_for(two),
            "the difference to be noticed",
        )
        assert two.server.replica.is_uninitialized
        assert three.server.replica.is_uninitialized


async def test_failed_server_prevents_creation_until_it_has_left(tmp_path: Path) -> None:
    """The failed server may be alive in a different partition and create a cluster there."""
    async with start_cluster(tmp_path) as cluster:
        nodes = [cluster.add_node(expect=2) for _ in range(2)]
        ghost = cluster.add_node("ghost")
        cluster.pool.put(ghost.member())
        cluster.pool.set_status("ghost", FAILED)
        for node in nodes:
            await node.start()
        await wait_until(lambda: "server ghost" in waiting_for(nodes[0]), "the failed server to be noticed")
        assert nodes[0].server.replica.is_uninitialized
        cluster.pool.set_status("ghost", LEFT)
        leader = await cluster.leader()
        assert leader.voters() == {node.id for node in nodes}


async def propose(node: Node, ids: list[str]) -> r.BootstrapReply:
    return await node.call(methods.STATUS_BOOTSTRAP, r.BootstrapRequest(servers=ids))


async def start_passive_pair(cluster: Cluster) -> tuple[Node, Node]:
    """Start two servers without `bootstrap_expect`, which only reply to proposals."""
    first, second = cluster.add_node(), cluster.add_node()
    await first.start()
    await second.start()
    return first, second


async def test_proposal_with_different_servers_is_rejected(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        first, second = await start_passive_pair(cluster)
        assert (await propose(first, [first.id, second.id])).agreed
        assert not (await propose(first, [first.id])).agreed
        assert not (await propose(first, [first.id, second.id, "another"])).agreed


async def test_second_proposal_is_rejected_right_after_the_first(tmp_path: Path) -> None:
    """Otherwise two sets that share a server could both become clusters while gossip is changing."""
    async with start_cluster(tmp_path) as cluster:
        first, second = await start_passive_pair(cluster)
        assert (await propose(first, [first.id, second.id])).agreed
        third = await cluster.add_node().start()
        reply = await propose(first, [first.id, second.id, third.id])
        assert not reply.agreed
        assert "has just accepted a different set of servers" in reply.reason
        assert (await propose(second, [first.id, second.id, third.id])).agreed


async def test_member_of_existing_cluster_rejects_proposals(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        reply = await propose(cluster.nodes[0], [node.id for node in cluster.nodes])
        assert (reply.agreed, reply.peers) == (False, 3)


async def test_more_servers_than_expected_form_one_cluster(tmp_path: Path) -> None:
    async with start_cluster(tmp_path) as cluster:
        nodes = [cluster.add_node(expect=3) for _ in range(5)]
        await asyncio.gather(*(node.start() for node in nodes))
        leader = await cluster.leader()
        await wait_until(
            lambda: all(node.server.replica.configuration == leader.server.replica.configuration for node in nodes),
            "one configuration",
        )
        assert sum(node.server.replica.is_leader for node in nodes) == 1
