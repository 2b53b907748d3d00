"""The seeds of CI: each of them passes, and together they meet each situation that the checks exist for."""

from functools import cache

import pytest

from .history import CI_SEEDS, MIN_FAULTS, MIN_OPERATIONS, count_faults, list_situations, parse_steps, simulate

pytestmark = pytest.mark.timeout(2400)  # A seed needs up to 200 s of processor time, and gets a fraction of a core.

_simulate_once = cache(simulate)
_MISSED_STEPS = "change_leader_in_lock_delay:1 depose_writing_leader:1 change_leader_in_lock_delay:2"
"""Steps whose situations the seeds happen to miss. A short history with them costs far less than a further seed."""


@pytest.mark.parametrize("seed", CI_SEEDS)
def test_fleet_gives_right_answers_through_faults(seed: int) -> None:
    result = _simulate_once(seed)
    assert not result.failure, result.describe()
    assert count_faults(result.counts) >= MIN_FAULTS
    assert result.counts.total() - count_faults(result.counts) >= MIN_OPERATIONS


def test_seeds_together_meet_each_situation() -> None:
    short = simulate(1, parse_steps(_MISSED_STEPS))
    assert not short.failure, short.describe()
    checked = sum((_simulate_once(seed).checked for seed in CI_SEEDS), short.checked)
    missed = [situation for seed in CI_SEEDS for situation in list_situations(seed) if not checked[situation]]
    assert not missed, (
        f"no seed has checked {sorted(set(missed))}: make their steps more frequent, or choose other CI_SEEDS. Checked: {checked}"
    )
