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

class LoginRequest(Message):
    auth_method: str; AUTH_METHOD_FIELD_NUMBER: ClassVar[int]
    bearer_token: str; BEARER_TOKEN_FIELD_NUMBER: ClassVar[int]
    meta: MutableSequence[StringEntry]; META_FIELD_NUMBER: ClassVar[int]
    namespace: str; NAMESPACE_FIELD_NUMBER: ClassVar[int]
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, auth_method: str | None = ..., bearer_token: str | None = ..., meta: Iterable[StringEntry] | None = ..., namespace: str | None = ..., partition: str | None = ..., datacenter: str | None = ...) -> None: ...

class StringEntry(Message):
    key: str; KEY_FIELD_NUMBER: ClassVar[int]
    value: str; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: str | None = ..., value: str | None = ...) -> None: ...

class LoginResponse(Message):
    token: Token; TOKEN_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, token: Token | None = ...) -> None: ...
    def HasField(self, name: Literal['token']) -> bool: ...

class Token(Message):
    accessor_id: str; ACCESSOR_ID_FIELD_NUMBER: ClassVar[int]
    secret_id: str; SECRET_ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, accessor_id: str | None = ..., secret_id: str | None = ...) -> None: ...

class LogoutRequest(Message):
    token: str; TOKEN_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, token: str | None = ..., datacenter: str | None = ...) -> None: ...

class FeaturesRequest(Message): ...

class FeaturesResponse(Message):
    features: MutableSequence[Feature]; FEATURES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, features: Iterable[Feature] | None = ...) -> None: ...

class Feature(Message):
    UNSPECIFIED: ClassVar[int]
    WATCH_SERVERS: ClassVar[int]
    ENVOY_BOOTSTRAP: ClassVar[int]
    name: int; NAME_FIELD_NUMBER: ClassVar[int]
    supported: bool; SUPPORTED_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: int | None = ..., supported: bool | None = ...) -> None: ...

class BootstrapRequest(Message):
    node_id: str; NODE_ID_FIELD_NUMBER: ClassVar[int]
    node_name: str; NODE_NAME_FIELD_NUMBER: ClassVar[int]
    service_id: str; SERVICE_ID_FIELD_NUMBER: ClassVar[int]
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    namespace: str; NAMESPACE_FIELD_NUMBER: ClassVar[int]
    proxy_id: str; PROXY_ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, node_id: str | None = ..., node_name: str | None = ..., service_id: str | None = ..., partition: str | None = ..., namespace: str | None = ..., proxy_id: str | None = ...) -> None: ...

class BootstrapResponse(Message):
    service_kind: int; SERVICE_KIND_FIELD_NUMBER: ClassVar[int]
    service: str; SERVICE_FIELD_NUMBER: ClassVar[int]
    namespace: str; NAMESPACE_FIELD_NUMBER: ClassVar[int]
    partition: str; PARTITION_FIELD_NUMBER: ClassVar[int]
    datacenter: str; DATACENTER_FIELD_NUMBER: ClassVar[int]
    config: bytes; CONFIG_FIELD_NUMBER: ClassVar[int]
    node_id: str; NODE_ID_FIELD_NUMBER: ClassVar[int]
    node_name: str; NODE_NAME_FIELD_NUMBER: ClassVar[int]
    access_logs: MutableSequence[bytes]; ACCESS_LOGS_FIELD_NUMBER: ClassVar[int]
    identity: str; IDENTITY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, service_kind: int | None = ..., service: str | None = ..., namespace: str | None = ..., partition: str | None = ..., datacenter: str | None = ..., config: bytes | None = ..., node_id: str | None = ..., node_name: str | None = ..., access_logs: Iterable[bytes] | None = ..., identity: str | None = ...) -> None: ...
    def HasField(self, name: Literal['config']) -> bool: ...

class WatchServersRequest(Message):
    wan: bool; WAN_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, wan: bool | None = ...) -> None: ...

class WatchServersResponse(Message):
    servers: MutableSequence[Server]; SERVERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, servers: Iterable[Server] | None = ...) -> None: ...

class Server(Message):
    id: str; ID_FIELD_NUMBER: ClassVar[int]
    address: str; ADDRESS_FIELD_NUMBER: ClassVar[int]
    version: str; VERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, id: str | None = ..., address: str | None = ..., version: str | None = ...) -> None: ...

class DnsRequest(Message):
    UNSPECIFIED: ClassVar[int]
    TCP: ClassVar[int]
    UDP: ClassVar[int]
    packet: bytes; PACKET_FIELD_NUMBER: ClassVar[int]
    protocol: int; PROTOCOL_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, packet: bytes | None = ..., protocol: int | None = ...) -> None: ...

class DnsResponse(Message):
    packet: bytes; PACKET_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, packet: bytes | None = ...) -> None: ...
