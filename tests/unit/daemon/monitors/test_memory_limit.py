"""Limits of the memory: the warning of a server, and the clean end before the address space is exhausted."""

import asyncio
import os
import resource
import subprocess
from pathlib import Path

import pytest

from discovery.daemon.monitors.memory_limit import RESERVE_BYTES, MemoryLimitMonitor
from discovery.telemetry.process_memory import read_memory_limit
from tests.framework.agents import Agent
from tests.framework.waiting import until

pytestmark = pytest.mark.processes("memory")

MACHINE_BYTES = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        (None, {}, MACHINE_BYTES),
        ("0::/a/b", {"a/b/memory.max": "max"}, MACHINE_BYTES),
        ("0::/a/b", {"a/b/memory.max": "2000", "a/memory.max": "1000"}, 1000),
        ("0::/", {"memory.max": "3000"}, 3000),
        ("0::/a", {"a/memory.max": "max", "a/memory.high": "500"}, 500),
        ("0::/a/b", {"a/b/memory.max": "2000", "a/b/memory.high": "max", "a/memory.high": "1500"}, 1500),
        ("0::/a", {"a/memory.max": "2000", "a/memory.high": "3000"}, 2000),
        ("5:cpu:/x\n4:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": "4000"}, 4000),
        ("4:memory:/docker/not-mounted", {"memory/memory.limit_in_bytes": "5000"}, 5000),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, MACHINE_BYTES),
    ],
)
def test_memory_limit_is_the_lowest_of_machine_and_control_groups(
    tmp_path: Path, groups: str | None, files: dict[str, str], expected: int
) -> None:
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()} | ({"proc/self/cgroup": groups} if groups else {})
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert read_memory_limit(tmp_path) == expected


async def test_exhausted_address_space_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    reports = asyncio.Event()
    values: list[int | None] = [RESERVE_BYTES - 1, RESERVE_BYTES, None]
    MemoryLimitMonitor(asyncio.get_running_loop(), reports.set, values.pop).start()
    await asyncio.wait_for(reports.wait(), 10)
    assert not values
    assert "address space is almost exhausted" in caplog.text


def test_agent_with_exhausted_address_space_ends_cleanly(tmp_path: Path) -> None:
    agent = Agent(tmp_path, "n1", "-server", "-bootstrap").start().ready()
    try:
        assert agent.put("before", b"1")
        assert agent.process is not None
        status = Path(f"/proc/{agent.process.pid}/statm").read_text().split()
        limit = int(status[0]) * resource.getpagesize() + RESERVE_BYTES // 2
        subprocess.run(["prlimit", "--pid", str(agent.process.pid), f"--as={limit}"], check=True)
        assert agent.wait() == 1
        assert "address space is almost exhausted" in agent.log()
        agent.start().ready()
        until(lambda: agent.get("before") == b"1", "the value from before the restart")
    finally:
        agent.kill()
