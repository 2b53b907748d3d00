"""Measures KV writes that reach the leader through a follower or a client agent. Needs `wrk` and `ss`.

Each program runs three servers and one client agent. The programs alternate in each round, and ratios refer to the first one:

    python -m benchmarks.parts.forwarded_writes consul=PROGRAM discovery=PROGRAM

A client agent selects its server at random, and a follower forwards its writes a second time. The benchmark measures both cases:
it restarts the client agent until each has occurred. CPU counts only the leader.
"""

import argparse
import os
import re
import shlex
import statistics
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.framework.agents import HTTP_PORT, SERVER_PORT, SHORT_TIMEOUTS, Agent, Cluster, running
from tests.framework.waiting import until

from benchmarks.support.measuring import parse_report, read_cpu_seconds

FOLLOWER, CLIENT_TO_LEADER, CLIENT_TO_FOLLOWER = ROUTES = ("follower", "client to leader", "client to follower")
CONNECTIONS = 64
MAX_RESTARTS = 40
PROBE_BYTES = 100_000
"""Size of the write that reveals the server of a client agent. It exceeds the agent's other traffic by far."""
FLAGS = ("-log-level=warn", "-hcl=disable_update_check = true")
SCRIPT = """
local n = 0
function request()
  n = n + 1
  return wrk.format("PUT", "/v1/kv/bench/0/" .. (n % 10000), nil, string.rep("0123456789abcdef", 4))
end
"""


class Result(NamedTuple):
    per_second: float
    p99_ms: float
    processor_us: float
    """CPU time of the measured servers for one request."""

    def format(self) -> str:
        return f"{self.per_second:8,.0f}/s  p99 {self.p99_ms:6.1f} ms  CPU {self.processor_us:6.1f} us"


def read_processor_seconds(process: subprocess.Popen[bytes] | None) -> float:
    assert process is not None
    return read_cpu_seconds(process.pid)


def read_sent_bytes(client: Agent, server: Agent) -> int:
    """Return the bytes that `client` has sent on its open connections to the RPC port of `server`."""
    assert client.process is not None
    sockets = subprocess.check_output(["ss", "-tinpO", "dst", f"{server.address}:{SERVER_PORT}"], text=True)
    return sum(map(int, re.findall(rf"pid={client.process.pid},.*bytes_acked:(\d+)", sockets)))


def find_route(cluster: Cluster, client: Agent) -> str:
    """Return the route of the client's writes. The kernel's counters show it in the same way for all programs."""
    leader = cluster.leader()
    before = read_sent_bytes(client, leader)
    until(lambda: client.put("probe", os.urandom(PROBE_BYTES)), "a write through the client agent")
    return CLIENT_TO_LEADER if read_sent_bytes(client, leader) - before >= PROBE_BYTES else CLIENT_TO_FOLLOWER


def measure_writes(cluster: Cluster, agent: Agent, script: Path, seconds: int) -> Result:
    leader = cluster.leader()
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--latency", f"--script={script}"]
    before = read_processor_seconds(leader.process)
    report = subprocess.check_output([*command, f"http://{agent.address}:{HTTP_PORT}"], text=True)
    leader_seconds = read_processor_seconds(leader.process) - before
    if cluster.leader() is not leader:
        raise SystemExit("the leader changed during the measurement; repeat it on a quiet machine")
    load = parse_report(report)
    return Result(load.per_second, load.p99_ms, leader_seconds / load.requests * 1e6)


def measure_client(cluster: Cluster, script: Path, seconds: int) -> Iterator[tuple[str, Result]]:
    client = cluster.clients[0]
    missing = {CLIENT_TO_LEADER, CLIENT_TO_FOLLOWER}
    for _ in range(MAX_RESTARTS):
        route = find_route(cluster, client)
        if route in missing:
            result = measure_writes(cluster, client, script, seconds)
            # Client agents change their server from time to time.
            if find_route(cluster, client) == route:
                missing.remove(route)
                yield route, result
        if not missing:
            return
        client.kill()
        # A client agent of Consul may prefer the first server that it learns of.
        server = cluster.leader() if CLIENT_TO_LEADER in missing else cluster.followers()[0]
        client.flags = (*FLAGS, f"-retry-join={server.address}")
        client.start().ready()
    raise SystemExit(f"the client agent did not use these routes in {MAX_RESTARTS} starts: {', '.join(missing)}")


def run_round(program: str, seconds: int) -> dict[str, Result]:
    """Start a new cluster, and return the result of each route."""
    with tempfile.TemporaryDirectory(prefix="discovery-forwarded-") as directory:
        script = Path(directory, "put.lua")
        script.write_text(SCRIPT)
        cluster = Cluster(Path(directory), 3, clients=1, flags=[SHORT_TIMEOUTS, *FLAGS])
        for agent in cluster.agents:
            agent.program = shlex.split(program)
        with running(cluster):
            follower = cluster.followers()[0]
            until(lambda: follower.put("ready", b"x"), "a write through the follower")
            result = measure_writes(cluster, follower, script, seconds)
            return {FOLLOWER: result, **dict(measure_client(cluster, script, seconds))}


def print_medians(label: str, results: Mapping[str, Sequence[Result]]) -> None:
    medians = {name: Result(*map(statistics.median, zip(*rounds, strict=True))) for name, rounds in results.items()}
    first = next(iter(medians.values()))
    for name, median in medians.items():
        rate, p99, processor = (value / reference for value, reference in zip(median, first, strict=True))
        print(f"median  {label:18} {name:10} {median.format()}   rate {rate:.2f}x  p99 {p99:.2f}x  CPU {processor:.2f}x")


def parse_program(text: str) -> tuple[str, str]:
    name, _, program = text.partition("=")
    if not name or not program:
        raise argparse.ArgumentTypeError(f"{text!r} does not have the form NAME=PROGRAM")
    return name, program


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", type=parse_program, metavar="NAME=PROGRAM")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=4)
    options = parser.parse_args()
    results: dict[str, dict[str, list[Result]]] = {route: defaultdict(list) for route in ROUTES}
    for number in range(1, options.rounds + 1):
        for name, program in options.programs:
            for route, result in run_round(program, options.seconds).items():
                print(f"round {number} {route:18} {name:10} {result.format()}", flush=True)
                results[route][name].append(result)
    for route in ROUTES:
        print_medians(route, results[route])


if __name__ == "__main__":
    main()
