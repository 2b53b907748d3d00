"""Metrics for the health of all ranges. The main leader reports them; on other servers they are 0."""

from collections.abc import Callable

from discovery.state.store import StateStore
from discovery.telemetry import Metrics

from .schema.control import RangeList


def install(metrics: Metrics, main: StateStore, read_status: Callable[[], RangeList]) -> None:
    """Compute the gauges from `read_status` when they are read. It returns an empty list unless this server leads."""
    metrics.state_kv_entries.read = lambda: main.usage().keys + sum(each.keys for each in read_status().ranges)
    metrics.ranges_count.read = lambda: len(read_status().ranges)
    metrics.ranges_unhealthy.read = lambda: sum(not each.healthy for each in read_status().ranges)
    metrics.ranges_without_leader.read = lambda: sum(not each.leader for each in read_status().ranges)
    metrics.ranges_failure_tolerance.read = lambda: min((each.failure_tolerance for each in read_status().ranges), default=0)
    metrics.ranges_size_bytes.read = lambda: sum(each.size for each in read_status().ranges)
    metrics.ranges_max_size_usage.read = lambda: _find_highest_usage(read_status())


def _find_highest_usage(status: RangeList) -> float:
    return max((each.size / each.max_size for each in status.prefixes if each.max_size), default=0.0)
