"""Runs a fleet with TLS, ACLs and etcd's API through a rolling upgrade and a seeded schedule of faults.

Fails if the applications see a violation of the rules in judge.py, exclusive_name.py, split.py, applied_directory.py or
token_rotation.py, if `doctor` or an alert reports a problem at the end, if a kind of mixed activity fails too often between the
faults, or if an agent exceeds a bound in bounds.py. It also measures memory after a full garbage collection, descriptors, tasks
and disk use of one server and one client that are never restarted, and fails if one of them keeps growing in the second half.
A warm-up fills the buffers with a fixed size. A run of less than an hour gets only a part of it, and may fail without a leak.

Blocked gossip needs root and iptables, and alerts need Prometheus. The report says if either was left out.
"""

import argparse
import contextlib
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, count
from pathlib import Path
from resource import RLIMIT_NOFILE, getrlimit, setrlimit
from typing import Final, Protocol

from tests.compatibility.upgrade.releases import build_release
from tests.framework.agents import Agent, running
from tests.framework.installed_programs import find
from tests.framework.instrumented.garbage_agent import HeapReport
from tests.framework.namespaces import isolate_process
from tests.framework.waiting import until
from tests.framework.workloads.mixed_activity import FAILURES, Activity
from tests.release import PREVIOUS_COMMIT

from . import buffers
from .applications import RULES, SERVICES, Application
from .applied_directory import AppliedDirectory, ApplyJudge, read_keys
from .bounds import Bounds, measure_directory
from .client import Client, Loop, run_clients
from .events import Events
from .exclusive_name import Candidate, ExclusiveJudge
from .fleet import Fleet, list_firing_alerts
from .judge import MAX_FAILED, Judge, format_time
from .report import draw_charts, format_tables
from .split import SplitJudge, look_up_split, shift_traffic
from .token_rotation import OutageJudge
from .trends import DESCRIPTORS, DISK, MEMORY, MIN_SAMPLES, RESIDENT, RESOURCES, TASKS, Resource, adjust_for_load, find_trend

MIB: Final = 1 << 20
ROUND_SECONDS: Final = 1.0
"""Time for all frequent steps at one agent. On a busy machine, there are fewer rounds."""
RARE_ROUNDS: Final = 3
"""Rounds for each rare step. It has no divisor in common with the number of steady agents, so that they take turns."""
FULL_MINUTES: Final = 60
"""Duration from which a run has the whole warm-up, and must reach the limits that it has set."""
SAMPLES: Final = 60
MIN_SAMPLE_SECONDS: Final = 2.0
MIN_EVENT_SECONDS: Final = 60.0
"""Time that must remain of a run for a further event."""
QUIET_FRACTION: Final = 0.25
"""Maximum time in which the alerts must resolve after the last event, relative to the duration of the run."""
DOCTOR_SECONDS: Final = 300.0
"""Time for which `doctor` still reports the rejected requests of a flood, or the failed ones of an outage."""


class Part(Protocol):
    """Part of the report and of the verdict."""

    def describe(self) -> Iterator[str]: ...
    def list_problems(self) -> Iterator[str]: ...


class Soak:
    """Activity and measurements on a running cluster."""

    def __init__(self, cluster: Fleet, judge: Judge, activity: Activity, events: Events, bounds: Bounds) -> None:
        self._cluster = cluster
        self._judge = judge
        self._bounds = bounds
        self._events = events
        self._activity = activity
        self._heaps: dict[str, list[HeapReport]] = {agent.name: [] for agent in cluster.steady}
        self._applied: Counter[str] = Counter()
        self._announced: set[str] = set()
        self._runs: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self.measurements: dict[Resource, dict[str, list[tuple[float, float]]]] = {resource: {} for resource in RESOURCES}

    def run(self, minutes: float) -> None:
        """Alternate between mixed activity with a sample, and an event."""
        started = time.monotonic()
        end, rounds = started + 60 * minutes, count()
        for sample in count(1):
            sample_end = time.monotonic() + max(MIN_SAMPLE_SECONDS, 60 * minutes / SAMPLES)
            while time.monotonic() < sample_end:
                number, round_end = next(rounds), time.monotonic() + ROUND_SECONDS
                self.run_round(number)
                time.sleep(max(0.0, round_end - time.monotonic()))
            # A full collection pauses the leader, and can cause an election.
            self._judge.on_event("measurement")
            self._measure((time.monotonic() - started) / 60)
            self._judge.on_event_end(time.monotonic())
            if time.monotonic() + MIN_EVENT_SECONDS < end:
                self._applied[self._events.apply_next()] += 1
                self._activity.disconnect()
            elif time.monotonic() >= end and sample >= MIN_SAMPLES:
                break
        for name, series in self.measurements[MEMORY].items():
            series[:] = adjust_for_load(series, list(map(_count_tasks, self._heaps[name])))

    def run_round(self, number: int) -> None:
        agent = self._cluster.steady[number % len(self._cluster.steady)]
        for step in self._activity.frequent_steps:
            self._attempt(step, agent)
        if number % RARE_ROUNDS == 0:
            # All agents run one step before the next one begins.
            rare_steps, turn = self._activity.rare_steps, number // RARE_ROUNDS // len(self._cluster.steady)
            self._attempt(rare_steps[turn % len(rare_steps)], agent)

    def _attempt(self, step: Callable[[Agent], None], agent: Agent) -> None:
        self._runs[step.__name__] += 1
        try:
            step(agent)
        except FAILURES as error:
            self._failures[step.__name__] += 1
            print(f"{step.__name__} failed at {agent.name}: {' '.join(str(error).split())[:200]}", flush=True)

    def _measure(self, minute: float) -> None:
        totals: defaultdict[tuple[Resource, str], float] = defaultdict(float)
        for agent in self._cluster.agents:
            if agent.process is None or agent.process.poll() is not None:
                sys.exit(f"FAILED: {agent.name} has ended. The end of its log:\n{agent.log()[-3000:]}")
            self._bounds.measure(agent, minute, is_server=agent in self._cluster.servers)
            if agent in self._cluster.servers or agent in self._cluster.steady:
                heap = self._cluster.collect_garbage(agent)
                # A client agent takes the tasks of its subscriptions with it to another server.
                totals[TASKS, "servers" if agent in self._cluster.servers else agent.name] += _count_tasks(heap)
            if agent in self._cluster.steady:
                self._heaps[agent.name].append(heap)
                totals[MEMORY, agent.name] = heap.allocated_bytes / MIB
                totals[RESIDENT, agent.name] = heap.memory_bytes / MIB
                totals[DESCRIPTORS, agent.name] = len(os.listdir(f"/proc/{agent.process.pid}/fd"))
                totals[DISK, agent.name] = measure_directory(agent.data_dir) / MIB
        for (resource, name), value in totals.items():
            self.measurements[resource].setdefault(name, []).append((minute, value))
        last = {name: heaps[-1] for name, heaps in self._heaps.items()}
        sizes = (f"{name} {heap.allocated_bytes / MIB:.1f} MiB, {_count_tasks(heap)} tasks" for name, heap in last.items())
        print(f"minute {minute:5.1f}: {'; '.join(sizes)}", flush=True)
        # The run has failed then, and there is no need to wait for its end.
        for text, at in list(self._judge.problems.items()):
            if text not in self._announced:
                self._announced.add(text)
                print(f"violation at {format_time(at)}: {text}", flush=True)

    def describe(self) -> Iterator[str]:
        """Yield the lines of the report."""
        yield format_tables(self.measurements)
        yield "\nbuffers with a fixed size, in the middle of the run"
        for name, heaps in self._heaps.items():
            yield from buffers.describe(
                name, heaps[(len(heaps) - 1) // 2].entries, is_server=name == self._cluster.servers[0].name
            )
        yield "\nobjects, and entries of collections, that were added in the second half"
        for name, heaps in self._heaps.items():
            middle, last = heaps[(len(heaps) - 1) // 2], heaps[-1]
            added = ", ".join(f"{number} {kind}" for kind, number in (Counter(last.live) - Counter(middle.live)).most_common(3))
            yield f"  {name}: {last.blocks - middle.blocks:+} blocks of all types; {added}"
            for collection, number in (Counter(last.entries) - Counter(middle.entries)).most_common(10):
                yield f"    {number:+} in {collection}"
        yield "\nsteps (failed)"
        yield from (f"  {step}: {runs} ({self._failures[step]})" for step, runs in self._runs.items())
        yield "\nevents"
        yield from (f"  {names}: {number}" for names, number in sorted(self._applied.items()))

    def list_problems(self) -> Iterator[str]:
        for resource, by_agent in self.measurements.items():
            for name, series in by_agent.items():
                if (trend := find_trend(series)).exceeds(resource):
                    yield f"{resource.title} of {name} grew by {trend.growth:.1f} from {trend.level:.1f} in the second half"
        for step, failures in self._failures.items():
            if failures > MAX_FAILED * self._runs[step]:
                yield f"{step} failed {failures} of {self._runs[step]} times"


def _count_tasks(heap: HeapReport) -> int:
    return heap.live.get("_asyncio.Task", 0)


def _enter_own_network() -> bool:
    """Move into a new network namespace if possible, and return whether firewall rules can be added there."""
    try:
        isolate_process()
    except PermissionError:
        return False
    return find("iptables") is not None


def _wait_for_alerts(prometheus: str, seconds: float) -> list[str]:
    """Return the alerts that still fire after at most `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        # The watchdog always fires, and the services of the mixed activity fail on purpose.
        alerts = [labels for labels in list_firing_alerts(prometheus) if labels["alertname"] != "DiscoveryWatchdog"]
        alerts = [labels for labels in alerts if "service" not in labels or labels["service"] in SERVICES]
        if not alerts or time.monotonic() >= deadline:
            return [f"an alert still fires: {labels}" for labels in alerts]
        time.sleep(5)


def _run(fleet: Fleet, minutes: float, seed: int, output: Path) -> tuple[Soak, Sequence[Part], list[str], list[str]]:
    """Return the finished soak, the other parts of the report, further lines for it, and further problems."""
    has_own_network, prometheus, judge = _enter_own_network(), find("prometheus"), Judge()
    outage, exclusive, split, applied = OutageJudge(judge), ExclusiveJudge(judge), SplitJudge(judge), ApplyJudge(judge)
    nodes = [agent.name for agent in fleet.clients]

    def use_new_features(client: Client) -> list[Loop]:
        return [Candidate(client, exclusive).run(), look_up_split(client, split), read_keys(client, applied)]

    with contextlib.ExitStack() as stack:
        stack.enter_context(running(fleet))
        fleet.wait_until_healthy()
        policy = fleet.manage(fleet.servers[0], "PUT", "/v1/acl/policy", {"Name": "applications", "Rules": RULES})["ID"]
        token = fleet.manage(fleet.servers[0], "PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]})["SecretID"]
        url = prometheus and stack.enter_context(fleet.run_prometheus(prometheus, output / "prometheus.log"))
        start = partial(run_clients, fleet.clients, token, judge, outage.on_answer, seed)
        stack.enter_context(start(lambda client: [Application(client, nodes).run()]))
        until(lambda: judge.lock_handovers and judge.outcomes["watch"]["correct"], "the applications to start")
        _begin(judge, "upgrade")
        fleet.upgrade()
        # These are about the settings that the mixed activity needs.
        expected = {key for key in fleet.examine() if key[1] == "warning"}
        directory = AppliedDirectory(fleet, applied)
        directory.apply(random.Random(seed))
        stack.enter_context(start(use_new_features))
        until(lambda: exclusive.holders, "a holder of the exclusive name")
        _begin(judge, "warm-up")
        buffers.fill(fleet, min(1, minutes / FULL_MINUTES))
        judge.on_event_end(time.monotonic())
        activity = stack.enter_context(contextlib.closing(Activity(fleet)))
        changes = (directory.apply, partial(shift_traffic, fleet, split))
        events = Events(fleet, judge, outage, changes, policy, seed, has_own_network=has_own_network)
        bounds = Bounds(minutes / 2 if minutes >= FULL_MINUTES else None)
        soak = Soak(fleet, judge, activity, events, bounds)
        soak.run(minutes)
        bounds.rejected_watches = events.rejected_watches
        quiet_seconds = QUIET_FRACTION * 60 * minutes
        time.sleep(min(quiet_seconds, max(0, events.ended_at + DOCTOR_SECONDS - time.monotonic())))
        problems = _wait_for_alerts(url, quiet_seconds) if url else []
        problems += [f"doctor: {' '.join(key)}: {text}" for key, text in fleet.examine().items() if key not in expected]
    lines = [f"left out: {part}" for part, is_run in (("blocked gossip", has_own_network), ("alerts", prometheus)) if not is_run]
    return soak, (bounds, judge, exclusive, split, applied, outage), lines, problems


def _begin(judge: Judge, event: str) -> None:
    print(time.strftime("%H:%M:%S"), event, flush=True)
    judge.on_event(event)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/soak", description=__doc__)
    parser.add_argument("minutes", type=float, nargs="?", default=60, help="Duration of the activity (default: 60).")
    parser.add_argument("--seed", type=int, default=0, help="Seed of the events and the applications.")
    parser.add_argument("--output", type=Path, default=Path("build/soak"), help="Directory for report, picture and logs.")
    options = parser.parse_args()
    options.output.mkdir(parents=True, exist_ok=True)
    # Like an interrupt, this signal must stop the agents too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    setrlimit(RLIMIT_NOFILE, (getrlimit(RLIMIT_NOFILE)[1],) * 2)
    with tempfile.TemporaryDirectory(prefix="discovery-soak-") as directory:
        fleet = Fleet(Path(directory), build_release(PREVIOUS_COMMIT))
        for agent in fleet.agents:
            agent.log_file = options.output / agent.log_file.name
            agent.log_file.write_text("")
        soak, others, lines, problems = _run(fleet, options.minutes, options.seed, options.output)
    parts: list[Part] = [soak, *others]
    verdict = [f"FAILED: {problem}" for problem in chain(problems, *(part.list_problems() for part in parts))]
    lines = [f"seed {options.seed}", *chain(*(part.describe() for part in parts)), *lines, ""]
    report = "\n".join([*lines, *(verdict or ["PASSED: no rule or bound was violated, and nothing keeps growing"])])
    (options.output / "report.txt").write_text(report + "\n")
    (options.output / "report.svg").write_text(draw_charts(soak.measurements))
    print(f"{report}\nReport, picture and logs are in {options.output}.")
    return 1 if verdict else 0


if __name__ == "__main__":
    sys.exit(main())
