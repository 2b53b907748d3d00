"""The page `/metrics`. Names, types and labels are those of etcd 3.5, which has some gauges that end with `_total`."""

import asyncio
from collections.abc import Collection, Iterator
from typing import Final

from discovery.features.etcd.api.gateway.replies import Query, Reply
from discovery.features.etcd.api.services.context import Context
from discovery.features.etcd.api.services.maintenance import MIN_SIZE
from discovery.features.etcd.api.services.watch import WatchService
from discovery.features.etcd.api.version import CLUSTER_VERSION, SERVER_VERSION
from discovery.features.etcd.state.backend import Backend, derive_id, is_learner
from discovery.features.etcd.state.store import EtcdStore
from discovery.tasks import load_module, run_in_steps
from discovery.telemetry.instruments import Histogram
from discovery.telemetry.metrics import PROMETHEUS_MODULE, Metrics
from discovery.transport.grpc.calls import Route, Router
from discovery.wire.grpc import Status

from .health import Health
from .raft import RaftMeasurements
from .series import counter, gauge, histogram

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_CALL_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
_CODES: Final = {each: each.name.title().replace("_", "") for each in Status} | {Status.OK: "OK", Status.CANCELLED: "Canceled"}
"""Names of the statuses in Go."""


class MetricsPage:
    """Create it when `router` is complete, and before the first call."""

    def __init__(self, context: Context, router: Router, watches: WatchService, health: Health, metrics: Metrics) -> None:
        assert isinstance(metrics.raft_observer, RaftMeasurements)
        self._context = context
        self._routes = router.routes.values()
        self._watches = watches
        self._health = health
        self._metrics = metrics
        self._raft = metrics.raft_observer
        self._lock = asyncio.Lock()
        if context.options.measures_calls:
            for route in self._routes:
                route.counts.durations = Histogram(_CALL_BUCKETS)

    async def serve(self, _query: Query) -> Reply:
        await load_module(PROMETHEUS_MODULE)
        from discovery.telemetry.prometheus import encode_series

        async with self._lock:
            # With this pause, many concurrent requests are answered in separate iterations of the event loop.
            await asyncio.sleep(0)
            store = self._context.backend.store
            key_count = await run_in_steps(store.keyspace.index.count(b"", None, store.revision))
            return Reply(200, "".join(self._format(key_count)).encode() + encode_series(self._metrics), _CONTENT_TYPE)

    def _format(self, key_count: int) -> Iterator[str]:
        backend = self._context.backend
        yield from _format_server(self._context)
        yield from _format_raft(self._raft)
        yield from _format_peers(self._raft, backend)
        yield from _format_store(backend.store, key_count)
        yield from _format_watches(self._watches)
        yield from _format_health(self._health)
        yield from _format_calls(self._routes)
        yield from _format_messages(self._routes)


def _format_server(context: Context) -> Iterator[str]:
    backend, status, writer = context.backend, context.backend.status(), context.writer
    minor_version = CLUSTER_VERSION.rpartition(".")[0]
    yield gauge("etcd_cluster_version", "Version of the API", {f'cluster_version="{minor_version}"': 1})
    yield gauge("etcd_server_version", "Release of etcd whose behavior the API has", {f'server_version="{SERVER_VERSION}"': 1})
    yield gauge("etcd_server_id", "Id of this member", {f'server_id="{backend.member_id:x}"': 1})
    yield gauge("etcd_server_has_leader", "1 if this server knows a leader", backend.has_leader)
    yield gauge("etcd_server_is_leader", "1 on the leader", status.leader_id == backend.member_id)
    yield gauge("etcd_server_is_learner", "1 if this server does not vote", is_learner(backend))
    yield gauge("etcd_server_proposals_committed_total", "Index of the last committed entry", status.commit_index)
    yield gauge("etcd_server_proposals_applied_total", "Index of the last applied entry", status.applied_index)
    yield gauge("etcd_server_proposals_pending", "Writes of this server's clients that wait for a result", writer.pending)
    yield counter("etcd_server_proposals_failed_total", "Writes of this server's clients that got no result", writer.failed)
    # With 0, alerts that divide the size by the quota would always fire.
    yield gauge("etcd_server_quota_backend_bytes", "Space quota, or -1", context.options.quota_backend_bytes or -1)


def _format_raft(raft: RaftMeasurements) -> Iterator[str]:
    yield counter("etcd_server_leader_changes_seen_total", "Times this server has learned of a leader", raft.leader_changes)
    yield counter("etcd_server_slow_apply_total", "Entries that took more than 100 ms to apply", raft.slow_applies)
    yield counter("etcd_server_heartbeat_send_failures_total", "Heartbeats that were sent late", raft.late_heartbeats)
    yield histogram("etcd_disk_wal_fsync_duration_seconds", "Time until a write of the log is durable", raft.log_writes)
    yield histogram("etcd_disk_backend_commit_duration_seconds", "Time to apply entries to the state in memory", raft.applies)


def _format_peers(raft: RaftMeasurements, backend: Backend) -> Iterator[str]:
    members = {member.id for member in backend.members()}
    peers = [(f'"{derive_id(server):x}"', peer) for server, peer in raft.peers.items() if derive_id(server) in members]
    round_trips = {f"To={member}": peer.round_trips for member, peer in peers}
    sent = {f"To={member}": peer.sent_bytes for member, peer in peers}
    received = {f"From={member}": peer.received_bytes for member, peer in peers}
    failures = {f"To={member}": peer.send_failures for member, peer in peers}
    yield histogram("etcd_network_peer_round_trip_time_seconds", "Time until a follower replied to a heartbeat", round_trips)
    yield counter("etcd_network_peer_sent_bytes_total", "Bytes of Raft messages for a member", sent)
    yield counter("etcd_network_peer_received_bytes_total", "Bytes of Raft messages from a member", received)
    yield counter("etcd_network_peer_sent_failures_total", "Times a member was unreachable", failures)


def _format_store(store: EtcdStore, key_count: int) -> Iterator[str]:
    keyspace, size = store.keyspace, max(MIN_SIZE, store.size)
    yield gauge("etcd_mvcc_db_total_size_in_bytes", "Size that counts towards the quota", size)
    yield gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same size, because the store is never fragmented", size)
    yield counter("etcd_mvcc_put_total", "Puts that this server has applied", keyspace.put_count)
    yield counter("etcd_mvcc_delete_total", "Deletions of ranges that this server has applied", keyspace.delete_count)
    yield counter("etcd_mvcc_range_total", "Ranges that this server has read", keyspace.range_count)
    yield counter("etcd_mvcc_txn_total", "Transactions that this server has executed", keyspace.txn_count)
    yield gauge("etcd_debugging_mvcc_keys_total", "Keys that exist", key_count)
    yield gauge("etcd_debugging_mvcc_current_revision", "Revision of the last change", store.revision)
    yield gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction, or -1", store.compact_revision)


def _format_watches(watches: WatchService) -> Iterator[str]:
    streams = watches.streams
    yield gauge("etcd_debugging_mvcc_watch_stream_total", "Open Watch calls", len(streams))
    yield gauge("etcd_debugging_mvcc_watcher_total", "Watchers", sum(len(each.watchers) for each in streams))
    yield gauge("etcd_debugging_mvcc_slow_watcher_total", "Lagging watchers", sum(len(each.lagging) for each in streams))


def _format_health(health: Health) -> Iterator[str]:
    last = {'name="{}",type="{}"'.format(*labels): passed for labels, passed in health.last_results.items()}
    counts = {'name="{}",status="{}",type="{}"'.format(*labels): count for labels, count in health.result_counts.items()}
    yield counter("etcd_server_health_success", "Requests for /health that succeeded", health.successes)
    yield counter("etcd_server_health_failures", "Requests for /health that failed", health.failures)
    yield gauge("etcd_server_healthcheck", "1 if a check of /livez or /readyz has passed the last time", last)
    yield counter("etcd_server_healthchecks_total", "Results of the checks of /livez and /readyz", counts)


def _format_calls(routes: Collection[Route]) -> Iterator[str]:
    methods = [(_format_labels(route), route.counts) for route in routes]
    # Without the zeros, `rate` would miss the first error of each kind.
    handled = {f'grpc_code="{code}",{labels}': each.ended[status] for labels, each in methods for status, code in _CODES.items()}
    yield counter("grpc_server_started_total", "Calls that have started", {labels: each.started for labels, each in methods})
    yield counter("grpc_server_handled_total", "Calls that have ended", handled)
    if durations := {labels: each.durations for labels, each in methods if each.durations}:
        yield histogram("grpc_server_handling_seconds", "Duration of calls", durations)


def _format_messages(routes: Collection[Route]) -> Iterator[str]:
    requests, responses = {}, {}
    for route in routes:
        labels, counts = _format_labels(route), route.counts
        requests[labels] = counts.stream_requests if route.kind == "bidi_stream" else counts.started
        responses[labels] = counts.ended[Status.OK] if route.kind == "unary" else counts.stream_responses
    received, sent = sum(each.counts.received_bytes for each in routes), sum(each.counts.sent_bytes for each in routes)
    yield counter("grpc_server_msg_received_total", "Requests", requests)
    yield counter("grpc_server_msg_sent_total", "Responses", responses)
    yield counter("etcd_network_client_grpc_received_bytes_total", "Size of the requests as protobuf", received)
    yield counter("etcd_network_client_grpc_sent_bytes_total", "Size of the responses as protobuf", sent)


def _format_labels(route: Route) -> str:
    _, service, method = route.path.split("/")
    return f'grpc_method="{method}",grpc_service="{service}",grpc_type="{route.kind}"'
