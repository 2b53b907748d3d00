"""The seeds of CI: each of them passes, and together they meet each situation that the checks exist for."""

from collections import Counter
from functools import cache

import pytest

from .history import CI_SEEDS, MIN_FAULTS, MIN_OPERATIONS, count_faults, list_situations, simulate

pytestmark = pytest.mark.timeout(2400)  # A seed needs up to 200 s of processor time, and gets a fraction of a core.

_simulate_once = cache(simulate)


@pytest.mark.parametrize("seed", CI_SEEDS)
def test_fleet_gives_right_answers_through_faults(seed: int) -> None:
    result = _simulate_once(seed)
    assert not result.failure, result.describe()
    assert count_faults(result.counts) >= MIN_FAULTS
    assert result.counts.total() - count_faults(result.counts) >= MIN_OPERATIONS


def test_seeds_together_meet_each_situation() -> None:
    checked = sum((_simulate_once(seed).checked for seed in CI_SEEDS), Counter[str]())
    missed = [situation for seed in CI_SEEDS for situation in list_situations(seed) if not checked[situation]]
    assert not missed, (
        f"no seed has checked {sorted(set(missed))}: make their steps more frequent, or choose other CI_SEEDS. Checked: {checked}"
    )
