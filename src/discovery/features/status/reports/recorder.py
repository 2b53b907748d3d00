"""Record of a server's metrics. It is in memory only, so a restart leaves a gap."""

from collections import deque
from collections.abc import Iterable
from typing import Final

from discovery.features.status.schema import MetricsSample, Timing
from discovery.server.context import ServerContext
from discovery.tasks import runtime
from discovery.telemetry.instruments import MILLISECONDS, WINDOW, Counter
from discovery.telemetry.process_memory import read_resident_bytes

_RETENTION_SECONDS: Final = 3600


class Recorder:
    """One sample for each window of the metrics, for the last hour."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self.samples: deque[MetricsSample] = deque(maxlen=int(_RETENTION_SECONDS / WINDOW))

    async def run(self) -> None:
        """Record until cancelled."""
        self._server.log.debug("recording metrics for the web UI")
        while True:
            await self._server.metrics.wait_for_window()
            self.record(runtime.time())

    def record(self, now: float) -> None:
        """Add the window that has just ended. `now` is a Unix time."""
        # The windows of all servers end at multiples of their length, so their samples can be combined.
        ended_at = int(round(now / WINDOW) * WINDOW)
        # After a long pause of the process, several windows end at once. The first one has the events.
        if not self.samples or self.samples[-1].time != ended_at:
            self.samples.append(self._build_sample(ended_at))

    def _build_sample(self, ended_at: int) -> MetricsSample:
        metrics = self._server.metrics
        replica = self._server.replica
        dns = (metrics.dns_domain_query, metrics.dns_ptr_query)
        writes = (
            metrics.kvs_apply,
            metrics.txn_apply,
            metrics.session_apply,
            metrics.catalog_register,
            metrics.catalog_deregister,
        )
        return MetricsSample(
            time=ended_at,
            term=replica.term,
            http_rate=_calculate_rate(sample for _, sample in metrics.api_http.children()),
            rpc_rate=_calculate_rate([metrics.rpc_request]),
            dns_rate=_calculate_rate(dns),
            write_time=_summarize(*writes),
            dns_time=_summarize(*dns),
            commit_time=_summarize(metrics.raft_commit_duration),
            disk_time=_summarize(metrics.raft_leader_dispatch_log),
            loop_delay=_summarize(metrics.loop_lag),
            memory_bytes=int(read_resident_bytes()),
            followers=self._measure_lag() if replica.is_leader else None,
        )

    def _measure_lag(self) -> dict[str, int]:
        replica = self._server.replica
        followers = (peer.id for peer in replica.configuration.servers if peer.id != replica.server_id)
        return {self._server.members.name_of(each): replica.followers.count_trailing_entries(each) for each in followers}


def _calculate_rate(counters: Iterable[Counter]) -> float:
    return sum(counter.finished.count for counter in counters) / WINDOW


def _summarize(*durations: Counter) -> Timing | None:
    windows = [each.finished for each in durations if each.finished.count]
    if not windows:
        return None
    mean = sum(window.total for window in windows) / sum(window.count for window in windows)
    return Timing(round(mean * MILLISECONDS, 3), round(max(window.high for window in windows) * MILLISECONDS, 3))
