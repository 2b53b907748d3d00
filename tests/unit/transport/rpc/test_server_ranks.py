"""Agents spread evenly over the servers, and move only for that."""

import random
from collections import Counter

import pytest

from discovery.transport.rpc.server_selection import ServerList

SERVERS = ["a", "b", "c"]


def create_fleet() -> list[ServerList]:
    fleet = [ServerList(random.Random(seed)) for seed in range(1200)]
    for servers in fleet:
        for count in (1, 2, 3):
            servers.update(SERVERS[:count])
    return fleet


def rebalance(fleet: list[ServerList]) -> list[str | None]:
    for servers in fleet:
        servers.rebalance()
    return [servers.first() for servers in fleet]


def assert_even(choices: list[str | None], addresses: list[str]) -> None:
    assert Counter(choices) == pytest.approx(dict.fromkeys(addresses, len(choices) / len(addresses)), rel=0.15)


def test_no_agent_moves_while_the_servers_stay() -> None:
    fleet = create_fleet()
    choices = [servers.first() for servers in fleet]
    assert_even(choices, SERVERS)
    assert rebalance(fleet) == rebalance(fleet) == choices


@pytest.mark.parametrize("fault", ["demoted", "removed"])
def test_server_that_returns_gets_its_share_again(fault: str) -> None:
    fleet = create_fleet()
    rebalance(fleet)
    for servers in fleet:
        if fault == "removed":
            servers.update(SERVERS[1:])
        servers.demote("a")
        servers.update(SERVERS)
    assert_even([servers.first() for servers in fleet], SERVERS[1:])
    assert_even(rebalance(fleet), SERVERS)


def test_only_the_share_of_a_new_server_moves() -> None:
    fleet = create_fleet()
    before = rebalance(fleet)
    for servers in fleet:
        servers.update([*SERVERS, "d"])
    assert [servers.first() for servers in fleet] == before
    after = rebalance(fleet)
    assert_even(after, [*SERVERS, "d"])
    assert all(new in (old, "d") for old, new in zip(before, after, strict=True))
