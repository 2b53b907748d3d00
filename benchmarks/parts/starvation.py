"""Checks that HTTP load does not starve Raft, which shares the event loop.

Three servers at `raft_multiplier = 1` with a million keys receive for a minute, all at once: writes and reads over many
connections, responses of 20 MB, listings of all keys, and snapshots. Prints the largest event loop lag. Fails if the load causes
an election.
"""

import argparse
import asyncio
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path

from tests.framework.agents import SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.waiting import until
from tests.framework.workloads.bulk_writes import connect, write_many

LARGE_KEYS, LARGE_VALUE = 40, 512 * 1024
"""Keys that make up a response of 20 MB (more in base64), and the bytes of each value."""


async def fill(address: str, keys: int) -> None:
    await write_many(address, keys)
    ask = await connect(address)
    for number in range(LARGE_KEYS):
        await ask("PUT", f"/v1/kv/big/{number}", b"x" * LARGE_VALUE)


def requests(kind: str, number: int, keys: int) -> Iterator[tuple[str, str, bytes]]:
    for attempt in count():
        row = (number * 7919 + attempt * 104729) % keys
        yield {
            "writes": ("PUT", f"/v1/kv/many/{row:07d}", b"%d" % attempt),
            "reads": ("GET", f"/v1/kv/many/{row:07d}?stale", b""),
            "responses of 20 MB": ("GET", "/v1/kv/big/?recurse", b""),
            "listings of all keys": ("GET", "/v1/kv/many/?recurse", b""),
            "listings of all names": ("GET", "/v1/kv/many/?keys", b""),
            "snapshots": ("GET", "/v1/snapshot", b""),
        }[kind]


async def _load(address: str, kind: str, connections: int, seconds: float, keys: int) -> int:
    deadline, done = time.monotonic() + seconds, 0

    async def send_requests(number: int) -> None:
        nonlocal done
        ask = await connect(address)
        for method, path, body in requests(kind, number, keys):
            if time.monotonic() >= deadline:
                return
            await ask(method, path, body)
            done += 1

    await asyncio.gather(*(send_requests(number) for number in range(connections)))
    return done


def load(job: tuple[str, str, int, float, int]) -> tuple[str, int]:
    return job[1], asyncio.run(_load(*job))


def term(server: Agent) -> int:
    return int(server.http("GET", "/v1/agent/self", timeout=60)["Stats"]["raft"]["term"])


def max_loop_lag(server: Agent) -> float:
    """Return the largest event loop lag in milliseconds, over the last 10 to 20 seconds."""
    samples = server.http("GET", "/v1/agent/metrics", timeout=60)["Samples"]
    return max((sample["Max"] for sample in samples if sample["Name"].endswith("runtime.loop_lag")), default=0.0)


def run_load(cluster: Cluster, keys: int, seconds: float) -> bool:
    leader = cluster.leader()
    started = time.monotonic()
    asyncio.run(fill(leader.address, keys))
    print(f"{keys} keys and {LARGE_KEYS * LARGE_VALUE >> 20} MB written in {time.monotonic() - started:.0f} s", flush=True)
    leader = cluster.leader()
    follower = next(server for server in cluster.servers if server is not leader)
    until(lambda: follower.get("big/0"), "the follower")
    before = [term(server) for server in cluster.servers]
    jobs = [(leader.address, kind, connections, seconds, keys) for kind, connections in (
        ("writes", 64), ("reads", 64), ("responses of 20 MB", 2), ("listings of all keys", 1), ("listings of all names", 1),
        ("snapshots", 1))]  # fmt: skip
    jobs.append((follower.address, "listings of all keys", 1, seconds, keys))
    with multiprocessing.get_context("spawn").Pool(len(jobs)) as pool:
        for (address, *_), (kind, done) in zip(jobs, pool.map(load, jobs, chunksize=1), strict=True):
            print(f"{'the leader' if address == leader.address else 'a follower'} answered {kind}: {done}", flush=True)
    after = [term(server) for server in cluster.servers]
    print(f"terms before {before}, after {after}")
    print("largest event loop lag, ms (last 10 to 20 s):", [round(max_loop_lag(server), 1) for server in cluster.servers])
    return before == after and cluster.leader() is leader


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=60.0)
    options = parser.parse_args()
    directory = tempfile.TemporaryDirectory(prefix="discovery-starvation-")
    with directory, running(Cluster(Path(directory.name), 3, flags=[SHORT_TIMEOUTS, "-log-level=info"])) as cluster:
        stable = run_load(cluster, options.keys, options.seconds)
        for server in cluster.servers:
            for line in server.log().splitlines():
                if "event loop" in line or "leadership" in line:
                    print(server.name, line)
    print("no election" if stable else "there was an election")
    return 0 if stable else 1


if __name__ == "__main__":
    sys.exit(main())
