"""Measures ranges beside a control without them, through a client agent. `reads` and `unranged` need `wrk`.

CPU time is given for each kind of process, in percent of one core or per request. The agents have the default timeouts,
and each server has one range process.
"""

import argparse
import math
import os
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.ranges import ZONES, RangeCluster, list_range_processes, run_ranges
from tests.framework.waiting import until

from benchmarks.support.measuring import Load, parse_report, read_cpu_seconds, read_proc_figure, read_processor_seconds
from benchmarks.support.offered_load import encode_put, offer_writes

MIB = 1 << 20
KEYS = 10_000
CONNECTIONS = 512
FLAGS = ("-log-level=warn", "-hcl=disable_update_check = true")
SETTINGS = ("-hcl=performance { raft_multiplier = 5 }", "-hcl=limits { http_max_conns_per_client = 2000 }")
QUIET_SECONDS = 8.0
"""Time without a change of the ranges after which a measurement starts. The controller then works at its normal pace."""
SETTLE_SECONDS = 600.0
SCRIPT = """
local n = 0
function request()
  n = n + 1
  return wrk.format("%s", "/v1/kv/%s" .. (n %% %d), nil, %s)
end
"""


class Usage(NamedTuple):
    """CPU time in seconds during a load. `main` and `ranges` have that of each server's two kinds of processes."""

    load: Load
    main: list[float]
    ranges: list[float]
    client: float

    @property
    def busiest(self) -> float:
        return max(map(sum, zip(self.main, self.ranges, strict=True)))

    def format(self) -> str:
        main, ranges, client = (each / self.load.requests * 1e6 for each in (sum(self.main), sum(self.ranges), self.client))
        return (
            f"{self.load.per_second:7,.0f}/s  p99 {self.load.p99_ms:6.1f} ms  "
            f"CPU per request: main processes {main:5.1f} us, range processes {ranges:5.1f} us, client agent {client:5.1f} us"
        )


def measure(cluster: RangeCluster, label: str, run_load: Callable[[], Load]) -> Usage:
    """Run a load, and print and return what it costs."""
    children = [list_range_processes(server) for server in cluster.servers]

    def read() -> list[float]:
        ranges = [sum(read_cpu_seconds(child.pid) for child in each) for each in children]
        return [*ranges, *(read_processor_seconds(agent.process) for agent in cluster.agents)]

    before, load = read(), run_load()
    used, size = [end - start for start, end in zip(before, read(), strict=True)], len(children)
    usage = Usage(load, main=used[size:-1], ranges=used[:size], client=used[-1])
    print(f"{label:24}{usage.format()}", flush=True)
    return usage


@contextmanager
def start_cluster(size: int = 3, *, settings: str = "", program: str = "", has_zones: bool = False) -> Iterator[RangeCluster]:
    """Start servers and one client agent. `settings` is HCL for the block `ranges`. Another `program` need not know it."""
    with tempfile.TemporaryDirectory(prefix="discovery-ranges-") as directory:
        cluster = RangeCluster(Path(directory), size, clients=1, flags=(*FLAGS, *SETTINGS), settings=settings)
        for server in () if has_zones else cluster.servers:
            # The only server of one of three zones would get a replica of every range.
            server.flags = tuple(flag for flag in server.flags if not flag.startswith("-node-meta"))
        for agent in cluster.agents if program else ():
            agent.program = shlex.split(program)
            agent.flags = tuple(flag for flag in agent.flags if not flag.startswith("-hcl=ranges"))
        try:
            with run_ranges(cluster):
                until(lambda: cluster.clients[0].put("ready", b"x"), "a write through the client agent")
                yield cluster
        except Exception:
            for agent in cluster.agents:
                print(f"Log of {agent.name}:\n{agent.log()[-2000:]}", file=sys.stderr)
            raise


def list_ranges(cluster: RangeCluster) -> list[Any]:
    return list(until(cluster.list_ranges, "the list of ranges")["Ranges"])


def read_placement(cluster: RangeCluster) -> list[tuple[str, str, list[str]]]:
    """Return the state, the leader and the servers of each range."""
    return [(row["State"], row["Leader"], [each["Server"] for each in row["Replicas"]]) for row in list_ranges(cluster)]


def wait_until_settled(cluster: RangeCluster) -> float:
    """Wait until all ranges are healthy and stay where they are. Return the seconds until the last change."""
    started = changed_at = time.monotonic()
    placement = read_placement(cluster)
    while time.monotonic() - changed_at < QUIET_SECONDS:
        time.sleep(0.5)
        previous, placement = placement, read_placement(cluster)
        if placement != previous or any(state != "healthy" for state, _, _ in placement):
            changed_at = time.monotonic()
        if changed_at - started > SETTLE_SECONDS:
            raise SystemExit(f"the ranges still change after {SETTLE_SECONDS:.0f} s: {placement}")
    return changed_at - started


def create_ranges(cluster: RangeCluster, prefixes: Sequence[str]) -> None:
    for prefix in prefixes:
        cluster.create(prefix)
    wait_until_settled(cluster)


def write(cluster: RangeCluster, prefixes: Sequence[str], size: int, rate: float, seconds: float, keys: int = KEYS) -> Load:
    """Write values of `size` bytes through the client agent, to each prefix in turn. `rate` is that of all together."""
    value = os.urandom(size)

    def encode(number: int) -> bytes:
        return encode_put(f"{prefixes[number % len(prefixes)]}{number % keys}", value)

    return offer_writes((cluster.clients[0].address, HTTP_PORT), encode, int(rate * seconds), rate, CONNECTIONS)


def run_wrk(agent: Agent, method: str, prefix: str, seconds: int) -> Load:
    """Send requests for the keys that `write` has created, 64 at a time."""
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        script.write(SCRIPT % (method, prefix, KEYS, 'string.rep("x", 64)' if method == "PUT" else "nil"))
        script.flush()
        command = ["wrk", "-t1", "-c64", f"-d{seconds}s", "--latency", f"--script={script.name}"]
        return parse_report(subprocess.check_output([*command, f"http://{agent.address}:{HTTP_PORT}"], text=True))


def read_memory(cluster: RangeCluster) -> list[float]:
    """Return the real memory of each server's main process in MiB."""
    return [read_proc_figure(server.process.pid, "status", "VmRSS") / 1024 for server in cluster.servers if server.process]


def run_flood(options: argparse.Namespace) -> None:
    """Measure the servers' main processes during a flood of new keys with values of 1 KiB."""
    seconds = []
    for label, prefixes in (("main group", []), ("range", ["flood/"])):
        with start_cluster() as cluster:
            create_ranges(cluster, prefixes)
            before = read_memory(cluster)
            flood = partial(write, cluster, ["flood/"], 1024, options.rate, options.seconds, keys=sys.maxsize)
            seconds.append(sum(measure(cluster, label, flood).main))
            growth = max(end - start for start, end in zip(before, read_memory(cluster), strict=True))
            print(f"{label:24}largest growth of a main process: {growth:.1f} MiB")
    print(f"CPU of the main processes: {seconds[1] / seconds[0]:.2f}x (goal: at most 0.2x, and growth below 20 MiB)")


def run_latency(options: argparse.Namespace) -> None:
    """Measure the latency of writes to four ranges at once. It needs a quiet machine."""
    ranged, plain = ([f"{name}{number}/" for number in range(4)] for name in ("ranged", "plain"))
    with start_cluster() as cluster:
        create_ranges(cluster, ranged)
        write(cluster, ranged + plain, 64, 400, 1)
        p99: dict[str, list[float]] = {"main group": [], "four ranges": []}
        for _ in range(options.rounds):
            for label, prefixes in zip(p99, (plain, ranged), strict=True):
                usage = measure(cluster, label, partial(write, cluster, prefixes, 64, options.rate, options.seconds))
                p99[label].append(usage.load.p99_ms)
    for label, values in p99.items():
        print(f"p99 in {label}: best {min(values):.1f} ms, median {statistics.median(values):.1f} ms (goal: best below 50 ms)")


def run_reads(options: argparse.Namespace) -> None:
    """Compare the servers' CPU time for reads through the client agent with that for reads at the main leader."""
    with start_cluster() as cluster:
        create_ranges(cluster, ["ranged/"])
        for prefix in ("plain/", "ranged/"):
            write(cluster, [prefix], 64, KEYS, 1)
        routes = {
            "direct": (cluster.leader(), "plain/"),
            "client to main group": (cluster.clients[0], "plain/"),
            "client to range": (cluster.clients[0], "ranged/"),
        }
        costs: dict[str, list[float]] = {label: [] for label in routes}
        for _ in range(options.rounds):
            for label, (agent, prefix) in routes.items():
                usage = measure(cluster, label, partial(run_wrk, agent, "GET", prefix, options.seconds))
                costs[label].append(usage.busiest / usage.load.requests)
    for label, values in costs.items():
        cost, direct = statistics.median(values), statistics.median(costs["direct"])
        print(f"CPU of the busiest server, {label}: {cost * 1e6:.1f} us, {cost / direct:.2f}x (goal: at most 2x)")


def list_tenants(count: int) -> list[str]:
    return [f"tenants/{number:04}/" for number in range(count)]


def split_tenants(cluster: RangeCluster, tenants: Sequence[str]) -> None:
    """Give each tenant a range."""
    cluster.create("tenants/", Depth=1)
    for tenant in tenants[1:]:
        split = partial(cluster.servers[0].exchange, "PUT", f"/v1/operator/range/split/{tenant}")
        until(split, f"the split at {tenant}", SETTLE_SECONDS)
    until(lambda: len(list_ranges(cluster)) == len(tenants), "all splits", SETTLE_SECONDS)
    wait_until_settled(cluster)


def count_roles(cluster: RangeCluster) -> dict[str, Counter[str]]:
    """Return the number of replicas and of leaders on each server."""
    placement = read_placement(cluster)
    replicas = Counter(server for _, _, servers in placement for server in servers)
    return {"replicas": replicas, "leaders": Counter(leader for _, leader, _ in placement)}


def print_balance(cluster: RangeCluster) -> None:
    zones = [cluster.servers[start :: len(ZONES)] for start in range(len(ZONES))]
    for role, counter in count_roles(cluster).items():
        counts = [[counter[server.name] for server in zone] for zone in zones]
        print(f"{role} by zone: {counts}, largest difference in a zone: {max(max(each) - min(each) for each in counts)}")


def find_largest_share(cluster: RangeCluster) -> float:
    rows, sizes = list_ranges(cluster), Counter[str]()
    for row in rows:
        sizes.update({each["Server"]: row["Size"] for each in row["Replicas"]})
    return float(max(sizes.values()) / sum(row["Size"] for row in rows))


def run_scaling(options: argparse.Namespace) -> None:
    """Measure the share of the data and the CPU time of the busiest server, for several numbers of servers."""
    tenants, first = list_tenants(options.ranges), 0.0
    for size in options.servers:
        with start_cluster(size) as cluster:
            load = partial(write, cluster, tenants, 64, options.rate, options.seconds)
            control = measure(cluster, f"{size} servers, main group", load).busiest
            split_tenants(cluster, tenants)
            busiest = measure(cluster, f"{size} servers, ranges", load).busiest
            first = first or busiest
            for role, counter in count_roles(cluster).items():
                print(f"{role} on each server: {[counter[server.name] for server in cluster.servers]}")
            print(
                f"{size} servers: largest share of the data {find_largest_share(cluster):.2f}, busiest server"
                f" {busiest / options.seconds:.1%} of a core, {busiest / first:.2f}x (control {control / options.seconds:.1%})",
                flush=True,
            )


def run_join(options: argparse.Namespace) -> None:
    """Add a sixth server to five, and show whether the ranges spread and then stay where they are."""
    with start_cluster(5, has_zones=True) as cluster:
        tenants = list_tenants(options.ranges)
        split_tenants(cluster, tenants)
        write(cluster, tenants, 64, 1000, 2)
        print_balance(cluster)
        # The third server is alone in its zone so far.
        third = cluster.servers[2]
        cluster.servers.append(Agent(third.data_dir.parent, "s6", *third.flags).start().ready())
        until(lambda: count_roles(cluster)["replicas"]["s6"], "a replica on the new server", SETTLE_SECONDS)
        print(f"last move: {wait_until_settled(cluster):.0f} s after the first")
        print_balance(cluster)
        placements = [read_placement(cluster)]
        for _ in range(options.seconds):
            time.sleep(1)
            if (placement := read_placement(cluster)) != placements[-1]:
                placements.append(placement)
        print(f"changes in the next {options.seconds} s: {len(placements) - 1} (goal: none)")


def run_splits(options: argparse.Namespace) -> None:
    """Write large values under a prefix with depth 1, delete nine tenths, and show the splits and merges. Sizes are MiB."""
    value, tenants = os.urandom(MIB // 4), list_tenants(options.mebibytes)
    keys = [f"{tenant}{number}" for number in range(4) for tenant in tenants]
    with start_cluster(settings='merge_after = "5s"') as cluster:
        cluster.create("tenants/", Depth=1, SplitSize=options.split * MIB)
        client, started = cluster.clients[0], time.monotonic()
        offer_writes((client.address, HTTP_PORT), lambda number: encode_put(keys[number], value), len(keys), math.inf, 4)
        print(f"wrote {options.mebibytes} MiB in {time.monotonic() - started:.0f} s", flush=True)
        seconds, sizes = wait_until_settled(cluster), [row["Size"] / MIB for row in list_ranges(cluster)]
        print(f"{seconds:.0f} s later: {len(sizes)} ranges, at most {max(sizes):.1f} MiB (goal: {options.split} MiB after 60 s)")
        for tenant in set(tenants) - set(tenants[::10]):
            client.http("DELETE", f"/v1/kv/{tenant}?recurse")
        until(lambda: len(list_ranges(cluster)) < len(sizes), "the first merge", SETTLE_SECONDS)
        wait_until_settled(cluster)
        print(f"after the deletion: {len(list_ranges(cluster))} ranges (goal: at most {len(sizes) // 2})")
        if any(client.get(f"{tenant}{number}") != value for tenant in tenants[::10] for number in range(4)):
            raise SystemExit("a remaining key has lost its value")


def run_unranged(options: argparse.Namespace) -> None:
    """Compare the CPU time without a ranged prefix with that of another program, such as an older release."""
    costs: dict[str, dict[str, list[float]]] = {}
    for _ in range(options.rounds):
        for name, program in (("other", options.other), ("own", "")):
            with start_cluster(program=program) as cluster:
                write(cluster, ["plain/"], 64, KEYS, 1)
                for method in ("GET", "PUT"):
                    for route, agent in (("leader", cluster.leader()), ("client", cluster.clients[0])):
                        label = f"{method} at {route}"
                        usage = measure(cluster, f"{name}, {label}", partial(run_wrk, agent, method, "plain/", options.seconds))
                        cost = (usage.busiest if route == "leader" else usage.client) / usage.load.requests
                        costs.setdefault(label, {}).setdefault(name, []).append(cost * 1e6)
    for label, series in costs.items():
        other, own = map(statistics.median, series.values())
        print(f"CPU of that agent, {label}: {own:.1f} us, other application {other:.1f} us, {own / other:.2f}x")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    def add(run: Callable[[argparse.Namespace], None], **defaults: int) -> argparse.ArgumentParser:
        command = commands.add_parser(run.__name__.removeprefix("run_"), help=run.__doc__)
        command.set_defaults(run=run)
        for name, default in defaults.items():
            command.add_argument(f"--{name}", type=int, default=default, help="Default: %(default)s.")
        return command

    add(run_flood, rate=4000, seconds=15)
    add(run_latency, rate=4000, seconds=10, rounds=5)
    add(run_reads, seconds=3, rounds=3)
    add(run_scaling, ranges=14, rate=140, seconds=10).add_argument("--servers", type=int, nargs="+", default=[3, 5, 7])
    add(run_join, ranges=14, seconds=600)
    add(run_splits, mebibytes=1024, split=64)
    add(run_unranged, seconds=2, rounds=3).add_argument("other", help="Program to compare with.")
    options = parser.parse_args()
    options.run(options)


if __name__ == "__main__":
    main()
