"""Simulation of 50 clusters, and of 500 in the long tests. `scripts/dev/simulate raft` runs more, and repeats single ones."""

import multiprocessing
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import pytest

from tests.framework.paths import ROOT
from tests.framework.plugins.tiers import split_cases
from tests.robustness.simulation.raft.__main__ import simulate
from tests.robustness.simulation.raft.mutants import MUTANTS

from .cluster import SimulatedCluster, SimulationFailed

# The seeds need up to four minutes of CPU time on a slow machine.
pytestmark = pytest.mark.timeout(900)

STEPS = 4000

REQUIRED_EVENTS = (
    "cas done",
    "clock jump",
    "cluster ids created",
    "configurations undone",
    "connections refused",
    "crash",
    "dead leaders reported",
    "delete done",
    "deposed successor",
    "elections",
    "entries kept for a follower",
    "entries read for a follower",
    "entries read to apply them",
    "false report",
    "forged",
    "full disk",
    "full windows",
    "incoming blocked",
    "isolate",
    "lease reads",
    "lost log",
    "member changes",
    "outgoing blocked",
    "pause",
    "read done",
    "replay",
    "slow disks",
    "slow networks",
    "snapshots installed",
    "snapshots taken",
    "split",
    "stall",
    "starts from a snapshot",
    "torn writes dropped",
    "transfers",
    "write unknown",
    "writes over other entries",
)
"""Events that must occur in at least one run. Otherwise the runs prove too little."""

Run = tuple[int, str, Counter[str]]


@pytest.fixture(scope="module", params=split_cases(short=[50], exhaustive=[500]))
def runs(request: pytest.FixtureRequest) -> list[Run]:
    """Return the seed, the failure report (empty on success) and the event counters of each run."""
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(min(2, os.cpu_count() or 1), mp_context=context) as pool:
        return list(pool.map(partial(simulate, STEPS), range(request.param), chunksize=10))


def test_simulated_clusters_violate_no_invariant(runs: list[Run]) -> None:
    failures = [failure for _, failure, _ in runs if failure]
    assert not failures, "\n\n".join(failures)


def test_simulated_clusters_cover_all_required_events(runs: list[Run]) -> None:
    counters: Counter[str] = Counter()
    for _, _, events in runs:
        counters.update(events)
    assert not [path for path in REQUIRED_EVENTS if not counters[path]], counters


def test_almost_every_history_is_decided(runs: list[Run]) -> None:
    """A history too tangled to judge is not evidence."""
    assert sum(events["undecided histories"] for _, _, events in runs) <= len(runs) // 50


def test_seed_repeats_the_same_run_in_any_process() -> None:
    """The result does not depend on the order of sets or on the system clock."""
    program = (
        "from tests.robustness.simulation.raft.cluster import SimulatedCluster; c = SimulatedCluster(7, 3000);"
        " c.run(); print(c.trace_hash, c.step, c.time)"
    )
    outcomes = {
        subprocess.run(
            [sys.executable, "-c", program],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1", "4711")
    }
    assert len(outcomes) == 1, outcomes


def test_failure_reports_its_seed_and_is_reproducible() -> None:
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "vote not persisted")
    reports = []
    for _ in range(2):
        with pytest.raises(SimulationFailed) as failure:
            SimulatedCluster(3, STEPS, mutant).run()
        reports.append(str(failure.value))
    assert reports[0] == reports[1]
    assert reports[0].startswith("seed 3, step ")
