"""Requests and replies of the RPC methods (see `methods`), with the field names of Consul's RPC.

Read requests contain `QueryOptions`, and their replies contain `QueryMeta`. Almost all requests name their datacenter. Durations
are integers in nanoseconds. Source: RPC structs of Consul 1.8.7, as observed.
"""

from typing import Any, ClassVar, Final, Protocol, TypedDict, Unpack

import msgspec

from discovery.model.records import (
    AutopilotConfig,
    CheckServiceNode,
    Coordinate,
    DirEntry,
    HealthCheck,
    Locality,
    Node,
    NodeCoordinate,
    NodeService,
    PreparedQuery,
    QueryDNS,
    QuerySplit,
    RaftServer,
    Record,
    ServiceNode,
    ServiceSummary,
    Session,
)
from discovery.syntax.duration import Nanoseconds
from discovery.syntax.field_names import always, new_dict, new_list, null


class QuerySource(Record, frozen=True, kw_only=True):
    """Node that a query comes from, so that the result can be sorted by network distance from that node."""

    datacenter: str = always(str)
    segment: str = always(str)
    node: str = always(str)
    ip: str = always(str)


class Request(Record, frozen=True, kw_only=True):
    """Base of requests to servers. `token` is the ACL token of the client.

    `received_by` is not part of Consul's RPC. It names the agent whose HTTP API has received a write (`model.authors`).
    """

    datacenter: str = always(str)
    token: str = always(str)
    received_by: str = ""


class QueryOptions(Request, frozen=True, kw_only=True):
    """Base of read requests, with the options for consistency, blocking queries and filtering.

    If `min_query_index` is not 0, the server waits until the result has a higher index, but for at most `max_query_time`.
    """

    min_query_index: int = always(int)
    max_query_time: Nanoseconds = always(int)
    allow_stale: bool = always(bool)
    require_consistent: bool = always(bool)
    use_cache: bool = always(bool)
    max_stale_duration: int = always(int)
    max_age: int = always(int)
    must_revalidate: bool = always(bool)
    stale_if_error: int = always(int)
    filter: str = always(str)

    def name_consistency(self) -> str:
        """Return the value of `QueryMeta.consistency_level` for this request."""
        if self.allow_stale:
            return "stale"
        return "consistent" if self.require_consistent else "leader"


class QueryArguments(TypedDict, total=False):
    """Fields of `QueryOptions` as keyword arguments, so that mypy checks their names and types."""

    datacenter: str
    token: str
    min_query_index: int
    max_query_time: Nanoseconds
    allow_stale: bool
    max_stale_duration: int


class _ReplaceOptions(Protocol):
    def __call__[QueryT: QueryOptions](self, request: QueryT, /, **changes: Unpack[QueryArguments]) -> QueryT: ...


replace_options: Final[_ReplaceOptions] = msgspec.structs.replace
"""`replace` for read requests. mypy does not check the arguments of `replace` itself."""


class QueryMeta(Record, frozen=True, kw_only=True):
    """Base of replies to read requests.

    - `last_contact` is the time since the server's last message from the leader, in nanoseconds.
    - `results_filtered_by_acls` says whether entries were removed because the request's token may not see them.
    - `data_index` is usually 0. If the token's permissions have changed more recently than the data, `index` is the index of that
      change of permissions, and `data_index` is the index of the data. It is not part of Consul's RPC.
    - `peer_last_contact` is set if the data was imported from a cluster peer that is now silent. It is the time (RFC 3339) of the
      last contact, and not part of Consul's RPC.
    """

    backend: ClassVar[bytes] = b"blocking-query"
    """Value of the header `X-Consul-Query-Backend`."""

    index: int = always(int)
    last_contact: int = always(int)
    known_leader: bool = always(bool)
    consistency_level: str = always(str)
    results_filtered_by_acls: bool = msgspec.field(name="ResultsFilteredByACLs", default=False)
    data_index: int = 0
    peer_last_contact: str = ""


class Empty(Record, frozen=True, kw_only=True):
    """Request or reply without fields."""


class LivenessReport(Record, frozen=True, kw_only=True):
    """Statement of a client agent to the server `server_id` that it is alive. `synced` has the meaning of `SYNCED_TAG`."""

    server_id: str = ""
    node: str = ""
    node_id: str = ""
    token: str = ""
    synced: int = 0
    is_restarting: bool = False
    """Has the meaning of `RESTART_TAG`, which does not reach a server whose gossip is blocked."""


class PingRequest(Record, frozen=True, kw_only=True):
    """Request of `Status.Ping`. Consul ignores the report."""

    report: LivenessReport | None = None
    padding: bytes = b""


class PingReply(Record, frozen=True, kw_only=True):
    """Reply to `Status.Ping`. A server returns the padding, unless it runs Consul."""

    padding: bytes = b""
    is_accepted: bool = False
    needs_reports: bool = False
    """Whether the server's gossip has lost the agent."""
    needs_sync: bool = False
    """Whether the node was marked as failed, and the agent has not synced since."""
    pause_seconds: float = 0.0
    """Time that the agent may add to the usual second between two reports."""


class TxnError(Record, frozen=True):
    """Error of the operation with the position `op_index` (from 0) in a transaction or bulk registration."""

    op_index: int = always(int)
    what: str = always(str)


# --- catalog -------------------------------------------------------------------------------------------------------


class RegisterRequest(Request, frozen=True, kw_only=True):
    """Registration of a node, and optionally of a service and checks on it."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition", "peername")

    id: str = always(str)
    node: str = always(str)
    address: str = always(str)
    tagged_addresses: dict[str, str] | None = always(null)
    node_meta: dict[str, str] | None = always(null)
    service: NodeService | None = always(null)
    check: HealthCheck | None = always(null)
    checks: list[HealthCheck] | None = always(null)
    skip_node_update: bool = always(bool)
    locality: Locality | None = None
    switched_by: str = ""
    """Token of the user who turned maintenance mode on, if this request is the agent's sync of that change.

    The agent syncs with a token that may not be the user's, so the server needs this field to record the user as the author of
    the change. `model.authors` defines the values that are not tokens. Not part of Consul's RPC.
    """
    is_returning: bool = False
    """Whether an agent registers again what the catalog has had, which it may do up to the last memory mark.

    The server cannot verify this. Any token that may write the node can also reach that mark by creating sessions. Not part of
    Consul's RPC.
    """


class DeregisterRequest(Request, frozen=True, kw_only=True):
    """Removal of a service or check, or of the whole node if neither is given."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition", "peername")

    node: str = always(str)
    service_id: str = always(str)
    check_id: str = always(str)
    switched_by: str = ""
    """Token of the user who turned maintenance mode off, if this request is the agent's sync of that change.

    The server records that user as the author of the change, as for `RegisterRequest.switched_by`. Not part of Consul's RPC.
    """


class SourcedQuery(QueryOptions, frozen=True, kw_only=True):
    source: QuerySource = always(QuerySource)
    node_meta_filters: dict[str, str] | None = always(null)
    peer_name: str = ""
    """Cluster peer whose imported data to read instead of the local catalog. Only `methods.PEER_READS` apply it."""


class DCSpecificRequest(SourcedQuery, frozen=True, kw_only=True):
    """Query about a whole datacenter.

    With its own fields, DNS asks for a part of a list. Consul and older servers ignore them, so the caller must check the rows.
    """

    node_suffix: str = ""
    """`Catalog.ListNodes` returns only the nodes whose names end with this text. It is in lower case, and begins with a dot."""
    node_address: str = ""
    """`Catalog.ListNodes` returns only the nodes with this address, in any spelling."""
    query_suffixes: tuple[str, ...] = ()
    """`PreparedQuery.List` returns only the queries that may have a name with such a suffix (`may_end_with`)."""
    only_one: bool = False
    """Whether to return only one of the rows that these fields select and the token may read."""


class ServiceSpecificRequest(SourcedQuery, frozen=True, kw_only=True):
    service_name: str = always(str)
    service_tag: str = always(str)
    service_tags: list[str] | None = always(null)
    service_address: str = always(str)
    tag_filter: bool = always(bool)
    connect: bool = always(bool)
    ingress: bool = always(bool)
    with_times: bool = False
    """Whether `Health.ServiceNodes` sets `status_changed_at` in each check. Not part of Consul's RPC."""
    health_filter_type: int = 0
    """Health filter that Consul's agents after 1.16 send with `Health.ServiceNodes`.

    0 returns all instances, 1 omits instances with a critical check, and 2 returns only passing instances.
    """
    merge_central_config: bool = False
    """Whether to merge `proxy-defaults` and `service-defaults` into the returned proxies and gateways."""

    def list_required_tags(self) -> list[str]:
        """Return the tags that an instance must have, or an empty list if `tag_filter` is false.

        Old agents send a single tag, and newer agents send a list.
        """
        if not self.tag_filter:
            return []
        return list(self.service_tags) if self.service_tags else [self.service_tag]


class NodeSpecificRequest(QueryOptions, frozen=True, kw_only=True):
    node: str = always(str)
    peer_name: str = ""
    with_times: bool = False
    """Whether `Health.NodeChecks` sets `status_changed_at` in each check. Not part of Consul's RPC."""
    merge_central_config: bool = False
    """Whether `Catalog.NodeServiceList` merges `proxy-defaults` and `service-defaults` into proxies and gateways."""


class ChecksInStateRequest(SourcedQuery, frozen=True, kw_only=True):
    """Query for checks by status. With `with_times`, each check also has the time of its last status change."""

    state: str = always(str)
    with_times: bool = False


class ServiceDumpRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for all instances. `with_times` requests `HealthCheck.status_changed_at`, and is not part of Consul's RPC."""

    service_kind: str = always(str)
    use_service_kind: bool = always(bool)
    peer_name: str = ""
    with_times: bool = False


class NodeServices(Record, frozen=True):
    node: Node | None = always(null)
    services: dict[str, NodeService] | None = always(null)


class NodeServiceList(Record, frozen=True):
    node: Node | None = always(null)
    services: list[NodeService] | None = always(null)


class NodeInfo(Record, frozen=True):
    """Node with all its services and checks, for the UI."""

    id: str = always(str)
    node: str = always(str)
    address: str = always(str)
    tagged_addresses: dict[str, str] | None = always(null)
    meta: dict[str, str] | None = always(null)
    services: list[NodeService] | None = always(null)
    checks: list[HealthCheck] | None = always(null)
    peer_name: str = ""


class RegisterManyRequest(Request, frozen=True, kw_only=True):
    """Registrations that are all applied, or none of them if one is invalid. Not part of Consul's RPC."""

    registrations: list[RegisterRequest] = always(new_list)


class RegisterManyResponse(Record, frozen=True, kw_only=True):
    """Result of a bulk registration. `changed` is the number of registrations that changed the catalog: 0 if there are errors."""

    changed: int = always(int)
    errors: list[TxnError] | None = always(null)


class ChangesRequest(QueryOptions, frozen=True, kw_only=True):
    """Query for the changes after `min_query_index`. Not part of Consul's RPC.

    If `min_query_index` is 0, the reply contains no changes, only the index to start from.

    - `kinds` selects the kinds of objects. An empty list selects all kinds.
    - `key_prefix` filters the changes of keys. `node` and `service` filter the changes of services and checks.
    - `max_index`, if set, excludes the changes after that index. A Raft group then replies even if it serves only some of the
      selected keys.
    """

    kinds: list[str] = always(new_list)
    key_prefix: str = always(str)
    node: str = always(str)
    service: str = always(str)
    max_index: int = 0


def selects_keys(request: ChangesRequest) -> bool:
    return not request.kinds or "key" in request.kinds


def get_followed_prefix(request: ChangesRequest) -> str | None:
    """Return the key prefix of a request that asks only for changes of keys, or None for any other request.

    A request with such a prefix is passed to the Raft groups that serve its keys.
    """
    has_only_keys = set(request.kinds) <= {"key"} and not request.node and not request.service
    return request.key_prefix if request.key_prefix and has_only_keys else None


class Change(Record, frozen=True, kw_only=True):
    """Change of a key, node, service or check at `index`. It has the object's new state, unless `deleted` is true.

    For a deleted instance or check, `service_name` is the name of the service that it belonged to.
    """

    index: int
    kind: str
    key: str = ""
    node_name: str = ""
    id: str = ""
    service_name: str = ""
    deleted: bool = False
    kv: DirEntry | None = None
    node: Node | None = None
    service: NodeService | None = None
    check: HealthCheck | None = None


class ChangesReply(QueryMeta, frozen=True, kw_only=True):
    """Changes in the order of their indexes. `index` is the `min_query_index` for the next query.

    - `complete` is false if the server no longer has all changes after the requested index.
    - `former` is for the ACL filter. If an object has had several names since the requested index, it has a deletion for each
      name. A token that could see the object only under an old name then learns that the object is gone.
    - `excluded` has the prefixes of selected keys whose changes are left out, because other Raft groups serve them.
    """

    changes: list[Change] = always(new_list)
    complete: bool = always(bool)
    former: list[Change] | None = None
    excluded: list[str] | None = None


def merge_changes(request: ChangesRequest, replies: list[ChangesReply]) -> ChangesReply:
    """Merge the replies of several Raft groups into one list of key changes.

    It ends at the lowest index that any group has reached.
    """
    index = min(request.max_index, *(reply.index for reply in replies))
    changes = [change for reply in replies for change in reply.changes if change.kind == "key" and change.index <= index]
    changes.sort(key=lambda change: change.index)
    complete = all(reply.complete for reply in replies)
    return msgspec.structs.replace(replies[0], index=index, changes=changes, complete=complete, excluded=None)


class IndexedNodes(QueryMeta, frozen=True, kw_only=True):
    nodes: list[Node] = always(new_list)


class IndexedServices(QueryMeta, frozen=True, kw_only=True):
    services: dict[str, list[str]] = always(dict[str, list[str]])


class IndexedServiceNodes(QueryMeta, frozen=True, kw_only=True):
    service_nodes: list[ServiceNode] = always(new_list)


class IndexedNodeServices(QueryMeta, frozen=True, kw_only=True):
    node_services: NodeServices | None = always(null)


class IndexedNodeServiceList(QueryMeta, frozen=True, kw_only=True):
    node_services: NodeServiceList = always(NodeServiceList)


class IndexedHealthChecks(QueryMeta, frozen=True, kw_only=True):
    health_checks: list[HealthCheck] = always(new_list)


class Panic(Record, frozen=True):
    """Whether a service is below its panic threshold, for callers that accept warnings and for those that do not."""

    with_warnings: bool = False
    only_passing: bool = False


class IndexedCheckServiceNodes(QueryMeta, frozen=True, kw_only=True):
    is_confirmed: ClassVar[bool] = True
    """False if a client agent has kept the instances from an earlier connection, and so possibly from another cluster."""

    nodes: list[CheckServiceNode] = always(new_list)
    panic: Panic | None = None
    """Decision for the whole service, if it has a threshold and the request has narrowed `nodes`. Not part of Consul's RPC."""


class SubscribeRequest(Request, frozen=True, kw_only=True):
    """Subscription to the instances of a service. `min_query_index` and `cursor` are from the last `ServiceUpdate`, if any."""

    service_name: str = ""
    connect: bool = False
    min_query_index: int = 0
    cursor: str = ""
    can_move: bool = False
    """Whether the subscriber leaves a server without a leader by itself. If not, that server ends the subscription."""


class HeartbeatRequest(Record, frozen=True, kw_only=True):
    can_move: bool = False
    """See `SubscribeRequest`."""


class ServiceUpdate(QueryMeta, frozen=True, kw_only=True):
    """Message of a subscription to a service. Not part of Consul's RPC.

    After applying it, the subscriber has the instances that `Health.ServiceNodes` returns at `index`. With `is_snapshot`, `nodes`
    replaces all instances. Otherwise the subscriber drops the instances in `removed`, and then adds or replaces those in `nodes`.
    `removed` has node names and service IDs in lower case, and may name instances that the subscriber does not have. An update
    with the same index as the previous update changes no instance.

    - `cursor` identifies the resulting instances, so that any server can resume the subscription. If it is empty, the next
      subscription needs a snapshot.
    - `permissions` is the `Authorizer.key` by which the instances were filtered. It is empty without ACLs, or if another
      datacenter filtered them.
    - `changed_index` is the state index at which the token's permissions last changed. A direct read returns at least this index.
      It is 0 while more updates are pending.
    """

    is_snapshot: bool = False
    nodes: list[CheckServiceNode] = always(new_list)
    removed: list[tuple[str, str]] = always(new_list)
    permissions: str = ""
    cursor: str = ""
    changed_index: int = 0


class IndexedServiceSummaries(QueryMeta, frozen=True, kw_only=True):
    """Summaries of all services, sorted by name. Not part of Consul's RPC."""

    services: list[ServiceSummary] = always(new_list)


class IndexedNodeDump(QueryMeta, frozen=True, kw_only=True):
    dump: list[NodeInfo] = always(new_list)


# --- KV ------------------------------------------------------------------------------------------------------------


class KVSRequest(Request, frozen=True, kw_only=True):
    """Write to the KV store. `op` is set, delete, delete-cas, delete-tree, cas, lock or unlock.

    For check-and-set operations, `dir_ent.modify_index` is the expected index.
    """

    op: str = always(str)
    dir_ent: DirEntry = always(DirEntry)


class KeyRequest(QueryOptions, frozen=True, kw_only=True):
    key: str = always(str)


class KeyListRequest(QueryOptions, frozen=True, kw_only=True):
    prefix: str = always(str)
    seperator: str = always(str)
    """Separator such as `/`. Each listed key is cut after the first separator that follows the prefix.

    The field's name is misspelled, as in Consul's RPC.
    """


class IndexedDirEntries(QueryMeta, frozen=True, kw_only=True):
    entries: list[DirEntry] | None = always(null)


class IndexedKeyList(QueryMeta, frozen=True, kw_only=True):
    keys: list[str] | None = always(null)


# --- sessions ------------------------------------------------------------------------------------------------------


class SessionRequest(Request, frozen=True, kw_only=True):
    """Creation or removal of a session. `op` is create or destroy. The reply is the session ID."""

    op: str = always(str)
    session: Session = always(Session)


class SessionSpecificRequest(QueryOptions, frozen=True, kw_only=True):
    session_id: str = always(str)
    session: str = always(str)


class IndexedSessions(QueryMeta, frozen=True, kw_only=True):
    sessions: list[Session] = always(new_list)


# --- transactions --------------------------------------------------------------------------------------------------


TREE_VERBS: Final = frozenset({"get-tree", "delete-tree"})


class TxnKVOp(Record, frozen=True):
    verb: str = always(str)
    dir_ent: DirEntry = always(DirEntry)


class TxnNodeOp(Record, frozen=True):
    verb: str = always(str)
    node: Node = always(Node)


class TxnServiceOp(Record, frozen=True):
    verb: str = always(str)
    node: str = always(str)
    service: NodeService = always(NodeService)


class TxnCheckOp(Record, frozen=True):
    verb: str = always(str)
    check: HealthCheck = always(HealthCheck)


class TxnOp(Record, frozen=True):
    """Operation of a transaction. Exactly one field is set."""

    kv: TxnKVOp | None = always(null)
    node: TxnNodeOp | None = always(null)
    service: TxnServiceOp | None = always(null)
    check: TxnCheckOp | None = always(null)


class TxnRequest(Request, frozen=True, kw_only=True):
    ops: list[TxnOp] = always(new_list)


class TxnReadRequest(QueryOptions, frozen=True, kw_only=True):
    ops: list[TxnOp] = always(new_list)


class TxnResult(Record, frozen=True):
    kv: DirEntry | None = None
    node: Node | None = None
    service: NodeService | None = None
    check: HealthCheck | None = None


class TxnResponse(Record, frozen=True, kw_only=True):
    results: list[TxnResult] | None = always(null)
    errors: list[TxnError] | None = always(null)


class TxnReadResponse(QueryMeta, frozen=True, kw_only=True):
    results: list[TxnResult] | None = always(null)
    errors: list[TxnError] | None = always(null)


# --- coordinates, events -------------------------------------------------------------------------------------------


class CoordinateUpdateRequest(Request, frozen=True, kw_only=True):
    scope_fields: ClassVar[tuple[str, ...]] = ("partition",)

    node: str = always(str)
    segment: str = always(str)
    coord: Coordinate | None = always(null)


class DatacenterMap(Record, frozen=True):
    datacenter: str = always(str)
    area_id: str = always(str)
    coordinates: list[NodeCoordinate] = always(new_list)


class IndexedCoordinates(QueryMeta, frozen=True, kw_only=True):
    coordinates: list[NodeCoordinate] = always(new_list)


class EventFireRequest(QueryOptions, frozen=True, kw_only=True):
    name: str = always(str)
    payload: bytes | None = always(null)


class KeyringRequest(QueryOptions, frozen=True, kw_only=True):
    """Operation on the gossip encryption keys: list, install, use or remove.

    `key` is in base64. `forwarded` marks a request from a server in another datacenter.
    """

    operation: str = always(str)
    key: str = always(str)
    forwarded: bool = always(bool)
    relay_factor: int = always(int)
    local_only: bool = always(bool)


class KeyringResponse(Record, frozen=True, kw_only=True):
    """Result of a keyring operation in one gossip pool.

    `keys` maps each key to the number of nodes that have it, and `primary_keys` to the number of nodes that encrypt with it.
    `messages` maps node names to their errors.
    """

    wan: bool = always(bool, name="WAN")
    datacenter: str = always(str)
    segment: str = always(str)
    messages: dict[str, str] | None = None
    keys: dict[str, int] = always(new_dict)
    primary_keys: dict[str, int] = always(new_dict)
    num_nodes: int = always(int)
    error: str = ""


class KeyringResponses(QueryMeta, frozen=True, kw_only=True):
    responses: list[KeyringResponse] | None = always(null)


# --- prepared queries ----------------------------------------------------------------------------------------------


class PreparedQueryRequest(Request, frozen=True, kw_only=True):
    """Change of a prepared query. `op` is create, update or delete. The reply is the query ID."""

    op: str = always(str)
    query: PreparedQuery | None = always(null)


class PreparedQuerySpecificRequest(QueryOptions, frozen=True, kw_only=True):
    query_id: str = always(str)


class PreparedQueryExecuteRequest(QueryOptions, frozen=True, kw_only=True):
    query_id_or_name: str = always(str)
    limit: int = always(int)
    connect: bool = always(bool)
    source: QuerySource = always(QuerySource)
    agent: QuerySource = always(QuerySource)
    all_splits: bool = False
    """Whether the caller draws from the query's splits itself. It then gets all their instances, whatever the `limit`."""


class PreparedQueryExecuteRemoteRequest(QueryOptions, frozen=True, kw_only=True):
    """Failover query from a server in a datacenter where the prepared query found no instance."""

    query: PreparedQuery = always(PreparedQuery)
    limit: int = always(int)
    connect: bool = always(bool)


class IndexedPreparedQueries(QueryMeta, frozen=True, kw_only=True):
    queries: list[PreparedQuery] = always(new_list)


class PreparedQueryExecuteResponse(QueryMeta, frozen=True, kw_only=True):
    service: str = always(str)
    nodes: list[CheckServiceNode] | None = always(null)
    dns: QueryDNS = always(QueryDNS)
    datacenter: str = always(str)
    failovers: int = always(int)
    peer_name: str = ""
    """Cluster peer from which the instances were imported. `datacenter` is then empty."""
    is_panic: bool = False
    """Whether the panic threshold has added unhealthy instances. Not part of Consul's RPC, like the next fields."""
    only_passing: bool = False
    ignore_check_ids: list[str] | None = None
    """With `only_passing`, the query's rule for health, by which an agent judges its own instances during an outage."""
    splits: list[QuerySplit] | None = None
    """Splits with a weight above 0, if `nodes` has the instances of all of them (`model/selection/splits.py`)."""


class PreparedQueryExplainResponse(QueryMeta, frozen=True, kw_only=True):
    query: PreparedQuery = always(PreparedQuery)


# --- config entries, intentions -----------------------------------------------------------------------------


class ConfigEntryRequest(Request, frozen=True, kw_only=True):
    """Change of a config entry. `op` is upsert, upsert-cas, delete or delete-cas.

    `entry` is the entry with Go's field names, including its kind and name. `cas` is the expected modify index.
    """

    op: str = always(str)
    kind: str = always(str)
    name: str = always(str)
    cas: int = always(int)
    entry: dict[str, Any] | None = always(null)


class ConfigEntryQuery(QueryOptions, frozen=True, kw_only=True):
    kind: str = always(str)
    name: str = always(str)


class IndexedConfigEntries(QueryMeta, frozen=True, kw_only=True):
    entries: list[dict[str, Any]] = always(new_list)


# --- operator ------------------------------------------------------------------------------------------------------


class RaftConfigurationResponse(Record, frozen=True, kw_only=True):
    servers: list[RaftServer] = always(new_list)
    index: int = always(int)


class BootstrapRequest(Request, frozen=True, kw_only=True):
    """Request from a server without a cluster, which proposes to create one from the sorted server IDs in `servers`.

    It is sent in two rounds. Without `token`, it only asks whether the receiver agrees. With the `token` from the receiver's
    first reply, it tells the receiver to write the first Raft configuration, and `addresses` has the address of each server.
    """

    servers: list[str] = always(new_list)
    addresses: list[str] = always(new_list)
    token: str = ""


class OwnMember(Record, frozen=True, kw_only=True):
    """A server's own gossip member in the LAN pool (`server_members.Member`). Until gossip has started, only `name` is set."""

    name: str = ""
    address: str = ""
    port: int = 0
    tags: dict[str, str] = always(dict)
    status: int = 0


class BootstrapReply(Record, frozen=True, kw_only=True):
    """Reply to a bootstrap proposal. `reason` explains a rejection.

    If the replying server already belongs to a cluster, `peers` is the number of servers in it. `founders` has their IDs, but
    only while the server knows of no election. A server without a cluster sends a `token`, which is new after each start.
    """

    agreed: bool = always(bool)
    peers: int = always(int)
    reason: str = always(str)
    founders: list[str] = always(new_list)
    token: str = ""
    member: OwnMember | None = None
    """Gossip member of the replying server. A server that omits it is too old to join."""


class RaftRemovePeerRequest(Request, frozen=True, kw_only=True):
    address: str = always(str)
    id: str = always(str)


class AutopilotSetRequest(Request, frozen=True, kw_only=True):
    config: AutopilotConfig = always(AutopilotConfig)
    cas: bool = always(bool)


class ServerHealth(Record, frozen=True):
    """Health of a server, as returned by `operator/autopilot/health`.

    If the server's copy of the data is out of date, `problem` says why, and `problem_since` says since when. Consul has neither
    field.
    """

    id: str = always(str)
    name: str = always(str)
    address: str = always(str)
    serf_status: str = always(str)
    version: str = always(str)
    leader: bool = always(bool)
    last_contact: str = always(str)
    last_term: int = always(int)
    last_index: int = always(int)
    healthy: bool = always(bool)
    voter: bool = always(bool)
    stable_since: str = always(str)
    problem: str = ""
    problem_since: str = ""


class OperatorHealthReply(Record, frozen=True, kw_only=True):
    healthy: bool = always(bool)
    failure_tolerance: int = always(int)
    servers: list[ServerHealth] = always(new_list)


class AutopilotServer(Record, frozen=True, kw_only=True):
    """Server, as returned by `operator/autopilot/state`. `status` is leader, voter or non-voter."""

    id: str = always(str)
    name: str = always(str)
    address: str = always(str)
    node_status: str = always(str)
    version: str = always(str)
    last_contact: str = always(str)
    last_term: int = always(int)
    last_index: int = always(int)
    healthy: bool = always(bool)
    stable_since: str = always(str)
    redundancy_zone: str = ""
    read_replica: bool = always(bool)
    status: str = always(str)
    meta: dict[str, str] = always(new_dict)
    node_type: str = always(str)


class AutopilotZone(Record, frozen=True, kw_only=True):
    """Redundancy zone. `failure_tolerance` is the number of servers that can fail while a healthy one remains."""

    servers: list[str] = always(new_list)
    voters: list[str] = always(new_list)
    failure_tolerance: int = always(int)


class AutopilotState(Record, frozen=True, kw_only=True):
    """State of autopilot, as returned by `operator/autopilot/state` since Consul 1.9. `servers` is keyed by server ID."""

    healthy: bool = always(bool)
    failure_tolerance: int = always(int)
    optimistic_failure_tolerance: int = always(int)
    servers: dict[str, AutopilotServer] = always(new_dict)
    leader: str = always(str)
    voters: list[str] = always(new_list)
    redundancy_zones: dict[str, AutopilotZone] | None = None
    read_replicas: list[str] | None = None


class TransferLeaderRequest(Request, frozen=True, kw_only=True):
    """Request to transfer leadership to the server `id`, or to the most up-to-date voter if `id` is empty."""

    id: str = always(str)


class TransferLeaderResponse(Record, frozen=True, kw_only=True):
    success: bool = always(bool)


class DelaysReply(Record, frozen=True, kw_only=True):
    """Recent periods in which the leader was delayed, each as start and end in seconds relative to the time of the reply.

    The leader waited for its event loop (`loop`), its disk (`disk`), a quorum for writes (`replication`), or a quorum for reads
    (`confirmation`).
    """

    loop: list[tuple[float, float]] = always(new_list)
    disk: list[tuple[float, float]] = always(new_list)
    replication: list[tuple[float, float]] = always(new_list)
    confirmation: list[tuple[float, float]] = always(new_list)


class ReadIndexRequest(Record, frozen=True, kw_only=True):
    """Request from a follower for the Raft index that it must apply before it serves a consistent read.

    `follower` is the follower's server ID, and `term` is its Raft term.
    """

    follower: str = ""
    term: int = 0


class RaftStatsReply(Record, frozen=True, kw_only=True):
    last_contact: str = always(str)
    last_term: int = always(int)
    last_index: int = always(int)
    cluster_hash: str | None = None
    """Hash of the cluster ID, or empty if there is no ID yet. Consul sends neither this field nor the next ones."""
    acl_hash: str = ""
    """Hash that identifies the cluster that first set up the ACLs, if this is the primary datacenter. Backups preserve it."""
    is_restored: bool = False
    """Whether the cluster has applied a full restore."""
    has_own_tokens: bool = True
    """Whether this datacenter can have tokens that exist nowhere else, so that agents may be unable to sync after their loss."""
    seconds_in_use: float | None = None
    """Time since this server saw that an operator has changed the ACLs, or None if they are as the servers created them."""


class ServiceUsage(Record, frozen=True, kw_only=True):
    """Number of objects in the catalog of a datacenter. Service mesh instances are counted by kind.

    Consul calls an instance billable unless it is a proxy, a gateway or a server.
    """

    nodes: int = always(int)
    services: int = always(int)
    service_instances: int = always(int)
    connect_service_instances: dict[str, int] = always(dict)
    billable_service_instances: int = always(int)


class IndexedUsage(QueryMeta, frozen=True, kw_only=True):
    usage: ServiceUsage = always(ServiceUsage)
