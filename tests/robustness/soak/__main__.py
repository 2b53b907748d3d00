"""Runs a fleet with TLS, ACLs and etcd's API through a rolling upgrade and a seeded schedule of faults.

Fails if the applications see a violation of the rules in judge.py, if `doctor` or an alert reports a problem at the end, or if a
kind of mixed activity fails too often between the faults. It also measures memory after a full garbage collection, descriptors,
tasks and disk use of one server and one client that are never restarted, and fails if one of them keeps growing in the second
half. Buffers with a fixed size fill during a warm-up and the first 20 minutes, so a run of less than 40 minutes may fail without
a leak.

Blocked gossip needs root and iptables, and alerts need Prometheus. The report says if either was left out.
"""

import argparse
import contextlib
import os
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from resource import RLIMIT_NOFILE, getrlimit, setrlimit
from typing import Final

from benchmarks.parts.loop_callbacks import registration

from discovery.state import change_feed
from tests.compatibility.upgrade.releases import build_release
from tests.framework.agents import Agent, running
from tests.framework.installed_programs import find
from tests.framework.instrumented.garbage_agent import HeapReport
from tests.framework.namespaces import isolate_process
from tests.framework.waiting import until
from tests.framework.workloads.mixed_activity import FAILURES, Activity
from tests.release import PREVIOUS_COMMIT

from .applications import RULES, SERVICES, run_applications
from .events import Events
from .fleet import Fleet, list_firing_alerts
from .judge import Judge, format_time
from .report import draw_charts, format_tables
from .trends import DESCRIPTORS, DISK, MEMORY, MIN_SAMPLES, RESIDENT, RESOURCES, TASKS, Resource, adjust_for_load, find_trend

MIB: Final = 1 << 20
ROUND_SECONDS: Final = 1.0
"""Time for all frequent steps at one agent. On a busy machine, there are fewer rounds."""
RARE_ROUNDS: Final = 3
"""Rounds for each rare step. It has no divisor in common with the number of steady agents, so that each gets every step."""
FEED_BATCH: Final = 256
WARM_UP_ROUNDS: Final = 1024
"""Rounds at each agent before a run of an hour or more. Caches and metrics keep about this many names or tokens."""
SAMPLES: Final = 60
MIN_SAMPLE_SECONDS: Final = 2.0
MIN_EVENT_SECONDS: Final = 60.0
"""Time that must remain of a run for a further event."""
QUIET_FRACTION: Final = 0.25
"""Maximum time in which the alerts must resolve after the last event, relative to the duration of the run."""
MAX_FAILED: Final = 0.25
"""Fraction of the runs of a step that may fail."""


class Soak:
    """Activity and measurements on a running cluster."""

    def __init__(self, cluster: Fleet, activity: Activity, events: Events) -> None:
        self._cluster = cluster
        self._events = events
        self._activity = activity
        self._heaps: dict[str, list[HeapReport]] = {agent.name: [] for agent in cluster.steady}
        self._applied: Counter[str] = Counter()
        self._runs: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self.measurements: dict[Resource, dict[str, list[tuple[float, float]]]] = {resource: {} for resource in RESOURCES}

    def warm_up(self, rounds: int) -> None:
        """Fill the buffers with a fixed size that the paced activity would still be filling in the second half of an hour."""
        activity, server = self._activity, self._cluster.servers[0]
        # Each instance and its check are added and removed: four changes.
        for start in range(0, change_feed.CAPACITY // 4, FEED_BATCH):
            rows = [registration("temporary", number, "temporary") for number in range(start, start + FEED_BATCH)]
            activity.call(server, "PUT", "/v1/catalog/register/bulk", rows)
            activity.call(server, "PUT", "/v1/catalog/deregister", {"Node": "temporary"})
        reads = 2 * (activity.read_catalog, activity.query_dns)
        writes = (activity.use_keys, activity.use_token, activity.register_service)
        for agent in rounds * self._cluster.steady:
            for step in (*reads, *writes) if agent in self._cluster.servers else reads:
                self._attempt(step, agent)
        # The many runs of the warm-up must not hide failures of the later ones.
        self._runs.clear()
        self._failures.clear()

    def run(self, minutes: float) -> None:
        """Alternate between mixed activity with a sample, and an event."""
        agents, started = self._cluster.steady, time.monotonic()
        end, rounds = started + 60 * minutes, count()
        for sample in count(1):
            sample_end = time.monotonic() + max(MIN_SAMPLE_SECONDS, 60 * minutes / SAMPLES)
            while time.monotonic() < sample_end:
                number, round_end = next(rounds), time.monotonic() + ROUND_SECONDS
                self._run_round(number, agents[number % len(agents)])
                time.sleep(max(0.0, round_end - time.monotonic()))
            self._measure((time.monotonic() - started) / 60)
            if time.monotonic() + MIN_EVENT_SECONDS < end:
                self._applied[self._events.apply_next()] += 1
                self._activity.disconnect()
            elif time.monotonic() >= end and sample >= MIN_SAMPLES:
                break
        for name, series in self.measurements[MEMORY].items():
            series[:] = adjust_for_load(series, list(map(_count_tasks, self._heaps[name])))

    def _run_round(self, number: int, agent: Agent) -> None:
        for step in self._activity.frequent_steps:
            self._attempt(step, agent)
        if number % RARE_ROUNDS == 0:
            rare_steps = self._activity.rare_steps
            self._attempt(rare_steps[number // RARE_ROUNDS % len(rare_steps)], agent)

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
            if agent in self._cluster.servers or agent in self._cluster.steady:
                heap = self._cluster.collect_garbage(agent)
                # A client agent takes the tasks of its subscriptions with it to another server.
                totals[TASKS, "servers" if agent in self._cluster.servers else agent.name] += _count_tasks(heap)
            if agent in self._cluster.steady:
                self._heaps[agent.name].append(heap)
                totals[MEMORY, agent.name] = heap.allocated_bytes / MIB
                totals[RESIDENT, agent.name] = heap.memory_bytes / MIB
                totals[DESCRIPTORS, agent.name] = len(os.listdir(f"/proc/{agent.process.pid}/fd"))
                totals[DISK, agent.name] = sum(_list_file_sizes(agent.data_dir)) / MIB
        for (resource, name), value in totals.items():
            self.measurements[resource].setdefault(name, []).append((minute, value))
        last = {name: heaps[-1] for name, heaps in self._heaps.items()}
        sizes = (f"{name} {heap.allocated_bytes / MIB:.1f} MiB, {_count_tasks(heap)} tasks" for name, heap in last.items())
        print(f"minute {minute:5.1f}: {'; '.join(sizes)}", flush=True)

    def describe(self) -> Iterator[str]:
        """Yield the lines of the report."""
        yield format_tables(self.measurements)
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


def _list_file_sizes(directory: Path) -> Iterator[int]:
    for parent, _, names in os.walk(directory):
        for name in names:
            # The agent may have deleted the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                yield Path(parent, name).stat().st_size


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


def _run(fleet: Fleet, minutes: float, seed: int, output: Path) -> tuple[Soak, list[str], list[str]]:
    """Return the finished soak, further lines for its report, and further problems."""
    has_own_network, prometheus, judge = _enter_own_network(), find("prometheus"), Judge()
    with contextlib.ExitStack() as stack:
        stack.enter_context(running(fleet))
        fleet.wait_until_healthy()
        policy = fleet.manage(fleet.servers[0], "PUT", "/v1/acl/policy", {"Name": "applications", "Rules": RULES})["ID"]
        token = fleet.manage(fleet.servers[0], "PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]})["SecretID"]
        url = prometheus and stack.enter_context(fleet.run_prometheus(prometheus, output / "prometheus.log"))
        stack.enter_context(run_applications(fleet.clients, token, judge, seed))
        until(lambda: judge.lock_handovers and judge.outcomes["watch"]["correct"], "the applications to start")
        print(time.strftime("%H:%M:%S"), "upgrade", flush=True)
        fleet.upgrade()
        # These are about the settings that the mixed activity needs.
        expected = {key for key in fleet.examine() if key[1] == "warning"}
        activity = stack.enter_context(contextlib.closing(Activity(fleet)))
        soak = Soak(fleet, activity, Events(fleet, judge, policy, seed, has_own_network=has_own_network))
        soak.warm_up(int(WARM_UP_ROUNDS * min(1, minutes / 60)))
        soak.run(minutes)
        problems = _wait_for_alerts(url, QUIET_FRACTION * 60 * minutes) if url else []
        problems += [f"doctor: {' '.join(key)}: {text}" for key, text in fleet.examine().items() if key not in expected]
    problems += [f"{text}, first at {format_time(at)}" for text, at in judge.problems.items()]
    lines = [f"\napplications, with seed {seed}", *judge.describe()]
    lines += [f"left out: {part}" for part, is_run in (("blocked gossip", has_own_network), ("alerts", prometheus)) if not is_run]
    return soak, lines, problems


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
        soak, lines, problems = _run(fleet, options.minutes, options.seed, options.output)
    verdict = [f"FAILED: {problem}" for problem in (*problems, *soak.list_problems())]
    report = "\n".join([*soak.describe(), *lines, "", *(verdict or ["PASSED: no rule was violated, and nothing keeps growing"])])
    (options.output / "report.txt").write_text(report + "\n")
    (options.output / "report.svg").write_text(draw_charts(soak.measurements))
    print(f"{report}\nReport, picture and logs are in {options.output}.")
    return 1 if verdict else 0


if __name__ == "__main__":
    sys.exit(main())
