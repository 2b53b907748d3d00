"""Reconciliation of the catalog and the Raft configuration with the members of the gossip pool."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from discovery.base.identifiers import ServerId
from discovery.model.records import HealthCheck
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.leader import reconcile_members
from discovery.state.containers.chunks import join_result
from tests.framework.server_rig import ALIVE, FAILED, LEFT, Cluster, Node, client_member, node_id, start_cluster, unused_host
from tests.framework.waiting import wait_until


def node_names(node: Node) -> set[str]:
    return {each.node for each in join_result(node.server.store.catalog_reads.nodes()).value}


def registered_id(node: Node, name: str) -> str | None:
    return next((each.id for each in join_result(node.server.store.catalog_reads.nodes()).value if each.node == name), None)


async def wait_for_status(node: Node, name: str, status: str | None) -> None:
    await wait_until(lambda: node.serf_status(name) == status, f"serfHealth of {name} to be {status}")


async def test_catalog_follows_status_of_member(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        cluster.pool.put(client_member("client", node_id=node_id(77)))
        await wait_for_status(leader, "client", "passing")
        (check,) = leader.server.store.catalog_reads.node_checks("client").value
        assert (check.name, check.output) == ("Serf Health Status", "Agent alive and reachable")
        assert registered_id(leader, "client") == node_id(77)
        cluster.pool.set_status("client", FAILED)
        await wait_for_status(leader, "client", "critical")
        cluster.pool.set_status("client", ALIVE)
        await wait_for_status(leader, "client", "passing")
        cluster.pool.set_status("client", LEFT)
        await wait_until(lambda: "client" not in node_names(leader), "the node to be deregistered")


async def test_member_that_registers_itself_while_it_leaves_is_deregistered_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconcile_members, "DRAIN_TIME", 2.0)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("client", node_id=node_id(77)))
        await wait_for_status(only, "client", "passing")
        cluster.pool.set_status("client", LEFT)
        await wait_until(lambda: "client" not in node_names(only), "the node to be deregistered")
        await only.register_as_agent(cluster.pool.members["client"], "web")
        await wait_until(lambda: "client" not in node_names(only), "the node to be deregistered again")


async def test_reaped_member_is_deregistered_with_its_services(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("client"))
        await wait_for_status(only, "client", "passing")
        await only.register("client", "web")
        cluster.pool.set_status("client", FAILED)
        await wait_for_status(only, "client", "critical")
        assert only.server.store.catalog_reads.service_nodes("web").value
        cluster.pool.reap("client")
        await wait_until(lambda: "client" not in node_names(only), "the node to be deregistered")
        assert not only.server.store.catalog_reads.service_nodes("web").value


async def test_servers_are_registered_as_service_consul(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        await wait_until(
            lambda: len(leader.server.store.catalog_reads.service_nodes("consul").value) == 3, "three instances of consul"
        )
        row = leader.server.store.catalog_reads.service_nodes("consul").value[0]
        assert row.service_port == 8300
        assert row.service_meta == {
            "non_voter": "false",
            "read_replica": "false",
            "raft_version": "3",
            "serf_protocol_current": "2",
            "serf_protocol_max": "5",
            "serf_protocol_min": "1",
            "version": "1.8.7",
        }


async def test_new_leader_reconciles_changes_made_without_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        for name in ("stays", "fails", "leaves", "forgotten"):
            cluster.pool.put(client_member(name))
            await wait_for_status(leader, name, "passing")
        await cluster.wait_for_replication()
        await asyncio.gather(*(node.stop(ALIVE) for node in cluster.nodes))
        cluster.pool.set_status("fails", FAILED)
        cluster.pool.set_status("leaves", LEFT)
        cluster.pool.reap("forgotten")
        cluster.pool.put(client_member("arrives"))
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        leader = await cluster.leader()
        await wait_for_status(leader, "arrives", "passing")
        await wait_for_status(leader, "fails", "critical")
        await wait_for_status(leader, "forgotten", "critical")
        await wait_for_status(leader, "leaves", None)
        assert leader.serf_status("stays") == "passing"


async def test_external_nodes_remain_unchanged(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        check = HealthCheck(check_id="ping", name="ping", status="critical")
        await leader.register("external", "db", checks=[check])
        await leader.server.leader_tasks._reconciler.reconcile_all()
        assert "external" in node_names(leader)


async def test_reconciliation_preserves_metadata_of_node(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        member = client_member("client", node_id=node_id(9), address="10.9.9.1")
        cluster.pool.put(member)
        await wait_for_status(only, "client", "passing")
        await only.register("client", id=node_id(9), node_meta={"zone": "a"}, tagged_addresses={"wan": "1.2.3.4"})
        await only.server.leader_tasks._reconciler.reconcile_all()
        (node,) = (each for each in join_result(only.server.store.catalog_reads.nodes()).value if each.node == "client")
        assert (node.address, node.meta, node.tagged_addresses) == ("10.9.9.1", {"zone": "a"}, {"wan": "1.2.3.4"})


async def test_tagged_addresses_move_with_the_member(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("client", node_id=node_id(9), address="10.9.9.1"))
        await wait_for_status(only, "client", "passing")
        await only.register("client", id=node_id(9), tagged_addresses={"wan": "10.9.9.1", "public": "1.2.3.4"})
        await only.server.leader_tasks._reconciler.reconcile_all()
        cluster.pool.put(client_member("client", node_id=node_id(9), address="10.9.9.2"))
        catalog = only.server.store.catalog
        await wait_until(lambda: catalog.nodes.rows["client"].address == "10.9.9.2", "the new address")
        assert catalog.nodes.rows["client"].tagged_addresses == {"wan": "10.9.9.2", "public": "1.2.3.4"}


async def test_unchanged_member_causes_no_log_entry(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        cluster.pool.put(client_member("client"))
        await wait_for_status(only, "client", "passing")
        before = only.server.store.index
        await only.server.leader_tasks._reconciler.reconcile_all()
        assert only.server.store.index == before


async def test_rebuilt_node_replaces_old_node_with_same_name(tmp_path: Path) -> None:
    """The machine returns with a new disk, and thus a new id, before gossip has noticed the failure."""
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("box", node_id=node_id(50)))
        await wait_for_status(only, "box", "passing")
        await only.register("box", "old-service", id=node_id(50))
        cluster.pool.put(client_member("box", node_id=node_id(51)))
        await wait_until(lambda: registered_id(only, "box") == node_id(51), "the new id")
        await wait_for_status(only, "box", "passing")
        assert not only.server.store.catalog_reads.service_nodes("old-service").value


async def test_node_name_of_live_member_is_not_replaced(tmp_path: Path) -> None:
    """In the catalog, `box` is node 50, which is alive under a different name. A new member `box` must not replace it."""
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("box", node_id=node_id(50)))
        await wait_for_status(only, "box", "passing")
        cluster.pool.members["other"] = client_member("other", node_id=node_id(50))
        cluster.pool.members["box"] = client_member("box", node_id=node_id(51))
        await only.server.leader_tasks._reconciler.reconcile_members([cluster.pool.members["box"]])
        assert registered_id(only, "box") == node_id(50)


async def test_renamed_node_keeps_its_id(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("old-name", node_id=node_id(50)))
        await wait_for_status(only, "old-name", "passing")
        cluster.pool.set_status("old-name", FAILED)
        await wait_for_status(only, "old-name", "critical")
        cluster.pool.put(client_member("new-name", node_id=node_id(50)))
        await wait_for_status(only, "new-name", "passing")
        assert "old-name" not in node_names(only)
        cluster.pool.reap("old-name")
        await only.server.leader_tasks._reconciler.reconcile_all()
        assert registered_id(only, "new-name") == node_id(50)


async def test_invalid_member_does_not_block_other_members(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(client_member("bad", node_id="not-a-uuid", address=""))
        cluster.pool.put(client_member("good"))
        await wait_for_status(only, "good", "passing")


# --- Servers ---


async def test_server_that_left_is_removed_from_raft(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        leaving = (await cluster.followers())[0]
        await leaving.stop(LEFT)
        await wait_until(lambda: leaving.id not in leader.voters(), "the server to be removed")
        await wait_until(lambda: leaving.name not in node_names(leader), "the node to be deregistered")
        assert len(leader.voters()) == 2
        await leader.put("a")


async def test_failed_server_remains_in_raft(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        failed = (await cluster.followers())[0]
        await failed.stop(FAILED)
        await wait_for_status(leader, failed.name, "critical")
        assert failed.id in leader.voters()


async def test_leaving_leader_is_removed_by_its_successor(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leaving = await cluster.leader()
        await leaving.put("a", b"1")
        await leaving.server.transfer_leadership()
        successor = await cluster.leader(other_than=leaving)
        await leaving.stop(LEFT)
        await wait_until(lambda: leaving.id not in successor.voters(), "the former leader to be removed")
        assert await successor.get("a") == b"1"


async def test_removed_server_does_not_disrupt_the_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        removed = (await cluster.followers())[0]
        await cluster.wait_for_reconciliation()
        cluster.pool.members.pop(removed.name)
        cluster.pool.listeners.remove(removed.server)
        await leader.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id=removed.id))
        term = leader.server.replica.term
        await wait_until(lambda: removed.id not in removed.voters(), "the removed server to learn of its removal")
        await asyncio.sleep(1.5)
        assert leader.server.replica.is_leader
        assert leader.server.replica.term == term
        cluster.pool.listeners.append(removed.server)


async def test_renamed_server_remains_in_raft(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        renamed = (await cluster.followers())[0]
        await wait_for_status(leader, renamed.name, "passing")
        old = renamed.name
        renamed.name = "renamed"
        await renamed.restart()
        await wait_for_status(leader, "renamed", "passing")
        cluster.pool.set_status(old, LEFT)
        await wait_until(lambda: old not in node_names(leader), "the old name to be deregistered")
        assert renamed.id in leader.voters()


async def test_rebuilt_server_replaces_old_one_at_same_address(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        old = (await cluster.followers())[0]
        await old.stop(FAILED)
        rebuilt = cluster.add_node(old.name)
        rebuilt.host = old.host
        await rebuilt.start()
        await wait_until(
            lambda: leader.server.replica.configuration.get(ServerId(rebuilt.id)) is not None, "the new server to be added"
        )
        assert leader.server.replica.configuration.get(ServerId(old.id)) is None
        await wait_until(lambda: registered_id(leader, old.name) == rebuilt.id, "the server to be registered")
        await leader.put("a", b"1")
        await cluster.wait_for_replication()
        assert await rebuilt.get("a", allow_stale=True) == b"1"


async def test_server_that_does_not_reply_is_not_added_to_raft(tmp_path: Path) -> None:
    """Without encryption, every host can send gossip about servers that do not exist."""
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        for number in range(20):
            name = f"forged{number}"
            member = msgspec.structs.replace(only.member(), name=name, address=unused_host())
            cluster.pool.put(msgspec.structs.replace(member, tags=member.tags | {"id": node_id(100 + number)}))
        joined = await cluster.add_node().start()
        await wait_until(lambda: len(only.server.replica.configuration.servers) == 2, "the new server to be added")
        await wait_for_status(only, joined.name, "passing")
        assert only.serf_status("forged19") is None
        assert {each.id for each in only.server.replica.configuration.servers} == {only.id, joined.id}


async def fail_with_passing_check(cluster: Cluster) -> int:
    """Let the member `client` fail while a check of it passes. Return the index of its critical `serfHealth`."""
    (only,) = cluster.nodes
    cluster.pool.put(client_member("client", node_id=node_id(77)))
    await wait_for_status(only, "client", "passing")
    await only.register("client", id=node_id(77), check=HealthCheck(check_id="c", name="c", status="passing"))
    cluster.pool.set_status("client", FAILED)
    await wait_for_status(only, "client", "critical")
    return max(check.modify_index for check in only.server.store.catalog_reads.node_checks("client").value)


async def wait_for_earlier_members(cluster: Cluster) -> None:
    """Wait until the leader has handled the changes of members so far, also those that it confirms first."""
    for status, expected in ((ALIVE, "passing"), (FAILED, "critical")):
        cluster.pool.put(client_member("last"))
        cluster.pool.set_status("last", status)
        await wait_for_status(cluster.nodes[0], "last", expected)


@pytest.mark.parametrize("release", ["report", "new result", "timeout"])
async def test_returned_member_stays_critical_until_it_has_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str
) -> None:
    monkeypatch.setattr(reconcile_members, "_SILENT_SYNC_WAIT", 3600)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        failed_at = await fail_with_passing_check(cluster)
        cluster.pool.put(client_member("client", node_id=node_id(77), synced="1"))
        await wait_for_earlier_members(cluster)
        assert only.serf_status("client") == "critical"
        if release == "report":
            cluster.pool.put(client_member("client", node_id=node_id(77), synced=str(failed_at)))
        elif release == "new result":
            await only.register("client", id=node_id(77), check=HealthCheck(check_id="c", name="c", status="critical"))
        else:
            monkeypatch.setattr(reconcile_members, "_SILENT_SYNC_WAIT", 0.1)
        await wait_for_status(only, "client", "passing")


@pytest.mark.parametrize("status", [FAILED, LEFT])
async def test_old_spelling_of_member_does_not_affect_its_node(tmp_path: Path, status: int) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        for name in ("NÖDE", "nöde"):
            cluster.pool.put(client_member(name, node_id=node_id(77)))
        await wait_for_status(cluster.nodes[0], "nöde", "passing")
        cluster.pool.set_status("NÖDE", status)
        await wait_for_earlier_members(cluster)
        assert cluster.nodes[0].serf_status("nöde") == "passing"


async def test_removed_server_is_deregistered_only_when_it_is_reaped(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_reconciliation()
        dead, catalog = (await cluster.followers())[0], leader.server.store.catalog_reads
        await dead.stop(FAILED)
        await leader.call(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id=dead.id))
        await wait_until(lambda: (node := catalog.node_services(dead.name).value) and not node.services, "the service to end")
        cluster.pool.reap(dead.name)
        await wait_until(lambda: catalog.node_services(dead.name).value is None, "the node to be deregistered")
