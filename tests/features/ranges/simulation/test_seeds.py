"""Simulation of ranges with the first seeds. `python -m tests.features.ranges.simulation` runs more, and repeats single ones."""

import os
import subprocess
import sys
from collections import Counter

import pytest

from tests.framework.paths import ROOT
from tests.framework.plugins.tiers import split_cases

from .__main__ import simulate

# 200 seeds need 20 seconds of CPU time, of which a busy machine gives little.
pytestmark = pytest.mark.timeout(900)

SECONDS = 5
REQUIRED_EVENTS = (
    "cancel", "create", "delete", "merge", "split",
    "election", "late requests", "long outage", "phase aborted", "reload", "repeated steps",
    "tombstones reaped", "writes throttled", "writes with unknown outcome",
    "KVS.Apply done", "KVS.Get done", "KVS.List done", "KVS.ListKeys done", "Txn.Apply done", "locks acquired",
    "locks released by Abort", "locks released by EndSession", "locks released by Own",
)  # fmt: skip


@pytest.mark.parametrize("seeds", split_cases(short=[50], exhaustive=[200]))
def test_simulated_ranges_keep_their_invariants(seeds: int) -> None:
    events: Counter[str] = Counter()
    for seed in range(seeds):
        failure, counters = simulate(seed, SECONDS)
        assert not failure, f"{failure}\nRepeat it with: python -m {__package__} --seed {seed} --seconds {SECONDS}"
        events.update(counters)
    assert [name for name in REQUIRED_EVENTS if not events[name]] == []


def test_seed_repeats_its_run_in_another_process() -> None:
    def count_events(hash_seed: str) -> str:
        command = [sys.executable, "-m", __package__, "--seeds", "2"]
        environment = os.environ | {"PYTHONHASHSEED": hash_seed}
        output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
        return output.splitlines()[-1]

    assert count_events("1") == count_events("2")
