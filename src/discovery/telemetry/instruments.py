"""Counters, samples and gauges. Hot paths only add to plain attributes; all else is computed when the metrics are read.

Durations are observed in seconds, and multiplied by `scale` for the output.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Final

import msgspec

WINDOW: Final = 10.0
"""Length in seconds of a window, which is the interval that the JSON output of the metrics summarizes."""
MILLISECONDS: Final = 1000.0
PLAIN: Final = 1.0
_RECENT: Final = 512
_MAX_CHILDREN: Final = 1024
MAX_LABEL_LENGTH: Final = 256
"""Maximum length of a label's value.

Any client can choose such a value, for example the name of a service, and the instrument for it is never removed.
"""
QUANTILES: Final = (0.5, 0.9, 0.99)


class Window(msgspec.Struct, frozen=True):
    """Summary of the values of one window."""

    count: int = 0
    total: float = 0.0
    squares: float = 0.0
    low: float = 0.0
    high: float = 0.0

    @property
    def deviation(self) -> float:
        """Standard deviation of the sample."""
        if self.count < 2:
            return 0.0
        variance = (self.squares - self.total * self.total / self.count) / (self.count - 1)
        return math.sqrt(max(0.0, variance))


class Counter:
    """Number of events, and the sum of their amounts."""

    __slots__ = ("_count", "_high", "_low", "_past_count", "_past_total", "_squares", "_total", "finished")

    def __init__(self) -> None:
        self._past_count = 0
        self._past_total = 0.0
        self.finished = Window()
        self._clear()

    def _clear(self) -> None:
        self._count = 0
        self._total = 0.0
        self._squares = 0.0
        self._low = float("inf")
        self._high = float("-inf")

    def inc(self, amount: float = 1.0) -> None:
        self._count += 1
        self._total += amount
        self._squares += amount * amount
        if amount < self._low:
            self._low = amount
        if amount > self._high:
            self._high = amount

    def inc_many(self, amount: float, count: int) -> None:
        """Record `count` events with the same amount."""
        if count:
            self.inc(amount)
            self._count += count - 1
            self._total += amount * (count - 1)
            self._squares += amount * amount * (count - 1)

    def merge(self, window: Window, values: Sequence[float]) -> None:
        """Add the events that another process has recorded, which `window` summarizes.

        `values` are the most recent individual values. A `Sample` stores them for its quantiles, and a plain counter ignores
        them.
        """
        self._count += window.count
        self._total += window.total
        self._squares += window.squares
        self._low = min(self._low, window.low)
        self._high = max(self._high, window.high)

    @property
    def count(self) -> int:
        return self._past_count + self._count

    @property
    def total(self) -> float:
        return self._past_total + self._total

    def current(self) -> Window:
        return Window(self._count, self._total, self._squares, self._low, self._high) if self._count else Window()

    def end_window(self) -> None:
        self.finished = self.current()
        self._past_count += self._count
        self._past_total += self._total
        self._clear()


class Sample(Counter):
    """Distribution of a quantity: durations in seconds, or plain numbers."""

    __slots__ = ("_recent", "scale")

    def __init__(self, scale: float = MILLISECONDS) -> None:
        super().__init__()
        self.scale = scale
        self._recent: deque[float] = deque(maxlen=_RECENT)

    def observe(self, value: float) -> None:
        self.inc(value)
        self._recent.append(value)

    def observe_many(self, value: float, count: int) -> None:
        self.inc_many(value, count)
        self._recent.extend([value] * count)

    def merge(self, window: Window, values: Sequence[float]) -> None:
        super().merge(window, values)
        self._recent.extend(values)

    def end_window(self) -> None:
        if not self._count:
            self._recent.clear()
        super().end_window()

    def quantiles(self) -> list[float]:
        """Return the quantiles 0.5, 0.9 and 0.99 of the current and the previous window; NaN without values."""
        # Older values would keep an alert firing for minutes after a short spike.
        count = self._count + self.finished.count
        ordered = sorted(self.latest(count)) if count else []
        if not ordered:
            return [float("nan")] * len(QUANTILES)
        return [ordered[min(len(ordered) - 1, int(quantile * len(ordered)))] for quantile in QUANTILES]

    def latest(self, count: int) -> list[float]:
        """Return the last `count` values, as far as they are still stored. `count` must be positive."""
        return list(self._recent)[-count:]

    def recent_mean(self) -> float:
        """Return the mean of the current and the previous window, so that one outlier cannot keep an alert firing."""
        count = self.finished.count + self._count
        return (self.finished.total + self._total) / count if count else 0.0


class Histogram(Sample):
    """Sample that is also counted in buckets. `bounds` are their upper bounds, ascending."""

    __slots__ = ("_bounds", "_buckets")

    def __init__(self, bounds: Sequence[float], scale: float = MILLISECONDS) -> None:
        super().__init__(scale)
        self._bounds = tuple(bounds)
        self._buckets = [0] * (len(bounds) + 1)

    def observe(self, value: float) -> None:
        super().observe(value)
        self._buckets[bisect_left(self._bounds, value)] += 1

    def buckets(self) -> list[tuple[str, float]]:
        """Return each upper bound with the number of values up to it."""
        return list(zip((*map(str, self._bounds), "+Inf"), accumulate(self._buckets), strict=True))


class Gauge:
    """Instrument that reports a current value.

    The value is the result of the function `read`, which returns None if it is unknown. Without `read`, it is the last value
    passed to `set`.
    """

    __slots__ = ("_value", "read")

    def __init__(self, read: Callable[[], float | None] | None = None) -> None:
        self._value: float | None = None
        self.read = read

    def set(self, value: float) -> None:
        self._value = value

    @property
    def value(self) -> float:
        return float((self.read() if self.read is not None else self._value) or 0.0)

    @property
    def has_value(self) -> bool:
        """Whether this agent measures the value. For example, a client agent has no Raft index."""
        return (self.read() if self.read is not None else self._value) is not None


Instrument = Counter | Gauge


class Family[T: (Counter, Sample)]:
    """Set of instruments for one metric, with one instrument (a child) for each combination of label values.

    If a label value is too long, or the family already has `_MAX_CHILDREN` children, a new combination gets no child of its own.
    It is counted in a shared child whose labels all have the value `other`.
    """

    def __init__(self, make: Callable[[], T], labels: Sequence[str]) -> None:
        self._make: Callable[[], T] = make
        self._other = ("other",) * len(labels)
        self._children: dict[tuple[str, ...], T] = {}

    def of(self, *values: str) -> T:
        child = self._children.get(values)
        if child is None:
            if len(self._children) >= _MAX_CHILDREN or any(len(value) > MAX_LABEL_LENGTH for value in values):
                values = self._other
            child = self._children.setdefault(values, self._make())
        return child

    def children(self) -> Iterator[tuple[tuple[str, ...], T]]:
        return iter(self._children.items())
