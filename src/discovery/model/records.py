"""Objects that the servers store, such as nodes, services, checks, keys and sessions.

JSON, RPC and the replicated state share these definitions. Records are immutable, so a shallow copy of a table is a consistent
view. Fields with `always` are encoded even if they have their zero value.
Source: Consul's HTTP API documentation. The encoding of stored records does not change, so a new field is encoded only if it is
set. `http.response.views` adds and omits fields where HTTP responses differ from that.
"""

from typing import Any, ClassVar

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.syntax.duration import Duration
from discovery.syntax.field_names import always, go_name, new_dict, new_list, null

PASSING = "passing"
WARNING = "warning"
CRITICAL = "critical"
ANY = "any"
MAINTENANCE = "maintenance"
"""Health state of an instance in maintenance mode. The maintenance check itself has the status `critical`."""
FAILING = (CRITICAL, MAINTENANCE)
"""Statuses that make an instance unhealthy. Consul gives `maintenance` to the check of an instance that it exports to a peer."""

SERF_CHECK_ID = "serfHealth"
SERF_CHECK_NAME = "Serf Health Status"
AGENT_META_KEY = "consul-network-segment"
"""Key that every agent, including Consul's, adds to the metadata of its node.

The leader never adds it, so the key shows that the node's own agent has registered the node.
"""
NODE_MAINTENANCE = "_node_maintenance"
SERVICE_MAINTENANCE_PREFIX = "_service_maintenance:"
OVERALL_CHECK = "overall-check"
"""Name of the only check of an instance that a cluster peer has exported."""
LOST_CHECK_PREFIX = "_lost_check:"
"""ID prefix of a placeholder check. An agent creates this critical check when the file of a saved check is corrupt."""
PING_CHECK_ID = "externalNodeHealth"
"""ID of the check that reports whether an external node responds, as in consul-esm."""
_NODE_CHECK_IDS = {fold(check_id): check_id for check_id in (SERF_CHECK_ID, NODE_MAINTENANCE, PING_CHECK_ID)}


def is_registered_by_agent(node_meta: dict[str, str] | None) -> bool:
    """Return whether the metadata of a node comes from its agent."""
    return AGENT_META_KEY in (node_meta or ())


def is_reserved(check_id: str) -> bool:
    """Return whether a check ID is reserved for the checks that agents create themselves, such as `serfHealth`."""
    folded = fold(check_id)
    return folded in _NODE_CHECK_IDS or folded.startswith((SERVICE_MAINTENANCE_PREFIX, LOST_CHECK_PREFIX))


def is_maintenance(check_id: str) -> bool:
    """Return whether a check stands for the maintenance mode of a node or an instance."""
    return check_id == NODE_MAINTENANCE or check_id.startswith(SERVICE_MAINTENANCE_PREFIX)


def refuse_imported(*rows: Node | NodeService | HealthCheck | None) -> None:
    """Raise `InvalidRequest` if a row of a registration or a transaction names a cluster peer."""
    for row in rows:
        if row is not None and row.peer_name:
            raise InvalidRequest(
                "cannot register requests with PeerName in them: only the peer changes its imported data. Remove the field."
            )
        if isinstance(row, NodeService) and row.connect.peer_meta is not None and not is_empty(row.connect.peer_meta):
            raise InvalidRequest("cannot register a service with Connect.PeerMeta: only imported ones have it. Remove the field.")


def without_peer_meta(service: NodeService) -> NodeService:
    """Return `service` without the empty `PeerMeta` that `refuse_imported` accepts. Only imported services store it."""
    if service.connect.peer_meta is None:
        return service
    return msgspec.structs.replace(service, connect=msgspec.structs.replace(service.connect, peer_meta=None))


def misuses_reserved_id(check_id: str, service_id: str) -> bool:
    """Return whether a check uses a reserved ID, such as `serfHealth`, differently than agents do.

    That is the case if the ID has a different letter case, or if the check belongs to the wrong service.
    """
    folded = fold(check_id)
    if folded.startswith(SERVICE_MAINTENANCE_PREFIX):
        return not check_id.startswith(SERVICE_MAINTENANCE_PREFIX) or folded != SERVICE_MAINTENANCE_PREFIX + fold(service_id)
    return folded in _NODE_CHECK_IDS and (bool(service_id) or check_id != _NODE_CHECK_IDS[folded])


CONSUL_SERVICE = "consul"
EXTERNAL_SOURCE = "external-source"
"""Key in the metadata of a service that names the system which registered it."""
EXTERNAL_NODE_META = {"external-node": "true"}
"""Metadata of a node without an agent, whose checks other agents run."""


class Record(msgspec.Struct, frozen=True, omit_defaults=True, rename=go_name, gc=False):
    """Base of all structs with Go's field names.

    Records cannot form reference cycles, so the garbage collector does not need to track them.
    """

    scope_fields: ClassVar[tuple[str, ...]] = ()
    """Fields with which Consul selects a namespace, partition or peer, in lower case. They are not stored."""


def is_empty(record: Record | None) -> bool:
    """Return whether a record is missing, or has only defaults, empty lists, empty maps and such records.

    Go clients send these for the blocks that a user has left out, so rules test this instead of `is None`.
    """
    if record is None:
        return True
    pairs = zip(msgspec.structs.astuple(record), msgspec.structs.astuple(type(record)()), strict=True)
    return all(is_empty(value) if isinstance(value, Record) else value in (default, [], {}) for value, default in pairs)


def is_default_scope(kind: type, field: str, value: object) -> bool:
    """Return whether a field of a request only selects the default namespace, partition or peer, so that it can be ignored."""
    if not issubclass(kind, Record) or field not in kind.scope_fields:
        return False
    return value in (None, "") or (value == "default" and field in ("namespace", "partition"))


class Locality(Record, frozen=True):
    """Place where a node or service runs."""

    region: str = always(str)
    zone: str = always(str)


class Node(Record, frozen=True):
    """Node in the catalog."""

    scope_fields: ClassVar[tuple[str, ...]] = ("partition",)

    id: str = always(str)
    node: str = always(str)
    address: str = always(str)
    datacenter: str = always(str)
    tagged_addresses: dict[str, str] | None = always(null)
    meta: dict[str, str] | None = always(null)
    create_index: int = always(int)
    modify_index: int = always(int)
    locality: Locality | None = None
    peer_name: str = ""
    """Cluster peer from which the record was imported. It is empty in the local catalog."""


class Weights(Record, frozen=True):
    """Weights of a service instance in DNS SRV records, by health status."""

    passing: int = always(int)
    warning: int = always(int)


DEFAULT_WEIGHTS = Weights(1, 1)


class ServiceAddress(Record, frozen=True):
    address: str = always(str)
    port: int = always(int)


class ServicePort(Record, frozen=True):
    """One of several named ports of a service instance."""

    name: str = always(str)
    port: int = always(int)
    default: bool = always(bool)


class MeshGateway(Record, frozen=True):
    mode: str = ""


class ExposePath(Record, frozen=True):
    listener_port: int = 0
    path: str = ""
    local_path_port: int = 0
    protocol: str = ""
    parsed_from_check: bool = always(bool)


class Expose(Record, frozen=True):
    checks: bool = False
    paths: list[ExposePath] | None = None


class Upstream(Record, frozen=True):
    """Service that a proxy connects to, and the local port for it."""

    destination_type: str = always(str)
    destination_namespace: str = ""
    destination_name: str = ""
    datacenter: str = always(str)
    local_bind_address: str = ""
    local_bind_port: int = 0
    config: dict[str, Any] | None = always(null)
    mesh_gateway: MeshGateway = always(MeshGateway)
    destination_partition: str = ""
    destination_peer: str = ""
    destination_port: str = ""
    local_bind_socket_path: str = ""
    local_bind_socket_mode: str = ""
    centrally_configured: bool = False


class TransparentProxy(Record, frozen=True):
    outbound_listener_port: int = 0
    dialed_directly: bool = False


class AccessLogs(Record, frozen=True):
    enabled: bool = False
    disable_listener_logs: bool = False
    type: str = ""
    path: str = ""
    json_format: str = msgspec.field(default="", name="JSONFormat")
    text_format: str = ""


class EnvoyExtension(Record, frozen=True):
    name: str = always(str)
    required: bool = always(bool)
    arguments: dict[str, Any] | None = always(null)
    consul_version: str = always(str)
    envoy_version: str = always(str)


NO_MESH_GATEWAY = MeshGateway()
NO_EXPOSE = Expose()


class Proxy(Record, frozen=True):
    """Settings of a Connect proxy or gateway."""

    destination_service_name: str = ""
    destination_service_id: str = ""
    local_service_address: str = ""
    local_service_port: int = 0
    config: dict[str, Any] | None = None
    upstreams: list[Upstream] | None = None
    mesh_gateway: MeshGateway = always(lambda: NO_MESH_GATEWAY)
    expose: Expose = always(lambda: NO_EXPOSE)
    local_service_ports: list[ServicePort] | None = None
    local_service_socket_path: str = ""
    mode: str = ""
    mutual_tls_mode: str = ""
    transparent_proxy: TransparentProxy | None = None
    access_logs: AccessLogs | None = None
    envoy_extensions: list[EnvoyExtension] | None = None


class PeerMeta(Record, frozen=True):
    """How to reach an imported mesh service through the peer's gateway: the names to send in TLS, and identities to accept."""

    sni: list[str] | None = msgspec.field(default=None, name="SNI")
    spiffe_id: list[str] | None = None
    protocol: str = ""


class Connect(Record, frozen=True):
    """Connect settings of a service.

    `sidecar_service` is a service definition as the client sent it. An empty definition requests a sidecar with default settings.
    """

    native: bool = False
    sidecar_service: Any = None
    peer_meta: PeerMeta | None = None
    """Only imported instances have it."""


NO_PROXY = Proxy()
NO_CONNECT = Connect()


class ModelDefaults(Record, frozen=True):
    max_tokens: int = 0
    temperature: float = 0.0


class InferenceModel(Record, frozen=True):
    protocol: str = ""
    path: str = ""
    defaults: ModelDefaults | None = None


class McpServer(Record, frozen=True):
    """Server of the Model Context Protocol."""

    transport: str = ""
    path: str = ""
    protocol_version: str = ""


class AiInference(Record, frozen=True):
    specialization: list[str] | None = None
    vendor: str = ""


class HumanApproval(Record, frozen=True):
    port: int = 0
    approval_timeout: str = ""


class McpClient(Record, frozen=True):
    port: int = 0
    hitl: HumanApproval | None = None


class ToolCallLimits(Record, frozen=True):
    tool_calls_per_minute: int = 0
    tool_calls_per_hour: int = 0


class AiInterceptor(Record, frozen=True):
    port: int = 0


class AiAgent(Record, frozen=True):
    inference: AiInference | None = None
    mcp: McpClient | None = None
    rate_limits: ToolCallLimits | None = None
    interceptor: AiInterceptor | None = None


class AiRole(Record, frozen=True):
    """Role of a service in an AI application. It is stored for clients and proxies, and has no effect on the agent."""

    role: str = ""
    inference_model: InferenceModel | None = None
    mcp_server: McpServer | None = None
    agent: AiAgent | None = None


class NodeService(Record, frozen=True):
    """Service instance in the catalog, without its node. If it has `ports`, `port` is the default one."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition")

    kind: str = ""
    id: str = always(str)
    service: str = always(str)
    tags: list[str] = always(new_list)
    address: str = always(str)
    tagged_addresses: dict[str, ServiceAddress] | None = None
    meta: dict[str, str] | None = always(null)
    port: int = always(int)
    weights: Weights | None = always(null)
    enable_tag_override: bool = always(bool)
    proxy: Proxy = always(lambda: NO_PROXY)
    connect: Connect = always(lambda: NO_CONNECT)
    locally_registered_as_sidecar: bool = False
    create_index: int = always(int)
    modify_index: int = always(int)
    ports: list[ServicePort] | None = None
    socket_path: str = ""
    locality: Locality | None = None
    ai: AiRole | None = None
    peer_name: str = ""


class CheckDefinition(Record, frozen=True):
    """Definition of a check, which the catalog stores. Only agents run checks."""

    interval: Duration | None = None
    output_max_size: int = 0
    timeout: Duration | None = None
    deregister_critical_service_after: Duration | None = None
    http: str = ""
    tls_skip_verify: bool = False
    header: dict[str, list[str]] | None = None
    method: str = ""
    body: str = ""
    tcp: str = ""
    udp: str = ""
    script_args: list[str] | None = None
    docker_container_id: str = ""
    shell: str = ""
    grpc: str = ""
    grpc_use_tls: bool = False
    alias_node: str = ""
    alias_service: str = ""
    ttl: Duration | None = None
    tls_server_name: str = ""
    tcp_use_tls: bool = False
    disable_redirects: bool = False
    h2ping: str = ""
    h2ping_use_tls: bool = msgspec.field(default=False, name="H2PingUseTLS")
    os_service: str = ""
    session_name: str = ""
    """For checks of the type `session`: the name of a session on the same node.

    The check becomes passing when such a session is created, and critical when it ends.
    """


NO_DEFINITION = CheckDefinition()


class HealthCheck(Record, frozen=True):
    """Check in the catalog, with its latest status and output.

    `status_changed_at` is the time (RFC 3339) at which it got this status. Consul does not have this field, so it is set only in
    snapshots and in the replies of our own endpoints. It is empty if the status has not changed since an older version wrote it.

    `interval` and `timeout` are for display, such as `10s`. See `is_same_check`.
    """

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition")

    node: str = always(str)
    check_id: str = always(str)
    name: str = always(str)
    status: str = always(str)
    notes: str = always(str)
    output: str = always(str)
    service_id: str = always(str)
    service_name: str = always(str)
    service_tags: list[str] | None = always(new_list)
    type: str = always(str)
    definition: CheckDefinition = always(lambda: NO_DEFINITION)
    create_index: int = always(int)
    modify_index: int = always(int)
    status_changed_at: str = ""
    exposed_port: int = 0
    interval: str = ""
    timeout: str = ""
    peer_name: str = ""


def shows_maintenance(check: HealthCheck) -> bool:
    """Return whether a check shows that its instance is in maintenance, here or at a cluster peer.

    A peer sends one check for the whole instance. Consul marks maintenance in its status, and we do in its notes.
    """
    is_noted = check.name == OVERALL_CHECK and check.notes == MAINTENANCE
    return is_noted or check.status == MAINTENANCE or check.check_id.startswith((NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX))


def is_same_check(check: HealthCheck, other: HealthCheck) -> bool:
    """Return whether two checks are equal apart from `interval` and `timeout`, as Consul compares them.

    Servers of Consul 1.8 drop these two fields, so an agent that compared them would sync the check again and again. One of our
    servers may be missing the fields too (`state.digest`). If it compared them, it would see a change where the other servers see
    none, and its indexes would differ from theirs.
    """
    if (check.interval, check.timeout) != (other.interval, other.timeout):
        other = msgspec.structs.replace(other, interval=check.interval, timeout=check.timeout)
    return check == other


class ServiceNode(Record, frozen=True):
    """Service instance and its node in one flat record, as returned by `catalog/service`."""

    id: str = always(str)
    node: str = always(str)
    address: str = always(str)
    datacenter: str = always(str)
    tagged_addresses: dict[str, str] | None = always(null)
    node_meta: dict[str, str] | None = always(null)
    service_kind: str = always(str)
    service_id: str = always(str)
    service_name: str = always(str)
    service_tags: list[str] = always(new_list)
    service_address: str = always(str)
    service_tagged_addresses: dict[str, ServiceAddress] | None = None
    service_weights: Weights = always(Weights)
    service_meta: dict[str, str] = always(new_dict)
    service_port: int = always(int)
    service_enable_tag_override: bool = always(bool)
    service_proxy: Proxy = always(lambda: NO_PROXY)
    service_connect: Connect = always(lambda: NO_CONNECT)
    create_index: int = always(int)
    modify_index: int = always(int)
    service_ports: list[ServicePort] | None = None
    service_socket_path: str = ""
    service_locality: Locality | None = None
    peer_name: str = ""


def build_service_node(node: Node, service: NodeService) -> ServiceNode:
    # With this many keyword arguments, Python would build a dict for each call, which takes longer than the rest.
    return ServiceNode(
        node.id,
        node.node,
        node.address,
        node.datacenter,
        node.tagged_addresses,
        node.meta,
        service.kind,
        service.id,
        service.service,
        service.tags,
        service.address,
        service.tagged_addresses,
        service.weights or DEFAULT_WEIGHTS,
        service.meta or {},
        service.port,
        service.enable_tag_override,
        service.proxy,
        service.connect,
        service.create_index,
        service.modify_index,
        service.ports,
        service.socket_path,
        service.locality,
        service.peer_name,
    )


class CheckServiceNode(Record, frozen=True):
    """Service instance with its node and checks. Checks of the node come before those of the service."""

    node: Node
    service: NodeService
    checks: list[HealthCheck]
    exclusive: str = ""
    """`holder` or `standby` if the service's name is exclusive (`model/selection/exclusive.py`). Not part of Consul's RPC."""


class GatewayConfig(Record, frozen=True, kw_only=True):
    """Addresses at which a gateway exposes a service."""

    addresses: list[str] | None = None


NO_GATEWAY_CONFIG = GatewayConfig()


class ServiceSummary(Record, frozen=True, kw_only=True):
    """Service with the number of its instances and checks, as returned by the endpoints of the UI.

    `nodes` has the node of each instance. If the instances are proxies, `proxy_for` has their destination services.
    `external_sources` names the external systems that registered the instances.
    """

    kind: str = ""
    name: str = always(str)
    tags: list[str] | None = always(null)
    nodes: list[str] | None = always(null)
    instance_count: int = always(int)
    proxy_for: list[str] | None = None
    checks_passing: int = always(int)
    checks_warning: int = always(int)
    checks_critical: int = always(int)
    external_sources: list[str] | None = always(null)
    gateway_config: GatewayConfig = always(lambda: NO_GATEWAY_CONFIG)
    peer_name: str = ""


class DirEntry(Record, frozen=True):
    """Key of the KV store with its value."""

    lock_index: int = always(int)
    key: str = always(str)
    flags: int = always(int)
    value: bytes | None = always(null)
    session: str = ""
    create_index: int = always(int)
    modify_index: int = always(int)


class ServiceCheckRef(Record, frozen=True):
    """Reference to a service check that a session depends on."""

    id: str = always(str)
    namespace: str = always(str)


class Session(Record, frozen=True):
    """Session, which can hold locks on keys."""

    id: str = always(str)
    name: str = always(str)
    node: str = always(str)
    lock_delay: int = always(int)
    """Time in nanoseconds for which a lock cannot be acquired after this session was invalidated."""
    behavior: str = always(str)
    ttl: str = always(str)
    node_checks: list[str] | None = always(null)
    service_checks: list[ServiceCheckRef] | None = always(null)
    checks: list[str] | None = None
    create_index: int = always(int)
    modify_index: int = always(int)


class Coordinate(Record, frozen=True):
    """Network coordinate (Vivaldi). All distances are in seconds."""

    vec: list[float] = always(new_list)
    error: float = always(float)
    adjustment: float = always(float)
    height: float = always(float)


class NodeCoordinate(Record, frozen=True):
    """Network coordinate of a node."""

    node: str = always(str)
    segment: str = always(str)
    coord: Coordinate = always(Coordinate)


class QueryTemplate(Record, frozen=True):
    """Template settings of a prepared query that matches several names."""

    type: str = always(str)
    regexp: str = always(str)
    remove_empty_tags: bool = always(bool)


class FailoverTarget(Record, frozen=True):
    """Datacenter or cluster peer that a prepared query tries."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition", "peername")

    peer: str = always(str)
    datacenter: str = always(str)


class QueryFailover(Record, frozen=True):
    """Datacenters and cluster peers that a prepared query tries if it finds no instance."""

    nearest_n: int = always(int)
    datacenters: list[str] | None = always(null)
    targets: list[FailoverTarget] | None = None


class QuerySplit(Record, frozen=True):
    """Part of a service that gets a share of a prepared query's lookups: the instances with `tags`."""

    tags: list[str] | None = always(null)
    weight: int = always(int)


class QueryService(Record, frozen=True):
    """Service that a prepared query looks up, with its filters."""

    scope_fields: ClassVar[tuple[str, ...]] = ("namespace", "partition", "samenessgroup")

    service: str = always(str)
    failover: QueryFailover = always(QueryFailover)
    only_passing: bool = always(bool)
    ignore_check_ids: list[str] | None = always(null)
    near: str = always(str)
    tags: list[str] | None = always(null)
    node_meta: dict[str, str] | None = always(null)
    service_meta: dict[str, str] | None = always(null)
    connect: bool = always(bool)
    peer: str = ""
    """Cluster peer whose imported instances the query returns, instead of the local ones."""
    splits: list[QuerySplit] | None = None


class QueryDNS(Record, frozen=True):
    """DNS settings of a prepared query."""

    ttl: str = always(str)


class PreparedQuery(Record, frozen=True):
    """Prepared query."""

    id: str = always(str)
    name: str = always(str)
    session: str = always(str)
    token: str = always(str)
    template: QueryTemplate = always(QueryTemplate)
    service: QueryService = always(QueryService)
    dns: QueryDNS = always(QueryDNS)
    create_index: int = always(int)
    modify_index: int = always(int)


class AutopilotConfig(Record, frozen=True):
    """Autopilot settings of the cluster."""

    cleanup_dead_servers: bool = always(bool)
    last_contact_threshold: Duration = always(Duration)
    max_trailing_logs: int = always(int)
    min_quorum: int = always(int)
    server_stabilization_time: Duration = always(Duration)
    redundancy_zone_tag: str = always(str)
    disable_upgrade_migration: bool = always(bool)
    upgrade_version_tag: str = always(str)
    create_index: int = always(int)
    modify_index: int = always(int)


COMMITS_STALLED = "no write committed"
"""First words of `RaftServer.progress` for a leader whose commit index does not advance."""


class RaftServer(Record, frozen=True):
    """Server in the Raft configuration, as returned by the operator endpoint."""

    id: str = always(str)
    node: str = always(str)
    address: str = always(str)
    leader: bool = always(bool)
    protocol_version: str = always(str)
    voter: bool = always(bool)
    last_index: int = always(int)
    progress: str = ""
    """How far the server has caught up, if it is behind the leader. Consul does not have this field."""


def find_check_type(definition: CheckDefinition) -> str:
    """Return the check type that Consul derives from a definition in the catalog, or an empty string.

    The order matters: the first matching type is used.
    """
    has_interval = bool(definition.interval)
    types = {
        "grpc": has_interval and definition.grpc,
        "http": has_interval and definition.http,
        "ttl": definition.ttl,
        "tcp": has_interval and definition.tcp,
        "alias": definition.alias_node or definition.alias_service,
        "docker": has_interval and definition.script_args and definition.docker_container_id,
        "script": has_interval and definition.script_args,
        "h2ping": has_interval and definition.h2ping,
        "os_service": has_interval and definition.os_service,
    }
    return next((name for name, matches in types.items() if matches), "")
