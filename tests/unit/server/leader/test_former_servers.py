"""Servers that return as clients, and the reverse."""

from pathlib import Path

import msgspec
import pytest

from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.leader.autopilot import DEFAULTS
from tests.framework.server_rig import ALIVE, FAILED, NETWORK, Node, client_member, keep_working, node_id, start_cluster
from tests.framework.waiting import wait_until

KEEPS_THREE = msgspec.structs.replace(DEFAULTS, min_quorum=3)


def list_servers(node: Node) -> set[str]:
    """Return the names of the nodes with the service `consul`."""
    reads = node.server.store.catalog_reads
    stored = {each.name: reads.node_services(each.name).value for each in node.cluster.pool.members.values()}
    return {name for name, each in stored.items() if each is not None and "consul" in (each.services or {})}


@pytest.mark.parametrize("change", ["nothing", "address", "name", "id", "registered id"])
async def test_server_that_returns_as_client_loses_vote_and_service(tmp_path: Path, change: str) -> None:
    async with start_cluster(tmp_path, 3, autopilot=KEEPS_THREE) as cluster:
        leader = await cluster.wait_for_reconciliation()
        former, other = await cluster.followers()
        name = "renamed" if change == "name" else former.name
        client_id = node_id(77) if change.endswith("id") else former.id
        await former.stop(FAILED if change in ("name", "registered id") else ALIVE)
        if change == "registered id":
            await wait_until(lambda: leader.serf_status(name) == "critical", "the failure")
            await leader.call(methods.CATALOG_REGISTER, r.RegisterRequest(node=name, id=client_id, address=former.host))
        cluster.pool.put(client_member(name, node_id=client_id, address=f"{NETWORK}.250" if change == "address" else former.host))
        await wait_until(lambda: leader.voters() == {leader.id, other.id}, "the removal of the vote")
        await wait_until(lambda: leader.serf_status(name) == "passing", "the registration of the client")
        assert list_servers(leader) == {leader.name, other.name}

        cluster.pool.reap(name)
        await former.start()
        await wait_until(lambda: former.id in leader.server.replica.configuration.ids(), "the return as a server")
        await wait_until(lambda: former.name in list_servers(leader), "the service of the server")


async def test_running_servers_remain_if_gossip_calls_them_clients(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_reconciliation()
        for node in cluster.nodes:
            cluster.pool.put(client_member(node.name, node_id=node.id, address=node.host))
        assert list_servers(await keep_working(cluster)) == {node.name for node in cluster.nodes}


@pytest.mark.parametrize("holder", ["members", "range"])
async def test_former_server_keeps_vote_that_a_feature_needs(tmp_path: Path, holder: str) -> None:
    async with start_cluster(tmp_path, 3, autopilot=KEEPS_THREE) as cluster:
        leader = await cluster.wait_for_reconciliation()
        former = (await cluster.followers())[0]
        leader.server.autopilot.hooks.keeps_dead_servers = lambda: holder == "members"
        leader.server.autopilot.other_groups.explain_need = lambda server_id: "needed" if holder == "range" else ""
        await former.stop(FAILED)
        await wait_until(lambda: leader.serf_status(former.name) == "critical", "the failure")
        cluster.pool.put(client_member(former.name, node_id=former.id, address=former.host))
        await wait_until(lambda: leader.serf_status(former.name) == "passing", "the registration of the client")
        assert former.name not in list_servers(leader)
        assert former.id in leader.voters()
