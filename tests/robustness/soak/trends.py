"""Measurements of a soak, and the decision whether one of them keeps growing."""

from collections.abc import Sequence
from itertools import combinations, pairwise
from statistics import median
from typing import Final, NamedTuple

MIN_SAMPLES: Final = 5
"""Number of samples from which the second half of a run has a trend."""
_MOVED_TASKS: Final = 200
"""Change in an agent's tasks between two samples from which their memory outweighs the noise."""


class Resource(NamedTuple):
    """Measured quantity. It may grow by `fraction` of its level, or by `slack` in its own unit, whichever is more."""

    title: str
    fraction: float
    slack: float


MEMORY: Final = Resource("allocated memory at the median load (MiB)", 0.05, 0)
# The first flood of watches that reaches a server adds about 100 MiB, which the allocators then keep for the next one.
RESIDENT: Final = Resource("resident memory (MiB)", 0.05, 128)
# The queries of client agents move between the servers, and the log on disk grows between two snapshots.
DESCRIPTORS: Final = Resource("descriptors", 0.1, 10)
TASKS: Final = Resource("tasks", 0.1, 40)
DISK: Final = Resource("disk (MiB)", 0.25, 4)
RESOURCES: Final = (MEMORY, RESIDENT, DESCRIPTORS, TASKS, DISK)

Series = Sequence[tuple[float, float]]
"""Minutes since the start and value of each sample, in the order of time."""


class Trend(NamedTuple):
    """Straight line through the second half of a series: its value in the middle of the run, and its growth until the end."""

    level: float
    growth: float

    def exceeds(self, resource: Resource) -> bool:
        return self.growth >= max(resource.fraction * self.level, resource.slack)


def adjust_for_load(memory: Series, tasks: Sequence[int]) -> Series:
    """Return the memory that an agent would have used with its median number of tasks. `tasks` has one number for each sample.

    Clients move between the servers with their subscriptions, which changes a server's memory by up to a third. The cost of a
    task comes from the steps between consecutive samples, which a slow leak barely affects. `TASKS` finds leaked tasks.
    """
    samples = list(zip(memory, tasks, strict=True))
    steps = [(after - before, new - old) for ((_, before), old), ((_, after), new) in pairwise(samples)]
    cost = median([growth / moved for growth, moved in steps if abs(moved) >= _MOVED_TASKS] or [0.0])
    return [(minute, value - cost * (count - median(tasks))) for (minute, value), count in samples]


def find_trend(series: Series) -> Trend:
    """Return the trend of at least `MIN_SAMPLES` samples.

    The slope is the median of the slopes between all pairs of samples (Theil-Sen estimator), so single peaks do not count.
    """
    half = series[(len(series) - 1) // 2 :]
    slope = median((last - first) / (end - start) for (start, first), (end, last) in combinations(half, 2))
    begin = half[0][0]
    return Trend(median(value - slope * (minute - begin) for minute, value in half), slope * (half[-1][0] - begin))
