"""Measures three servers with a million small keys and 100,000 service instances.

Prints their write rate relative to empty servers, the memory of each entry, and the time to start from a snapshot. Needs wrk.
"""

import argparse
import asyncio
import os
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Coroutine
from pathlib import Path

from tests.framework.agents import HTTP_PORT, SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.waiting import until
from tests.framework.workloads.bulk_writes import register_many, write_many

PUT = """
local n = 0
request = function()
  n = n + 1
  return wrk.format("PUT", "/v1/kv/bench/" .. (n % 1000), nil, "value " .. n)
end
"""


def writes_per_second(leader: Agent, seconds: int, script: Path) -> float:
    command = ["wrk", "-t1", "-c64", f"-d{seconds}s", "-s", str(script), f"http://{leader.address}:{HTTP_PORT}"]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(output)
    found = re.search(r"Requests/sec:\s+([\d.]+)", output)
    assert found is not None, output
    return float(found[1])


def memory(server: Agent) -> int:
    """Return the resident memory in bytes."""
    assert server.process is not None
    pages = Path(f"/proc/{server.process.pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def fill(server: Agent, what: str, count: int, work: Coroutine[None, None, None]) -> None:
    before, started = memory(server), time.monotonic()
    asyncio.run(work)
    duration = time.monotonic() - started
    print(f"{count} {what} in {duration:.0f} s: {(memory(server) - before) / count:.0f} bytes of memory each", flush=True)


def snapshot_covers(server: Agent, index: int) -> bool:
    return int(server.http("GET", "/v1/agent/self", timeout=60)["Stats"]["raft"]["last_snapshot_index"]) >= index


def restart(server: Agent) -> tuple[float, float]:
    """Return the seconds from the restart until the server answers from its snapshot, and until it knows a leader."""
    server.kill()
    started = time.monotonic()
    server.start()
    until(lambda: server.get("many/0000001", "&stale"), "the restarted server to answer", 120)
    until_answer = time.monotonic() - started
    until(server.leader, "the restarted server to see the leader", 120)
    return until_answer, time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--instances", type=int, default=100_000)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="discovery-scale-") as directory:
        script = Path(directory) / "put.lua"
        script.write_text(PUT)

        def rate(leader: Agent) -> float:
            rates = [writes_per_second(leader, options.seconds, script) for _ in range(options.rounds)]
            return statistics.median(rates)

        with running(Cluster(Path(directory), 3, flags=[SHORT_TIMEOUTS, "-log-level=info"])) as cluster:
            leader, follower = cluster.leader(), cluster.followers()[0]
            empty = rate(leader)
            fill(leader, "keys", options.keys, write_many(leader.address, options.keys))
            fill(leader, "instances with a check", options.instances, register_many(leader.address, options.instances))
            leader = cluster.leader()
            full = rate(leader)
            print(f"write rate at 64 connections, relative to empty servers: {full / empty:.2f}", flush=True)
            applied = int(follower.http("GET", "/v1/agent/self")["Stats"]["raft"]["applied_index"])
            until(lambda: snapshot_covers(follower, applied // 2), "a snapshot of most of the data", 300)
            until_answer, until_leader = restart(follower)
            print(f"a restarted server answers after {until_answer:.1f} s and knows its leader after {until_leader:.1f} s")


if __name__ == "__main__":
    main()
