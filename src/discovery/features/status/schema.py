"""Requests and replies of the status reads. Consul does not have them. Times are in the format of RFC 3339."""

import heapq
from typing import Final

from msgspec.structs import replace

from discovery.model.capabilities import Capability
from discovery.model.records import PASSING, Record
from discovery.model.rpc.datacenter_replication import ReplicationReport
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import ChangesRequest, Empty, QueryMeta, QueryOptions
from discovery.model.rpc.state_comparison import StateComparison
from discovery.syntax.field_names import always, new_list

MAX_RESULTS = 1000
"""Highest `limit` of a request."""
DOWN: Final = "down"
"""Impact on the callers of a service without a healthy instance. An instance with a warning is healthy, as in DNS."""
DEGRADED: Final = "degraded"
"""Impact on the callers of a service that has both healthy and critical instances, or a second claimant."""
CLAIM_CHECK_ID: Final = "_second_claimant"
"""ID in the `Problem` of a healthy instance whose exclusive name another instance holds. No such check exists."""


class Problem(Record, frozen=True, kw_only=True):
    """Check that is not passing, with the beginning of its output. `status` may also be `maintenance`.

    `of_sidecar`: the check belongs to the sidecar of the instance, and `service_id` is that of the sidecar.
    Only second claimants and the rows of nodes have `service_name`.
    """

    node: str
    service_id: str = ""
    service_name: str = ""
    check_id: str
    name: str = ""
    status: str
    output: str = ""
    since: str = ""
    of_sidecar: bool = False


class HealthRow(Record, frozen=True, kw_only=True):
    """Service or node, with the number of its instances in each state. A sidecar is a part of its instance.

    `meta` has texts `key=value`. `changed_at` is the latest change of a check's status. Only nodes have `address`, and `status`,
    which is that of their own checks.

    Only services have the following. `impact` is `DOWN`, `DEGRADED` or empty, and began at `impact_since`. `on_failed_nodes`
    counts the instances that are critical because of a check of their node, by the name of that node. `holder` is
    the instance that holds an exclusive name, and `overrides` counts the instances with an override.

    While an exclusive name has a holder, its critical instances count as `standby`, and its other healthy ones as `warning`.
    """

    name: str
    kind: str = ""
    address: str = ""
    status: str = ""
    tags: list[str] | None = None
    meta: list[str] | None = None
    passing: int = 0
    warning: int = 0
    critical: int = 0
    maintenance: int = 0
    standby: int = 0
    holder: str = ""
    overrides: int = 0
    impact: str = ""
    impact_since: str = ""
    on_failed_nodes: dict[str, int] | None = None
    changed_at: str = ""
    problem: Problem | None = None


class HealthRowsRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the rows that have changed after the index `since`. 0: for all rows."""

    since: int = 0


class HealthRows(QueryMeta, frozen=True, kw_only=True):
    """Rows by name. `complete`: these are all rows, and not only the changed ones.

    `failed_nodes` has one critical check of each node that has any of its own. `is_partial`: the rules of the token could hide
    a service or a node. It does not depend on what exists, so it reveals nothing.
    """

    complete: bool = False
    is_partial: bool = False
    rows: list[HealthRow] = always(new_list)
    removed: list[str] = always(new_list)
    failed_nodes: list[Problem] = always(new_list)


class RecentChangesRequest(ChangesRequest, frozen=True, kw_only=True):
    """Query for the latest changes after the index `since`.

    `is_part`: the Raft groups with keys under `key_prefix` shall reply, each with its own changes only.
    `fold_below`: bursts shall be folded, those of keys by their first directory below this prefix. None: nothing is folded.
    """

    since: int = 0
    limit: int = MAX_RESULTS
    is_part: bool = False
    fold_below: str | None = None


class Burst(Record, frozen=True, kw_only=True):
    """Similar changes that began at `since`, of which `changes` has the newest.

    `count` is the number of keys, nodes or instances; for flapping checks that of their changes. `is_partial`: there may have
    been more than the server remembers. `prefix` is the directory that has all keys, and `services` the number of services.
    """

    count: int
    since: str = ""
    prefix: str = ""
    services: int = 0
    is_flapping: bool = False
    is_partial: bool = False
    changes: list[RecentChange] = always(new_list)


class RecentChange(Record, frozen=True, kw_only=True):
    """Change of a key, node, service or check. `action` is `created`, `modified` or `deleted`. `name` is that of the check.

    In a folded list, a change with `burst` stands for several, and that of a sidecar has its service's name in `sidecar_of`.
    """

    index: int
    time: str = ""
    kind: str
    action: str
    key: str = ""
    node: str = ""
    service_name: str = ""
    service_id: str = ""
    check_id: str = ""
    name: str = ""
    status: str = ""
    previous_status: str = ""
    output: str = ""
    sidecar_of: str = ""
    override: str = ""
    burst: Burst | None = None


class RecentRestore(Record, frozen=True, kw_only=True):
    """Restore of a snapshot, or of a part of one. The server remembers no change before it."""

    time: str = ""
    is_partial: bool = False


class RecentChanges(QueryMeta, frozen=True, kw_only=True):
    """Changes, newest first. Those under the prefixes in `unavailable` are missing, because a range has not replied."""

    changes: list[RecentChange] = always(new_list)
    unavailable: list[str] = always(new_list)
    restore: RecentRestore | None = None


def merge_recent_changes(request: RecentChangesRequest, replies: list[RecentChanges]) -> RecentChanges:
    """Return the latest changes of several Raft groups by their times, with the index of the first group."""
    changes = heapq.merge(*(reply.changes for reply in replies), key=lambda change: change.time, reverse=True)
    unavailable = [prefix for reply in replies for prefix in reply.unavailable]
    return replace(replies[0], changes=limit_changes(request, list(changes)), unavailable=unavailable)


def limit_changes(request: RecentChangesRequest, changes: list[RecentChange]) -> list[RecentChange]:
    """Return the first changes. In a folded list, those of health have a limit of their own, and recoveries are dropped first."""
    limit = min(request.limit, MAX_RESULTS)
    if request.fold_below is None:
        return changes[:limit]
    health = [position for position, change in enumerate(changes) if change.kind == "check"]
    others = [position for position, change in enumerate(changes) if change.kind != "check"]
    health.sort(key=lambda position: changes[position].status in ("", PASSING))
    return [changes[position] for position in sorted(health[:limit] + others[:limit])]


class KeySearchRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the keys below `prefix` whose name or value contains `text`, in any letter case."""

    prefix: str = ""
    text: str = ""
    limit: int = MAX_RESULTS


class KeyMatch(Record, frozen=True, kw_only=True):
    """Key that a search has found. `size` is in bytes. `excerpt` is the text around the first match in the value."""

    key: str
    size: int = 0
    in_name: bool = False
    excerpt: str = ""


class KeyMatches(QueryMeta, frozen=True, kw_only=True):
    matches: list[KeyMatch] = always(new_list)
    truncated: bool = False


class HeldLock(Record, frozen=True):
    """Key with the session that has locked it."""

    key: str
    session: str


class HeldLocks(QueryMeta, frozen=True, kw_only=True):
    locks: list[HeldLock] = always(new_list)


def merge_matches(request: KeySearchRequest, replies: list[KeyMatches]) -> KeyMatches:
    """Return the first matches of several Raft groups. Two of them have the same key if it has just moved."""
    found = {match.key: match for reply in replies for match in reply.matches}
    limit = min(request.limit, MAX_RESULTS)
    is_truncated = len(found) > limit or any(reply.truncated for reply in replies)
    return replace(replies[-1], matches=[found[key] for key in sorted(found)[:limit]], truncated=is_truncated)


def merge_locks(_request: QueryOptions, replies: list[HeldLocks]) -> HeldLocks:
    """Return the locks of several Raft groups."""
    return replace(replies[-1], locks=list({lock.key: lock for reply in replies for lock in reply.locks}.values()))


class WriteAccess(Record, frozen=True):
    """Whether a token may write anything, and whether services may connect if no intention matches.

    `rules_hash` changes with the token's rules. `hidden` has the resources, such as `node`, of which they hide some names.
    """

    can_write: bool = always(bool)
    connects_by_default: bool = always(bool)
    rules_hash: str = ""
    hidden: list[str] | None = None


class Timing(Record, frozen=True):
    """Durations of the events of one sample, in milliseconds."""

    mean: float
    max: float


class MetricsSample(Record, frozen=True, kw_only=True):
    """Metrics of a server for the ten seconds before the Unix time `time`. Rates are per second. None: there was no event.

    Only a leader has `followers`: the number of log entries that each of them is missing, by name.
    """

    time: int
    term: int
    http_rate: float
    rpc_rate: float
    dns_rate: float
    memory_bytes: int
    write_time: Timing | None = None
    dns_time: Timing | None = None
    commit_time: Timing | None = None
    disk_time: Timing | None = None
    loop_delay: Timing | None = None
    followers: dict[str, int] | None = None


class CertificateState(Record, frozen=True, kw_only=True):
    """Certificate that a server uses. `action` is what the operator must do, and empty until the certificate is due."""

    file: str = always(str)
    subject: str
    days_left: float
    action: str


class BackupState(Record, frozen=True, kw_only=True):
    """Scheduled backups of a server. `saved_at` is a Unix time, or 0. `failures` are those since the last success."""

    saved_at: float
    size_bytes: int
    overdue_seconds: float
    failures: int


class BusyClient(Record, frozen=True, kw_only=True):
    """Share of a server's time that one address has used for one endpoint. Both are empty for the server's own work."""

    address: str = always(str)
    endpoint: str = always(str)
    share: float


class ServerLoad(Record, frozen=True, kw_only=True):
    """Last 10 seconds of a server. `saturation` is the share in which work has waited. The busiest client comes first."""

    saturation: float
    clients: list[BusyClient] = always(new_list)


class ServerReport(Record, frozen=True, kw_only=True):
    """Server of the Raft configuration. Without `has_replied`, only ID, name and zone are known."""

    id: str = always(str)
    name: str
    zone: str = always(str)
    has_replied: bool = always(bool)
    samples: list[MetricsSample] = always(new_list)
    certificates: list[CertificateState] = always(new_list)
    backup: BackupState | None = None
    comparison: StateComparison | None = None
    """Only the leader has one."""
    replication: ReplicationReport | None = None
    """Only the leader of a secondary datacenter has one."""
    load: ServerLoad | None = None


class ServerReportsRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the reports of all servers. `forwarded`: only for that of the receiver."""

    with_samples: bool = False
    forwarded: bool = False


class ServerReports(Record, frozen=True, kw_only=True):
    servers: list[ServerReport] = always(new_list)


class StartRecordingRequest(Record, frozen=True, kw_only=True):
    """Request that all servers record their metrics. `forwarded`: only the receiver."""

    forwarded: bool = False


INTERNAL_SERVER_REPORTS: Final = Method("Internal.ServerReports", ServerReportsRequest, ServerReports)
INTERNAL_START_RECORDING: Final = Method("Internal.StartRecording", StartRecordingRequest, Empty)
INTERNAL_SERVICE_HEALTH: Final = Method("Internal.ServiceHealth", HealthRowsRequest, HealthRows)
INTERNAL_NODE_HEALTH: Final = Method("Internal.NodeHealth", HealthRowsRequest, HealthRows)
INTERNAL_RECENT_CHANGES: Final = Method("Internal.RecentChanges", RecentChangesRequest, RecentChanges)
INTERNAL_WRITE_ACCESS: Final = Method("Internal.WriteAccess", QueryOptions, WriteAccess)
KVS_SEARCH: Final = Method("KVS.Search", KeySearchRequest, KeyMatches)
KVS_LOCKS: Final = Method("KVS.Locks", QueryOptions, HeldLocks)


UI: Final = Capability(
    "ui",
    methods=(
        INTERNAL_SERVICE_HEALTH,
        INTERNAL_NODE_HEALTH,
        INTERNAL_RECENT_CHANGES,
        INTERNAL_WRITE_ACCESS,
        INTERNAL_SERVER_REPORTS,
        INTERNAL_START_RECORDING,
        KVS_SEARCH,
        KVS_LOCKS,
    ),
    disposable=True,
)
