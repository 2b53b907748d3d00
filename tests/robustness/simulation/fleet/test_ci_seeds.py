"""The seeds of CI: each of them passes, and together they meet each situation that the checks exist for."""

from collections import Counter
from functools import cache
from typing import Final, NamedTuple

import pytest

from .faults.commands import Commands
from .faults.long_work import LongWork
from .faults.power import Power
from .fleet import Part
from .history import CI_SEEDS, PARTS, Result, count_faults, find_length, list_parts, parse_steps, simulate
from .invariants.live_instances import LiveInstances
from .invariants.snapshots import Snapshots
from .options import Options
from .workloads.catalog import Catalog
from .workloads.clients import Clients
from .workloads.deadlines import JUDGED_SECONDS, Deadlines
from .workloads.etcd import Etcd
from .workloads.ranges import Ranges
from .workloads.sessions import Sessions
from .workloads.tokens import Tokens

pytestmark = pytest.mark.timeout(2400)  # The seeds need minutes of CPU time, and get a fraction of a core.


class _Histories(NamedTuple):
    """Steps in the format of `scripts/dev/simulate --replay`, and the seeds of small fleets that run them.

    Without steps, each fleet runs its generated history.
    """

    seeds: tuple[int, ...]
    steps: str


_FURTHER_HISTORIES: Final[dict[type[Part], _Histories]] = {
    Power: _Histories((101, 177, 60), "fail_power:0 settle:0 fail_power_everywhere:0"),
    Snapshots: _Histories((197, 312, 338), "fall_behind:0 settle:0 kill_all_servers:0"),
    Commands: _Histories((93, 190, 457), "transfer_leadership:0 settle:0 remove_failed_agent:0"),
    # A drain needs a fleet with four servers.
    Ranges: _Histories((415, 35, 629), "split_or_merge:0 settle:0 split_or_merge:0 drain_server:0"),
    LongWork: _Histories((139, 326, 70), "wait_for_deadlines:0"),
    Clients: _Histories(
        (630, 417, 70, 103), "hurry_clients:0 depose_writing_leader:1 hurry_clients:1 depose_writing_leader:2 settle:0 " * 3
    ),
    Tokens: _Histories((112, 186, 261), "create_token:0 revoke_token:0 settle:0 lose_machine:0"),
    Options: _Histories((153, 262, 387), "settle:0 ask_isolated_client:0 wait_for_deadlines:0"),
    Sessions: _Histories(
        (252, 503, 631, 51, 105, 193),
        "wait_for_deadlines:0 wait_for_deadlines:1 change_leader_in_lock_delay:0 "
        "settle:0 change_leader_in_lock_delay:1 cut_off_holder:0",
    ),
    Catalog: _Histories((129, 365, 504, 139, 326), "wait_for_deadlines:0 wait_for_deadlines:1"),
    # A write that takes effect without a response needs the dense faults of a generated history.
    Etcd: _Histories((215, 4, 18, 141, 600, 433, 120), ""),
    Deadlines: _Histories((101, 177, 93), "wait_for_deadlines:0 lose_machine:0 end_fault:0 wait_for_deadlines:0"),
    LiveInstances: _Histories((101, 177, 93), "slow_links:0 slow_links:1 check_availability:0"),
}
"""Histories that lead directly to the situations of each part.

Each change of the agent shifts the timing of `CI_SEEDS`, so they miss other situations each time. These histories then run in
order until none is missing. One or two seeds are usually enough, and the others are spares.
"""
_COUNTING_PARTS: Final = [pytest.param(part, id=part.__name__) for part in (*PARTS, Deadlines, LiveInstances) if part.situations]


@cache
def _simulate_once(seed: int, steps: str) -> Result:
    # The background clients start after the first step, so that step must be short.
    return simulate(seed, parse_steps(f"compare_states:0 {steps}") if steps else None)


def _check_seed(seed: int, steps: str = "") -> Result:
    """Run the steps in the fleet of a seed, or else its generated history."""
    result = _simulate_once(seed, steps)
    assert not result.failure, result.describe()
    return result


def _check_missing_situations(part: type[Part], checked: Counter[str]) -> None:
    """Run the further histories of a part until they have met the situations that `checked` does not have."""
    histories = _FURTHER_HISTORIES[part]
    missing = [situation for situation in part.situations if not checked[situation]]
    for seed in histories.seeds:
        assert part in list_parts(seed), f"seed {seed} does not have {part.__name__}: choose another in _FURTHER_HISTORIES"
        if missing:
            result = _check_seed(seed, histories.steps)
            missing = [situation for situation in missing if not result.checked[situation]]
    assert not missing, f"no history has checked {missing}: add the steps that lead there to _FURTHER_HISTORIES"


@pytest.mark.parametrize("seed", CI_SEEDS)
def test_fleet_gives_right_answers_through_faults(seed: int) -> None:
    counts = _check_seed(seed).counts
    assert count_faults(counts) >= find_length(seed).faults
    assert counts.total() - count_faults(counts) >= find_length(seed).operations


def test_deadlines_apply_in_a_quarter_of_the_time() -> None:
    results = [_check_seed(seed) for seed in CI_SEEDS]
    assert sum(each.checked[JUDGED_SECONDS] for each in results) >= sum(each.seconds for each in results) / 4


@pytest.mark.long
@pytest.mark.parametrize("part", _COUNTING_PARTS)
def test_seeds_together_meet_each_situation(part: type[Part]) -> None:
    checked = sum((_check_seed(seed).checked for seed in CI_SEEDS), Counter[str]())
    _check_missing_situations(part, checked)


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("part", _COUNTING_PARTS)
def test_further_histories_alone_meet_each_situation(part: type[Part]) -> None:
    _check_missing_situations(part, Counter())
