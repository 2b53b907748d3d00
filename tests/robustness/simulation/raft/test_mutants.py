"""The simulation finds every planted bug within a limited number of seeds."""

import pytest

from tests.robustness.simulation.raft.mutants import MUTANTS, Mutant

from .cluster import SimulatedCluster, SimulationFailed

pytestmark = [pytest.mark.long, pytest.mark.exhaustive]

SEEDS = 100
STEPS = 3000


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_simulation_finds_planted_bug(mutant: Mutant) -> None:
    assert any(fails(seed, mutant) for seed in range(SEEDS))


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_simulation_passes_without_the_planted_bug(mutant: Mutant) -> None:
    """Run the same kind of cluster without the bug."""
    healthy = Mutant("none", plan_overrides=mutant.plan_overrides)
    assert not any(fails(seed, healthy) for seed in range(3))


def fails(seed: int, mutant: Mutant) -> bool:
    try:
        SimulatedCluster(seed, STEPS, mutant).run()
    except SimulationFailed:
        return True
    return False
