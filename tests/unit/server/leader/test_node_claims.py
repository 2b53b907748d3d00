"""Members with invented or copied names, IDs, addresses and roles, against each kind of node."""

import itertools
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.server.leader import reconcile_members
from tests.framework.server_rig import (
    ALIVE,
    FAILED,
    LEFT,
    NETWORK,
    FakeMember,
    Node,
    client_member,
    node_id,
    start_cluster,
    unused_host,
)
from tests.framework.waiting import wait_until

VICTIM = client_member("victim", node_id=node_id(50), address="10.0.0.1")
OTHER_ADDRESS = f"{NETWORK}.251"
SERVER_TAGS = {"role": "consul", "port": "8300"}


@pytest.fixture(autouse=True)
def _confirm_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile_members, "CONFIRMATION_TIME", 0.0)


async def assert_copies_change_nothing(leader: Node, members: dict[str, FakeMember], name: str, addresses: list[str]) -> None:
    """Let each combination of copied and invented values join, fail and leave, and compare the node after each step."""
    reconciler, reads = leader.server.leader_tasks._reconciler, leader.server.store.catalog_reads
    before, original = reads.node_services(name).value, members.get(name)
    assert before is not None
    assert before.node is not None
    ids = ("", node_id(66), before.node.id, before.node.id.upper())
    for copy_name, copy_id, address, tags in itertools.product((name, name.upper(), "other"), ids, addresses, ({}, SERVER_TAGS)):
        for status in (ALIVE, ALIVE, FAILED, LEFT):
            copy = replace(client_member(copy_name, node_id=copy_id, address=address, **tags), status=status)
            members[copy_name] = copy
            await reconciler.reconcile_members([copy])
            assert reads.node_services(name).value == before, copy
        del members[copy_name]
        members.update({name: original} if original is not None else {})


@pytest.mark.parametrize("status", [ALIVE, FAILED])
async def test_copies_change_no_node_that_its_agent_has_registered(tmp_path: Path, status: int) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await only.register_as_agent(VICTIM, "pay")
        cluster.pool.put(replace(VICTIM, status=status))
        await wait_until(lambda: only.serf_status(VICTIM.name), "the member to be reconciled")
        await assert_copies_change_nothing(only, cluster.pool.members, VICTIM.name, [OTHER_ADDRESS])


@pytest.mark.parametrize("external_id", ["", node_id(50)])
async def test_copies_change_no_external_node(tmp_path: Path, external_id: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await only.register("external", "db", id=external_id)
        await assert_copies_change_nothing(only, cluster.pool.members, "external", [OTHER_ADDRESS, "10.0.0.1"])
        assert only.serf_status("external") is None


@pytest.mark.parametrize("is_leader", [True, False])
async def test_copies_change_no_node_of_a_running_server(tmp_path: Path, is_leader: bool) -> None:
    async with start_cluster(tmp_path, 2) as cluster:
        leader = await cluster.wait_for_reconciliation()
        victim = leader if is_leader else (await cluster.followers())[0]
        await assert_copies_change_nothing(leader, cluster.pool.members, victim.name, [OTHER_ADDRESS])


async def test_copy_does_not_keep_a_dead_node_healthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconcile_members, "_MAX_SYNC_WAIT", 0.1)
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.register_as_agent(VICTIM, "pay")
        cluster.pool.put(VICTIM)
        await wait_until(lambda: only.serf_status(VICTIM.name) == "passing", "the member to be registered")
        cluster.pool.put(replace(VICTIM, address=OTHER_ADDRESS))
        await wait_until(lambda: only.serf_status(VICTIM.name) == "critical", "the node to fail")


async def test_services_do_not_return_at_the_address_of_a_copy(tmp_path: Path) -> None:
    """The node was deregistered after a false report, and its agent has not noticed yet."""
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        cluster.pool.put(replace(VICTIM, address=OTHER_ADDRESS))
        await wait_until(lambda: only.serf_status(VICTIM.name) == "passing", "the copy to be registered")
        with pytest.raises(InvalidRequest, match="Register the node first"):
            await only.register_as_agent(VICTIM, "pay", with_node=False)
        await only.register_as_agent(VICTIM, "pay")
        await only.server.leader_tasks._reconciler.reconcile_all()
        assert [each.address for each in only.server.store.catalog_reads.service_nodes("pay").value] == [VICTIM.address]


async def test_gossip_does_not_change_the_letter_case_of_a_registered_node(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.register_as_agent(VICTIM, "pay")
        await only.server.leader_tasks._reconciler.reconcile_members([replace(VICTIM, name="VICTIM")])
        assert [each.node for each in only.server.store.catalog_reads.service_nodes("pay").value] == [VICTIM.name]


async def test_services_do_not_return_on_a_node_in_another_letter_case(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.register_as_agent(replace(VICTIM, name="VICTIM", address=OTHER_ADDRESS))
        with pytest.raises(InvalidRequest, match="Register the node first"):
            await only.register_as_agent(VICTIM, "pay", with_node=False)


async def test_node_of_a_server_follows_its_replies_without_a_new_registration(tmp_path: Path) -> None:
    """The server has lost its agent token with the restart."""
    async with start_cluster(tmp_path, 3) as cluster:
        leader, moving = await cluster.wait_for_reconciliation(), (await cluster.followers())[0]
        await leader.register_as_agent(moving.member())
        await moving.restart(unused_host())
        reads = leader.server.store.catalog_reads
        await wait_until(lambda: moving.host in {each.address for each in reads.service_nodes("consul").value}, "the new address")


async def test_member_may_spell_its_ipv6_address_differently(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.register_as_agent(replace(VICTIM, address="FD00:0::1"))
        cluster.pool.put(replace(VICTIM, address="fd00::1"))
        await wait_until(lambda: only.serf_status(VICTIM.name) == "passing", "the member to be registered")
