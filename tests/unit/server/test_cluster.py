"""Clusters of real servers: requests to any server, failures, restarts and replacement of the leader."""

import asyncio
from pathlib import Path

import pytest

from discovery.base.identifiers import Address
from discovery.model.server_members import ALIVE
from tests.framework.server_rig import start_cluster, unused_host
from tests.framework.virtual.event_loop import in_virtual_time
from tests.framework.waiting import wait_until


async def test_single_server_keeps_data_over_restart(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        assert await only.put("a", b"1") is True
        assert await only.get("a") == b"1"
        await only.restart()
        await cluster.leader()
        assert await only.get("a") == b"1"


@pytest.mark.parametrize("size", [1, 3])
@in_virtual_time
async def test_first_data_of_a_cluster_has_a_higher_index_than_an_empty_result(tmp_path: Path, size: int) -> None:
    """The catalog sync of consul-k8s begins with `index=1`, and expects the service `consul` at once."""
    async with start_cluster(tmp_path) as cluster:
        nodes = [await cluster.add_node(expect=size).start() for _ in range(size)]
        # These writes wait for the first leader.
        await asyncio.gather(*(node.put(node.name) for node in nodes))
        store = (await cluster.wait_for_reconciliation()).server.store
        assert store.autopilot.get().index == 1
        assert all(store.kv.get(node.name).index > 1 for node in nodes)


async def test_write_to_follower_is_replicated_to_all_servers(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        for follower in await cluster.followers():
            assert await follower.put(f"from/{follower.name}", b"x") is True
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            for follower in await cluster.followers():
                assert await node.get(f"from/{follower.name}", allow_stale=True) == b"x"
                assert await node.get(f"from/{follower.name}") == b"x"
                assert await node.get(f"from/{follower.name}", require_consistent=True) == b"x"


async def test_failure_of_any_server_loses_no_data(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        for number, victim in enumerate(cluster.nodes):
            survivor = next(node for node in cluster.nodes if node is not victim)
            await survivor.put(f"before/{number}", b"b")
            await victim.stop()
            await cluster.leader()
            await survivor.put(f"during/{number}", b"d")
            await victim.restart()
            await cluster.wait_for_replication()
            assert await victim.get(f"before/{number}", allow_stale=True) == b"b"
            assert await victim.get(f"during/{number}", allow_stale=True) == b"d"


async def test_simultaneous_restart_loses_no_data(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        for number in range(20):
            await cluster.nodes[0].put(f"k{number}", str(number).encode())
        await asyncio.gather(*(node.stop() for node in cluster.nodes))
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        await cluster.leader()
        for number in range(20):
            assert await cluster.nodes[1].get(f"k{number}", require_consistent=True) == str(number).encode()


async def test_simultaneous_restart_with_new_addresses(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.nodes[0].put("a", b"1")
        await asyncio.gather(*(node.stop() for node in cluster.nodes))
        for node in cluster.nodes:
            node.host = unused_host()
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        leader = await cluster.leader()
        assert await cluster.nodes[0].get("a") == b"1"
        expected = {node.id: node.address for node in cluster.nodes}
        await wait_until(
            lambda: {s.id: s.address for s in leader.server.replica.configuration.servers} == expected, "the new addresses"
        )
        await wait_until(lambda: len(leader.voters()) == 3, "three voters")


async def test_followers_notice_end_of_leader_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All sockets of the leader are closed, as if its process was killed. There is no transfer of leadership."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        followers = await cluster.followers()
        reported: list[str] = []
        for follower in followers:
            monkeypatch.setattr(follower.server.replica, "report_dead", reported.append)
        await leader.stop(ALIVE)
        await wait_until(lambda: reported == [leader.id] * 2, "both followers to notice")


async def test_leader_survives_lost_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        follower, other = await cluster.followers()
        probes: list[bool] = []
        is_port_closed = follower.server._dialer.is_port_closed

        async def record_probe(address: str, *, timeout: float) -> bool:
            probes.append(await is_port_closed(address, timeout=timeout))
            return probes[-1]

        monkeypatch.setattr(follower.server._dialer, "is_port_closed", record_probe)
        leader.server.raft_node.transport.peers.disconnect(Address(follower.address))
        await wait_until(lambda: len(probes) == 3, "the probes of the leader")
        assert probes == [False] * 3
        await leader.put("a")
        assert await other.get("a", allow_stale=False) == b"v"
        assert await cluster.leader() is leader


async def test_followers_connect_to_each_other_before_an_election(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_reconciliation()
        one, other = await cluster.followers()
        peers = one.server.raft_node.transport.peers
        peers.disconnect(Address(other.address))
        await wait_until(lambda: (peer := peers._peers.get(other.address)) and peer.connection, "a new connection")
