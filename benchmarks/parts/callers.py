"""Measures what the record of callers costs three real servers, and how long an answer takes.

Simulated client agents join the gossip pool and connect to the servers. Each uses a random choice of the services all the time,
and so reports once a minute. The same fleet runs first with the feature off, where each agent asks for the leader instead.
Needs three open files for each agent.
"""

import argparse
import asyncio
import random
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Coroutine
from contextlib import ExitStack
from pathlib import Path

import uvloop

from benchmarks.compare.servers import Servers, read_mebibytes, sum_cpu_seconds, time_until
from benchmarks.compare.simulated_gossip import NAME_PREFIX, SimulatedPool
from benchmarks.compare.simulated_rpc import RpcConnection
from benchmarks.compare.writers import start_loop
from discovery.features.callers import record as r
from discovery.model.server_members import CAPABILITIES_TAG

REPORT_SECONDS = 60
FIRST_REPORT_SECONDS = 15
REPETITIONS = 5
QUESTIONS = {"one service": "service=service-7", "one node": f"node={NAME_PREFIX}7", "unused": "unused", "all callers": ""}


class Fleet:
    """Simulated agents. The secret in the reports of each is its number."""

    def __init__(self, servers: Servers, args: argparse.Namespace, *, is_enabled: bool) -> None:
        self._servers, self._is_enabled, self._start = servers, is_enabled, int(time.time())
        rng = random.Random(1)
        self.uses = [rng.sample(range(args.services), args.uses) for _ in range(args.agents)]
        self._connections: dict[int, RpcConnection] = {}

    async def report(self, seconds: float) -> None:
        """Let each agent report once, spread evenly over `seconds`. Raises `OSError` if a report fails."""
        await asyncio.gather(*(self._report(number, seconds * number / len(self.uses)) for number in range(len(self.uses))))

    async def _report(self, number: int, delay: float) -> None:
        await asyncio.sleep(delay)
        if number not in self._connections:
            self._connections[number] = await RpcConnection.open(self._servers.all[number % 3], number)
        if not self._is_enabled:
            await self._connections[number].call("Status.Leader")
            return
        node, start, now = f"{NAME_PREFIX}{number}", self._start, int(time.time())
        entries = tuple(r.Entry(f"service-{each}", "dns", count=now - start, first=start, last=now) for each in self.uses[number])
        record = r.mark_known(r.Record(node, now, entries, (r.Period(start, now),), start), {each.service for each in entries})
        await self._connections[number].call("Callers.Report", Node=node, Secret=str(number), Record=r.encode(record))

    async def close(self) -> None:
        for connection in self._connections.values():
            connection.transport.abort()


def measure_answers(servers: Servers, fleet: Fleet) -> None:
    server = servers.all[0]
    expected = {f"{NAME_PREFIX}{number}" for number, uses in enumerate(fleet.uses) if 7 in uses}
    assert {each["Node"] for each in server.http("GET", "/v1/callers?service=service-7", timeout=60)["Callers"]} == expected
    for name, query in QUESTIONS.items():
        times, before = [], sum_cpu_seconds([server])
        for _ in range(REPETITIONS):
            started = time.perf_counter()
            status, _, body = server.exchange("GET", f"/v1/callers?{query}", timeout=60)
            times.append((time.perf_counter() - started) * 1e3)
            assert status == 200, body
        cpu_ms = (sum_cpu_seconds([server]) - before) / REPETITIONS * 1e3
        print(
            f"answer, {name}: median {statistics.median(times):.0f} ms, slowest {max(times):.0f} ms, {cpu_ms:.0f} ms of CPU"
            f" time, {body.count(b'NodeDatacenter')} callers, {body.count(b'Reason')} agents lacking"
        )
    print(f"after the answers: {read_mebibytes(server, 'VmRSS'):.1f} MiB, peak {read_mebibytes(server, 'VmHWM'):.1f} MiB")
    print(f"files of one server: {sum(each.stat().st_size for each in server.data_dir.glob('callers.db*')) / 2**20:.1f} MiB")


def measure(directory: Path, args: argparse.Namespace, *, is_enabled: bool) -> None:
    loop, label = start_loop(uvloop.new_event_loop), "on" if is_enabled else "off"

    def run[T](work: Coroutine[object, None, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    settings = f"callers {{ enabled = {str(is_enabled).lower()} }}"
    with (
        Servers("discovery", [sys.executable, "-m", "discovery"], directory, settings=settings) as servers,
        ExitStack() as cleanup,
    ):
        servers.start()
        leader, fleet = servers.find_leader(), Fleet(servers, args, is_enabled=is_enabled)
        instances = [
            {"Node": "host", "Address": "192.0.2.1", "Service": {"Service": f"service-{n}"}} for n in range(args.services)
        ]
        leader.http("PUT", "/v1/catalog/register/bulk", instances, timeout=60)
        pool = SimulatedPool(lambda number: {CAPABILITIES_TAG: "callers", r.TAG: r.digest(str(number))})
        cleanup.callback(lambda: run(pool.close()))
        cleanup.callback(lambda: run(fleet.close()))
        while pool.size < args.agents:
            # A server rejects a pool that is more than four times as large as its own.
            run(pool.grow(min(args.agents, max(1000, 3 * pool.size))))
            pool.real_agents = list(servers.all)
            for server in servers.all:
                run(pool.push_pull(server))
        time_until(lambda: len(leader.http("GET", "/v1/catalog/nodes?stale")) > args.agents + 3, 60, 1)
        run(fleet.report(FIRST_REPORT_SECONDS))
        before, started = sum_cpu_seconds(servers.all), time.monotonic()
        run(fleet.report(REPORT_SECONDS))
        percent = (sum_cpu_seconds(servers.all) - before) / (time.monotonic() - started) / 3 * 100
        mebibytes = statistics.mean(read_mebibytes(server, "VmRSS") for server in servers.all)
        print(f"feature {label}, each server: {percent:.2f} % of a core, {mebibytes:.1f} MiB", flush=True)
        if is_enabled:
            measure_answers(servers, fleet)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("off", "on"))
    parser.add_argument("--agents", type=int, default=1000)
    parser.add_argument("--services", type=int, default=500)
    parser.add_argument("--uses", type=int, default=20, help="Number of services that each agent uses.")
    args = parser.parse_args()
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    for state in [args.only] if args.only else ("off", "on"):
        with tempfile.TemporaryDirectory(prefix="discovery-callers-") as directory:
            measure(Path(directory), args, is_enabled=state == "on")


if __name__ == "__main__":
    main()
