"""Decisions of autopilot for given states of the servers."""

import random

import msgspec
import pytest

from discovery.base.identifiers import ServerId
from discovery.server.leader.promotion import (
    Decision,
    ServerStatus,
    decide,
    failure_tolerance,
    is_dead,
    optimistic_failure_tolerance,
)


def server(name: str, zone: str = "", **fields: bool) -> ServerStatus:
    """Return a server that is healthy and stable by default."""
    healthy = fields.pop("healthy", not fields.get("dead", False))
    stable = fields.pop("stable", healthy)
    return ServerStatus(id=ServerId(name), name=name, zone=zone, healthy=healthy, stable=stable, **fields)


def voter(name: str, zone: str = "", **fields: bool) -> ServerStatus:
    return server(name, zone, voter=True, **fields)


def decision(*servers: ServerStatus, zones: bool = False, cleanup: bool = True, min_quorum: int = 0) -> Decision:
    return decide(servers, zones=zones, cleanup=cleanup, min_quorum=min_quorum)


def test_healthy_voters_need_no_change() -> None:
    assert decision(voter("a", leader=True), voter("b"), voter("c")) == Decision()


def test_only_stable_server_is_promoted() -> None:
    known = [voter("a", leader=True), voter("b"), voter("c")]
    assert decision(*known, server("new", stable=False)).promote == ()
    assert decision(*known, server("new", healthy=False)).promote == ()
    assert decision(*known, server("new")).promote == ("new",)


def test_read_replica_is_never_a_voter() -> None:
    known = [voter("a", leader=True), voter("b"), voter("c")]
    assert decision(*known, server("replica", may_vote=False)) == Decision()
    assert decision(*known, voter("was-voter", may_vote=False)).demote == ("was-voter",)


@pytest.mark.parametrize("zones", [False, True])
def test_read_replica_keeps_vote_that_majority_needs(zones: bool) -> None:
    decided = decision(voter("a", leader=True), voter("b", healthy=False), voter("c", may_vote=False), zones=zones)
    assert decided == Decision(needed_replicas=(ServerId("c"),))
    decided = decision(voter("a", leader=True, may_vote=False), voter("b", may_vote=False), zones=zones)
    assert decided == Decision(needed_replicas=(ServerId("a"), ServerId("b")))


def test_leading_read_replica_chooses_healthy_voter_as_successor() -> None:
    others = [server("new", stable=False), voter("b", healthy=False), voter("c", may_vote=False), voter("d")]
    assert decision(voter("a", leader=True, may_vote=False), *others).successor == "d"


@pytest.mark.parametrize(
    ("voters", "dead", "removed"),
    [(1, 0, 0), (2, 1, 0), (3, 1, 1), (3, 2, 0), (4, 1, 1), (4, 2, 0), (5, 2, 2), (5, 3, 0), (7, 3, 3), (7, 4, 0)],
)
def test_dead_voters_are_removed_only_if_minority(voters: int, dead: int, removed: int) -> None:
    servers = [voter(f"s{number}", dead=number >= voters - dead, leader=number == 0) for number in range(voters)]
    decided = decision(*servers)
    assert len(decided.remove) == removed
    assert bool(decided.refusal) == (dead > 0 and removed == 0)


def test_min_quorum_limits_removals() -> None:
    servers = [voter("a", leader=True), voter("b"), voter("c", dead=True)]
    assert decision(*servers, min_quorum=2).remove == ("c",)
    assert decision(*servers, min_quorum=3).remove == ()
    assert "min_quorum is 3" in decision(*servers, min_quorum=3).refusal


def test_dead_voter_is_removed_in_the_pass_that_promotes_its_replacement() -> None:
    """Until then, the cluster needs all three live servers."""
    servers = [voter("a", leader=True), voter("b"), voter("c", dead=True)]
    decided = decision(*servers, ServerStatus(id=ServerId("d"), healthy=True, stable=True), min_quorum=3)
    assert (decided.promote, decided.remove, decided.refusal) == (("d",), ("c",), "")
    assert decision(*servers, ServerStatus(id=ServerId("d"), healthy=True), min_quorum=3).remove == ()


def test_as_many_dead_voters_are_removed_as_min_quorum_allows() -> None:
    servers = [voter("a", leader=True), voter("b"), voter("c"), voter("d", dead=True), voter("e", dead=True), server("f")]
    decided = decision(*servers, min_quorum=5)
    assert (decided.promote, decided.remove) == (("f",), ("d",))
    assert "4 voters would remain" in decided.refusal


def test_dead_non_voters_are_always_removed() -> None:
    servers = [voter("a", leader=True), server("b", dead=True), server("c", dead=True)]
    assert decision(*servers).remove == ("b", "c")


def test_dead_servers_remain_without_cleanup() -> None:
    assert decision(voter("a", leader=True), voter("b"), voter("c", dead=True), cleanup=False) == Decision()


# --- Redundancy zones ---


def five_servers_in_three_zones() -> dict[str, ServerStatus]:
    """Return the example of the documentation: two servers in zone a, two in b and one in c, with one voter in each zone."""
    servers = [voter("a1", "a", leader=True), server("a2", "a"), voter("b1", "b"), server("b2", "b"), voter("c1", "c")]
    return {each.name: each for each in servers}


def run_until_stable(servers: dict[str, ServerStatus], *, cleanup: bool = True) -> int:
    """Apply the decisions until there are no more changes. Return the number of passes."""
    for passes in range(20):
        decided = decide(list(servers.values()), zones=True, cleanup=cleanup, min_quorum=0)
        if not (decided.promote or decided.demote or decided.remove):
            return passes
        for server_id in decided.promote:
            servers[server_id] = _with(servers[server_id], voter=True)
        for server_id in decided.demote:
            servers[server_id] = _with(servers[server_id], voter=False)
        for server_id in decided.remove:
            del servers[server_id]
        check_quorum(servers)
    raise AssertionError("the decisions do not converge")


def _with(server: ServerStatus, **changes: object) -> ServerStatus:
    return msgspec.structs.replace(server, **changes)


def check_quorum(servers: dict[str, ServerStatus]) -> None:
    voters = [each for each in servers.values() if each.voter]
    assert sum(not each.dead for each in voters) > len(voters) // 2, voters


def voters_of(servers: dict[str, ServerStatus]) -> list[str]:
    return sorted(each.id for each in servers.values() if each.voter)


def fail(servers: dict[str, ServerStatus], *names: str) -> None:
    for name in names:
        servers[name] = _with(servers[name], healthy=False, stable=False, dead=True, leader=False)
    if not any(each.leader for each in servers.values()):
        new_leader = next(each.id for each in servers.values() if each.voter and not each.dead)
        servers[new_leader] = _with(servers[new_leader], leader=True)


def test_one_voter_per_zone_is_stable() -> None:
    servers = five_servers_in_three_zones()
    assert run_until_stable(servers) == 0
    assert voters_of(servers) == ["a1", "b1", "c1"]


def test_surplus_voters_are_demoted_when_zones_are_configured() -> None:
    servers = {name: _with(each, voter=True) for name, each in five_servers_in_three_zones().items()}
    run_until_stable(servers)
    assert voters_of(servers) == ["a1", "b1", "c1"]


def test_standby_replaces_failed_voter_of_its_zone() -> None:
    servers = five_servers_in_three_zones()
    fail(servers, "b1")
    first = decide(list(servers.values()), zones=True, cleanup=False, min_quorum=0)
    assert (first.promote, first.demote) == (("b2",), ())
    run_until_stable(servers, cleanup=False)
    assert voters_of(servers) == ["a1", "b2", "c1"]


def test_surplus_voter_stays_while_the_majority_needs_it() -> None:
    others = [voter("b1", "b", healthy=False), voter("c1", "c", healthy=False)]
    assert decision(voter("a1", "a", leader=True), voter("a2", "a"), voter("a3", "a"), *others, zones=True).demote == ()


@pytest.mark.parametrize("cleanup", [False, True])
def test_standby_of_other_zone_replaces_failed_zone(cleanup: bool) -> None:
    """Five servers in three zones survive the failure of a zone, and then of one more server."""
    servers = five_servers_in_three_zones()
    fail(servers, "a1", "a2")
    run_until_stable(servers, cleanup=cleanup)
    assert voters_of(servers) == ["b1", "b2", "c1"]


def test_recovered_zone_gets_a_voter_again() -> None:
    servers = five_servers_in_three_zones()
    fail(servers, "a1", "a2")
    run_until_stable(servers, cleanup=False)
    for name in ("a1", "a2"):
        servers[name] = _with(servers[name], healthy=True, stable=True, dead=False)
    run_until_stable(servers, cleanup=False)
    assert voters_of(servers) == ["a1", "b1", "c1"]


def test_leader_is_not_demoted_in_zone_with_two_voters() -> None:
    servers = {each.name: each for each in [voter("a1", "a"), voter("a2", "a", leader=True), voter("b1", "b"), voter("c1", "c")]}
    run_until_stable(servers)
    assert voters_of(servers) == ["a2", "b1", "c1"]


def test_new_unstable_zone_does_not_count_as_failed() -> None:
    servers = five_servers_in_three_zones()
    servers["d1"] = server("d1", "d", stable=False)
    assert run_until_stable(servers) == 0
    servers["d1"] = server("d1", "d")
    run_until_stable(servers)
    assert voters_of(servers) == ["a1", "a2", "b1", "c1", "d1"]


def test_servers_without_zone_are_voters() -> None:
    servers = five_servers_in_three_zones()
    servers["x"] = server("x")
    run_until_stable(servers)
    assert voters_of(servers) == ["a1", "a2", "b1", "c1", "x"]


@pytest.mark.parametrize("seed", range(200))
def test_random_layout_converges_to_fewest_voters_that_cover_all_live_zones(seed: int) -> None:
    rng = random.Random(seed)
    zones = [f"z{number}" for number in range(rng.randint(1, 4))]
    servers = {each.name: each for each in (server(f"s{number}", rng.choice(zones)) for number in range(rng.randint(2, 7)))}
    servers["s0"] = _with(servers["s0"], leader=True, voter=True)
    run_until_stable(servers)
    used = {each.zone for each in servers.values()}
    assert {each.zone for each in servers.values() if each.voter} == used, servers
    odd = next(count for count in (3, 5) if count >= len(used))
    assert len(voters_of(servers)) == (odd if len(servers) >= odd else len(used)), servers
    alive = [name for name, each in servers.items() if each.voter]
    victims = rng.sample(alive, (len(alive) - 1) // 2)
    if victims:
        fail(servers, *victims)
        run_until_stable(servers, cleanup=rng.random() < 0.5)
        for zone in {each.zone for each in servers.values() if each.healthy}:
            assert any(each.voter and each.healthy for each in servers.values() if each.zone == zone), servers
        if sum(each.healthy for each in servers.values()) >= 3:
            assert failure_tolerance(servers.values()) >= 1, servers


# --- Failure tolerance ---


def test_failure_tolerance_counts_healthy_voters() -> None:
    assert failure_tolerance([voter("a")]) == 0
    assert failure_tolerance([voter("a"), voter("b"), voter("c")]) == 1
    assert failure_tolerance([voter("a"), voter("b"), voter("c", healthy=False)]) == 0
    assert failure_tolerance([voter(name) for name in "abcde"]) == 2
    assert failure_tolerance([voter("a"), voter("b"), voter("c"), server("d"), server("e")]) == 1


def test_optimistic_failure_tolerance_includes_standbys() -> None:
    assert optimistic_failure_tolerance(list(five_servers_in_three_zones().values())) == 3


@pytest.mark.parametrize(
    ("status", "last_contact", "dead"), [(1, 60, False), (4, 60, True), (4, 1, False), (None, 60, True), (None, 1, False)]
)
def test_server_is_dead_if_gossip_and_raft_lost_it(status: int | None, last_contact: float, dead: bool) -> None:
    assert is_dead(status, last_contact, 5.0) is dead
