# Generated from consul_messages.proto by scripts/support/compile_protos.py. Do not edit.
# ruff: noqa
# fmt: off
from collections.abc import Iterable, MutableSequence
from typing import Any, ClassVar, Literal, Self

class DecodeError(Exception): ...

class Message:
    DESCRIPTOR: ClassVar[Any]
    @classmethod
    def FromString(cls, data: bytes | memoryview) -> Self: ...
    def SerializeToString(self) -> bytes: ...
    def MergeFromString(self, data: bytes | memoryview) -> int: ...
    def CopyFrom(self, other: Self) -> None: ...
    def SetInParent(self) -> None: ...
    def ByteSize(self) -> int: ...
    def ClearField(self, name: str) -> None: ...
    def ListFields(self) -> list[tuple[Any, Any]]: ...
    def WhichOneof(self, name: str) -> str | None: ...

class TransferLeaderRequest(Message):
    id: str; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: str | None = ...) -> None: ...

class TransferLeaderResponse(Message):
    success: bool; SUCCESS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, success: bool | None = ...) -> None: ...

class TrustBundlesRequest(Message):
    service_name: str; SERVICE_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, service_name: str | None = ...) -> None: ...

class TrustBundlesResponse(Message):
    index: int; INDEX_FIELD_NUMBER: ClassVar[int]
    bundles: MutableSequence[TrustBundle]; BUNDLES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, index: int | None = ..., bundles: Iterable[TrustBundle] | None = ...) -> None: ...

class TrustBundle(Message):
    trust_domain: str; TRUST_DOMAIN_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    root_pems: MutableSequence[str]; ROOT_PEMS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, trust_domain: str | None = ..., peer_name: str | None = ..., root_pems: Iterable[str] | None = ...) -> None: ...

class Peering(Message):
    name: bytes; NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: bytes | None = ...) -> None: ...

class SubscribeRequest(Message):
    UNKNOWN: ClassVar[int]
    SERVICE_HEALTH: ClassVar[int]
    MESH_HEALTH: ClassVar[int]
    topic: int; TOPIC_FIELD_NUMBER: ClassVar[int]
    token: str; TOKEN_FIELD_NUMBER: ClassVar[int]
    index: int; INDEX_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    subject: Subject; SUBJECT_FIELD_NUMBER: ClassVar[int]
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    namespace: str; NAMESPACE_FIELD_NUMBER: ClassVar[int]
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, topic: int | None = ..., token: str | None = ..., index: int | None = ..., datacenter: str | None = ..., subject: Subject | None = ..., key: str | None = ..., namespace: str | None = ..., partition: str | None = ..., peer_name: str | None = ...) -> None: ...
    def HasField(self, name: Literal['subject']) -> bool: ...

class Subject(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    namespace: str; NAMESPACE_FIELD_NUMBER: ClassVar[int]
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., namespace: str | None = ..., partition: str | None = ..., peer_name: str | None = ...) -> None: ...

class Event(Message):
    index: int; INDEX_FIELD_NUMBER: ClassVar[int]
    end_of_snapshot: bool; END_OF_SNAPSHOT_FIELD_NUMBER: ClassVar[int]
    new_snapshot_follows: bool; NEW_SNAPSHOT_FOLLOWS_FIELD_NUMBER: ClassVar[int]
    batch: EventBatch; BATCH_FIELD_NUMBER: ClassVar[int]
    update: HealthUpdate; UPDATE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, index: int | None = ..., end_of_snapshot: bool | None = ..., new_snapshot_follows: bool | None = ..., batch: EventBatch | None = ..., update: HealthUpdate | None = ...) -> None: ...
    def HasField(self, name: Literal['batch', 'update']) -> bool: ...

class EventBatch(Message):
    events: MutableSequence[bytes]; EVENTS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, events: Iterable[bytes] | None = ...) -> None: ...

class HealthUpdate(Message):
    is_removed: bool; IS_REMOVED_FIELD_NUMBER: ClassVar[int]
    instance: bytes; INSTANCE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, is_removed: bool | None = ..., instance: bytes | None = ...) -> None: ...

class CheckServiceNode(Message):
    node: Node; NODE_FIELD_NUMBER: ClassVar[int]
    service: NodeService; SERVICE_FIELD_NUMBER: ClassVar[int]
    checks: MutableSequence[HealthCheck]; CHECKS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, node: Node | None = ..., service: NodeService | None = ..., checks: Iterable[HealthCheck] | None = ...) -> None: ...
    def HasField(self, name: Literal['node', 'service']) -> bool: ...

class Node(Message):
    id: str; ID_FIELD_NUMBER: ClassVar[int]
    node: str; NODE_FIELD_NUMBER: ClassVar[int]
    address: str; ADDRESS_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    tagged_addresses: MutableSequence[StringEntry]; TAGGED_ADDRESSES_FIELD_NUMBER: ClassVar[int]
    meta: MutableSequence[StringEntry]; META_FIELD_NUMBER: ClassVar[int]
    raft_index: RaftIndex; RAFT_INDEX_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    locality: Locality; LOCALITY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: str | None = ..., node: str | None = ..., address: str | None = ..., datacenter: str | None = ..., tagged_addresses: Iterable[StringEntry] | None = ..., meta: Iterable[StringEntry] | None = ..., raft_index: RaftIndex | None = ..., peer_name: str | None = ..., locality: Locality | None = ...) -> None: ...
    def HasField(self, name: Literal['raft_index', 'locality']) -> bool: ...

class NodeService(Message):
    kind: str; KIND_FIELD_NUMBER: ClassVar[int]
    id: str; ID_FIELD_NUMBER: ClassVar[int]
    service: str; SERVICE_FIELD_NUMBER: ClassVar[int]
    tags: MutableSequence[str]; TAGS_FIELD_NUMBER: ClassVar[int]
    address: str; ADDRESS_FIELD_NUMBER: ClassVar[int]
    meta: MutableSequence[StringEntry]; META_FIELD_NUMBER: ClassVar[int]
    port: int; PORT_FIELD_NUMBER: ClassVar[int]
    weights: Weights; WEIGHTS_FIELD_NUMBER: ClassVar[int]
    enable_tag_override: bool; ENABLE_TAG_OVERRIDE_FIELD_NUMBER: ClassVar[int]
    proxy: Proxy; PROXY_FIELD_NUMBER: ClassVar[int]
    connect: Connect; CONNECT_FIELD_NUMBER: ClassVar[int]
    locally_registered_as_sidecar: bool; LOCALLY_REGISTERED_AS_SIDECAR_FIELD_NUMBER: ClassVar[int]
    raft_index: RaftIndex; RAFT_INDEX_FIELD_NUMBER: ClassVar[int]
    tagged_addresses: MutableSequence[AddressEntry]; TAGGED_ADDRESSES_FIELD_NUMBER: ClassVar[int]
    enterprise_meta: EnterpriseMeta; ENTERPRISE_META_FIELD_NUMBER: ClassVar[int]
    socket_path: str; SOCKET_PATH_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    locality: Locality; LOCALITY_FIELD_NUMBER: ClassVar[int]
    ports: MutableSequence[ServicePort]; PORTS_FIELD_NUMBER: ClassVar[int]
    ai: AiRole; AI_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, kind: str | None = ..., id: str | None = ..., service: str | None = ..., tags: Iterable[str] | None = ..., address: str | None = ..., meta: Iterable[StringEntry] | None = ..., port: int | None = ..., weights: Weights | None = ..., enable_tag_override: bool | None = ..., proxy: Proxy | None = ..., connect: Connect | None = ..., locally_registered_as_sidecar: bool | None = ..., raft_index: RaftIndex | None = ..., tagged_addresses: Iterable[AddressEntry] | None = ..., enterprise_meta: EnterpriseMeta | None = ..., socket_path: str | None = ..., peer_name: str | None = ..., locality: Locality | None = ..., ports: Iterable[ServicePort] | None = ..., ai: AiRole | None = ...) -> None: ...
    def HasField(self, name: Literal['weights', 'proxy', 'connect', 'raft_index', 'enterprise_meta', 'locality', 'ai']) -> bool: ...

class ServicePort(Message):
    port: int; PORT_FIELD_NUMBER: ClassVar[int]
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    default: bool; DEFAULT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, port: int | None = ..., name: str | None = ..., default: bool | None = ...) -> None: ...

class AiRole(Message):
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, role: str | None = ...) -> None: ...

class HealthCheck(Message):
    node: str; NODE_FIELD_NUMBER: ClassVar[int]
    check_id: str; CHECK_ID_FIELD_NUMBER: ClassVar[int]
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    status: str; STATUS_FIELD_NUMBER: ClassVar[int]
    notes: str; NOTES_FIELD_NUMBER: ClassVar[int]
    output: str; OUTPUT_FIELD_NUMBER: ClassVar[int]
    service_id: str; SERVICE_ID_FIELD_NUMBER: ClassVar[int]
    service_name: str; SERVICE_NAME_FIELD_NUMBER: ClassVar[int]
    service_tags: MutableSequence[str]; SERVICE_TAGS_FIELD_NUMBER: ClassVar[int]
    definition: CheckDefinition; DEFINITION_FIELD_NUMBER: ClassVar[int]
    raft_index: RaftIndex; RAFT_INDEX_FIELD_NUMBER: ClassVar[int]
    type: str; TYPE_FIELD_NUMBER: ClassVar[int]
    enterprise_meta: EnterpriseMeta; ENTERPRISE_META_FIELD_NUMBER: ClassVar[int]
    exposed_port: int; EXPOSED_PORT_FIELD_NUMBER: ClassVar[int]
    interval: str; INTERVAL_FIELD_NUMBER: ClassVar[int]
    timeout: str; TIMEOUT_FIELD_NUMBER: ClassVar[int]
    peer_name: str; PEER_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, node: str | None = ..., check_id: str | None = ..., name: str | None = ..., status: str | None = ..., notes: str | None = ..., output: str | None = ..., service_id: str | None = ..., service_name: str | None = ..., service_tags: Iterable[str] | None = ..., definition: CheckDefinition | None = ..., raft_index: RaftIndex | None = ..., type: str | None = ..., enterprise_meta: EnterpriseMeta | None = ..., exposed_port: int | None = ..., interval: str | None = ..., timeout: str | None = ..., peer_name: str | None = ...) -> None: ...
    def HasField(self, name: Literal['definition', 'raft_index', 'enterprise_meta']) -> bool: ...

class CheckDefinition(Message):
    http: str; HTTP_FIELD_NUMBER: ClassVar[int]
    tls_skip_verify: bool; TLS_SKIP_VERIFY_FIELD_NUMBER: ClassVar[int]
    header: MutableSequence[HeaderEntry]; HEADER_FIELD_NUMBER: ClassVar[int]
    method: str; METHOD_FIELD_NUMBER: ClassVar[int]
    tcp: str; TCP_FIELD_NUMBER: ClassVar[int]
    interval: Duration; INTERVAL_FIELD_NUMBER: ClassVar[int]
    timeout: Duration; TIMEOUT_FIELD_NUMBER: ClassVar[int]
    deregister_critical_service_after: Duration; DEREGISTER_CRITICAL_SERVICE_AFTER_FIELD_NUMBER: ClassVar[int]
    output_max_size: int; OUTPUT_MAX_SIZE_FIELD_NUMBER: ClassVar[int]
    script_args: MutableSequence[str]; SCRIPT_ARGS_FIELD_NUMBER: ClassVar[int]
    docker_container_id: str; DOCKER_CONTAINER_ID_FIELD_NUMBER: ClassVar[int]
    shell: str; SHELL_FIELD_NUMBER: ClassVar[int]
    grpc: str; GRPC_FIELD_NUMBER: ClassVar[int]
    grpc_use_tls: bool; GRPC_USE_TLS_FIELD_NUMBER: ClassVar[int]
    alias_node: str; ALIAS_NODE_FIELD_NUMBER: ClassVar[int]
    alias_service: str; ALIAS_SERVICE_FIELD_NUMBER: ClassVar[int]
    ttl: Duration; TTL_FIELD_NUMBER: ClassVar[int]
    body: str; BODY_FIELD_NUMBER: ClassVar[int]
    tls_server_name: str; TLS_SERVER_NAME_FIELD_NUMBER: ClassVar[int]
    h2ping: str; H2PING_FIELD_NUMBER: ClassVar[int]
    h2ping_use_tls: bool; H2PING_USE_TLS_FIELD_NUMBER: ClassVar[int]
    disable_redirects: bool; DISABLE_REDIRECTS_FIELD_NUMBER: ClassVar[int]
    udp: str; UDP_FIELD_NUMBER: ClassVar[int]
    os_service: str; OS_SERVICE_FIELD_NUMBER: ClassVar[int]
    tcp_use_tls: bool; TCP_USE_TLS_FIELD_NUMBER: ClassVar[int]
    session_name: str; SESSION_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, http: str | None = ..., tls_skip_verify: bool | None = ..., header: Iterable[HeaderEntry] | None = ..., method: str | None = ..., tcp: str | None = ..., interval: Duration | None = ..., timeout: Duration | None = ..., deregister_critical_service_after: Duration | None = ..., output_max_size: int | None = ..., script_args: Iterable[str] | None = ..., docker_container_id: str | None = ..., shell: str | None = ..., grpc: str | None = ..., grpc_use_tls: bool | None = ..., alias_node: str | None = ..., alias_service: str | None = ..., ttl: Duration | None = ..., body: str | None = ..., tls_server_name: str | None = ..., h2ping: str | None = ..., h2ping_use_tls: bool | None = ..., disable_redirects: bool | None = ..., udp: str | None = ..., os_service: str | None = ..., tcp_use_tls: bool | None = ..., session_name: str | None = ...) -> None: ...
    def HasField(self, name: Literal['interval', 'timeout', 'deregister_critical_service_after', 'ttl']) -> bool: ...

class Proxy(Message):
    destination_service_name: str; DESTINATION_SERVICE_NAME_FIELD_NUMBER: ClassVar[int]
    destination_service_id: str; DESTINATION_SERVICE_ID_FIELD_NUMBER: ClassVar[int]
    local_service_address: str; LOCAL_SERVICE_ADDRESS_FIELD_NUMBER: ClassVar[int]
    local_service_port: int; LOCAL_SERVICE_PORT_FIELD_NUMBER: ClassVar[int]
    config: bytes; CONFIG_FIELD_NUMBER: ClassVar[int]
    upstreams: MutableSequence[Upstream]; UPSTREAMS_FIELD_NUMBER: ClassVar[int]
    mesh_gateway: MeshGateway; MESH_GATEWAY_FIELD_NUMBER: ClassVar[int]
    expose: Expose; EXPOSE_FIELD_NUMBER: ClassVar[int]
    mode: str; MODE_FIELD_NUMBER: ClassVar[int]
    transparent_proxy: TransparentProxy; TRANSPARENT_PROXY_FIELD_NUMBER: ClassVar[int]
    local_service_socket_path: str; LOCAL_SERVICE_SOCKET_PATH_FIELD_NUMBER: ClassVar[int]
    envoy_extensions: MutableSequence[EnvoyExtension]; ENVOY_EXTENSIONS_FIELD_NUMBER: ClassVar[int]
    access_logs: AccessLogs; ACCESS_LOGS_FIELD_NUMBER: ClassVar[int]
    local_service_ports: MutableSequence[ServicePort]; LOCAL_SERVICE_PORTS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, destination_service_name: str | None = ..., destination_service_id: str | None = ..., local_service_address: str | None = ..., local_service_port: int | None = ..., config: bytes | None = ..., upstreams: Iterable[Upstream] | None = ..., mesh_gateway: MeshGateway | None = ..., expose: Expose | None = ..., mode: str | None = ..., transparent_proxy: TransparentProxy | None = ..., local_service_socket_path: str | None = ..., envoy_extensions: Iterable[EnvoyExtension] | None = ..., access_logs: AccessLogs | None = ..., local_service_ports: Iterable[ServicePort] | None = ...) -> None: ...
    def HasField(self, name: Literal['config', 'mesh_gateway', 'expose', 'transparent_proxy', 'access_logs']) -> bool: ...

class Upstream(Message):
    destination_type: str; DESTINATION_TYPE_FIELD_NUMBER: ClassVar[int]
    destination_namespace: str; DESTINATION_NAMESPACE_FIELD_NUMBER: ClassVar[int]
    destination_name: str; DESTINATION_NAME_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    local_bind_address: str; LOCAL_BIND_ADDRESS_FIELD_NUMBER: ClassVar[int]
    local_bind_port: int; LOCAL_BIND_PORT_FIELD_NUMBER: ClassVar[int]
    config: bytes; CONFIG_FIELD_NUMBER: ClassVar[int]
    mesh_gateway: MeshGateway; MESH_GATEWAY_FIELD_NUMBER: ClassVar[int]
    centrally_configured: bool; CENTRALLY_CONFIGURED_FIELD_NUMBER: ClassVar[int]
    local_bind_socket_path: str; LOCAL_BIND_SOCKET_PATH_FIELD_NUMBER: ClassVar[int]
    local_bind_socket_mode: str; LOCAL_BIND_SOCKET_MODE_FIELD_NUMBER: ClassVar[int]
    destination_partition: str; DESTINATION_PARTITION_FIELD_NUMBER: ClassVar[int]
    destination_peer: str; DESTINATION_PEER_FIELD_NUMBER: ClassVar[int]
    destination_port: str; DESTINATION_PORT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, destination_type: str | None = ..., destination_namespace: str | None = ..., destination_name: str | None = ..., datacenter: str | None = ..., local_bind_address: str | None = ..., local_bind_port: int | None = ..., config: bytes | None = ..., mesh_gateway: MeshGateway | None = ..., centrally_configured: bool | None = ..., local_bind_socket_path: str | None = ..., local_bind_socket_mode: str | None = ..., destination_partition: str | None = ..., destination_peer: str | None = ..., destination_port: str | None = ...) -> None: ...
    def HasField(self, name: Literal['config', 'mesh_gateway']) -> bool: ...

class MeshGateway(Message):
    mode: str; MODE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, mode: str | None = ...) -> None: ...

class Expose(Message):
    checks: bool; CHECKS_FIELD_NUMBER: ClassVar[int]
    paths: MutableSequence[ExposePath]; PATHS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, checks: bool | None = ..., paths: Iterable[ExposePath] | None = ...) -> None: ...

class ExposePath(Message):
    listener_port: int; LISTENER_PORT_FIELD_NUMBER: ClassVar[int]
    path: str; PATH_FIELD_NUMBER: ClassVar[int]
    local_path_port: int; LOCAL_PATH_PORT_FIELD_NUMBER: ClassVar[int]
    protocol: str; PROTOCOL_FIELD_NUMBER: ClassVar[int]
    parsed_from_check: bool; PARSED_FROM_CHECK_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, listener_port: int | None = ..., path: str | None = ..., local_path_port: int | None = ..., protocol: str | None = ..., parsed_from_check: bool | None = ...) -> None: ...

class TransparentProxy(Message):
    outbound_listener_port: int; OUTBOUND_LISTENER_PORT_FIELD_NUMBER: ClassVar[int]
    dialed_directly: bool; DIALED_DIRECTLY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, outbound_listener_port: int | None = ..., dialed_directly: bool | None = ...) -> None: ...

class EnvoyExtension(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    required: bool; REQUIRED_FIELD_NUMBER: ClassVar[int]
    arguments: bytes; ARGUMENTS_FIELD_NUMBER: ClassVar[int]
    consul_version: str; CONSUL_VERSION_FIELD_NUMBER: ClassVar[int]
    envoy_version: str; ENVOY_VERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., required: bool | None = ..., arguments: bytes | None = ..., consul_version: str | None = ..., envoy_version: str | None = ...) -> None: ...
    def HasField(self, name: Literal['arguments']) -> bool: ...

class AccessLogs(Message):
    enabled: bool; ENABLED_FIELD_NUMBER: ClassVar[int]
    disable_listener_logs: bool; DISABLE_LISTENER_LOGS_FIELD_NUMBER: ClassVar[int]
    type: str; TYPE_FIELD_NUMBER: ClassVar[int]
    path: str; PATH_FIELD_NUMBER: ClassVar[int]
    json_format: str; JSON_FORMAT_FIELD_NUMBER: ClassVar[int]
    text_format: str; TEXT_FORMAT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, enabled: bool | None = ..., disable_listener_logs: bool | None = ..., type: str | None = ..., path: str | None = ..., json_format: str | None = ..., text_format: str | None = ...) -> None: ...

class Connect(Message):
    native: bool; NATIVE_FIELD_NUMBER: ClassVar[int]
    peer_meta: PeerMeta; PEER_META_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, native: bool | None = ..., peer_meta: PeerMeta | None = ...) -> None: ...
    def HasField(self, name: Literal['peer_meta']) -> bool: ...

class PeerMeta(Message):
    sni: MutableSequence[str]; SNI_FIELD_NUMBER: ClassVar[int]
    spiffe_id: MutableSequence[str]; SPIFFE_ID_FIELD_NUMBER: ClassVar[int]
    protocol: str; PROTOCOL_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, sni: Iterable[str] | None = ..., spiffe_id: Iterable[str] | None = ..., protocol: str | None = ...) -> None: ...

class Weights(Message):
    passing: int; PASSING_FIELD_NUMBER: ClassVar[int]
    warning: int; WARNING_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, passing: int | None = ..., warning: int | None = ...) -> None: ...

class Locality(Message):
    region: str; REGION_FIELD_NUMBER: ClassVar[int]
    zone: str; ZONE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, region: str | None = ..., zone: str | None = ...) -> None: ...

class ServiceAddress(Message):
    address: str; ADDRESS_FIELD_NUMBER: ClassVar[int]
    port: int; PORT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, address: str | None = ..., port: int | None = ...) -> None: ...

class RaftIndex(Message):
    create_index: int; CREATE_INDEX_FIELD_NUMBER: ClassVar[int]
    modify_index: int; MODIFY_INDEX_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, create_index: int | None = ..., modify_index: int | None = ...) -> None: ...

class EnterpriseMeta(Message): ...

class StringEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: str; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: str | None = ...) -> None: ...

class AddressEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: ServiceAddress; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: ServiceAddress | None = ...) -> None: ...
    def HasField(self, name: Literal['value']) -> bool: ...

class HeaderEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: HeaderValues; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: HeaderValues | None = ...) -> None: ...
    def HasField(self, name: Literal['value']) -> bool: ...

class HeaderValues(Message):
    values: MutableSequence[str]; VALUES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, values: Iterable[str] | None = ...) -> None: ...

class Duration(Message):
    seconds: int; SECONDS_FIELD_NUMBER: ClassVar[int]
    nanos: int; NANOS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, seconds: int | None = ..., nanos: int | None = ...) -> None: ...

class Struct(Message):
    fields: MutableSequence[StructEntry]; FIELDS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, fields: Iterable[StructEntry] | None = ...) -> None: ...

class StructEntry(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    value: Value; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., value: Value | None = ...) -> None: ...
    def HasField(self, name: Literal['value']) -> bool: ...

class Value(Message):
    null_value: int; NULL_VALUE_FIELD_NUMBER: ClassVar[int]
    number_value: float; NUMBER_VALUE_FIELD_NUMBER: ClassVar[int]
    string_value: bytes; STRING_VALUE_FIELD_NUMBER: ClassVar[int]
    bool_value: bool; BOOL_VALUE_FIELD_NUMBER: ClassVar[int]
    struct_value: bytes; STRUCT_VALUE_FIELD_NUMBER: ClassVar[int]
    list_value: bytes; LIST_VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, null_value: int | None = ..., number_value: float | None = ..., string_value: bytes | None = ..., bool_value: bool | None = ..., struct_value: bytes | None = ..., list_value: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['null_value', 'number_value', 'string_value', 'bool_value', 'struct_value', 'list_value']) -> bool: ...

class ListValue(Message):
    values: MutableSequence[Value]; VALUES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, values: Iterable[Value] | None = ...) -> None: ...
