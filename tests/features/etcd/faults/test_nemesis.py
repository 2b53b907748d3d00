"""Transactions, watches and leases under the faults of `tests/robustness/nemesis/test_nemesis.py`.

`ETCD_FAULT_ROUNDS=N` selects the long run: N rounds on five servers, with failures of zones, and the planted bugs.
"""

import os
import sys
from pathlib import Path

import pytest

from tests.framework.faults import nemesis
from tests.framework.features.etcd.helpers import etcd_flag
from tests.framework.waiting import until

from .load import EtcdLoad

ROUNDS = int(os.environ.get("ETCD_FAULT_ROUNDS", "0"))
FREQUENT_SNAPSHOTS = '-hcl=raft_snapshot_threshold = 10 raft_snapshot_interval = "1s" raft_trailing_logs = 5'

pytestmark = [nemesis.needs_namespaces, pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")]


@pytest.mark.parametrize("seed", range(max(1, ROUNDS)))
def test_transactions_watches_and_leases_stay_correct_under_faults(tmp_path: Path, seed: int) -> None:
    flags = [etcd_flag()] if seed % 2 else [etcd_flag(), FREQUENT_SNAPSHOTS]
    with nemesis.running_on_network(tmp_path, 5 if ROUNDS else 3, *flags) as cluster, EtcdLoad(cluster.servers, seed) as load:
        nemesis.kill_servers(cluster, load)
        nemesis.pause_servers(cluster, load)
        nemesis.partition_servers(cluster, load)
        if ROUNDS:
            nemesis.kill_zones(cluster, load)
        until(load.has_run_both_branches, "conditions that hold and conditions that fail")
    unanswered = sum(not each.known for each in load.history)
    print(f"{len(load.history)} requests, {load.succeeded()} confirmed writes, {unanswered} without a response")


@pytest.mark.skipif(not ROUNDS, reason="part of the long run, set ETCD_FAULT_ROUNDS")
@pytest.mark.parametrize(
    ("mutant", "finding"), [("reads_without_barrier", "not linearizable"), ("watches_without_deletions", "wrong events")]
)
def test_planted_bug_is_found(tmp_path: Path, mutant: str, finding: str) -> None:
    with nemesis.running_on_network(tmp_path, 3, etcd_flag()) as cluster:
        cluster.stop()
        for server in cluster.servers:
            server.program = [sys.executable, "-m", "tests.features.etcd.faults.mutant_agent", mutant]
        cluster.start()
        with pytest.raises(AssertionError, match=finding), EtcdLoad(cluster.servers, seed=0) as load:
            nemesis.partition_servers(cluster, load)
