"""Wrong or forged gossip about live members: the cluster keeps its voters, and the catalog its services."""

import asyncio
from pathlib import Path

import msgspec

from discovery.model.server_members import CONFIRMATION_TIME
from tests.framework.server_rig import ALIVE, FAILED, LEFT, NETWORK, client_member, keep_working, node_id, start_cluster
from tests.framework.waiting import wait_until


async def test_running_voters_remain_whatever_gossip_reports(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_reconciliation()
        first, second = await cluster.followers()
        cluster.pool.set_status(first.name, LEFT)
        cluster.pool.reap(second.name)
        leader = await keep_working(cluster)
        # A server that has really stopped is removed as before.
        cluster.pool.put(second.member())
        await first.stop(LEFT)
        await wait_until(lambda: leader.voters() == {leader.id, second.id}, "the stopped server to be removed")


async def test_forged_address_does_not_interrupt_raft(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_reconciliation()
        for node in cluster.nodes:
            cluster.pool.set_status(node.name, LEFT)
            cluster.pool.put(msgspec.structs.replace(node.member(), address=f"{NETWORK}.249"))
            forged_port = node.member()
            forged_port.tags["port"] = "1"
            cluster.pool.put(forged_port)
        leader = await keep_working(cluster)
        addresses = {server.address for server in leader.server.replica.configuration.servers}
        assert addresses == {node.address for node in cluster.nodes}


async def test_new_server_cannot_take_address_of_running_voter(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_reconciliation()
        for number, node in enumerate(await cluster.followers()):
            forged = node.member()
            forged.tags["id"] = node_id(600 + number)
            cluster.pool.put(msgspec.structs.replace(forged, name=f"forged{number}"))
        await keep_working(cluster)


async def test_server_with_new_address_is_reached_there(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        moved = (await cluster.followers())[0]
        await moved.restart(host=f"{NETWORK}.248")
        await leader.put("key", b"new")
        await cluster.wait_for_replication()
        await wait_until(
            lambda: moved.address in {server.address for server in leader.server.replica.configuration.servers},
            "the new address in the Raft configuration",
        )


async def test_services_of_live_member_survive_refuted_reports(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        cluster.pool.put(client_member("client", address="10.0.0.1"))
        await wait_until(lambda: only.serf_status("client") == "passing", "the member to be registered")
        await only.register("client", "web", skip_node_update=True)
        before = only.server.store.index
        loop = asyncio.get_running_loop()
        end = loop.time() + 2 * CONFIRMATION_TIME
        while loop.time() < end:
            for status in (FAILED, LEFT, ALIVE):
                cluster.pool.set_status("client", status)
                await asyncio.sleep(0.01)
            forged = cluster.pool.members["client"]
            cluster.pool.reap("client")
            await asyncio.sleep(0.01)
            cluster.pool.put(forged)
        await asyncio.sleep(1.5 * CONFIRMATION_TIME)
        assert only.server.store.index == before


async def test_forged_node_ids_do_not_remove_services(tmp_path: Path) -> None:
    """First the member seems to have a new ID, so that a second one can take the old ID."""
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        member = client_member("client", node_id=node_id(50))
        cluster.pool.put(member)
        await wait_until(lambda: only.serf_status("client") == "passing", "the member to be registered")
        await only.register("client", "web", skip_node_update=True)
        before = only.server.store.index
        for number in range(30):
            cluster.pool.put(client_member("client", node_id=node_id(51)))
            cluster.pool.put(client_member("copy", node_id=node_id(50), address=f"{NETWORK}.{number + 1}"))
            await asyncio.sleep(0.02)
            cluster.pool.put(member)
            await asyncio.sleep(0.02)
        assert only.server.store.index == before
        cluster.pool.set_status("client", LEFT)
        await wait_until(lambda: only.serf_status("copy") == "passing", "the copy to be registered when the original has left")


async def test_voter_is_not_demoted_because_of_forged_tags(tmp_path: Path) -> None:
    short = {"autopilot_interval": 0.05, "server_health_interval": 0.02}
    async with start_cluster(tmp_path, 3, **short) as cluster:
        await cluster.wait_for_reconciliation()
        leader, victim = await cluster.leader(), (await cluster.followers())[0]
        forged = victim.member()
        forged.tags["read_replica"] = "1"
        for _ in range(20):
            cluster.pool.put(forged)
            await asyncio.sleep(0.05)
            assert victim.id in leader.voters()
            cluster.pool.put(victim.member())
            await asyncio.sleep(0.01)


async def test_leaving_servers_are_removed_while_they_run(tmp_path: Path) -> None:
    """Two of three servers leave at the same time. If they stopped first, the third would have no quorum."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        leaving = await cluster.followers()
        for node in leaving:
            cluster.pool.set_status(node.name, LEFT)
        await asyncio.gather(*(node.server.leave_raft() for node in leaving))
        assert leader.voters() == {leader.id}
        assert await leader.put("key") is True
        await leader.server.leave_raft()
        assert leader.voters() == {leader.id}, "the last voter has to remain"
        await asyncio.gather(*(node.stop(LEFT) for node in leaving))
