"""Measures whether a large fleet recovers by itself from an overload, and what applications see meanwhile. Needs root.

Three real servers run with TLS and ACLs. Each gets 1/--slowdown of a core, so 500 agents at a slowdown of 10 stand for 5,000. The
agents are simulated in this process with the agent's own classes, also with --commit. Each looks up five services by DNS, one of
which has --instances instances, and every fifth renews a session. Two real client agents are witnesses.

Triggers, which run on one fleet in the order of --only:
  steady    nothing happens for --seconds; also reports the servers' CPU time and memory for each agent
  pause     SIGSTOP of all servers for 8 s
  slow      the servers get a third of their CPU quota for 20 s
  policy    an unrelated rule is added to the policy of the DNS token
  token     all agents get a new DNS token, and the old one is deleted
  restore   a snapshot is saved, some instances are replaced, and the snapshot is restored
  deploy    all instances of the large service are replaced within --deploy-seconds
  zone      a fifth of the members, but at most 1,000, fail together and start again a minute later
  follower  SIGKILL of a follower
  leader    SIGKILL of the leader
  cold      SIGKILL of all servers, and a start 30 s later; each replays its log before it gets its CPU quota and the agents

The recovery time starts at the end of the trigger. The fleet has recovered once all of this holds for 10 s:
  - 98% of the agents have five confirmed views, and changes reach them and the witnesses within 4 s.
  - Less than 1% of the lookups fail or get stale data.
  - No agent tries to join, and all sessions were renewed within their TTL.
  - After restore and zone, the answers have all instances again.
A result counts only if the simulation keeps up, so check that its event loop lag is well below a second.
"""

import argparse
import asyncio
import contextlib
import math
import resource
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from tests.framework.agents import Agent
from tests.framework.waiting import until

from benchmarks.support.cpu_quota import CpuQuota
from discovery.acl.identities import INITIAL_POLICIES
from discovery.tasks.event_loop import EventLoop

from .comparison import Run, add_steps, compare, create_parser
from .servers import FAILURES, Servers, get_pid, read_mebibytes, sum_cpu_seconds, time_until
from .simulated_agents import CURRENT_SECONDS, RPC_PREFIX, Fleet, FleetSample, Workload, share_process
from .simulated_gossip import NAME_PREFIX
from .varied_load import ADMIN_TOKEN, create_certificates
from .witnesses import RARE_SERVICES, Observations, Witnesses
from .writers import start_loop

Condition = Callable[[], bool]
Trigger = Callable[[], Condition | None]
"""Function that disturbs the fleet. It may return a further condition for the recovery."""

VOTERS = 3
SAMPLE_SECONDS, CALM_SECONDS = 2, 10
PAUSE_SECONDS, SLOW_SECONDS, COLD_SECONDS, ZONE_SECONDS = 8, 20, 30, 60
SETUP_SECONDS, REPAIR_SECONDS = 400, 120
TLS = "verify_incoming_rpc = true verify_outgoing = true verify_server_hostname = true"
TOKEN_RULES = {
    "agent": INITIAL_POLICIES["agent"].rules,
    "dns": INITIAL_POLICIES["dns"].rules,
    "default": 'node_prefix "" { policy = "read" }'
    + "".join(f' {kind}_prefix "" {{ policy = "write" }}' for kind in ("agent", "key", "service", "session")),
}
"""Rules of the client agents' tokens, by their key in `acl.tokens`, which is also the name of their policy."""


class Sample(NamedTuple):
    """Figures of the period from `started` to `ended`. `cpu_seconds` has an entry for each server."""

    started: float
    ended: float
    cpu_seconds: list[float]
    own_cpu_seconds: float
    fleet: FleetSample
    witnesses: Observations

    def is_healthy(self) -> bool:
        counts = self.fleet.counts
        return (
            self.fleet.current_share >= 0.98
            and self.witnesses.slowest_seconds.get("change", 0) < CURRENT_SECONDS
            and counts["lookups failed"] + counts["stale"] < 0.01 * counts["lookups"]
            and not (counts["join attempts"] or self.fleet.late_sessions)
        )

    def describe(self, cores: float) -> str:
        seconds, fleet = self.ended - self.started, self.fleet
        usage = " ".join(f"{each / seconds / cores:4.0%}" for each in self.cpu_seconds)
        requests, events = split_requests(fleet.counts)
        return (
            f"quota used {usage} | current {fleet.current_share:4.0%}, late sessions {fleet.late_sessions}"
            f" | simulation: CPU {self.own_cpu_seconds / seconds:.0%}, lag {fleet.lag_seconds:.2f} s"
            f" | {format_counts(events)} | {format_counts(requests)}"
            f" | witnesses: {format_counts(+self.witnesses.counts)}; slowest s: {format_counts(self.witnesses.slowest_seconds)}"
        )


def split_requests(counts: Counter[str]) -> tuple[dict[str, int], dict[str, int]]:
    """Return the numbers of requests by RPC method, most frequent first, and the other counts."""
    requests = {name.removeprefix(RPC_PREFIX): count for name, count in counts.most_common() if name.startswith(RPC_PREFIX)}
    return requests, {name: count for name, count in sorted(counts.items()) if not name.startswith(RPC_PREFIX)}


def format_counts(counts: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.items())


def format_settings(run: Run, tokens: Mapping[str, str]) -> str:
    slots = " ".join(f'{slot} = "{secret}"' for slot, secret in tokens.items())
    return f'{create_certificates(run.directory)} {TLS} acl {{ enabled = true default_policy = "deny" tokens {{ {slots} }} }}'


def create_token(server: Agent, policy: str) -> dict[str, str]:
    token: dict[str, str] = server.http("PUT", "/v1/acl/token", {"Policies": [{"Name": policy}]}, timeout=60)
    return token


def register_rare_services(server: Agent) -> None:
    instances = [
        {"Node": f"rare-{number // 100}", "Address": "192.0.2.1", "Service": {"Service": f"rare-{number}"}}
        for number in range(RARE_SERVICES)
    ]
    server.http("PUT", "/v1/catalog/register/bulk", instances, timeout=60)


class Storms:
    """Fleet of one run, and its triggers. `cleanup` stops the simulation."""

    def __init__(self, run: Run, servers: Servers, quotas: Mapping[Agent, CpuQuota], cleanup: contextlib.ExitStack) -> None:
        self._add, self._options, self._servers, self._quotas = run.add, run.options, servers, quotas
        options, self._leader = run.options, servers.find_leader()
        self._cores = 1 / options.slowdown
        for name, rules in TOKEN_RULES.items():
            self._leader.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": rules})
        tokens = {name: create_token(self._leader, name) for name in TOKEN_RULES}
        self._dns_token = tokens["dns"]
        settings = format_settings(run, {name: token["SecretID"] for name, token in tokens.items()})
        settings += ' dns_config { serve_stale_for = "72h" }' if options.serve_stale else ""
        clients = servers.launch_client(settings), servers.launch_client(settings)
        register_rare_services(self._leader)
        for client in clients:
            until(partial(self._leader.http, "GET", f"/v1/catalog/node/{client.name}"), "a client agent to join", 90)
        until(lambda: clients[0].name in self._read_members(), "gossip to report the client agent", 90)
        self._members = self._read_members()
        members = max(options.members, options.agents)
        scaled_size = max(members, round(options.agents * options.slowdown))
        workload = Workload(options.agents, members, scaled_size, options.instances, options.lookups, options.changes)
        self._fleet = Fleet(workload, settings, self._members[clients[0].name]["Tags"], servers.all[:VOTERS])
        self._witnesses = Witnesses(*clients, lambda: self._fleet.is_outage)
        self._loop = start_loop(EventLoop)
        self._figures: dict[str, float] = {}
        """Figures that only the current trigger has."""
        self._mebibytes_without_agents = 0.0
        cleanup.enter_context(share_process(self._fleet.counts, self._fleet.closed_hosts))
        cleanup.callback(lambda: self._run(self._fleet.close()))
        cleanup.callback(self._witnesses.stop)

    def start(self) -> None:
        pool, size = self._fleet.pool, self._fleet.workload.members
        pool.real_agents = [*self._servers.all, *self._witnesses.agents]
        self._run(pool.start([self._members[server.name] for server in self._servers.all], size))

        def is_registered() -> bool:
            return self._leader.exchange("GET", "/v1/catalog/nodes")[2].count(NAME_PREFIX.encode()) >= size

        if time_until(is_registered, SETUP_SECONDS, 0.5) == math.inf:
            raise TimeoutError("the leader has not registered all members")
        self._mebibytes_without_agents = self._sum_mebibytes()
        self._run(self._fleet.start())
        self._witnesses.start()

    def measure(self, name: str) -> None:
        """Run a trigger on a healthy fleet, and report its figures."""
        self._repair()
        self._leader, term = self._servers.find_leader(), self._servers.read_term()
        self._figures = {}
        self._limit(self._servers.all, self._cores)
        recovery_seconds, samples = self._watch(name, partial(TRIGGERS[name], self), self._options.timeout, CALM_SECONDS)
        for quota in self._quotas.values():
            quota.lift()
        figures = {"s until recovered": recovery_seconds, "new Raft terms": self._servers.read_term() - term}
        for figure, value in (figures | self._summarize(name, samples) | self._figures).items():
            self._add(f"{name}: {figure}", value)

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(SETUP_SECONDS)

    def _read_members(self) -> dict[str, Any]:
        return {member["Name"]: member for member in self._leader.http("GET", "/v1/agent/members")}

    def _sum_mebibytes(self) -> float:
        return sum(read_mebibytes(server, "RssAnon") for server in self._servers.all)

    def _limit(self, servers: Sequence[Agent], cores: float) -> None:
        # A server uses at most about one core anyway, so such a run needs no cgroups.
        for server in servers:
            if cores < 1:
                self._quotas[server].limit(get_pid(server), cores)
            else:
                self._quotas[server].lift()

    def _repair(self) -> None:
        """Start the killed servers, and wait without CPU quotas until the fleet is healthy. Raises `TimeoutError`."""

        def start_servers() -> Condition:
            for server in self._servers.all:
                if not server.process:
                    self._servers.time_catch_up(server.start(), SETUP_SECONDS)
                    self._fleet.closed_hosts.discard(server.address)
            return lambda: not (self._fleet.pool.has_lost_servers() or self._list_failed_nodes())

        if self._watch("repair", start_servers, REPAIR_SECONDS, 2 * SAMPLE_SECONDS)[0] == math.inf:
            raise TimeoutError("the fleet is not healthy even without CPU quotas; try --verbose, or fewer agents")

    def _list_failed_nodes(self) -> set[str]:
        checks = self._leader.http("GET", "/v1/health/state/critical?stale", timeout=5)
        return {check["Node"] for check in checks if check["CheckID"] == "serfHealth"}

    def _take_samples(self) -> Iterator[Sample]:
        def read_cpu() -> list[float]:
            return [sum_cpu_seconds([server]) for server in self._servers.all]

        ended, used, own = time.monotonic(), read_cpu(), time.process_time()
        while True:
            time.sleep(SAMPLE_SECONDS)
            fleet, started, used_before, own_before = self._run(self._fleet.take_sample()), ended, used, own
            with contextlib.suppress(OSError):  # A trigger may be killing a server.
                used = read_cpu()
            ended, own = time.monotonic(), time.process_time()
            cpu_seconds = [max(0.0, after - before) for before, after in zip(used_before, used, strict=True)]
            yield Sample(started, ended, cpu_seconds, own - own_before, fleet, self._witnesses.take_observations())

    def _watch(self, name: str, trigger: Trigger, timeout_seconds: float, calm_seconds: float) -> tuple[float, list[Sample]]:
        """Run a trigger, and return the seconds from its end until the recovery, or infinity, and the samples."""
        self._run(self._fleet.take_sample())
        self._witnesses.take_observations()
        samples: list[Sample] = []
        started, healthy_since = time.monotonic(), math.inf
        executor = ThreadPoolExecutor(1)
        running: Future[tuple[Condition | None, float]] = executor.submit(lambda: (trigger(), time.monotonic()))
        executor.shutdown(wait=False)
        for sample in self._take_samples():
            samples.append(sample)
            condition, ended = running.result() if running.done() else (None, math.inf)
            if self._options.verbose:
                phase = "trigger" if ended == math.inf else "after"
                print(f"{name} {sample.ended - started:3.0f} s {phase:7} {sample.describe(self._cores)}", file=sys.stderr)
            is_met = False
            with contextlib.suppress(*FAILURES):
                is_met = condition is None or condition()
            is_healthy = is_met and ended <= sample.ended and sample.is_healthy()
            healthy_since = min(healthy_since, max(ended, sample.started)) if is_healthy else math.inf
            if sample.ended >= healthy_since + calm_seconds or (not is_healthy and sample.ended >= ended + timeout_seconds):
                break
        return healthy_since - ended, samples

    def _summarize(self, name: str, samples: Sequence[Sample]) -> dict[str, float]:
        counts = sum((sample.fleet.counts for sample in samples), Counter[str]())
        seen = sum((sample.witnesses.counts for sample in samples), Counter[str]())
        agents, seconds = self._options.agents, samples[-1].ended - samples[0].started
        cpu_seconds = [sum(each) for each in zip(*(sample.cpu_seconds for sample in samples), strict=True)]
        requests, _ = split_requests(counts)
        if self._options.verbose:
            print(f"{name}, all requests in {seconds:.0f} s: {format_counts(requests)}", file=sys.stderr)

        def compute_failed_percent(source: Counter[str], kind: str) -> float:
            return 100 * source[f"{kind} failed"] / max(1, source[kind])

        figures = {
            "locks lost": counts["locks lost"] + seen["locks lost"],
            "failed lookups while the servers are up, %": compute_failed_percent(counts, "lookups"),
        }
        if counts["outage lookups"]:
            figures["failed lookups during the outage, %"] = compute_failed_percent(counts, "outage lookups")
        figures |= {
            "lookups with stale data, %": 100 * counts["stale"] / max(1, counts["lookups"] + counts["outage lookups"]),
            "lowest share of current agents, %": 100 * min(sample.fleet.current_share for sample in samples),
            "requests per agent": sum(requests.values()) / agents,
            "forwarded lookups per agent": requests.get("Health.ServiceNodes", 0) / agents,
            "snapshots per agent": counts["snapshots"] / agents,
            "connection attempts per agent": counts["dials"] / agents,
            "refused connections per agent": counts["refused dials"] / agents,
            "full push/pulls per agent": counts["full push/pulls"] / agents,
            "witnesses, failed lookups of a watched service, %": compute_failed_percent(seen, "watched"),
            "witnesses, failed first lookups of a service, %": compute_failed_percent(seen, "first"),
            **{
                f"witnesses, slowest {kind}, s": max(sample.witnesses.slowest_seconds.get(kind, 0) for sample in samples)
                for kind in ("change", "renewal")
            },
            "busiest server, % of its quota": 100 * max(cpu_seconds) / seconds / self._cores,
            "largest server, MiB": max(read_mebibytes(server, "VmRSS") for server in self._servers.all),
            "simulation, median event loop lag, s": statistics.median(sample.fleet.lag_seconds for sample in samples),
            "simulation, worst event loop lag, s": max(sample.fleet.lag_seconds for sample in samples),
        }
        if name == "steady":
            figures["all servers, CPU ms per agent and second"] = sum(cpu_seconds) * 1e3 / seconds / agents
            figures["all servers, added KiB per agent"] = (self._sum_mebibytes() - self._mebibytes_without_agents) * 1024 / agents
        return figures

    # --- Triggers ----------------------------------------------------------------------------------------------------

    def wait(self) -> None:
        time.sleep(self._options.seconds)

    def pause_servers(self) -> None:
        with self._outage():
            for server in self._servers.all:
                server.signal(signal.SIGSTOP)
                self._run(self._fleet.pool.lose_server(server.name))
            time.sleep(PAUSE_SECONDS)
            for server in self._servers.all:
                server.signal(signal.SIGCONT)

    def slow_servers(self) -> None:
        self._limit(self._servers.all, self._cores / 3)
        time.sleep(SLOW_SECONDS)
        self._limit(self._servers.all, self._cores)

    def edit_policy(self) -> None:
        policy = self._leader.http("GET", "/v1/acl/policy/name/dns", timeout=60)
        rules = policy["Rules"] + f'key "unused-{policy["ModifyIndex"]}" {{ policy = "read" }}\n'
        self._leader.http("PUT", f"/v1/acl/policy/{policy['ID']}", {"Name": "dns", "Rules": rules}, timeout=60)

    def rotate_token(self) -> None:
        old, self._dns_token = self._dns_token, create_token(self._leader, "dns")
        for agent in self._witnesses.agents:
            agent.http("PUT", "/v1/agent/token/dns", {"Token": self._dns_token["SecretID"]}, timeout=60)
        self._run(self._fleet.set_dns_token(self._dns_token["SecretID"]))
        self._leader.http("DELETE", f"/v1/acl/token/{old['AccessorID']}", timeout=60)

    def restore_snapshot(self) -> Condition:
        def has_all_instances() -> bool:
            return self._witnesses.list_instances() == {each for own in self._fleet.instances for each in own}

        archive = self._leader.exchange("GET", "/v1/snapshot", timeout=SETUP_SECONDS)[2]
        self._run(self._fleet.deploy(min(20, self._options.instances), 4))
        time_until(has_all_instances, 30, 1)
        started = time.monotonic()
        self._leader.exchange("PUT", "/v1/snapshot", archive, timeout=SETUP_SECONDS)
        self._figures["s for the restore request"] = time.monotonic() - started
        return has_all_instances

    def deploy(self) -> None:
        self._run(self._fleet.deploy(self._options.instances, self._options.deploy_seconds))

    def fail_zone(self) -> Condition:
        zone, figures = self._fleet.workload.zone, self._figures
        instances = {each for number, own in enumerate(self._fleet.instances) if number in zone for each in own}
        # The first reads start the witness's view.
        time_until(lambda: instances <= self._witnesses.list_instances("&passing"), 30, 0.5)
        self._run(self._fleet.fail_zone())
        failed_at = time.monotonic()
        figures["failed members"] = len(zone)
        figures["s from the verdict until no answer has their instances"] = time_until(
            lambda: instances.isdisjoint(self._witnesses.list_instances("&passing")), ZONE_SECONDS, 0.25
        )
        time.sleep(max(0, failed_at + ZONE_SECONDS - time.monotonic()))
        self._run(self._fleet.restart_zone())
        return self._observe_return(instances)

    def _observe_return(self, instances: set[str]) -> Condition:
        """Return a condition that holds once `instances` pass again. It also counts the nodes that are marked as failed late."""
        failed: set[str] | None = None
        late: set[str] = set()

        def has_returned() -> bool:
            nonlocal failed
            if failed is None and int(self._leader.http("GET", "/v1/agent/self", timeout=5)["Stats"]["serf_lan"]["failed"]):
                return False
            before, failed = failed, self._list_failed_nodes()
            late.update(() if before is None else failed - before)
            self._figures["nodes marked as failed after the leader saw them return"] = len(late)
            return instances <= self._witnesses.list_instances("&passing")

        return has_returned

    def kill_follower(self) -> None:
        self._kill(next(server for server in self._servers.all[:VOTERS] if server is not self._leader))

    def kill_leader(self) -> None:
        self._kill(self._leader)

    def restart_servers(self) -> None:
        servers, index = self._servers, self._servers.read_raft(self._leader)["commit_index"]

        def replay(server: Agent) -> float:
            server.start()
            seconds = time_until(lambda: servers.read_raft(server)["applied_index"] >= index, SETUP_SECONDS, 0.05)
            self._limit([server], self._cores)
            # Otherwise the agents would reconnect while the server has a whole core.
            self._fleet.closed_hosts.discard(server.address)
            return seconds

        with self._outage(), ThreadPoolExecutor(len(servers.all)) as starters:
            for server in servers.all:
                self._kill(server)
                self._quotas[server].lift()
            time.sleep(COLD_SECONDS)
            self._figures["s to start and replay the log, without a quota"] = max(starters.map(replay, servers.all))

    def _kill(self, server: Agent) -> None:
        server.kill()
        self._fleet.closed_hosts.add(server.address)
        self._run(self._fleet.pool.lose_server(server.name))

    @contextlib.contextmanager
    def _outage(self) -> Iterator[None]:
        self._fleet.is_outage = True
        try:
            yield
        finally:
            self._fleet.is_outage = False


# The triggers that kill servers come last, because the agents need minutes to spread evenly over the servers again.
TRIGGERS: dict[str, Callable[[Storms], Condition | None]] = {
    "steady": Storms.wait,
    "pause": Storms.pause_servers,
    "slow": Storms.slow_servers,
    "policy": Storms.edit_policy,
    "token": Storms.rotate_token,
    "restore": Storms.restore_snapshot,
    "deploy": Storms.deploy,
    "zone": Storms.fail_zone,
    "follower": Storms.kill_follower,
    "leader": Storms.kill_leader,
    "cold": Storms.restart_servers,
}


def measure(run: Run) -> None:
    options, started = run.options, time.monotonic()
    settings = format_settings(run, dict.fromkeys(("initial_management", "agent", "default"), ADMIN_TOKEN))
    settings += f' history {{ retention = "30d" }} {options.settings}'
    servers = Servers(run.system, run.program, run.directory, size=VOTERS, read_replicas=options.read_replicas, settings=settings)
    quotas = {server: CpuQuota(server.name) for server in servers.all}
    with contextlib.ExitStack() as cleanup:
        for quota in quotas.values():
            cleanup.callback(quota.remove)
        cleanup.enter_context(servers).start()
        storms = Storms(run, servers, quotas, cleanup)
        storms.start()
        run.add("s for the setup", time.monotonic() - started)
        for name in options.only:
            storms.measure(name)


def main() -> None:
    parser = create_parser(__doc__, peers=())
    add_steps(parser, list(TRIGGERS))
    parser.add_argument("--agents", type=int, default=500, help="Number of simulated agents.")
    parser.add_argument("--slowdown", type=float, default=10, help="Each server gets 1/SLOWDOWN of a core.")
    parser.add_argument("--members", type=int, default=0, help="Size of the gossip pool, if it is larger than --agents.")
    parser.add_argument("--read-replicas", type=int, default=0, help="Number of further servers, which do not vote.")
    parser.add_argument("--instances", type=int, default=2000, help="Instances of the large service.")
    parser.add_argument("--lookups", type=float, default=1, help="DNS lookups a second at each agent.")
    parser.add_argument("--changes", type=float, default=0.2, help="Changes a second of the large service.")
    parser.add_argument("--seconds", type=int, default=10, help="Duration of the trigger steady.")
    parser.add_argument("--deploy-seconds", type=int, default=60, help="Duration of the trigger deploy.")
    parser.add_argument("--timeout", type=int, default=90, help="Seconds to wait for a recovery.")
    parser.add_argument("--settings", default="", help="Further HCL for the servers.")
    parser.add_argument(
        "--serve-stale", action=argparse.BooleanOptionalAction, default=True, help="DNS settings of `init`, or the defaults."
    )
    parser.add_argument("--verbose", action="store_true", help="Print each sample, with the requests by RPC method.")
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    options = parser.parse_args()
    if options.agents < 10:
        parser.error("--agents must be at least 10, so that each watched service has instances")
    compare(options, measure)


if __name__ == "__main__":
    main()
