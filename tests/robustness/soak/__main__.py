"""Runs three servers and two client agents with TLS, ACLs and etcd's API under mixed activity and leader changes.

Measures memory after a full garbage collection, descriptors, tasks and disk use of each agent. Fails if one of them keeps growing
in the second half of the run, if an agent ends, or if a kind of activity fails too often. No agent is restarted. Buffers with a
fixed size fill during a warm-up and the first 20 minutes, so a run of less than 40 minutes may fail without a leak.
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
from typing import Final

from benchmarks.parts.loop_callbacks import registration

from discovery.state import change_feed
from tests.framework.agents import SHORT_TIMEOUTS, Agent, running
from tests.framework.instrumented.garbage_agent import HeapReport
from tests.framework.workloads.mixed_activity import FAILURES, Activity, ProtectedCluster

from .report import draw_charts, format_tables
from .trends import DESCRIPTORS, DISK, MEMORY, MIN_SAMPLES, RESOURCES, TASKS, Resource, find_trend

MIB: Final = 1 << 20
ROUND_SECONDS: Final = 1.0
"""Time for all frequent steps at one agent. On a busy machine, there are fewer rounds."""
RARE_ROUNDS: Final = 3
"""Rounds for each rare step. It has no divisor in common with the number of agents, so that each gets every step."""
FEED_BATCH: Final = 256
WARM_UP_ROUNDS: Final = 1024
"""Rounds at each agent before a run of an hour or more. Caches and metrics keep about this many names or tokens."""
SAMPLES: Final = 60
MIN_SAMPLE_SECONDS: Final = 2.0
SAMPLES_PER_LEADER: Final = 4
STOPPED_SECONDS: Final = 4.0
"""Time for which a leader is stopped. The followers start an election after at most two seconds."""
MAX_FAILED: Final = 0.25
"""Fraction of the runs of a step that may fail."""
SETTINGS: Final = 'raft_snapshot_threshold = 1024 raft_trailing_logs = 1024 raft_snapshot_interval = "10s"'
"""The log reaches its full length within the first minutes."""


class Soak:
    """Activity and measurements on a running cluster."""

    def __init__(self, cluster: ProtectedCluster, activity: Activity) -> None:
        self._cluster = cluster
        self._activity = activity
        self._heaps: dict[str, list[HeapReport]] = {agent.name: [] for agent in cluster.agents}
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
        for agent in rounds * self._cluster.agents:
            for step in (*reads, *writes) if agent in self._cluster.servers else reads:
                self._attempt(step, agent)
        # The many runs of the warm-up must not hide failures of the later ones.
        self._runs.clear()
        self._failures.clear()

    def run(self, minutes: float) -> None:
        agents, started = self._cluster.agents, time.monotonic()
        samples = max(MIN_SAMPLES, min(SAMPLES, int(60 * minutes / MIN_SAMPLE_SECONDS)))
        rounds = count()
        for sample in range(1, samples + 1):
            while True:
                number, round_end = next(rounds), time.monotonic() + ROUND_SECONDS
                self._run_round(number, agents[number % len(agents)])
                time.sleep(max(0.0, round_end - time.monotonic()))
                if time.monotonic() >= started + 60 * minutes * sample / samples:
                    break
            self._measure((time.monotonic() - started) / 60)
            if sample % SAMPLES_PER_LEADER == 0:
                self._attempt(self.transfer_leadership if sample // SAMPLES_PER_LEADER % 2 else self.stop_leader, agents[0])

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

    def transfer_leadership(self, agent: Agent) -> None:
        self._activity.call(agent, "POST", "/v1/operator/raft/transfer-leader")
        self._cluster.leader()

    def stop_leader(self, _agent: Agent) -> None:
        leader = self._cluster.leader()
        leader.signal(signal.SIGSTOP)
        time.sleep(STOPPED_SECONDS)
        leader.signal(signal.SIGCONT)
        self._cluster.leader()

    def _measure(self, minute: float) -> None:
        totals: defaultdict[tuple[Resource, str], float] = defaultdict(float)
        for agent in self._cluster.agents:
            if agent.process is None or agent.process.poll() is not None:
                sys.exit(f"FAILED: {agent.name} has ended. The end of its log:\n{agent.log()[-3000:]}")
            heap = self._cluster.collect_garbage(agent)
            self._heaps[agent.name].append(heap)
            values = {
                MEMORY: heap.memory_bytes / MIB,
                DESCRIPTORS: len(os.listdir(f"/proc/{agent.process.pid}/fd")),
                TASKS: heap.live.get("_asyncio.Task", 0),
                DISK: sum(_list_file_sizes(agent.data_dir)) / MIB,
            }
            for resource, value in values.items():
                # A client agent takes the tasks of its subscriptions with it to another server.
                totals[resource, "servers" if resource is TASKS and agent in self._cluster.servers else agent.name] += value
        for (resource, name), value in totals.items():
            self.measurements[resource].setdefault(name, []).append((minute, value))
        sizes = "  ".join(f"{name} {series[-1][1]:.1f}" for name, series in self.measurements[MEMORY].items())
        print(f"minute {minute:5.1f}, MiB: {sizes}", flush=True)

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

    def list_problems(self) -> Iterator[str]:
        for resource, by_agent in self.measurements.items():
            for name, series in by_agent.items():
                if (trend := find_trend(series)).exceeds(resource):
                    yield f"{resource.title} of {name} grew by {trend.growth:.1f} from {trend.level:.1f} in the second half"
        for step, failures in self._failures.items():
            if failures > MAX_FAILED * self._runs[step]:
                yield f"{step} failed {failures} of {self._runs[step]} times"


def _list_file_sizes(directory: Path) -> Iterator[int]:
    for parent, _, names in os.walk(directory):
        for name in names:
            # The agent may have deleted the file meanwhile.
            with contextlib.suppress(FileNotFoundError):
                yield Path(parent, name).stat().st_size


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/dev/soak", description=__doc__)
    parser.add_argument("minutes", type=float, nargs="?", default=60, help="Duration of the activity (default: 60).")
    parser.add_argument("--output", type=Path, default=Path("build/soak"), help="Directory for report, picture and logs.")
    options = parser.parse_args()
    options.output.mkdir(parents=True, exist_ok=True)
    # Like an interrupt, this signal must stop the agents too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="discovery-soak-") as directory:
        cluster = ProtectedCluster(Path(directory), 3, clients=2, settings=SETTINGS)
        for server in cluster.servers:
            server.flags += (SHORT_TIMEOUTS,)
        for agent in cluster.agents:
            agent.log_file = options.output / agent.log_file.name
            agent.log_file.write_text("")
        with running(cluster), contextlib.closing(Activity(cluster)) as activity:
            soak = Soak(cluster, activity)
            soak.warm_up(int(WARM_UP_ROUNDS * min(1, options.minutes / 60)))
            soak.run(options.minutes)
    verdict = [f"FAILED: {problem}" for problem in soak.list_problems()]
    report = "\n".join([*soak.describe(), "", *(verdict or ["PASSED: nothing keeps growing"])])
    (options.output / "report.txt").write_text(report + "\n")
    (options.output / "report.svg").write_text(draw_charts(soak.measurements))
    print(f"{report}\nReport, picture and logs are in {options.output}.")
    return 1 if verdict else 0


if __name__ == "__main__":
    sys.exit(main())
