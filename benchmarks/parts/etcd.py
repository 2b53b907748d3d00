"""Compares puts and linearizable ranges of etcd's API on three of our servers and on three of etcd. Needs `go` and `wrk`.

    python -m benchmarks.parts.etcd etcd=PROGRAM [NAME=PROGRAM_OF_ANOTHER_ETCD ...]

The programs alternate in each round, each time with a new cluster, and ratios refer to the first one. Each of 64 connections has
one call in progress, for a random one of 10,000 keys. A failed call ends the benchmark. CPU counts all three servers.
The load generators are:

    grpc      a minimal gRPC client, which leaves most of the CPU to the servers
    client    etcd's Go client
    gateway   wrk with the JSON gateway; it connects to only one server
"""

import argparse
import itertools
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.framework.features.etcd.programs import GO_MODULE, run
from tests.framework.features.etcd.servers import Server, encode, find_leader, run_discovery, run_etcd

from benchmarks.support.measuring import Load, parse_report, read_processor_seconds
from benchmarks.support.medians import Result, parse_program, print_medians

CONNECTIONS = 64
GENERATORS = ("grpc", "client", "gateway")
TARGETS = ("leader", "follower", "all")
METHODS = ("Put", "Range")
KEYS = [encode(f"bench/{number:08}") for number in range(10_000)]
VALUE = "0123456789abcdef" * 4
PUTS_PER_TRANSACTION = 100
SCRIPT = """
local requests = {}
function init(args)
  for body in io.lines(args[1]) do
    requests[#requests + 1] = wrk.format("POST", nil, nil, body)
  end
end
function request()
  return requests[math.random(#requests)]
end
"""


class Case(NamedTuple):
    generator: str
    target: str
    method: str

    def format(self) -> str:
        return f"{self.generator:7} {self.target:8} {self.method:5}"


class Generators:
    """The load generators, with their files in `directory`."""

    def __init__(self, directory: Path, seconds: int) -> None:
        self._directory, self._duration = directory, f"--duration={seconds}s"
        run("go", "build", "-o", directory / "load", "./load", directory=GO_MODULE)
        (directory / "post.lua").write_text(SCRIPT)
        (directory / "Put").write_text("".join(f'{{"key":"{key}","value":"{encode(VALUE)}"}}\n' for key in KEYS))
        (directory / "Range").write_text("".join(f'{{"key":"{key}"}}\n' for key in KEYS))

    def generate(self, case: Case, targets: Sequence[Server]) -> Load:
        endpoints = ",".join(server.endpoint for server in targets)
        if case.generator == "gateway":
            url = f"http://{endpoints}/v3/kv/{case.method.lower()}"
            flags = ["-t1", f"-c{CONNECTIONS}", "--latency", "--timeout=30s", "--script=post.lua"]
            return parse_report(run("wrk", self._duration, *flags, url, "--", case.method, directory=self._directory))
        flags = [f"--clients={CONNECTIONS}", f"--keys={len(KEYS)}", f"--value={VALUE}", f"--method={case.method}"]
        flags += [f"--light={case.generator == 'grpc'}", self._duration]
        # One thread, like wrk, and rare garbage collection leave more of the CPU to the servers.
        calls, rate, p99 = run(self._directory / "load", *flags, endpoints, GOMAXPROCS="1", GOGC="800").split()
        return Load(int(calls), float(rate), float(p99))


def create_keys(server: Server) -> None:
    puts = [{"request_put": {"key": key, "value": encode(VALUE)}} for key in KEYS]
    for start in range(0, len(puts), PUTS_PER_TRANSACTION):
        server.call("kv/txn", success=puts[start : start + PUTS_PER_TRANSACTION])


def measure(case: Case, servers: list[Server], generators: Generators) -> Result:
    leader = find_leader(servers)
    follower = next(server for server in servers if server is not leader)
    before = sum(read_processor_seconds(server.process) for server in servers)
    load = generators.generate(case, {"leader": [leader], "follower": [follower], "all": servers}[case.target])
    seconds = sum(read_processor_seconds(server.process) for server in servers) - before
    if not leader.is_leader():
        raise SystemExit("the leader changed during the measurement; repeat it on a quiet machine")
    return Result(load.per_second, load.p99_ms, seconds / load.requests * 1e6)


def run_round(etcd: str | None, cases: Sequence[Case], generators: Generators) -> Iterator[tuple[Case, Result]]:
    """Measure all cases on a new cluster of the program `etcd`, or of our servers if it is None."""
    run_servers = partial(run_etcd, etcd) if etcd else run_discovery
    with tempfile.TemporaryDirectory(prefix="discovery-etcd-") as directory, run_servers(Path(directory)) as servers:
        create_keys(find_leader(servers))
        for case in cases:
            yield case, measure(case, servers, generators)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", type=parse_program, metavar="NAME=PROGRAM")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--generators", nargs="+", choices=GENERATORS, default=GENERATORS)
    parser.add_argument("--targets", nargs="+", choices=TARGETS, default=["leader", "all"], help="servers that the clients use")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=METHODS)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    combinations = itertools.starmap(Case, itertools.product(options.generators, options.targets, options.methods))
    cases = [case for case in combinations if (case.generator, case.target) != ("gateway", "all")]
    results: dict[Case, dict[str, list[Result]]] = {case: defaultdict(list) for case in cases}
    with tempfile.TemporaryDirectory(prefix="discovery-etcd-load-") as directory:
        generators = Generators(Path(directory), options.seconds)
        for number, (name, etcd) in itertools.product(range(1, options.rounds + 1), [*options.programs, ("discovery", None)]):
            for case, result in run_round(etcd, cases, generators):
                print(f"round {number} {case.format()} {name:10} {result.format()}", flush=True)
                results[case][name].append(result)
    for case in cases:
        print_medians(case.format(), results[case])


if __name__ == "__main__":
    main()
