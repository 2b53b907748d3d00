"""A server syncs its Raft log for each write, and a development agent never does. strace counts the system calls."""

import re
from pathlib import Path

import pytest

from tests.framework.agents import Agent
from tests.unit.storage.rig import needs_strace

pytestmark = pytest.mark.processes("disks")

WRITES = 30


def count_log_syncs(directory: Path, *flags: str) -> int:
    """Return how often an agent syncs its Raft log during `WRITES` sequential writes."""
    trace = directory / "trace"
    agent = Agent(directory, "traced", *flags)
    # With -D the agent remains the child of this process, so that `kill` reaches it.
    agent.prefix = [needs_strace(), "-D", "-f", "-y", "-o", str(trace), "-e", "trace=fsync,fdatasync"]
    try:
        agent.start().ready()
        start = trace.stat().st_size
        for _ in range(WRITES):
            assert agent.put("key", b"value")
        return len(re.findall(rb"sync\(\d+<[^>]*raft\.db-wal>", trace.read_bytes()[start:]))
    finally:
        agent.kill()


def test_server_syncs_each_write(tmp_path: Path) -> None:
    assert count_log_syncs(tmp_path, "-server", "-bootstrap") >= WRITES


def test_dev_agent_does_not_wait_for_the_disk(tmp_path: Path) -> None:
    assert count_log_syncs(tmp_path, "-dev") == 0
