"""The simulation of ranges finds every planted bug."""

import pytest

from .cluster import SimulatedCluster, SimulationFailed
from .environment import Violation
from .mutants import MUTANTS, Mutant

pytestmark = pytest.mark.timeout(900)

MAX_SEEDS = 500
"""Far more than a bug needs, because each change of the tested code changes all runs."""


def test_planted_bugs_replace_existing_code() -> None:
    for mutant in MUTANTS:
        assert [name for owner, name in mutant.replaced if not hasattr(owner, name)] == []


@pytest.mark.exhaustive
@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_simulation_of_ranges_finds_planted_bug(mutant: Mutant) -> None:
    with mutant.plant():
        assert any(find_broken_invariant(seed) in mutant.invariants for seed in range(MAX_SEEDS))


def find_broken_invariant(seed: int) -> int | None:
    try:
        SimulatedCluster(seed).run()
    except SimulationFailed as failure:
        if not isinstance(failure.__cause__, Violation):
            raise
        return failure.__cause__.number
    return None
