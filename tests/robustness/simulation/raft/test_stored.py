"""Simulated clusters on the real log store: SQLite files, reopened after every crash with an interrupted last write."""

from collections.abc import Sequence

import pytest

from discovery.raft.messages import Entry, HardState
from discovery.storage.log import LogStore
from tests.framework.plugins.tiers import split_cases
from tests.robustness.simulation.raft.__main__ import simulate_stored

STEPS = 2500


@pytest.mark.parametrize("seed", split_cases(short=range(3), long=range(3, 20), exhaustive=range(20, 300)))
def test_simulated_cluster_on_real_log_files(seed: int) -> None:
    _, failure, events = simulate_stored(STEPS, seed)
    assert not failure, failure
    assert events["elections"]


def test_simulation_detects_a_log_store_without_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    append = LogStore.append

    def append_without_vote(self: LogStore, entries: Sequence[Entry], hard_state: HardState | None) -> None:
        append(self, entries, HardState(hard_state.term, "") if hard_state else None)

    monkeypatch.setattr(LogStore, "append", append_without_vote)
    assert any("holds (HardState(" in simulate_stored(STEPS, seed)[1] for seed in range(12))
