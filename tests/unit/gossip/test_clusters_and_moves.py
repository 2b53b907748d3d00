"""Separation of clusters, and members that change their address, in simulated pools."""

import pytest
from msgspec.structs import replace

from discovery.gossip.events import MemberMoved, MemberStatus, NameConflict
from discovery.gossip.members import Address

from .simulated_pool import Peer, SimulatedPool

SEEDS = range(2)


def add(pool: SimulatedPool, name: str, cluster: str = "", **changes: Address | int) -> Peer:
    tags = {"id": name} | ({"cluster": cluster} if cluster else {})
    return pool.add(name, tags=tags, identity_tag="id", **changes)


def are_together(*peers: Peer) -> bool:
    expected = {(peer.name, peer.address[0]) for peer in peers}
    return all(
        {(member.name, member.address) for member in peer.core.members() if member.status is MemberStatus.ALIVE} == expected
        for peer in peers
    )


def start_cluster(pool: SimulatedPool, cluster: str) -> list[Peer]:
    """Start a server and two clients."""
    peers = [add(pool, f"{cluster}0", cluster), add(pool, f"{cluster}1"), add(pool, f"{cluster}2")]
    for peer in peers[1:]:
        pool.join(peer, peers[0])
    assert pool.run_until(lambda: are_together(*peers), 40)
    pool.run(5)
    return peers


@pytest.mark.parametrize("joiner", [0, 1])
@pytest.mark.parametrize("target", [0, 1])
def test_join_between_clusters_changes_neither(joiner: int, target: int) -> None:
    pool = SimulatedPool(1)
    a, b = start_cluster(pool, "a"), start_cluster(pool, "b")
    pool.join(a[joiner], b[target])
    pool.run(70)
    assert are_together(*a)
    assert are_together(*b)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("name", "incarnation"), [("a2", 1), ("a2", 100), ("other", 100)])
def test_reused_address_does_not_connect_clusters(seed: int, name: str, incarnation: int) -> None:
    pool = SimulatedPool(seed)
    a, b = start_cluster(pool, "a"), start_cluster(pool, "b")
    pool.crash(a[2])
    successor = add(pool, name, address=a[2].address, incarnation=incarnation)
    pool.join(successor, b[0])
    pool.run(200)
    assert are_together(*a[:2])
    assert are_together(*b, successor)


def test_old_message_from_former_cluster_does_not_fail_a_member() -> None:
    pool = SimulatedPool(1)
    a = start_cluster(pool, "a")
    old = replace(a[2].core.swim.local_node.to_alive_message(), meta=start_cluster(pool, "b")[2].core.swim.local_node.meta)
    a[0].core.swim._handle_alive(old, pool.now)
    pool.process_output(a[0])
    assert not pool.run_until(lambda: not are_together(*a), 100)


@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_does_not_take_new_agent_at_address_of_failed_member(seed: int) -> None:
    pool = SimulatedPool(seed)
    a = start_cluster(pool, "a")
    pool.crash(a[2])
    pool.run(60)
    successor = add(pool, "other", address=a[2].address)
    pool.run(300)
    assert are_together(successor)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", ["a0", "other"])
def test_clients_find_server_that_replaces_the_only_one(seed: int, name: str) -> None:
    pool = SimulatedPool(seed)
    old, *clients = start_cluster(pool, "a")
    pool.crash(old)
    new = add(pool, name, "new", address=old.address, incarnation=100)
    assert pool.run_until(lambda: are_together(new, *clients), 200)


def test_client_with_join_addresses_ignores_new_owner_of_server_address() -> None:
    pool = SimulatedPool(1)
    server, client = add(pool, "a0", "a"), add(pool, "a1", has_join_addresses=True)
    pool.join(client, server)
    pool.run(5)
    pool.crash(server)
    pool.run(70)
    other = add(pool, "b0", "b", address=server.address)
    pool.run(100)
    assert are_together(other)
    assert are_together(client)


def test_rebuilt_server_at_new_address_gets_its_name_at_once() -> None:
    pool = SimulatedPool(1)
    old, *clients = start_cluster(pool, "a")
    pool.crash(old)
    assert pool.run_until(lambda: are_together(*clients), 60)
    pool.run(2)
    new = pool.add(old.name, tags={"id": "new", "cluster": "new"}, identity_tag="id")
    pool.join(clients[0], new)
    assert pool.run_until(lambda: are_together(new, *clients), 5)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("end", ["crash", "failed", "leave"])
def test_member_moves_to_new_address(seed: int, end: str) -> None:
    pool = SimulatedPool(seed)
    server, client, old = start_cluster(pool, "a")
    if end == "leave":
        old.core.leave(pool.now)
        pool.process_output(old)
        assert pool.run_until(lambda: old.core.has_left, 15)
    pool.crash(old)
    if end == "failed":
        assert pool.run_until(lambda: are_together(server, client), 60)
    moved = add(pool, old.name, incarnation=100)
    for _ in range(2):
        pool.join(moved, server)
        pool.run(1.5)
    assert pool.run_until(lambda: are_together(server, client, moved), 2)
    assert server.event_names(MemberMoved) == [old.name]
    assert not [peer.name for peer in (server, client, moved) if peer.event_names(NameConflict)]


def test_copy_of_running_member_is_name_conflict() -> None:
    pool = SimulatedPool(1)
    a = start_cluster(pool, "a")
    pool.join(add(pool, "a2", incarnation=100), a[0])
    pool.run(5)
    assert are_together(*a)
    assert a[0].event_names(NameConflict) == ["a2"]
