"""Measures CPU time and memory in a large datacenter: three servers, one real client agent and thousands of simulated ones.

Steps:
  agent    the client agent when idle, and with 20 services that have an HTTP check every 10 s
  reads    (needs wrk) reads of 4,096 keys on 64 connections, at the leader and through the real client agent
  fanout   a service of 2,000 instances: the cost of one change for --watchers blocking queries, by RPC (as from client agents)
           and by HTTP, and for ten watchers and DNS at the real client agent
  deploy   a rolling deploy of that service, ten changes a second, with the same watchers spread over the three servers
  pool     the gossip pool grows to 1,000 and to --members members: idle cost, a changed member, a push/pull, a join
  idle     all members connect to the servers and make the calls of an idle agent; then SIGKILL of the leader
  views    (only if named; not Consul) --deploy-agents agents start and subscribe to that service; ten changes a
           second; --members agents; single changes
  scale    (only if named) --nodes nodes with 17.2 instances each: load, then a rolling deploy of one service, while the real
           client agent is queried all the time
Needs three open files for each member.
"""

import asyncio
import contextlib
import http.server
import itertools
import math
import resource
import statistics
import sys
import threading
import time
import uuid
from collections.abc import Coroutine, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import uvloop
from tests.framework.agents import Agent

from benchmarks.support.measuring import read_proc_figure

from . import large_catalog
from .comparison import Run, add_steps, compare, create_parser
from .jobs import create_http_job
from .large_catalog import Queries
from .loop_delays import LoopDelays
from .servers import (
    FAILURES,
    Servers,
    count_snapshots_taken,
    format_snapshot_settings,
    get_pid,
    read_mebibytes,
    sum_cpu_seconds,
    time_until,
)
from .simulated_gossip import NAME_PREFIX, SimulatedPool
from .simulated_rpc import IdleAgents, Watchers
from .subscribers import Security, Subscribers
from .varied_load import GET, build_key_operation
from .writers import Writers, start_loop

INSTANCES = 2000
ALIVE = 1


class HealthyService(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


class CpuMeter:
    """CPU time of some agents since the creation of the meter."""

    def __init__(self, *agents: Agent) -> None:
        self._agents, self._before = agents, sum_cpu_seconds(agents)

    def read_ms(self) -> float:
        return (sum_cpu_seconds(self._agents) - self._before) * 1e3


def build_instance_operations(number: int, version: int = 1) -> list[object]:
    """Return the operations of a transaction that set the node, the service and the check of an instance."""
    node = f"host-{number}"
    check = {"Node": node, "CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "web", "Output": "200 OK"}
    return [
        {
            "Node": {
                "Verb": "set",
                "Node": {"Node": node, "ID": str(uuid.UUID(int=10**6 + number)), "Address": f"192.0.2.{number % 250}"},
            }
        },
        {
            "Service": {
                "Verb": "set",
                "Node": node,
                "Service": {"ID": "web", "Service": "web", "Port": 8000, "Tags": [f"v{version}"]},
            }
        },
        {"Check": {"Verb": "set", "Check": check}},
    ]


class Steps:
    """Steps of one run. `cleanup` ends the simulated agents."""

    def __init__(self, run: Run, servers: Servers, cleanup: contextlib.ExitStack, security: Security | None) -> None:
        self._add, self._options, self._system = run.add, run.options, run.system
        self._servers, self._cleanup = servers, cleanup
        self._client, self._leader = servers.start_client(security.settings if security else ""), servers.find_leader()
        self._subscribers = Subscribers(servers.all, security)
        if security:
            security.create_reader(self._leader)
        self._loop, self._pool, self._changes = start_loop(uvloop.new_event_loop), SimulatedPool(), 0
        cleanup.callback(lambda: self._start(self._pool.close()).result())

    def _start(self, work: Coroutine[object, None, None]) -> Future[None]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _measure_rest(self, label: str, **agents: Agent) -> None:
        meters = {role: CpuMeter(agent) for role, agent in agents.items()}
        time.sleep(self._options.seconds)
        for role, agent in agents.items():
            self._add(f"{label}: {role}, % of a core", meters[role].read_ms() / self._options.seconds / 10)
            self._add(f"{label}: {role}, MiB PSS", read_mebibytes(agent, "Pss", "smaps_rollup"))
            self._add(f"{label}: {role}, MiB anonymous", read_mebibytes(agent, "RssAnon"))

    def measure_agent(self) -> None:
        client = self._client
        time.sleep(5)
        self._measure_rest("idle", client=client, leader=self._servers.find_leader())
        with http.server.ThreadingHTTPServer((client.address, 8080), HealthyService) as target:
            threading.Thread(target=target.serve_forever, daemon=True).start()
            check = {"HTTP": f"http://{client.address}:8080/", "Interval": "10s"}
            for number in range(20):
                client.http("PUT", "/v1/agent/service/register", {"Name": f"app-{number}", "Check": check})
            time.sleep(12)
            self._measure_rest("20 checks", client=client)
            for number in range(20):
                client.http("PUT", f"/v1/agent/service/deregister/app-{number}")
            target.shutdown()

    def measure_reads(self) -> None:
        count, leader = 4096, self._servers.find_leader()
        for first in range(0, count, 64):
            leader.http("PUT", "/v1/txn", [build_key_operation(number, b"x" * 64) for number in range(first, first + 64)])
        for label, agent in {"reads, at the leader": leader, "reads, through the client agent": self._client}.items():
            servers, client = CpuMeter(*self._servers.all), CpuMeter(self._client)
            load = create_http_job(agent, 64, script=GET % ("/v1/kv/data/", count - 1, ""))(self._options.seconds)
            self._add(f"{label}: per second", load.per_second)
            self._add(f"{label}: servers' CPU us per read", servers.read_ms() * 1e3 / load.requests)
            self._add(f"{label}: client's CPU us per read", client.read_ms() * 1e3 / load.requests)

    def _build_change(self) -> list[object]:
        self._changes += 1
        return build_instance_operations(self._changes % INSTANCES, 1 + self._changes)[1:]

    def _change_instance(self) -> None:
        self._leader.http("PUT", "/v1/txn", self._build_change(), timeout=30)

    def _read_index(self) -> int:
        return int(self._leader.exchange("GET", "/v1/health/service/web", timeout=60)[1]["X-Consul-Index"])

    def _register_instances(self) -> None:
        self._leader = self._servers.find_leader()
        if not self._changes:
            for first in range(0, INSTANCES, 20):
                operations = [each for number in range(first, first + 20) for each in build_instance_operations(number)]
                self._leader.http("PUT", "/v1/txn", operations, timeout=30)
            self._change_instance()

    @contextlib.contextmanager
    def _watch(self, agents: Sequence[Agent], count: int, protocol: str) -> Iterator[Watchers]:
        self._register_instances()
        watchers = Watchers(agents, count, self._read_index(), protocol)
        running = self._start(watchers.run())
        try:
            time_until(lambda: watchers.connected >= count, 30)
            time.sleep(2)
            if protocol == "HTTP":
                # discovery shares a response only among watchers that have received one before.
                self._change_instance()
                time_until(lambda: watchers.replies >= count, self._options.timeout)
                time.sleep(2)
                watchers.replies = 0
            yield watchers
        finally:
            running.cancel()

    def measure_fanout(self) -> None:
        follower = self._servers.find_follower()
        self._measure_change("fanout, RPC", follower, self._options.watchers, "RPC")
        self._measure_change("fanout, HTTP", follower, self._options.watchers, "HTTP")
        self._measure_change("fanout, client agent", self._client, 10, "HTTP")
        client, servers = CpuMeter(self._client), CpuMeter(*self._servers.all)
        for _ in range(20):
            self._client.dns("web.service.consul")
        self._add("fanout, DNS at the client agent: its CPU ms per query", client.read_ms() / 20)
        self._add("fanout, DNS at the client agent: servers' CPU ms per query", servers.read_ms() / 20)

    def _measure_change(self, label: str, agent: Agent, count: int, protocol: str) -> None:
        with self._watch([agent], count, protocol) as watchers:
            before, started, meter = min(watchers.indexes), time.monotonic(), CpuMeter(agent)
            self._change_instance()
            write_seconds = time.monotonic() - started
            wait_seconds = time_until(lambda: min(watchers.indexes) > before, self._options.timeout, 0.02)
            self._add(f"{label}: s until all {count} have it", write_seconds + wait_seconds)
            self._add(f"{label}: CPU ms per reply", meter.read_ms() / max(watchers.replies, 1))
            self._add(f"{label}: KiB per reply", watchers.reply_bytes / 1024)
            self._add(f"{label}: failed queries", watchers.errors)
            self._add(f"{label}: MiB, peak so far", read_mebibytes(agent, "VmHWM"))

    def measure_deploy(self) -> None:
        self._measure_deploy("RPC")
        self._measure_deploy("HTTP")

    def _change_ten_times_a_second(self) -> None:
        deadline = time.monotonic() + self._options.seconds
        while (started := time.monotonic()) < deadline:
            try:
                self._change_instance()
            except FAILURES:
                self._leader = self._servers.find_leader()
            time.sleep(max(0, started + 0.1 - time.monotonic()))

    def _measure_deploy(self, protocol: str) -> None:
        label, servers, seconds = f"deploy, {protocol}", self._servers, self._options.seconds
        with self._watch(servers.all, self._options.watchers, protocol) as watchers:
            term, first, meter = servers.read_term(), self._changes, CpuMeter(*servers.all)
            others = Writers(servers, itertools.repeat(("other", b"1")), seconds, connections=1, rate=10)
            self._change_ten_times_a_second()
            cpu_ms, replies, last = meter.read_ms(), watchers.replies, self._read_index()
            self._add(f"{label}: changes per second", (self._changes - first) / seconds)
            self._add(f"{label}: replies per second", replies / seconds)
            self._add(f"{label}: CPU ms per reply", cpu_ms / max(replies, 1))
            self._add(f"{label}: slowest other write ms", others.join().compute_percentile_ms(1))
            self._add(
                f"{label}: s until all have the last change",
                time_until(lambda: min(watchers.indexes) >= last, self._options.timeout),
            )
            self._add(f"{label}: failed queries", watchers.errors)
            self._add(
                f"{label}: MiB of the largest server, peak so far", max(read_mebibytes(each, "VmHWM") for each in servers.all)
            )
            self._add(f"{label}: new Raft terms", servers.read_term() - term)

    def measure_pool(self) -> None:
        members, client, leader = self._options.members, self._client, self._servers.find_leader()
        self._cleanup.callback(self._start(self._pool.probe()).cancel)
        for size in sorted({min(1000, members), members}):
            self._measure_growth(size, leader)
        meter = CpuMeter(client)
        self._start(self._pool.push_pull(client)).result(60)
        time.sleep(1)
        self._add(f"{members} members: client, CPU ms per full push/pull", meter.read_ms())
        meters = {"client": CpuMeter(client), "leader": CpuMeter(leader)}
        self._start(self._pool.change_tags(100, per_second=20)).result()
        for role, meter in meters.items():
            self._add(f"{members} members: {role}, CPU ms per changed member", meter.read_ms() / 100)

    def _measure_growth(self, size: int, leader: Agent) -> None:
        def is_registered() -> bool:
            return sum(NAME_PREFIX in node["Node"] for node in leader.http("GET", "/v1/catalog/nodes?stale")) >= size

        label, pool, client, meter = f"{size} members", self._pool, self._client, CpuMeter(leader)
        while pool.size < size:
            # discovery rejects a pool that is more than four times as large as its own.
            self._start(pool.grow(min(size, max(1000, 3 * pool.size)))).result()
            pool.real_agents = [*self._servers.running, client]
            for agent in pool.real_agents:
                self._start(pool.push_pull(agent)).result(60)
        self._add(f"{label}: s until the catalog has all", time_until(is_registered, self._options.timeout, 3))
        self._add(f"{label}: leader, CPU s to add them", meter.read_ms() / 1e3)
        # The real agents now pass on each new member, which takes minutes. An agent that joins later has nothing to pass on.
        client.kill()
        client.start()
        time_until(lambda: int(client.http("GET", "/v1/agent/self")["Stats"]["serf_lan"]["members"]) >= size, 60, 1)
        self._add(f"{label}: client, CPU s to start and join", sum_cpu_seconds([client]))
        self._measure_rest(label, client=client, leader=leader)
        failed = sum(member["Status"] != ALIVE for member in client.http("GET", "/v1/agent/members"))
        self._add(f"{label}: client, members that it considers failed", failed)

    def measure_idle(self) -> None:
        servers, members, timeout_seconds = self._servers, self._options.members, self._options.timeout
        agents, meter = IdleAgents(servers.all, members, commands=self._system == "discovery"), CpuMeter(*servers.all)
        self._cleanup.callback(self._start(agents.run()).cancel)
        time_until(lambda: len(agents.connected) == members, timeout_seconds)
        self._add("connected: servers' CPU ms per agent to connect", meter.read_ms() / members)
        self._add("connected: agents", len(agents.connected))
        self._measure_rest("connected", leader=servers.find_leader(), follower=servers.find_follower())
        self._add("connected: failed calls", agents.errors)
        if agents.last_error:
            print(f"last error: {agents.last_error!r}", file=sys.stderr)
        term, leader, started = servers.read_term(), servers.find_leader(), time.monotonic()
        leader.kill()
        meter = CpuMeter(*servers.running)
        time.sleep(1)
        time_until(lambda: servers.write("after"), 60)
        self._add("leader killed: s until a write", time.monotonic() - started)
        time_until(lambda: len(agents.connected) == members, timeout_seconds)
        self._add("leader killed: s until all are connected", time.monotonic() - started)
        time.sleep(10)
        self._add("leader killed: survivors' CPU s until 10 s after that", meter.read_ms() / 1e3)
        self._add("leader killed: new Raft terms", servers.read_term() - term)

    @contextlib.contextmanager
    def _observe(self, label: str, service: str = "web") -> Iterator[Queries]:
        """Query the real client agent during a `with` block. Then report its failures, elections and memory."""
        servers, term = self._servers, self._servers.read_term()
        with Queries(self._client, service) as queries, LoopDelays(servers.all, self._loop) as delays:
            yield queries
        delays.report(self._add, label)
        self._add(f"{label}: real agent, queries", queries.count)
        self._add(f"{label}: real agent, failed queries", len(queries.errors))
        self._add(f"{label}: real agent, slowest query ms", queries.slowest_seconds * 1e3)
        self._add(f"{label}: real agent, peak MiB", read_mebibytes(self._client, "VmHWM"))
        self._add(f"{label}: new Raft terms", servers.read_term() - term)
        self._add(f"{label}: largest server, peak MiB", max(read_mebibytes(each, "VmHWM") for each in servers.all))
        for error in queries.errors[:3]:
            print(f"failed query: {error}", file=sys.stderr)

    def _wait_for_subscribers(self) -> None:
        """Wait until all simulated agents have the current index. Raises `TimeoutError`."""
        index, agents = self._read_index(), self._subscribers
        if time_until(lambda: min(agents.indexes) >= index and not agents.unregistered, self._options.timeout, 0.02) == math.inf:
            behind = sum(each < index for each in agents.indexes)
            raise TimeoutError(f"{behind} agents do not have index {index}, and {agents.unregistered} are not registered")

    def _start_subscribers(self, count: int) -> None:
        agents = self._subscribers
        self._register_instances()
        if not agents.indexes:
            self._cleanup.callback(lambda: self._start(agents.close()).result())
        self._start(agents.grow(count)).result(300)
        self._wait_for_subscribers()

    def measure_views(self) -> None:
        servers, members = self._servers.all, self._options.members
        self._start_subscribers(min(self._options.deploy_agents, members))
        label = f"{len(self._subscribers.indexes)} subscribed, deploy"
        with self._observe(label):
            first, meters = self._changes, [CpuMeter(server) for server in servers]
            self._change_ten_times_a_second()
            changes = self._changes - first
            self._wait_for_subscribers()
            self._add(f"{label}: changes per second", changes / self._options.seconds)
            self._add(f"{label}: busiest server, cores for ten a second", max(each.read_ms() for each in meters) / changes / 100)
        self._start_subscribers(members)
        label, meters = f"{members} subscribed", [CpuMeter(server) for server in servers]
        time.sleep(4)
        self._add(f"{label}: busiest server when idle, cores", max(meter.read_ms() for meter in meters) / 4e3)
        samples = [self._sample_change() for _ in range(5)]
        for name in samples[0]:
            self._add(f"{label}, one change: {name}", statistics.median(sample[name] for sample in samples))

    def _sample_change(self) -> dict[str, float]:
        """Return the cost of a change until all agents have it, including the write and the heartbeats meanwhile."""
        servers, agents = self._servers.all, self._subscribers

        def count_written_bytes() -> int:
            return sum(read_proc_figure(get_pid(server), "io", "wchar") for server in servers)

        index, written = max(agents.indexes), count_written_bytes()
        started, meters = time.monotonic(), [CpuMeter(server) for server in servers]
        self._change_instance()
        time_until(lambda: min(agents.indexes) > index, self._options.timeout, 0.02)
        cpu_ms = [meter.read_ms() for meter in meters]
        return {
            "s until all have it": time.monotonic() - started,
            "busiest server, CPU s": max(cpu_ms) / 1e3,
            "CPU ms per agent": sum(cpu_ms) / len(agents.indexes),
            "KiB per agent": (count_written_bytes() - written) / 1024 / len(agents.indexes),
        }

    def measure_scale(self) -> None:
        servers, nodes = self._servers, self._options.nodes
        self._leader = servers.find_leader()
        self._count_failed_attempts(large_catalog.build_node(0))
        time_until(lambda: self._client.http("GET", "/v1/health/service/app-0?stale"), 30)
        load = map(large_catalog.build_node, range(1, nodes))
        for label, transactions in (("scale, load", load), ("scale, deploy", large_catalog.deploy(nodes))):
            started, meter = time.monotonic(), CpuMeter(self._leader)
            with self._observe(label, "app-0"), ThreadPoolExecutor(8) as writers:
                self._add(f"{label}: failed writes", sum(writers.map(self._count_failed_attempts, transactions)))
                self._add(f"{label}: s", time.monotonic() - started)
                self._add(f"{label}: leader, CPU s", meter.read_ms() / 1e3)
        replies = (self._client.exchange("GET", f"/v1/catalog/service/{name}", timeout=60) for name in large_catalog.SERVICES)
        self._add("scale: instances", sum(body.count(b'"ServicePort"') for _, _, body in replies))
        self._add("scale: snapshots taken", sum(map(count_snapshots_taken, servers.all)))

    def _count_failed_attempts(self, operations: list[object]) -> int:
        """Execute a transaction, and return how often it failed before. Raises `TimeoutError` after ten failures."""
        for failures in range(10):
            try:
                self._leader.http("PUT", "/v1/txn", operations, timeout=30)
                return failures
            except FAILURES as error:
                print(f"failed write: {error!r}", file=sys.stderr)
                self._leader = self._servers.find_leader()
        raise TimeoutError("a transaction failed ten times")


STEPS = {
    "agent": Steps.measure_agent,
    "reads": Steps.measure_reads,
    "fanout": Steps.measure_fanout,
    "deploy": Steps.measure_deploy,
    "pool": Steps.measure_pool,
    "idle": Steps.measure_idle,
}
LARGE_STEPS = {"views": Steps.measure_views, "scale": Steps.measure_scale}


def measure(run: Run) -> None:
    security = Security(run.directory) if run.options.secure else None
    settings = f"{format_snapshot_settings()} {security.settings if security else ''}"
    with Servers(run.system, run.program, run.directory, settings=settings) as servers, contextlib.ExitStack() as cleanup:
        servers.start()
        steps = Steps(run, servers, cleanup, security)
        for name, step in (STEPS | LARGE_STEPS).items():
            if name in run.options.only and (run.system == "discovery" or name != "views"):
                step(steps)


def main() -> None:
    parser = create_parser(__doc__)
    add_steps(parser, list(STEPS), list(LARGE_STEPS))
    parser.add_argument("--seconds", type=int, default=15, help="Duration of each measurement.")
    parser.add_argument("--members", type=int, default=5000, help="Number of simulated agents.")
    parser.add_argument("--watchers", type=int, default=300, help="Number of blocking queries.")
    parser.add_argument("--deploy-agents", type=int, default=1000, help="Number of subscribed agents during the deploy.")
    parser.add_argument("--secure", action="store_true", help="TLS and ACLs, for the steps that run only if named.")
    parser.add_argument("--nodes", type=int, default=10_000, help="Number of nodes of the step scale.")
    parser.add_argument("--timeout", type=int, default=90, help="Seconds for a step.")
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    options = parser.parse_args()
    if options.secure and STEPS.keys() & options.only:
        parser.error(f"--secure needs --only with some of {', '.join(LARGE_STEPS)}")
    compare(options, measure)


if __name__ == "__main__":
    main()
