# Generated from messages.proto by scripts/support/compile_protos.py. Do not edit.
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

class ExchangeRequest(Message):
    peer_id: str; PEER_ID_FIELD_NUMBER: ClassVar[int]
    establishment_secret: str; ESTABLISHMENT_SECRET_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, peer_id: str | None = ..., establishment_secret: str | None = ...) -> None: ...

class ExchangeReply(Message):
    stream_secret: str; STREAM_SECRET_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, stream_secret: str | None = ...) -> None: ...

class StreamMessage(Message):
    open: Open; OPEN_FIELD_NUMBER: ClassVar[int]
    request: Request; REQUEST_FIELD_NUMBER: ClassVar[int]
    response: Response; RESPONSE_FIELD_NUMBER: ClassVar[int]
    terminated: Empty; TERMINATED_FIELD_NUMBER: ClassVar[int]
    heartbeat: Empty; HEARTBEAT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, open: Open | None = ..., request: Request | None = ..., response: Response | None = ..., terminated: Empty | None = ..., heartbeat: Empty | None = ...) -> None: ...
    def HasField(self, name: Literal['open', 'request', 'response', 'terminated', 'heartbeat']) -> bool: ...

class Open(Message):
    peer_id: str; PEER_ID_FIELD_NUMBER: ClassVar[int]
    secret: str; SECRET_FIELD_NUMBER: ClassVar[int]
    remote: Remote; REMOTE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, peer_id: str | None = ..., secret: str | None = ..., remote: Remote | None = ...) -> None: ...
    def HasField(self, name: Literal['remote']) -> bool: ...

class Remote(Message):
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, partition: str | None = ..., datacenter: str | None = ...) -> None: ...

class Request(Message):
    peer_id: str; PEER_ID_FIELD_NUMBER: ClassVar[int]
    nonce: str; NONCE_FIELD_NUMBER: ClassVar[int]
    type_url: str; TYPE_URL_FIELD_NUMBER: ClassVar[int]
    error: Error; ERROR_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, peer_id: str | None = ..., nonce: str | None = ..., type_url: str | None = ..., error: Error | None = ...) -> None: ...
    def HasField(self, name: Literal['error']) -> bool: ...

class Error(Message):
    code: int; CODE_FIELD_NUMBER: ClassVar[int]
    message: str; MESSAGE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, code: int | None = ..., message: str | None = ...) -> None: ...

class Response(Message):
    nonce: str; NONCE_FIELD_NUMBER: ClassVar[int]
    type_url: str; TYPE_URL_FIELD_NUMBER: ClassVar[int]
    resource_id: str; RESOURCE_ID_FIELD_NUMBER: ClassVar[int]
    resource: Resource; RESOURCE_FIELD_NUMBER: ClassVar[int]
    operation: int; OPERATION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, nonce: str | None = ..., type_url: str | None = ..., resource_id: str | None = ..., resource: Resource | None = ..., operation: int | None = ...) -> None: ...
    def HasField(self, name: Literal['resource']) -> bool: ...

class Resource(Message):
    type_url: str; TYPE_URL_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, type_url: str | None = ..., value: bytes | None = ...) -> None: ...

class Empty(Message): ...

class ItemList(Message):
    items: MutableSequence[bytes]; ITEMS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, items: Iterable[bytes] | None = ...) -> None: ...

class TrustBundle(Message):
    trust_domain: str; TRUST_DOMAIN_FIELD_NUMBER: ClassVar[int]
    root_pems: MutableSequence[str]; ROOT_PEMS_FIELD_NUMBER: ClassVar[int]
    exported_partition: str; EXPORTED_PARTITION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, trust_domain: str | None = ..., root_pems: Iterable[str] | None = ..., exported_partition: str | None = ...) -> None: ...

class Instance(Message):
    node: Node; NODE_FIELD_NUMBER: ClassVar[int]
    service: Service; SERVICE_FIELD_NUMBER: ClassVar[int]
    checks: MutableSequence[Check]; CHECKS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, node: Node | None = ..., service: Service | None = ..., checks: Iterable[Check] | None = ...) -> None: ...
    def HasField(self, name: Literal['node', 'service']) -> bool: ...

class Node(Message):
    id: str; ID_FIELD_NUMBER: ClassVar[int]
    node: str; NODE_FIELD_NUMBER: ClassVar[int]
    address: str; ADDRESS_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    tagged_addresses: MutableSequence[StringEntry]; TAGGED_ADDRESSES_FIELD_NUMBER: ClassVar[int]
    meta: MutableSequence[StringEntry]; META_FIELD_NUMBER: ClassVar[int]
    locality: Locality; LOCALITY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: str | None = ..., node: str | None = ..., address: str | None = ..., datacenter: str | None = ..., tagged_addresses: Iterable[StringEntry] | None = ..., meta: Iterable[StringEntry] | None = ..., locality: Locality | None = ...) -> None: ...
    def HasField(self, name: Literal['locality']) -> bool: ...

class Service(Message):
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
    tagged_addresses: MutableSequence[AddressEntry]; TAGGED_ADDRESSES_FIELD_NUMBER: ClassVar[int]
    socket_path: str; SOCKET_PATH_FIELD_NUMBER: ClassVar[int]
    locality: Locality; LOCALITY_FIELD_NUMBER: ClassVar[int]
    ports: MutableSequence[ServicePort]; PORTS_FIELD_NUMBER: ClassVar[int]
    ai: AiRole; AI_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, kind: str | None = ..., id: str | None = ..., service: str | None = ..., tags: Iterable[str] | None = ..., address: str | None = ..., meta: Iterable[StringEntry] | None = ..., port: int | None = ..., weights: Weights | None = ..., enable_tag_override: bool | None = ..., proxy: Proxy | None = ..., connect: Connect | None = ..., tagged_addresses: Iterable[AddressEntry] | None = ..., socket_path: str | None = ..., locality: Locality | None = ..., ports: Iterable[ServicePort] | None = ..., ai: AiRole | None = ...) -> None: ...
    def HasField(self, name: Literal['weights', 'proxy', 'connect', 'locality', 'ai']) -> bool: ...

class ServicePort(Message):
    port: int; PORT_FIELD_NUMBER: ClassVar[int]
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    default: bool; DEFAULT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, port: int | None = ..., name: str | None = ..., default: bool | None = ...) -> None: ...

class AiRole(Message):
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, role: str | None = ...) -> None: ...

class Check(Message):
    node: str; NODE_FIELD_NUMBER: ClassVar[int]
    check_id: str; CHECK_ID_FIELD_NUMBER: ClassVar[int]
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    status: str; STATUS_FIELD_NUMBER: ClassVar[int]
    notes: str; NOTES_FIELD_NUMBER: ClassVar[int]
    service_id: str; SERVICE_ID_FIELD_NUMBER: ClassVar[int]
    service_name: str; SERVICE_NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, node: str | None = ..., check_id: str | None = ..., name: str | None = ..., status: str | None = ..., notes: str | None = ..., service_id: str | None = ..., service_name: str | None = ...) -> None: ...

class Proxy(Message):
    destination_service_name: str; DESTINATION_SERVICE_NAME_FIELD_NUMBER: ClassVar[int]
    destination_service_id: str; DESTINATION_SERVICE_ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, destination_service_name: str | None = ..., destination_service_id: str | None = ...) -> None: ...

class Connect(Message):
    peer_meta: PeerMeta; PEER_META_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, peer_meta: PeerMeta | None = ...) -> None: ...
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

class StringEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: str; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: str | None = ...) -> None: ...

class AddressEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: ServiceAddress; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: ServiceAddress | None = ...) -> None: ...
    def HasField(self, name: Literal['value']) -> bool: ...
