"""Flap damping: filters that decide which results of a check are published.

A result passes three filters in this order: the grace period after the start, Consul's thresholds, and the hold-down time after a
failure.
"""

from collections.abc import Callable

import msgspec

from discovery.model.definitions import CheckSpec
from discovery.model.records import CRITICAL, PASSING, WARNING

from .result import Result


class Thresholds(msgspec.Struct):
    """Numbers of consecutive successes or failures that are needed to change a check's status.

    Passing and warning results count as successes, critical results as failures. A new check without a status publishes its first
    result at once, as in Consul.

    If the check starts with a status from its definition or from disk, the thresholds apply to the first result too. Here Consul
    differs: its first failure makes the check critical regardless of `failures_before_critical`.
    """

    before_passing: int
    before_warning: int
    before_critical: int
    successes: int = 0
    failures: int = 0

    @classmethod
    def of(cls, spec: CheckSpec, status: str = "") -> Thresholds:
        """Return the thresholds for a check whose current status is `status`. An empty `status` means that it is unknown."""
        critical = spec.failures_before_critical
        thresholds = cls(spec.success_before_passing, spec.failures_before_warning or critical, critical)
        # A counter that starts at its threshold lets the first result of its kind pass.
        thresholds.successes = thresholds.before_passing if status in ("", PASSING) else 0
        thresholds.failures = critical if status in ("", CRITICAL) else 0
        return thresholds

    def filter(self, result: Result) -> Result | None:
        """Return the result to publish, or None."""
        if result.status != CRITICAL:
            self.successes += 1
            self.failures = 0
            return result if self.successes >= self.before_passing else None
        self.failures += 1
        self.successes = 0
        if self.failures >= self.before_critical:
            return result
        return Result(WARNING, result.output) if self.failures >= self.before_warning else None


class Grace:
    """Grace period for starting services: failures are ignored until the first success, or for `duration` seconds."""

    def __init__(self, duration: float, clock: Callable[[], float]) -> None:
        self._until = clock() + duration
        self._clock = clock
        self._over = duration <= 0

    def filter(self, result: Result) -> Result | None:
        self._over = self._over or result.status != CRITICAL or self._clock() >= self._until
        return result if self._over else None


class HoldDown:
    """Hold-down time: after a published failure, a success is published only if no run has failed for `duration` seconds.

    A service that fails repeatedly therefore stays critical, instead of changing its status each time.
    """

    def __init__(self, duration: float, clock: Callable[[], float]) -> None:
        self._duration = duration
        self._clock = clock
        self._is_down = False
        self._failed_at = 0.0

    def record(self, result: Result) -> None:
        """Record the time of a failure, whether it is published or not."""
        if result.status == CRITICAL:
            self._failed_at = self._clock()

    def filter(self, result: Result) -> Result | None:
        """Return `result`, or None if it must not be published yet."""
        if result.status == CRITICAL:
            self._is_down = True
        elif self._is_down and self._clock() - self._failed_at < self._duration:
            return None
        else:
            self._is_down = False
        return result


class Damping:
    """All filters of one check.

    `clock` returns seconds. `status` is the check's initial status from its definition or from disk, or empty if it has none.
    """

    def __init__(self, spec: CheckSpec, clock: Callable[[], float], status: str = "") -> None:
        self._grace = Grace(spec.startup_grace.seconds, clock)
        self._thresholds = Thresholds.of(spec, status)
        self._hold_down = HoldDown(spec.hold_down.seconds, clock)

    def filter(self, result: Result) -> Result | None:
        """Return the result to publish, or None."""
        self._hold_down.record(result)
        accepted = self._grace.filter(result)
        confirmed = self._thresholds.filter(accepted) if accepted is not None else None
        return self._hold_down.filter(confirmed) if confirmed is not None else None
