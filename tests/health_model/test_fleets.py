"""Generated histories of whole fleets. `scripts/simulate` runs more seeds, and reduces failures."""

import pytest

from .history import MIN_FAULTS, MIN_OPERATIONS, count_faults, simulate
from .planted import BUGS, plant


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 60))])
def test_fleet_keeps_its_promises_through_faults(seed: int) -> None:
    result = simulate(seed)
    assert not result.failure, result.describe()
    assert count_faults(result.counts) >= MIN_FAULTS
    assert result.counts.total() - count_faults(result.counts) >= MIN_OPERATIONS


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("bug", BUGS)
def test_generated_histories_find_the_planted_bug(bug: str) -> None:
    with plant(bug):
        failed = next((result for result in map(simulate, range(100)) if result.failure), None)
    assert failed, "100 seeds do not find it"
    without_bug = simulate(failed.seed, failed.steps)
    assert not without_bug.failure, without_bug.describe()
