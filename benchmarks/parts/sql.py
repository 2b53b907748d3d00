"""Measures the SQL port with real agents, and compares its tables with the HTTP API.

catalog: first statement, filter, grouping, reads at the server, and delay of a change, through a client agent.
history: grouping of the rows of `check_history` by hour. policies: all tables for tokens with random policies.
"""

import argparse
import asyncio
import random
import re
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg
from tests.framework.agents import Agent, run_agent
from tests.framework.features.sql import comparison
from tests.framework.features.sql.agents import SqlAgent, run_secure_agent, run_sql_agent
from tests.framework.waiting import until

from benchmarks.support.measuring import read_cpu_seconds, read_proc_figure
from discovery.features.history import records, tables
from discovery.features.history.store import FILE_NAME, HistoryStore

SERVER = ("-server", "-bootstrap", "-hcl=performance { raft_multiplier = 1 }")
METRICS = '-hcl=telemetry { prometheus_retention_time = "1h" }'
LONG_TIMEOUT = '-hcl=sql { statement_timeout = "10m" }'
INSTANCES_PER_NODE = 20
SERVICES = 1_000
BATCH = 1_000
CLIENTS = 20
REPETITIONS = 30
FILTER = "SELECT node, address, port FROM instances WHERE service = 'service-7'"
GROUPING = "SELECT service, status, count(*) FROM instances GROUP BY 1, 2"
BY_HOUR = "SELECT date_trunc('hour', time), count(*) FROM check_history GROUP BY 1"


def report(what: str, value: float, unit: str, goal: float | None = None) -> None:
    print(f"{what}: {value:.1f} {unit}" + ("" if goal is None else f" (goal: {goal:g})"), flush=True)


@contextmanager
def timed(what: str, goal_seconds: float | None = None) -> Iterator[None]:
    started = time.perf_counter()
    yield
    report(what, time.perf_counter() - started, "s", goal_seconds)


def find_sql_process(agent: Agent) -> int:
    assert agent.process is not None
    [pid] = (pid for file in Path(f"/proc/{agent.process.pid}/task").glob("*/children") for pid in file.read_text().split())
    return int(pid)


def measure_query(what: str, agent: Agent, connection: psycopg.Connection[Any], query: str, goal_ms: float | None) -> None:
    pid = find_sql_process(agent)
    started = read_cpu_seconds(pid)
    for _ in range(REPETITIONS):
        connection.execute(query.encode()).fetchall()
    report(what, (read_cpu_seconds(pid) - started) / REPETITIONS * 1000, "ms of CPU time", goal_ms)


def report_memory(agent: Agent) -> None:
    for what, name in (("memory of the SQL process", "VmRSS"), ("its peak", "VmHWM")):
        report(what, read_proc_figure(find_sql_process(agent), "status", name) / 1024, "MiB")


def build_registration(number: int, status: str = "passing") -> dict[str, object]:
    service = {"ID": f"instance-{number}", "Service": f"service-{number % SERVICES}", "Port": 8000, "Tags": ["prod", "v2"]}
    return {
        "Node": f"node-{number // INSTANCES_PER_NODE}",
        "Address": "10.0.0.1",
        "Service": service | {"Meta": {"version": "2.4"}},
        "Check": {"CheckID": f"check-{number}", "Name": "HTTP", "ServiceID": service["ID"], "Status": status, "Output": "200 OK"},
    }


def count_reads(server: Agent) -> float:
    text = server.exchange("GET", "/v1/agent/metrics?format=prometheus")[2].decode()
    return float(re.findall(r"^consul_rpc_query(?:_total)? (\S+)", text, re.MULTILINE)[0])


def measure_reads(server: Agent, agent: SqlAgent) -> None:
    def repeat(_: int) -> None:
        with agent.connect() as connection:
            for _ in range(REPETITIONS):
                connection.execute(FILTER).fetchall()

    before, started = count_reads(server), time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(repeat, range(CLIENTS)))
    seconds, reads = time.monotonic() - started, count_reads(server) - before
    print(f"reads at the server during {CLIENTS * REPETITIONS} queries of {CLIENTS} clients in {seconds:.1f} s: {reads:.0f}")
    print("  (goal: none, apart from one of the event stream every 15 s)")


def measure_changes(server: Agent, connection: psycopg.Connection[Any], count: int) -> None:
    """Report the times from the start of a write until its notification, and until a query has returned it."""
    connection.execute("LISTEN checks")
    notified, visible = [], []
    for number in range(count):
        status = "passing" if number % 2 else "critical"
        started = time.perf_counter()
        server.http("PUT", "/v1/catalog/register", build_registration(0, status))
        [_] = connection.notifies(timeout=30, stop_after=1)
        notified.append(time.perf_counter() - started)
        assert connection.execute("SELECT status FROM instances WHERE id = 'instance-0'").fetchall() == [(status,)]
        visible.append(time.perf_counter() - started)
    for what, times in (("notified", notified), ("visible", visible)):
        report(f"check change {what}, median", statistics.median(times) * 1000, "ms")
        report(f"check change {what}, p99", statistics.quantiles(times, n=100, method="inclusive")[-1] * 1000, "ms", 200)


def measure_catalog(directory: Path, args: argparse.Namespace) -> None:
    with run_agent(directory, "server", *SERVER, METRICS) as server:
        for start in range(0, args.instances, BATCH):
            batch = list(map(build_registration, range(start, min(start + BATCH, args.instances))))
            server.http("PUT", "/v1/catalog/register/bulk", batch, timeout=120)
        agent = SqlAgent(directory, "client", f"-retry-join={server.address}", LONG_TIMEOUT)
        with run_sql_agent(agent), agent.connect() as connection:
            until(lambda: agent.http("GET", "/v1/health/node/client"), "the check of the client agent")
            assert server.process is not None
            assert agent.process is not None
            pids = {"server": server.process.pid, "client agent": agent.process.pid, "SQL process": find_sql_process(agent)}
            started = {name: read_cpu_seconds(pid) for name, pid in pids.items()}
            with timed(f"first statement on {args.instances} instances", 10):
                rows = connection.execute("SELECT count(*) FROM instances WHERE service <> 'consul'").fetchall()
            assert rows == [(args.instances,)]
            for name, pid in pids.items():
                report(f"  {name}", read_cpu_seconds(pid) - started[name], "s of CPU time")
            measure_query("filter by service", agent, connection, FILTER, 20)
            measure_query("grouping", agent, connection, GROUPING, 50)
            measure_query("table services", agent, connection, "SELECT * FROM services", None)
            measure_reads(server, agent)
            measure_changes(server, connection, args.changes)
            report_memory(agent)


def write_history(path: Path, count: int) -> None:
    """Write transitions of 1,000 checks, spread over the last 20 days."""
    period = 20 * 86_400 * records.SECOND
    start = int(time.time() * records.SECOND) - period

    def build_row(number: int) -> records.CheckRow:
        old, new = ("passing", "critical") if number // 1000 % 2 else ("critical", "passing")
        names: dict[str, Any] = {"node": f"node-{number % 1000}", "service": "web", "service_id": "web", "check_id": "http"}
        moment = start + period * number // count
        return records.CheckRow(time=moment, state_index=number, action=records.MODIFIED, old_status=old, status=new, **names)

    def insert(connection: Any) -> None:
        connection.executescript("PRAGMA cache_size = -500000; BEGIN")
        for first in range(0, count, BATCH):
            tables.insert(connection, records.CHECKS, list(map(build_row, range(first, min(first + BATCH, count)))))
        connection.execute("COMMIT")

    store = HistoryStore(path)
    asyncio.run(store.run(insert))
    asyncio.run(store.close())


def measure_history(directory: Path, args: argparse.Namespace) -> None:
    limits = f'-hcl=history {{ retention = "30d" max_rows = {args.rows + 10_000} max_bytes = {args.rows * 1000 + 10**8} }}'
    agent = SqlAgent(directory, "recorder", *SERVER, limits, LONG_TIMEOUT)
    agent.data_dir.mkdir()
    write_history(agent.data_dir / FILE_NAME, args.rows)
    with run_sql_agent(agent), agent.connect() as connection:
        with timed(f"first statement on {args.rows} rows of history"):
            rows = connection.execute(BY_HOUR).fetchall()
        assert sum(count for _, count in rows) >= args.rows
        measure_query("grouping by hour", agent, connection, BY_HOUR, 200)
        report_memory(agent)


def compare_policies(directory: Path, args: argparse.Namespace) -> None:
    with run_secure_agent(directory, "secure", comparison.HISTORY, comparison.CALLERS) as agent:
        comparison.fill(agent, random.Random(1))
        with timed(f"all tables equal the HTTP API for {args.policies} random policies"):
            comparison.compare_random_policies(agent, range(args.policies))


PARTS: dict[str, Callable[[Path, argparse.Namespace], None]] = {
    "catalog": measure_catalog,
    "history": measure_history,
    "policies": compare_policies,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PARTS)
    parser.add_argument("--instances", type=int, default=100_000)
    parser.add_argument("--changes", type=int, default=300)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--policies", type=int, default=200)
    args = parser.parse_args()
    for name in [args.only] if args.only else PARTS:
        with tempfile.TemporaryDirectory(prefix="discovery-sql-") as directory:
            PARTS[name](Path(directory), args)


if __name__ == "__main__":
    main()
