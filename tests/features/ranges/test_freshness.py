"""Comparison of the servers of range processes, with generated faults and virtual time."""

import math
from collections.abc import Iterator
from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from discovery.base.identifiers import Address
from discovery.features.ranges.logic.freshness import CHECK_SECONDS, GRACE_SECONDS, Freshness

PEERS = [Address(f"s{number}") for number in range(3)]
STEP_SECONDS = CHECK_SECONDS / 4
BOUND_SECONDS = 5.0
"""Bound that docs/advanced/ranges.md states."""

offsets = st.tuples(*[st.integers(0, 3)] * len(PEERS))
seconds = st.integers(0, 160).map(lambda steps: steps * STEP_SECONDS)


def simulate(outages: list[tuple[float, float]], phases: tuple[int, ...]) -> Iterator[tuple[float, dict[Address, list[Address]]]]:
    """Yield each time with the fresher peers of each process. `outages` has the span in which each server confirms nothing."""
    processes = {peer: Freshness() for peer in PEERS}
    for step in range(-8, 480):
        now = step * STEP_SECONDS
        for (peer, own), (start, end), phase in zip(processes.items(), outages, phases, strict=True):
            if step % 4 == phase and not start <= now < end:
                own.confirm(now)
            if step % 6 == phase:
                for other in processes.keys() - {peer}:
                    own.record(other, processes[other].confirmed_at, now)
        yield now, {peer: own.list_fresher(now) for peer, own in processes.items()}


@given(seconds, seconds, offsets)
def test_only_the_bad_server_is_outdated_and_only_during_its_fault(start: float, length: float, phases: tuple[int, ...]) -> None:
    for now, fresher in simulate([(start, start + length), (0, 0), (0, 0)], phases):
        assert fresher[PEERS[1]] == fresher[PEERS[2]] == []
        if start + BOUND_SECONDS <= now < start + length:
            assert sorted(fresher[PEERS[0]]) == PEERS[1:]
        elif not start + GRACE_SECONDS <= now < start + length + CHECK_SECONDS:
            assert fresher[PEERS[0]] == []


@given(seconds, seconds, offsets, offsets)
def test_outage_of_the_main_group_makes_no_server_outdated(
    start: float, length: float, delays: tuple[int, ...], phases: tuple[int, ...]
) -> None:
    outages = [(start, start + length + delay * CHECK_SECONDS / 2) for delay in delays]
    assert not any(any(fresher.values()) for _, fresher in simulate(outages, phases))


@given(st.lists(seconds, min_size=3, max_size=3), offsets)
def test_leadership_never_returns_while_servers_fail_in_turn(starts: list[float], phases: tuple[int, ...]) -> None:
    rounds = simulate([(start, math.inf) for start in starts], phases)
    moves = {(peer, target) for _, fresher in rounds for peer, targets in fresher.items() for target in targets}
    assert any(all(order.index(peer) < order.index(target) for peer, target in moves) for order in permutations(PEERS))
