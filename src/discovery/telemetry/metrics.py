"""The metrics of an agent, and their output as JSON and for Prometheus.

Consul's names have dots (`consul.raft.apply`), which become underscores for Prometheus. Durations are observed in seconds and
returned in milliseconds, as by Consul. The JSON output covers the last complete window of ten seconds. Four series have the names
that alerting rules for Raft use, in seconds.

Source: Consul documentation (telemetry, `agent/metrics`).
"""

import asyncio
import gc
import re
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from discovery.tasks import Usage, runtime
from discovery.tasks.request_budget import RequestBudget

from .delays import Delays
from .instruments import MILLISECONDS, PLAIN, WINDOW, Counter, Family, Gauge, Histogram, Instrument, Sample
from .process_memory import read_memory_limit, read_resident_bytes
from .prometheus import Kind, Series, encode_gauges, encode_series, unlabelled

_COMMIT_BUCKETS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_UNFIT: Final = re.compile(r"[ .\-=/]")

type Declaration = tuple[str, str, str, float | None, tuple[str, ...]]
"""Declaration of a metric of a feature. It has the fields of `Metric` in `model/feature.py`."""
type ReadGauges = Callable[[], Iterable[tuple[tuple[str, ...], float]]]
"""Returns the values of the labels and the value of each gauge of a series."""
type SeesService = Callable[[str], bool]
"""Returns whether the reader of the metrics may read a service."""
type SeesInstance = Callable[[str, str], bool]
"""Returns whether the reader of the metrics may read an instance, given the names of its node and its service."""


class ClientApi(msgspec.Struct, frozen=True):
    """Counters of one catalog endpoint of this agent's HTTP API."""

    requests: Counter
    succeeded: Counter
    failed: Counter


class RaftObserver:
    """Receiver of the events of Raft, for a feature with metrics of its own. This class ignores them."""

    def record_log_write(self, seconds: float) -> None:
        """Record the time until a write of the log was durable."""

    def record_apply(self, seconds: float, *, has_completed_entry: bool) -> None:
        """Record the time of one round of applying log entries. A long entry needs several rounds."""

    def record_new_leader(self) -> None:
        """Record that this server has learned of another leader."""

    def record_heartbeat(self, server_id: str, term: int, now: float) -> None:
        """Record a sent heartbeat. `now` is in seconds of the monotonic clock."""

    def record_round_trip(self, server_id: str, seconds: float) -> None:
        """Record the time until a follower replied to a heartbeat."""

    def record_sent(self, server_id: str, frame: bytes) -> None:
        """Record a frame for another server."""

    def record_received(self, server_id: str, frames: Sequence[bytes]) -> None:
        """Record the frames from another server."""

    def record_unreachable(self, server_id: str) -> None:
        """Record that a connection to another server has failed."""


class _Series(msgspec.Struct, frozen=True):
    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...]
    children: Callable[[], Iterable[tuple[tuple[str, ...], Instrument]]]

    def each(self) -> Iterator[tuple[dict[str, str], Instrument]]:
        for values, instrument in self.children():
            yield dict(zip(self.labels, values, strict=True)), instrument

    def restrict(self, sees_service: SeesService | None) -> _Series:
        """Return this series without the children whose label `service` names a hidden service."""
        if sees_service is None or "service" not in self.labels:
            return self
        position = self.labels.index("service")
        visible = [child for child in self.children() if sees_service(child[0][position])]
        return msgspec.structs.replace(self, children=lambda: visible)


class Metrics:
    """All metrics of an agent. Use this class only on the event loop.

    Series without labels are reported from the start, except for optional gauges and the leader's gauges. `host` is the host name
    that is included in the names of gauges. It is empty if `telemetry.disable_hostname` is set. `node` and `datacenter` are the
    values of the labels with these names. `of_features` are the series that features declare.
    """

    def __init__(
        self,
        *,
        prefix: str = "consul",
        host: str = "",
        node: str = "",
        datacenter: str = "",
        version: str = "",
        of_features: Iterable[Declaration] = (),
    ) -> None:
        self._prefix = f"{prefix}." if prefix else ""
        self._host = host
        self._node = node
        self._series: list[_Series] = []
        self._copies: dict[str, Family[Counter] | Family[Sample]] = {}
        self._of_features: dict[str, Instrument] = {}
        self._readers: dict[str, ReadGauges] = {}
        self._rules: list[tuple[str, bool]] = []
        self._allowed_by_default = True
        self._timer: asyncio.TimerHandle | None = None
        self._window_ended = asyncio.Event()
        self.is_leader: Callable[[], bool] = lambda: False
        """Returns whether this agent reports the gauges of the leader."""
        self.list_health_series: Callable[[SeesInstance], Awaitable[list[Series]]] | None = None
        """On a server, returns the gauges of the health of services."""
        self.raft_observer = RaftObserver()
        """Receiver of Raft's events, which a feature may replace.

        The new receiver misses earlier events, such as the first election.
        """
        self._declare_raft()
        self._declare_replication()
        self._declare_gossip(datacenter)
        self._declare_rpc()
        self._declare_listeners()
        self._declare_store(datacenter)
        self._declare_agent(version)
        for declaration in of_features:
            name, _, text, _, labels = declaration
            if labels:
                self._series.append(_Series(name, "gauge", text, labels, partial(self._read_gauges, name)))
            else:
                self._declare(declaration)

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the first window."""
        self._schedule(loop, loop.time() + WINDOW - runtime.time() % WINDOW)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        self._timer = loop.call_at(at, self._next_window, loop, at)

    def _next_window(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        self._schedule(loop, at + WINDOW)
        self.end_window()

    def end_window(self) -> None:
        """Complete the current window, which `as_json` then returns."""
        for series in self._series:
            for _, instrument in series.each():
                if isinstance(instrument, Counter):
                    instrument.end_window()
        self._window_ended.set()
        self._window_ended.clear()

    async def wait_for_window(self) -> None:
        """Wait until the current window is complete."""
        await self._window_ended.wait()

    def set_filter(self, rules: Sequence[str], *, default: bool = True) -> None:
        """Apply `telemetry.prefix_filter`: `+prefix` allows, `-prefix` blocks. The longest match decides, else `default`."""
        valid = [(rule[1:], rule[0] == "+") for rule in rules if rule.startswith(("+", "-"))]
        # Of two rules with the same prefix, the one that blocks decides.
        self._rules = sorted(valid, key=lambda rule: (-len(rule[0]), rule[1]))
        self._allowed_by_default = default

    def gauge(self, declaration: Declaration) -> Gauge:
        """Return a gauge of a feature."""
        instrument = self._declare(declaration)
        assert isinstance(instrument, Gauge)
        return instrument

    def counter(self, declaration: Declaration) -> Counter:
        """Return a counter of a feature."""
        instrument = self._declare(declaration)
        assert isinstance(instrument, Counter)
        return instrument

    def sample(self, declaration: Declaration) -> Sample:
        """Return the instrument for a duration that a feature has declared."""
        instrument = self._declare(declaration)
        assert isinstance(instrument, Sample)
        return instrument

    def set_reader(self, declaration: Declaration, read: ReadGauges) -> None:
        """Set the function that the leader calls for the values of a feature's gauge with labels."""
        self._readers[declaration[0]] = read

    def _read_gauges(self, name: str) -> Iterator[tuple[tuple[str, ...], Gauge]]:
        for labels, value in self._readers.get(name, tuple)() if self.is_leader() else ():
            gauge = Gauge()
            gauge.set(float(value))
            yield labels, gauge

    def read_gauge(self, name: str) -> float | None:
        """Return the value of a gauge that a feature has declared, or None if the gauge is missing or has no value."""
        gauge = self._of_features.get(name)
        return gauge.value if isinstance(gauge, Gauge) and gauge.has_value else None

    def get_counter(self, name: str) -> Counter:
        """Return the counter or sample of the series `name`, which has no labels."""
        ((_, instrument),) = self._get_series(name).children()
        assert isinstance(instrument, Counter)
        return instrument

    def declare_copy(self, prefix: str, name: str, label: str) -> Family[Counter] | Family[Sample]:
        """Declare and return the series `prefix.name`, into which the agent merges the metric `name` of its child processes.

        It has the same kind and help text as the agent's own metric `name`, and the label `label`.
        """
        copy = f"{prefix}.{name}"
        if copy not in self._copies:
            original = self._get_series(name)
            declare = self._sample_family if original.kind == "summary" else self._counter_family
            self._copies[copy] = declare(copy, original.help, label)
        return self._copies[copy]

    def _get_series(self, name: str) -> _Series:
        return next(series for series in self._series if series.name == name)

    # --- Declarations ------------------------------------------------------------------------------------------------

    def _declare(self, declaration: Declaration) -> Instrument:
        """Return the instrument of a feature's series, and add the series if it is new."""
        name, kind, text, initial, _ = declaration
        if name not in self._of_features:
            declare: Mapping[str, Callable[[str, str], Instrument]] = {
                "counter": self._counter,
                "duration": self._sample,
                "gauge": self._gauge,
                "leader_gauge": self._leader_gauge,
                "optional_gauge": self._optional_gauge,
            }
            instrument = self._of_features[name] = declare[kind](name, text)
            if initial is not None and isinstance(instrument, Gauge):
                instrument.set(initial)
        return self._of_features[name]

    def _declare_raft(self) -> None:
        self.raft_leader_elections = Counter()
        self.raft_leader_last_contact = Gauge()
        """Seconds since the last message from a leader, 0 on a leader with a valid lease. It grows while there is no leader."""
        self.raft_commit_duration = Histogram(_COMMIT_BUCKETS)
        self._add("raft.commitTime", "summary", "Time from proposal to commit", self.raft_commit_duration)
        self.raft_replication_append_entries_rpc = self._sample(
            "raft.replication.appendEntries.rpc", "Time until a follower replied"
        )
        self.raft_replication_append_entries_logs = self._counter("raft.replication.appendEntries.logs", "Entries sent")
        self.raft_replication_heartbeat = self._sample(
            "raft.replication.heartbeat", "Time until a follower replied to a heartbeat"
        )
        self.raft_replication_install_snapshot = self._sample(
            "raft.replication.installSnapshot", "Time until a follower installed a snapshot"
        )
        self.raft_apply = self._counter("raft.apply", "Commands proposed")
        self.raft_commit_num_logs = self._gauge("raft.commitNumLogs", "Entries of the last commit")
        self.raft_applied_index = self._gauge("raft.applied_index", "Last applied index")
        self.raft_last_index = self._gauge("raft.last_index", "Last index of the log")
        self.raft_peers = self._leader_gauge("raft.peers", "Servers in the Raft configuration")
        self.raft_commit_stalled_seconds = self._leader_gauge(
            "raft.commit_stalled_seconds", "Time for which the leader has committed none of its entries, or 0"
        )
        self.raft_commit_stalled_seconds.set(0)
        self.raft_disk_free_bytes = self._gauge("raft.disk_free_bytes", "Free space on the disk with the Raft log")
        self.raft_disk_low = self._gauge("raft.disk_low", "1 if writes are rejected because the disk is almost full")
        self.raft_leader_contact = self._sample(
            "raft.leader.lastContact", "Time since the last reply of a follower, on the leader"
        )
        self.raft_leader_dispatch_log = self._sample("raft.leader.dispatchLog", "Time to write entries to the leader's disk")
        self.raft_leader_dispatch_num_logs = self._leader_gauge("raft.leader.dispatchNumLogs", "Entries of the last write")
        self.raft_fsm_apply = self._sample("raft.fsm.apply", "Time to apply committed entries")
        self.raft_fsm_snapshot = self._sample("raft.fsm.snapshot", "Time to capture the state")
        self.raft_fsm_restore = self._sample("raft.fsm.restore", "Time to restore the state")
        self.raft_last_restore_ms = self._optional_gauge("raft.fsm.lastRestoreDuration", "Milliseconds to load the last snapshot")
        self.raft_install_snapshot = self._sample("raft.rpc.installSnapshot", "Time to receive and install the leader's snapshot")
        self.raft_snapshot_take = self._sample("raft.snapshot.takeSnapshot", "Total time of a snapshot")
        self.raft_state_candidate = self._counter(
            "raft.state.candidate", "Elections that this server started, including failed pre-votes"
        )
        self.raft_state_follower = self._counter("raft.state.follower", "Times this server became a follower")
        self.raft_state_leader = self._counter("raft.state.leader", "Times this server became the leader")
        self.raft_heartbeat_timeout = self._counter("raft.transition.heartbeat_timeout", "Heartbeat timeouts of the leader")
        self.raft_verify_leader = self._counter("raft.verify_leader", "Rounds that confirmed leadership")
        self.leader_reconcile = self._sample("leader.reconcile", "Time to compare the members with the catalog")
        self.leader_reconcile_member = self._sample("leader.reconcileMember", "Time to update one member in the catalog")
        self.leader_reap_tombstones = self._sample("leader.reapTombstones", "Time to remove tombstones of deleted keys")
        self.autopilot_healthy = self._optional_gauge("autopilot.healthy", "1 if there is a leader and all servers are healthy")
        self.autopilot_failure_tolerance = self._optional_gauge(
            "autopilot.failure_tolerance", "Number of voters that can fail without an outage"
        )
        self.state_differing_servers = self._leader_gauge(
            "state.differing_servers", "Servers whose state differed from that of the others in the last comparison"
        )
        self.server_is_leader = self._gauge("server.isLeader", "1 on the leader")

    def _declare_replication(self) -> None:
        self.replication_lag: dict[tuple[str, ...], Gauge] = {}
        """Gauges by the kind of the data. They have a value only on the leader of a secondary datacenter."""

        def list_lags() -> list[tuple[tuple[str, ...], Gauge]]:
            return [(kind, gauge) for kind, gauge in self.replication_lag.items() if gauge.has_value]

        text = "Seconds since the copies were last equal to the data of the primary datacenter"
        self._series.append(_Series("replication.lag_seconds", "gauge", text, ("kind",), list_lags))
        self.replication_errors = self._counter_family("replication.errors", "Failed rounds of a replication", "kind")
        self.replication_primary_replaced = self._leader_gauge(
            "replication.primary_replaced", "1 if the primary datacenter is a different or empty cluster"
        )

    def _declare_gossip(self, datacenter: str) -> None:
        self.serf_events = self._counter("serf.events", "User events received")
        self.serf_member_join = self._counter("serf.member.join", "Members that joined")
        self.serf_member_left = self._counter("serf.member.left", "Members that left")
        self.serf_member_failed = self._counter("serf.member.failed", "Members that failed")
        self.serf_member_update = self._counter("serf.member.update", "Members that changed")
        self.serf_queries = self._counter("serf.queries", "Queries received")
        self.serf_query_responses = self._counter("serf.query_responses", "Responses to queries received")
        self.serf_queue_event = self._sample("serf.queue.Event", "Length of the queue of events", PLAIN)
        self.serf_queue_intent = self._sample("serf.queue.Intent", "Length of the queue of join and leave intents", PLAIN)
        self.serf_queue_query = self._sample("serf.queue.Query", "Length of the queue of queries", PLAIN)
        self.memberlist_probe_node = self._sample("memberlist.probeNode", "Duration of a probe")
        self.memberlist_push_pull_node = self._sample("memberlist.pushPullNode", "Duration of a push/pull")
        self.memberlist_msg_alive = self._counter("memberlist.msg.alive", "Alive messages")
        self.memberlist_msg_suspect = self._counter("memberlist.msg.suspect", "Suspect messages")
        self.memberlist_msg_dead = self._counter("memberlist.msg.dead", "Dead messages")
        self.memberlist_msg_bad = self._counter("memberlist.msg.bad", "Malformed or rejected packets and streams")
        self.memberlist_tcp_accept = self._counter("memberlist.tcp.accept", "Streams accepted")
        self.memberlist_tcp_connect = self._counter("memberlist.tcp.connect", "Streams opened")
        self.memberlist_tcp_sent = self._counter("memberlist.tcp.sent", "Bytes sent over streams")
        self.memberlist_udp_sent = self._counter("memberlist.udp.sent", "Bytes sent in packets")
        self.memberlist_udp_received = self._counter("memberlist.udp.received", "Bytes received in packets")
        self.memberlist_degraded_probe = self._counter("memberlist.degraded.probe", "Probes while this agent itself is slow")
        self.memberlist_health_score = self._gauge(
            "memberlist.health.score", "Local health score: 0 is healthy, higher is slower"
        )
        self.members_clients = self._optional_gauge("members.clients", "Number of live client agents", datacenter=datacenter)
        self.members_servers = self._optional_gauge("members.servers", "Number of live servers", datacenter=datacenter)
        self.members_failed_clients = self._gauge_family("members.failed_clients", "Number of failed clients", "datacenter")
        self.members_problems = self._gauge_family(
            "members.problems", "Number of live agents that announce a lasting problem", "datacenter", "problem"
        )

    def _declare_rpc(self) -> None:
        self.rpc_request = self._counter("rpc.request", "Requests served")
        self.rpc_request_error = self._counter("rpc.request_error", "Requests that failed")
        self.rpc_rate_limit_exceeded = self._counter("rpc.rate_limit.exceeded", "Requests above the limits of this server")
        self.rpc_query = self._counter("rpc.query", "Reads served")
        self.rpc_cross_dc = self._counter("rpc.cross-dc", "Requests sent to another datacenter")
        self.rpc_raft_handoff = self._counter("rpc.raft_handoff", "Raft connections accepted")
        self.rpc_queries_blocking = self._gauge("rpc.queries_blocking", "Number of waiting blocking queries")
        self.responses_bytes = self._gauge("responses.bytes", "Memory counted for large responses that are built or not sent yet")
        self.responses_waiting = self._gauge("responses.waiting", "Number of large responses that wait for memory")
        self.rpc_subscriptions = self._gauge("rpc.subscriptions", "Number of open subscriptions to the health of a service")
        self.rpc_consistent_read = self._sample("rpc.consistentRead", "Time to confirm leadership for a consistent read")
        self.client_rpc = self._counter("client.rpc", "Requests from this agent to servers")
        self.client_rpc_exceeded = self._counter("client.rpc.exceeded", "Requests rejected by the rate limit of this agent")
        self.client_rpc_failed = self._counter("client.rpc.failed", "Requests that failed")
        self.client_rpc_unavailable = self._counter("client.rpc.unavailable", "Requests that no server could answer")
        self.client_views = self._gauge("client.views", "Number of services that this agent follows by a subscription")
        self.client_view_reads = self._counter("client.view.reads", "Reads answered from a view of this agent")
        self.client_view_snapshots = self._counter("client.view.snapshots", "Complete lists of instances received for views")

    def _declare_listeners(self) -> None:
        self.requests: RequestBudget | None = None
        self._gauge("requests.bytes", "Memory counted for requests in flight").read = self._read_request_bytes
        text = "Requests that gave way because the agent was short of memory or file descriptors"
        self._poll_counter("requests.rejected", text, lambda: self.requests.rejections if self.requests else 0)
        self.client_http_exceeded = self._counter("client.http.exceeded", "Connections rejected by the per-client limit")
        self.api_http = self._sample_family("api.http", "Duration of an HTTP request", "method", "path")
        self.dns_domain_query = self._sample_family("dns.domain_query", "Duration of a DNS query", "node").of(self._node)
        self.dns_ptr_query = self._sample_family("dns.ptr_query", "Duration of a reverse DNS query", "node").of(self._node)
        self.dns_recursor_exceeded = self._counter(
            "dns.recursor.exceeded", "Queries not sent to recursors because too many were waiting"
        )
        self.dns_failed_queries = self._counter(
            "dns.failed_queries", "SERVFAIL responses for the agent's domain or from overload"
        )
        self.dns_denied_queries = self._counter(
            "dns.denied_queries", "Lookups that failed because the DNS token may read nothing"
        )
        self.dns_stale_queries = self._counter(
            "dns.stale_queries", "Queries answered from the stale cache or with data over 5 s old"
        )
        self.client_api: dict[str, ClientApi] = {}
        """Counters by endpoint, such as `catalog_register`."""
        for verb in ("register", "deregister", "datacenters", "nodes", "services", "service_nodes", "node_services"):
            self.client_api[f"catalog_{verb}"] = self._client_api(f"catalog_{verb}")

    def _declare_store(self, datacenter: str) -> None:
        self.catalog_register = self._sample("catalog.register", "Registering in the catalog")
        self.catalog_deregister = self._sample("catalog.deregister", "Deregistering from the catalog")
        self.catalog_service_query = self._counter_family("catalog.service.query", "Lookups of a service", "service")
        self.catalog_service_not_found = self._counter_family("catalog.service.not-found", "Lookups without result", "service")
        self.health_service_query = self._counter_family("health.service.query", "Health lookups of a service", "service")
        self.health_service_not_found = self._counter_family("health.service.not-found", "Lookups without result", "service")
        self.health_service_panic = self._counter_family("health.service.panic", "Lookups below the panic threshold", "service")
        self.fsm_persist = self._sample("fsm.persist", "Time to write the state to a snapshot")
        self.kvs_apply = self._sample("kvs.apply", "Total time of a KV write")
        self.session_apply = self._sample("session.apply", "Total time of a session write")
        self.session_renew = self._sample("session.renew", "Time to renew a session")
        self.session_ttl_invalidate = self._sample("session_ttl.invalidate", "Time to invalidate an expired session")
        self.session_ttl_active = self._leader_gauge("session_ttl.active", "Sessions with a running TTL")
        self.txn_apply = self._sample("txn.apply", "Total time of a transaction")
        self.txn_read = self._sample("txn.read", "Time of a read-only transaction")
        self.prepared_query_apply = self._sample("prepared-query.apply", "Time to change a prepared query")
        self.prepared_query_execute = self._sample("prepared-query.execute", "Time to execute a prepared query")
        self.state_nodes = self._optional_gauge("state.nodes", "Nodes in the catalog", datacenter=datacenter)
        self.state_services = self._optional_gauge("state.services", "Names of services in the catalog", datacenter=datacenter)
        self.state_service_instances = self._optional_gauge(
            "state.service_instances", "Service instances in the catalog", datacenter=datacenter
        )
        self.state_kv_entries = self._optional_gauge("state.kv_entries", "Keys in the KV store", datacenter=datacenter)
        self.token_days_left = self._gauge("acl.token.days_left", "Days until the first long-lived token expires; 0 without one")

    def _declare_agent(self, version: str) -> None:
        self.acl_resolve_token = self._sample("acl.ResolveToken", "Time to resolve a token")
        self.acl_blocked_service_registration = self._acl_blocked("service", "registration")
        self.acl_blocked_service_deregistration = self._acl_blocked("service", "deregistration")
        self.acl_blocked_check_registration = self._acl_blocked("check", "registration")
        self.acl_blocked_check_deregistration = self._acl_blocked("check", "deregistration")
        self.acl_blocked_node_registration = self._acl_blocked("node", "registration")
        versions: Mapping[tuple[str, ...], Instrument] = {(version,): Gauge(lambda: 1.0)}
        self._series.append(_Series("version", "gauge", "The running version", ("version",), versions.items))
        self.certificate_days_left: dict[tuple[str, ...], Gauge] = {}
        """Gauges by the file and the subject of a certificate."""
        self.certificate_actions: dict[tuple[str, ...], Callable[[], str]] = {}
        """Functions that return what the operator must do now about a certificate, if anything.

        The key is the file and the subject of the certificate.
        """
        text = "Days until a certificate expires"
        labels = ("file", "subject")
        self._series.append(_Series("tls.certificate.days_left", "gauge", text, labels, self.certificate_days_left.items))
        self.certificate_expiry = self._optional_gauge("agent.tls.cert.expiry", "Seconds until the RPC certificate expires")
        self.count_dropped_log_lines: Callable[[], int] = lambda: 0
        self.count_lost_audit_records: Callable[[], int] = lambda: 0
        self._poll_counter("log.dropped_lines", "Log lines that an output did not get", lambda: self.count_dropped_log_lines())
        self._poll_counter("audit.lost_records", "Audit records that a sink did not get", lambda: self.count_lost_audit_records())
        self.task_failures = self._counter("runtime.task_failures", "Unexpected exceptions in tasks, threads and callbacks")
        self.loop_lag = self._sample("runtime.loop_lag", "Delay of the event loop")
        self.loop_delays = Delays()
        self.usage = Usage()
        """Time that each client has used on the event loop.

        This is an empty placeholder until the agent replaces it with the `Usage` of its `WorkScheduler`.
        """
        text = "Share of the last 10 s in which work has waited for the event loop"
        self._gauge("runtime.saturation", text).read = lambda: self.usage.measure_saturation()
        text = "Share of the last 10 s that one of the three busiest pairs of client and endpoint has used"
        self._series.append(_Series("runtime.busy_client", "gauge", text, ("client", "endpoint"), self._list_busy_clients))
        self._gauge("runtime.alloc_bytes", "Resident memory").read = read_resident_bytes
        self._gauge("runtime.sys_bytes", "Resident memory").read = read_resident_bytes
        self.memory_limit = self._gauge("runtime.memory_limit_bytes", "limits.max_memory, or the memory of the cgroup or machine")
        self.memory_limit.read = read_memory_limit
        self.memory_used = self._gauge("runtime.memory_used_bytes", "Memory that counts towards the limit")
        self.memory_used.read = read_resident_bytes
        self.memory_pressure = self._gauge("runtime.memory_pressure", "Memory marks that a server has reached, 0 to 3")
        self.list_memory_consumers: Callable[[], Iterable[tuple[str, int]]] = tuple
        text = "Estimated memory of the three largest consumers, while a server is short of memory"
        self._series.append(_Series("runtime.memory_consumer_bytes", "gauge", text, ("consumer",), self._list_consumer_gauges))
        self._gauge("runtime.heap_objects", "Blocks that Python has allocated").read = sys.getallocatedblocks
        self._gauge("runtime.num_goroutines", "Tasks of the event loop").read = _task_count
        self._gauge("runtime.total_gc_runs", "Runs of the garbage collector").read = _gc_runs
        self.total_gc_pause_ns = self._optional_gauge("runtime.total_gc_pause_ns", "Nanoseconds spent in garbage collection")
        self.full_gc_pause = self._sample("runtime.full_gc.pause", "Duration of a full garbage collection")
        self.full_gc_freed_objects = self._counter("runtime.full_gc.freed_objects", "Objects freed by full collections")
        self.full_gc_freed_bytes = self._counter("runtime.full_gc.freed_bytes", "Resident memory freed by full collections")

    def _list_consumer_gauges(self) -> Iterator[tuple[tuple[str, ...], Instrument]]:
        for name, size in self.list_memory_consumers():
            gauge = Gauge()
            gauge.set(size)
            yield (name,), gauge

    def _list_busy_clients(self) -> Iterator[tuple[tuple[str, ...], Instrument]]:
        for account, share in self.usage.list_busiest():
            gauge = Gauge()
            gauge.set(share)
            yield account, gauge

    def _add(self, name: str, kind: Kind, text: str, instrument: Instrument) -> None:
        self._series.append(_Series(name, kind, text, (), lambda: (((), instrument),)))

    def _counter(self, name: str, text: str) -> Counter:
        counter = Counter()
        self._add(name, "counter", text, counter)
        return counter

    def _sample(self, name: str, text: str, scale: float = MILLISECONDS) -> Sample:
        sample = Sample(scale)
        self._add(name, "summary", text, sample)
        return sample

    def _gauge(self, name: str, text: str) -> Gauge:
        gauge = Gauge()
        self._add(name, "gauge", text, gauge)
        return gauge

    def _optional_gauge(self, name: str, text: str, **labels: str) -> Gauge:
        """Declare a gauge that is omitted while it has no value, because alerts would mistake 0 for a measurement."""
        gauge = Gauge()
        children = [(tuple(labels.values()), gauge)]
        self._series.append(_Series(name, "gauge", text, tuple(labels), lambda: children if gauge.has_value else []))
        return gauge

    def _leader_gauge(self, name: str, text: str) -> Gauge:
        """Declare a gauge that only the leader reports.

        Other agents omit it, because alerts would mistake 0 or an outdated value for the real one.
        """
        gauge = Gauge()
        self._series.append(
            _Series(name, "gauge", text, (), lambda: [((), gauge)] if self.is_leader() and gauge.has_value else [])
        )
        return gauge

    def _read_request_bytes(self) -> float:
        return float(self.requests.used_bytes if self.requests else 0)

    def _poll_counter(self, name: str, text: str, read_total: Callable[[], int]) -> None:
        """Declare a counter for events in other threads, which must not use the instruments."""
        counter = Counter()

        def read() -> list[tuple[tuple[str, ...], Instrument]]:
            if increase := read_total() - counter.total:
                counter.inc(increase)
            return [((), counter)]

        self._series.append(_Series(name, "counter", text, (), read))

    def _counter_family(self, name: str, text: str, *labels: str) -> Family[Counter]:
        family = Family(Counter, labels)
        self._series.append(_Series(name, "counter", text, labels, family.children))
        return family

    def _gauge_family(self, name: str, text: str, *labels: str) -> dict[tuple[str, ...], Gauge]:
        gauges: dict[tuple[str, ...], Gauge] = {}
        self._series.append(_Series(name, "gauge", text, labels, gauges.items))
        return gauges

    def _sample_family(self, name: str, text: str, *labels: str) -> Family[Sample]:
        family = Family(Sample, labels)
        self._series.append(_Series(name, "summary", text, labels, family.children))
        return family

    def _client_api(self, endpoint: str) -> ClientApi:
        def counter(name: str, text: str) -> Counter:
            return self._counter_family(name, text, "node").of(self._node)

        return ClientApi(
            counter(f"client.api.{endpoint}", "HTTP requests"),
            counter(f"client.api.success.{endpoint}", "HTTP requests that succeeded"),
            counter(f"client.api.error.{endpoint}", "HTTP requests that failed"),
        )

    def _acl_blocked(self, what: str, which: str) -> Counter:
        return self._counter(f"acl.blocked.{what}.{which}", f"{which.capitalize()}s denied by ACLs")

    # --- Output ------------------------------------------------------------------------------------------------------

    def as_prometheus(self, sees_service: SeesService | None) -> bytes:
        """Return the series in Prometheus's text format. On the event loop, load `PROMETHEUS_MODULE` first."""
        allowed = [
            Series(_UNFIT.sub("_", self._full_name(each)), each.kind, each.help, each.labels, each.children())
            for each in self._allowed_series(sees_service)
        ]
        return encode_series([*allowed, *self.list_alert_series()])

    async def encode_service_health(self, sees_instance: SeesInstance) -> bytes:
        """Return the leader's gauges of services, in the format of `as_prometheus`. Their names never contain the host."""
        if self.list_health_series is None or not self.is_leader():
            return b""
        return await self._encode_without_host(await self.list_health_series(sees_instance))

    async def encode_caller_certificate(self, days_left: float) -> bytes:
        """Return a gauge for the certificate with which Prometheus has connected, which Prometheus does not monitor itself.

        The end of its name and its label `file` are those of the agent's own certificates, so the same alert applies.
        """
        text = "Days until the certificate of the caller expires"
        children = [(("cert_file of Prometheus",), days_left)]
        return await self._encode_without_host([Series("caller.tls.certificate.days_left", "gauge", text, ("file",), children)])

    async def _encode_without_host(self, gauges: Iterable[Series]) -> bytes:
        return await encode_gauges(
            each._replace(name=_UNFIT.sub("_", self._prefix + each.name))
            for each in gauges
            if self._allows_name(self._prefix + each.name)
        )

    def list_alert_series(self) -> Iterator[Series]:
        """Yield the four Raft series whose names are fixed, because alerting rules use them.

        `telemetry.prefix_filter` does not apply to these series.
        """
        yield unlabelled("raft_leader_elections_total", "counter", "Elections that this server won", self.raft_leader_elections)
        text = "Seconds since the last message from a leader; 0 on a leader with a valid lease"
        yield unlabelled("raft_leader_last_contact_seconds", "gauge", text, self.raft_leader_last_contact)
        yield unlabelled(
            "raft_commit_duration_seconds", "histogram", "Seconds from proposal to commit", self.raft_commit_duration
        )
        text = "Mean seconds until followers replied to AppendEntries, over the last window; 0 if none was sent"
        mean = self.raft_replication_append_entries_rpc.recent_mean()
        yield unlabelled("raft_replication_append_entries_rpc_duration_seconds", "gauge", text, mean)

    def as_json(self, sees_service: SeesService | None) -> dict[str, object]:
        """Return the body of `agent/metrics`: current gauges, and the other series for the last complete window."""
        gauges: list[dict[str, object]] = []
        counters: list[dict[str, object]] = []
        samples: list[dict[str, object]] = []
        for series in self._allowed_series(sees_service):
            name = self._full_name(series)
            for labels, instrument in series.each():
                if isinstance(instrument, Gauge):
                    gauges.append({"Name": name, "Value": instrument.value, "Labels": labels})
                elif instrument.finished.count:
                    target = samples if isinstance(instrument, Sample) else counters
                    target.append(_window_json(name, labels, instrument))
        begin = runtime.time() // WINDOW * WINDOW - WINDOW
        stamp = time.strftime("%Y-%m-%d %H:%M:%S +0000 UTC", time.gmtime(begin))
        return {"Timestamp": stamp, "Gauges": gauges, "Points": [], "Counters": counters, "Samples": samples}

    def list_instruments(self, *, with_host: bool) -> Iterator[tuple[str, dict[str, str], Instrument, bool]]:
        """Yield a tuple for each series: its name, its labels, its instrument, and whether the prefix filter allows it.

        The caller may let other tasks run while it iterates.
        """
        for series in self._series:
            name = self._full_name(series) if with_host else self._prefix + series.name
            is_allowed = self._allows(series)
            yield from [(name, labels, instrument, is_allowed) for labels, instrument in series.each()]

    def _allowed_series(self, sees_service: SeesService | None) -> Iterator[_Series]:
        ordered = sorted(self._series, key=lambda series: series.name)
        return (series.restrict(sees_service) for series in ordered if self._allows(series))

    def _allows(self, series: _Series) -> bool:
        return self._allows_name(self._prefix + series.name, self._full_name(series))

    def _allows_name(self, name: str, name_with_host: str = "") -> bool:
        for prefix, allowed in self._rules:
            if name.startswith(prefix) or name_with_host.startswith(prefix):
                return allowed
        return self._allowed_by_default

    def _full_name(self, series: _Series) -> str:
        host = f"{self._host}." if self._host and series.kind == "gauge" else ""
        return f"{self._prefix}{host}{series.name}"


def _window_json(name: str, labels: dict[str, str], counter: Counter) -> dict[str, object]:
    window = counter.finished
    scale = counter.scale if isinstance(counter, Sample) else PLAIN
    return {
        "Name": name,
        "Count": window.count,
        "Rate": window.total * scale / WINDOW,
        "Sum": window.total * scale,
        "Min": window.low * scale,
        "Max": window.high * scale,
        "Mean": window.total * scale / window.count,
        "Stddev": window.deviation * scale,
        "Labels": labels,
    }


def _task_count() -> float:
    try:
        return float(len(asyncio.all_tasks()))
    except RuntimeError:
        return 0.0


def _gc_runs() -> float:
    return float(sum(generation["collections"] for generation in gc.get_stats()))
