"""Short simulation: a few clusters, and those that failed once. `test_seeds.py` runs hundreds."""

import pytest

from .cluster import SimulatedCluster

REGRESSION_SEEDS = [(112, 3000), (1326, 4000), (14543, 4000), (101553, 4000)]
"""(seed, steps) of runs that failed once, some of them because of errors in the simulation."""


@pytest.mark.parametrize(
    ("seed", "steps"),
    [*REGRESSION_SEEDS, *(pytest.param(seed, 4000, marks=[pytest.mark.long] * (seed >= 510)) for seed in range(500, 520))],
)
def test_simulated_cluster_violates_no_invariant(seed: int, steps: int) -> None:
    SimulatedCluster(seed, steps).run()
