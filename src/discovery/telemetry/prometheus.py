"""Series that the client library of Prometheus encodes. The first scrape loads this module."""

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from .metrics import Metrics


def encode_series(metrics: Metrics) -> bytes:
    """Return the series for alerting rules and those of the process, in the text format."""
    registry = CollectorRegistry()
    registry.register(_AlertSeries(metrics))
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    GCCollector(registry=registry)
    return generate_latest(registry)


class _AlertSeries(Collector):
    """Series with the names that alerting rules for Raft use."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        metrics = self._metrics
        elections, commits = metrics.raft_leader_elections, metrics.raft_commit_duration
        yield CounterMetricFamily("raft_leader_elections", "Elections that this server won", value=elections.total)
        yield GaugeMetricFamily(
            "raft_leader_last_contact_seconds",
            "Seconds since the last message from a leader; 0 on the leader",
            value=metrics.raft_leader_last_contact.value,
        )
        yield HistogramMetricFamily(
            "raft_commit_duration_seconds",
            "Seconds from proposal to commit",
            buckets=commits.buckets(),
            sum_value=commits.total,
        )
        yield GaugeMetricFamily(
            "raft_replication_append_entries_rpc_duration_seconds",
            "Mean seconds until followers replied to AppendEntries, over the last window; 0 if none was sent",
            value=metrics.raft_replication_append_entries_rpc.recent_mean(),
        )
