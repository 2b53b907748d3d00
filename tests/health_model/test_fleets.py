"""Generated histories of whole fleets. `scripts/simulate` runs more seeds, and reduces failures."""

import pytest

from .history import MIN_FAULTS, MIN_OPERATIONS, count_faults, simulate


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 60))])
def test_fleet_keeps_its_promises_through_faults(seed: int) -> None:
    result = simulate(seed)
    assert not result.failure, result.describe()
    assert count_faults(result.counts) >= MIN_FAULTS
    assert result.counts.total() - count_faults(result.counts) >= MIN_OPERATIONS
