"""Measurement of the CPU time that an operation adds to the idle cost of a cluster."""

import contextlib
import itertools
import re
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..servers import FAILURES
from .application import Application, Operation, advance
from .cluster import Cluster

TARGETS = ("client", "leader", "follower")
MAX_RUNS = 700
"""Most operations in one round. With the default options, no name of a read is used twice."""
_ELECTION = re.compile("No cluster leader|leadership lost|is not the leader")


class Mode(NamedTuple):
    """The agent that gets the requests, and the number of applications that send them at once."""

    target: str
    applications: int

    def __str__(self) -> str:
        return f"{self.target}:{self.applications}"


class Round(NamedTuple):
    runs: int
    seconds: list[float]
    """CPU time beyond the idle cost, for each of `PARTS`."""


class Meter:
    """Runs operations on one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.idle_samples: deque[list[float]] = deque(maxlen=7)
        """Recent CPU seconds a second, for each of `PARTS`."""
        self._names = itertools.count(1)
        self._numbers: dict[str, Iterator[int]] = defaultdict(lambda: itertools.count(1))

    def measure(self, operation: Operation, mode: Mode) -> Round:
        """Run one round. A busy machine causes elections, so repeat a round that meets one, at most twice. Raises `FAILURES`."""
        for _ in range(2):
            try:
                return self._run(operation, mode)
            except FAILURES as error:
                if not _ELECTION.search(str(error)):
                    raise
        return self._run(operation, mode)

    def _run(self, operation: Operation, mode: Mode) -> Round:
        cluster = self.cluster
        cluster.arrange()
        agent = {"client": cluster.client, "leader": cluster.leader, "follower": cluster.followers[0]}[mode.target]
        count = 1 if operation.is_serial else mode.applications
        numbers = self._numbers[operation.name]
        with contextlib.ExitStack() as cleanup:
            running = [operation.run(cleanup.enter_context(Application(next(self._names), agent.address))) for _ in range(count)]
            advance(running, [None] * count)
            for _ in range(2):
                advance(running, itertools.islice(numbers, count))
            time.sleep(0.06)
            before = cluster.read_cpu_seconds()
            started = time.monotonic()
            runs = 0
            while runs < 2 or (time.monotonic() < started + cluster.run.options.seconds and runs + count <= MAX_RUNS):
                advance(running, itertools.islice(numbers, count))
                runs += count
            # The followers and the history are a moment behind.
            time.sleep(0.12)
            after = cluster.read_cpu_seconds()
            elapsed = time.monotonic() - started
            advance(running, [None] * count)
        idle = map(statistics.median, zip(*self.idle_samples, strict=True))
        return Round(runs, [end - start - rate * elapsed for start, end, rate in zip(before, after, idle, strict=True)])


def sample_idle_cost(meters: Sequence[Meter], seconds: float) -> None:
    before = [meter.cluster.read_cpu_seconds() for meter in meters]
    started = time.monotonic()
    time.sleep(seconds)
    for meter, starts in zip(meters, before, strict=True):
        ends = meter.cluster.read_cpu_seconds()
        elapsed = time.monotonic() - started
        meter.idle_samples.append([(end - start) / elapsed for start, end in zip(starts, ends, strict=True)])


def compute_microseconds(rounds: Sequence[Round]) -> list[float]:
    """Return the CPU time of one operation for each of `PARTS`. Of three rounds or more, leave out the most expensive one."""
    kept = sorted(rounds, key=lambda each: sum(each.seconds) / each.runs)[: max(2, len(rounds) - 1)]
    runs = sum(each.runs for each in kept)
    return [sum(part) / runs * 1e6 for part in zip(*(each.seconds for each in kept), strict=True)]
