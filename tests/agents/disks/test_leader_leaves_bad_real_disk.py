"""Leadership of the main group and of a range leaves a real disk that is nearly full or slow."""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.framework.features.ranges import RangeCluster, gather_leaders, list_range_processes, run_ranges
from tests.framework.waiting import until
from tests.unit.storage.rig import needs_strace, small_disk

pytestmark = [pytest.mark.long, pytest.mark.processes("disks")]

DELAY_SECONDS = 0.5


def measure_writes(agent: Agent) -> float:
    """Write to both groups, and return the longer time in seconds. Raises `HTTPError`."""
    times = []
    for key in ("key", "r/key"):
        started = time.monotonic()
        assert agent.put(key, b"1")
        times.append(time.monotonic() - started)
    return max(times)


@contextlib.contextmanager
def delay_fsyncs(server: Agent) -> Iterator[None]:
    assert server.process is not None
    targets = [f"--attach={pid}" for pid in (server.process.pid, *(each.pid for each in list_range_processes(server)))]
    calls = ["--trace=fsync,fdatasync", f"--inject=fsync,fdatasync:delay_enter={DELAY_SECONDS}s"]
    with subprocess.Popen([needs_strace(), "-qfo", os.devnull, *calls, *targets]) as strace:
        try:
            yield
        finally:
            strace.terminate()


def test_writes_continue_if_only_the_leader_is_missing_space(tmp_path: Path) -> None:
    cluster = RangeCluster(tmp_path, clients=1)
    with contextlib.ExitStack() as stack:
        for server in cluster.servers:
            server.data_dir = stack.enter_context(small_disk(tmp_path / f"disk-{server.name}", "64m")) / "data"
        bad = gather_leaders(stack.enter_context(run_ranges(cluster, "r/")))
        (bad.data_dir.parent / "ballast").write_bytes(bytes(shutil.disk_usage(bad.data_dir).free - (2 << 20)))
        until(lambda: bad.log().count("disk space is low") == 2, "both groups to notice the disk")
        until(lambda: measure_writes(cluster.clients[0]), "writes to both groups")
        until(lambda: bad not in (cluster.leader(), cluster.find_range_leader("r/")), "other leaders")
        assert "no space left for the Raft log" not in bad.log()


def test_writes_become_fast_again_if_only_the_leader_is_slow(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path, clients=1), "r/") as cluster:
        bad, client = gather_leaders(cluster), cluster.clients[0]
        with delay_fsyncs(bad):
            until(lambda: measure_writes(client) >= DELAY_SECONDS, "slow writes")
            until(lambda: measure_writes(client) < DELAY_SECONDS, "fast writes", 90)
            assert bad.log().count("transferring leadership, the disk is much slower") == 2
