"""Metrics for the health of all ranges. Only the main leader reports them."""

from collections.abc import Callable

from discovery.telemetry import Metrics

from . import FAILURE_TOLERANCE, MAX_SIZE_USAGE, RANGE_COUNT, SIZE_BYTES, UNHEALTHY, WITHOUT_LEADER
from .schema.control import RangeList


def install(metrics: Metrics, read_status: Callable[[], RangeList | None]) -> None:
    """Compute the gauges on demand from `read_status`, which returns None while this server has no reports."""
    count_main_keys = metrics.state_kv_entries.read

    def reading(compute: Callable[[RangeList], float | None]) -> Callable[[], float | None]:
        return lambda: None if (status := read_status()) is None else compute(status)

    def count_keys() -> float | None:
        if count_main_keys is None or (main_keys := count_main_keys()) is None:
            return None
        return main_keys + sum(each.keys or 0 for each in (read_status() or RangeList()).ranges)

    metrics.state_kv_entries.read = count_keys
    metrics.gauge(RANGE_COUNT).read = reading(lambda status: len(status.ranges))
    metrics.gauge(UNHEALTHY).read = reading(lambda status: sum(not each.healthy for each in status.ranges))
    metrics.gauge(WITHOUT_LEADER).read = reading(lambda status: sum(not each.leader for each in status.ranges))
    metrics.gauge(FAILURE_TOLERANCE).read = reading(
        lambda status: min((each.failure_tolerance for each in status.ranges), default=None)
    )
    metrics.gauge(SIZE_BYTES).read = reading(_add_sizes)
    metrics.gauge(MAX_SIZE_USAGE).read = reading(_find_highest_usage)


def _add_sizes(status: RangeList) -> int | None:
    sizes = [each.size for each in status.ranges if each.size is not None]
    return sum(sizes) if len(sizes) == len(status.ranges) else None


def _find_highest_usage(status: RangeList) -> float:
    return max((each.size / each.max_size for each in status.prefixes if each.size and each.max_size), default=0.0)
