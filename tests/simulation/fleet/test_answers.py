"""The seeds of CI: each of them passes, and together they meet each situation that the checks exist for."""

from collections import Counter
from functools import cache
from typing import Final

import pytest

from .deadlines import JUDGED_SECONDS, Deadlines
from .fleet import Part
from .history import CI_SEEDS, PARTS, Result, count_faults, find_length, rank_seeds, simulate

pytestmark = pytest.mark.timeout(2400)  # The seeds need minutes of processor time, and get a fraction of a core.

_NEEDS: Final = {
    "write acknowledged just before all servers lost power": "fail_power_everywhere",
    "state compared after an installed snapshot": "fall_behind",
    "leader after a transfer": "transfer_leadership",
    "agent removed by a command": "remove_failed_agent",
    "range split": "split_or_merge",
    "ranges merged": "split_or_merge settle",
    "server drained": "drain_server four_servers",
    "leader that hears nothing while it writes": "depose_writing_leader",
    "answers of an agent without servers": "ask_isolated_client",
    "instance removed while an agent was cut off": "ask_isolated_client",
    "cut-off holder lost its session": "cut_off_holder",
    "session ended with its failed node": "cut_off_holder",
    "lock in a range taken after a lock-delay": "Ranges",
    "lock-delay across a change of leader": "change_leader_in_lock_delay",
    "dead machine at its deadline": "lose_machine",
}
"""What a situation needs beside its own part, for `rank_seeds`."""
_MAX_FURTHER_SEEDS: Final = 12


@cache
def _simulate_once(seed: int) -> Result:
    return simulate(seed)


def _check_seed(seed: int) -> Result:
    result = _simulate_once(seed)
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


@pytest.mark.parametrize("part", [part for part in (*PARTS, Deadlines) if part.situations], ids=lambda part: part.__name__)
def test_seeds_together_meet_each_situation(part: type[Part]) -> None:
    """Each change of the agent shifts the timing of the seeds. If they then miss a situation, further seeds take their place."""
    checked = sum((_check_seed(seed).checked for seed in CI_SEEDS), Counter[str]())
    for situation in part.situations:
        needs = f"{part.__name__} {_NEEDS.get(situation, '')}"
        seeds = [] if checked[situation] else rank_seeds(range(500), needs)[:_MAX_FURTHER_SEEDS]
        while seeds and not checked[situation]:
            checked += _check_seed(seeds.pop(0)).checked
        assert checked[situation], f"no seed with {needs!r} has checked {situation!r}: make it more frequent, or add to _NEEDS"
