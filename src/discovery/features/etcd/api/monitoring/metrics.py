"""The page `/metrics`. Names, types and labels are those of etcd 3.5, which has some gauges that end with `_total`."""

import asyncio
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from typing import Any, Final

from discovery.features.etcd.api.gateway.replies import Query, Reply
from discovery.features.etcd.api.services.context import Context
from discovery.features.etcd.api.services.maintenance import MIN_SIZE
from discovery.features.etcd.api.services.watch import WatchService
from discovery.features.etcd.api.version import CLUSTER_VERSION, SERVER_VERSION
from discovery.features.etcd.state.backend import Backend, is_learner
from discovery.features.etcd.state.store import EtcdStore
from discovery.tasks import load_module, run_in_steps
from discovery.telemetry.instruments import Histogram
from discovery.telemetry.metrics import Metrics
from discovery.telemetry.prometheus import PROMETHEUS_MODULE, Kind, Series, Value, encode_series, unlabelled
from discovery.transport.grpc.calls import Route, Router
from discovery.wire.grpc import Status

from .health import Health
from .raft import RaftMeasurements

_CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_CALL_BUCKETS: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
_METHOD: Final = ("grpc_method", "grpc_service", "grpc_type")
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
        async with self._lock:
            # With this pause, many concurrent requests are answered in separate iterations of the event loop.
            await asyncio.sleep(0)
            store = self._context.backend.store
            key_count = await run_in_steps(store.keyspace.index.count(b"", None, store.revision))
            return Reply(200, encode_series(self._list(key_count)), _CONTENT_TYPE)

    def _list(self, key_count: int) -> Iterator[Series]:
        backend = self._context.backend
        yield from _list_server(self._context)
        yield from _list_raft(self._raft)
        yield from _list_peers(self._raft, backend)
        yield from _list_store(backend.store, key_count)
        yield from _list_watches(self._watches)
        yield from _list_health(self._health)
        yield from _list_calls(self._routes)
        yield from _list_messages(self._routes)
        yield from self._metrics.list_alert_series()


def _create_series(kind: Kind, name: str, text: str, values: Value | Mapping[Any, Value], *labels: str) -> Series:
    """Return a series with one value, or with values by tuples of the values of `labels`."""
    return (
        Series(name, kind, text, labels, values.items()) if isinstance(values, Mapping) else unlabelled(name, kind, text, values)
    )


counter = partial(_create_series, "counter")
gauge = partial(_create_series, "gauge")
histogram = partial(_create_series, "histogram")


def _list_server(context: Context) -> Iterator[Series]:
    backend = context.backend
    status = context.backend.status()
    writer = context.writer
    minor_version = CLUSTER_VERSION.rpartition(".")[0]
    yield gauge("etcd_cluster_version", "Version of the API", {(minor_version,): 1}, "cluster_version")
    yield gauge("etcd_server_version", "Release of etcd whose behavior the API has", {(SERVER_VERSION,): 1}, "server_version")
    yield gauge("etcd_server_id", "Id of this member", {(f"{backend.member_id:x}",): 1}, "server_id")
    yield gauge("etcd_server_has_leader", "1 if this server knows a leader", backend.has_leader)
    yield gauge("etcd_server_is_leader", "1 on the leader", status.leader_id == backend.member_id)
    yield gauge("etcd_server_is_learner", "1 if this server does not vote", is_learner(backend))
    yield gauge("etcd_server_proposals_committed_total", "Index of the last committed entry", status.commit_index)
    yield gauge("etcd_server_proposals_applied_total", "Index of the last applied entry", status.applied_index)
    yield gauge("etcd_server_proposals_pending", "Writes of this server's clients that wait for a result", writer.pending)
    yield counter("etcd_server_proposals_failed_total", "Writes of this server's clients that got no result", writer.failed)
    # With 0, alerts that divide the size by the quota would always fire.
    yield gauge("etcd_server_quota_backend_bytes", "Space quota, or -1", context.options.quota_backend_bytes or -1)


def _list_raft(raft: RaftMeasurements) -> Iterator[Series]:
    yield counter("etcd_server_leader_changes_seen_total", "Times this server has learned of a leader", raft.leader_changes)
    yield counter("etcd_server_slow_apply_total", "Entries that took more than 100 ms to apply", raft.slow_applies)
    yield counter("etcd_server_heartbeat_send_failures_total", "Heartbeats that were sent late", raft.late_heartbeats)
    yield histogram("etcd_disk_wal_fsync_duration_seconds", "Time until a write of the log is durable", raft.log_writes)
    yield histogram("etcd_disk_backend_commit_duration_seconds", "Time to apply entries to the state in memory", raft.applies)


def _list_peers(raft: RaftMeasurements, backend: Backend) -> Iterator[Series]:
    roster = backend.roster
    peers = [((f"{roster.id_of(server):x}",), peer) for server, peer in raft.peers.items() if roster.find_by_server(server)]
    round_trips = {member: peer.round_trips for member, peer in peers}
    sent = {member: peer.sent_bytes for member, peer in peers}
    received = {member: peer.received_bytes for member, peer in peers}
    failures = {member: peer.send_failures for member, peer in peers}
    yield histogram(
        "etcd_network_peer_round_trip_time_seconds", "Time until a follower replied to a heartbeat", round_trips, "To"
    )
    yield counter("etcd_network_peer_sent_bytes_total", "Bytes of Raft messages for a member", sent, "To")
    yield counter("etcd_network_peer_received_bytes_total", "Bytes of Raft messages from a member", received, "From")
    yield counter("etcd_network_peer_sent_failures_total", "Times a member was unreachable", failures, "To")


def _list_store(store: EtcdStore, key_count: int) -> Iterator[Series]:
    keyspace = store.keyspace
    size = max(MIN_SIZE, store.size)
    yield gauge("etcd_mvcc_db_total_size_in_bytes", "Size that counts towards the quota", size)
    yield gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "The same size, because the store is never fragmented", size)
    yield counter("etcd_mvcc_put_total", "Puts that this server has applied", keyspace.put_count)
    yield counter("etcd_mvcc_delete_total", "Deletions of ranges that this server has applied", keyspace.delete_count)
    yield counter("etcd_mvcc_range_total", "Ranges that this server has read", keyspace.range_count)
    yield counter("etcd_mvcc_txn_total", "Transactions that this server has executed", keyspace.txn_count)
    yield gauge("etcd_debugging_mvcc_keys_total", "Keys that exist", key_count)
    yield gauge("etcd_debugging_mvcc_current_revision", "Revision of the last change", store.revision)
    yield gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction, or -1", store.compact_revision)


def _list_watches(watches: WatchService) -> Iterator[Series]:
    streams = watches.streams
    yield gauge("etcd_debugging_mvcc_watch_stream_total", "Open Watch calls", len(streams))
    yield gauge("etcd_debugging_mvcc_watcher_total", "Watchers", sum(len(each.watchers) for each in streams))
    yield gauge("etcd_debugging_mvcc_slow_watcher_total", "Lagging watchers", sum(len(each.lagging) for each in streams))


def _list_health(health: Health) -> Iterator[Series]:
    yield counter("etcd_server_health_success", "Requests for /health that succeeded", health.successes)
    yield counter("etcd_server_health_failures", "Requests for /health that failed", health.failures)
    yield gauge(
        "etcd_server_healthcheck",
        "1 if a check of /livez or /readyz has passed the last time",
        health.last_results,
        "name",
        "type",
    )
    yield counter(
        "etcd_server_healthchecks_total",
        "Results of the checks of /livez and /readyz",
        health.result_counts,
        "name",
        "status",
        "type",
    )


def _list_calls(routes: Collection[Route]) -> Iterator[Series]:
    methods = [(_list_labels(route), route.counts) for route in routes]
    started = {labels: each.started for labels, each in methods}
    # Without the zeros, `rate` would miss the first error of each kind.
    handled = {(code, *labels): each.ended[status] for labels, each in methods for status, code in _CODES.items()}
    yield counter("grpc_server_started_total", "Calls that have started", started, *_METHOD)
    yield counter("grpc_server_handled_total", "Calls that have ended", handled, "grpc_code", *_METHOD)
    if durations := {labels: each.durations for labels, each in methods if each.durations}:
        yield histogram("grpc_server_handling_seconds", "Duration of calls", durations, *_METHOD)


def _list_messages(routes: Collection[Route]) -> Iterator[Series]:
    requests = {}
    responses = {}
    for route in routes:
        labels = _list_labels(route)
        counts = route.counts
        requests[labels] = counts.stream_requests if route.kind == "bidi_stream" else counts.started
        responses[labels] = counts.ended[Status.OK] if route.kind == "unary" else counts.stream_responses
    received = sum(each.counts.received_bytes for each in routes)
    sent = sum(each.counts.sent_bytes for each in routes)
    yield counter("grpc_server_msg_received_total", "Requests", requests, *_METHOD)
    yield counter("grpc_server_msg_sent_total", "Responses", responses, *_METHOD)
    yield counter("etcd_network_client_grpc_received_bytes_total", "Size of the requests as protobuf", received)
    yield counter("etcd_network_client_grpc_sent_bytes_total", "Size of the responses as protobuf", sent)


def _list_labels(route: Route) -> tuple[str, ...]:
    """Return the values of the labels `_METHOD`."""
    _, service, method = route.path.split("/")
    return method, service, route.kind
