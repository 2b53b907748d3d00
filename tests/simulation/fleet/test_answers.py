"""The seeds of CI: each of them passes, and together they meet each situation that the checks exist for."""

from collections import Counter
from functools import cache
from typing import Final

import pytest

from .deadlines import JUDGED_SECONDS, Deadlines
from .fleet import Part
from .history import CI_SEEDS, PARTS, Result, Step, count_faults, find_length, list_parts, rank_seeds, simulate
from .live_instances import LiveInstances
from .steps import KINDS

pytestmark = pytest.mark.timeout(2400)  # The seeds need minutes of processor time, and get a fraction of a core.

_NEEDS: Final = {
    "write acknowledged just before all servers lost power": "fail_power_everywhere",
    "state compared after an installed snapshot": "fall_behind",
    "leader after a transfer": "transfer_leadership",
    "agent removed by a command": "remove_failed_agent",
    "range split": "split_or_merge",
    "ranges merged": "split_or_merge settle split_or_merge",
    "server drained": "drain_server four_servers",
    "read beside a change of leader": "hurry_clients depose_writing_leader",
    "leader that hears nothing while it writes": "hurry_clients depose_writing_leader",
    "answers of an agent without servers": "ask_isolated_client",
    "instance removed while an agent was cut off": "ask_isolated_client",
    "warning in DNS": "settle",
    "warning hidden by only_passing": "settle",
    "cut-off holder lost its session": "cut_off_holder",
    "session ended with its failed node": "cut_off_holder",
    "lock in a range taken after a lock-delay": "Ranges",
    "lock-delay across a change of leader": "change_leader_in_lock_delay",
    "expired TTL check at its deadline": "wait_for_deadlines",
    "live instance beside a fault of its agent": "slow_links",
    "dead machine at its deadline": "lose_machine",
    "deadline after a fault without settle": "restart wait_for_deadlines",
}
"""What a situation needs beside its own part: further parts, `four_servers`, and the steps that lead to it in a sound fleet."""
_MAX_FURTHER_SEEDS: Final = 12


@cache
def _simulate_once(seed: int, names: tuple[str, ...]) -> Result:
    return simulate(seed, [Step(name, seed) for name in names] or None)


def _check_seed(seed: int, *names: str) -> Result:
    """Run the named steps in the fleet of a seed, or else its generated history."""
    result = _simulate_once(seed, names)
    assert not result.failure, result.describe()
    return result


@pytest.mark.parametrize("seed", CI_SEEDS)
def test_fleet_gives_right_answers_through_faults(seed: int) -> None:
    counts = _check_seed(seed).counts
    assert count_faults(counts) >= find_length(seed).faults
    assert counts.total() - count_faults(counts) >= find_length(seed).operations


def test_deadlines_apply_in_a_quarter_of_the_time() -> None:
    results = [_check_seed(seed) for seed in CI_SEEDS]
    assert sum(each.checked[JUDGED_SECONDS] for each in results) >= sum(each.seconds for each in results) / 4


@pytest.mark.parametrize(
    "part", [part for part in (*PARTS, Deadlines, LiveInstances) if part.situations], ids=lambda part: part.__name__
)
def test_seeds_together_meet_each_situation(part: type[Part]) -> None:
    """Each change of the agent shifts the timing of the seeds. If they then miss a situation, further histories lead to it."""
    checked = sum((_check_seed(seed).checked for seed in CI_SEEDS), Counter[str]())
    for situation in part.situations:
        needs = f"{part.__name__} {_NEEDS.get(situation, '')}"
        names = [name for name in needs.split() if name in KINDS]
        seeds = [] if checked[situation] else rank_seeds(range(500), needs)[:_MAX_FURTHER_SEEDS]
        # The fleets with the fewest parts are the cheapest.
        seeds.sort(key=lambda seed: len(list_parts(seed)))
        while seeds and not checked[situation]:
            checked += _check_seed(seeds.pop(0), *names).checked
        assert checked[situation], f"no seed with {needs!r} has checked {situation!r}: make it more frequent, or add to _NEEDS"
