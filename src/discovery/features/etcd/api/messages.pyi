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

class ResponseHeader(Message):
    cluster_id: int; CLUSTER_ID_FIELD_NUMBER: ClassVar[int]
    member_id: int; MEMBER_ID_FIELD_NUMBER: ClassVar[int]
    revision: int; REVISION_FIELD_NUMBER: ClassVar[int]
    raft_term: int; RAFT_TERM_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, cluster_id: int | None = ..., member_id: int | None = ..., revision: int | None = ..., raft_term: int | None = ...) -> None: ...

class KeyValue(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    create_revision: int; CREATE_REVISION_FIELD_NUMBER: ClassVar[int]
    mod_revision: int; MOD_REVISION_FIELD_NUMBER: ClassVar[int]
    version: int; VERSION_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., create_revision: int | None = ..., mod_revision: int | None = ..., version: int | None = ..., value: bytes | None = ..., lease: int | None = ...) -> None: ...

class RangeRequest(Message):
    NONE: ClassVar[int]
    ASCEND: ClassVar[int]
    DESCEND: ClassVar[int]
    KEY: ClassVar[int]
    VERSION: ClassVar[int]
    CREATE: ClassVar[int]
    MOD: ClassVar[int]
    VALUE: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    limit: int; LIMIT_FIELD_NUMBER: ClassVar[int]
    revision: int; REVISION_FIELD_NUMBER: ClassVar[int]
    sort_order: int; SORT_ORDER_FIELD_NUMBER: ClassVar[int]
    sort_target: int; SORT_TARGET_FIELD_NUMBER: ClassVar[int]
    serializable: bool; SERIALIZABLE_FIELD_NUMBER: ClassVar[int]
    keys_only: bool; KEYS_ONLY_FIELD_NUMBER: ClassVar[int]
    count_only: bool; COUNT_ONLY_FIELD_NUMBER: ClassVar[int]
    min_mod_revision: int; MIN_MOD_REVISION_FIELD_NUMBER: ClassVar[int]
    max_mod_revision: int; MAX_MOD_REVISION_FIELD_NUMBER: ClassVar[int]
    min_create_revision: int; MIN_CREATE_REVISION_FIELD_NUMBER: ClassVar[int]
    max_create_revision: int; MAX_CREATE_REVISION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., range_end: bytes | None = ..., limit: int | None = ..., revision: int | None = ..., sort_order: int | None = ..., sort_target: int | None = ..., serializable: bool | None = ..., keys_only: bool | None = ..., count_only: bool | None = ..., min_mod_revision: int | None = ..., max_mod_revision: int | None = ..., min_create_revision: int | None = ..., max_create_revision: int | None = ...) -> None: ...

class RangeResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    kvs: MutableSequence[KeyValue]; KVS_FIELD_NUMBER: ClassVar[int]
    more: bool; MORE_FIELD_NUMBER: ClassVar[int]
    count: int; COUNT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., kvs: Iterable[KeyValue] | None = ..., more: bool | None = ..., count: int | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class PutRequest(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    prev_kv: bool; PREV_KV_FIELD_NUMBER: ClassVar[int]
    ignore_value: bool; IGNORE_VALUE_FIELD_NUMBER: ClassVar[int]
    ignore_lease: bool; IGNORE_LEASE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., value: bytes | None = ..., lease: int | None = ..., prev_kv: bool | None = ..., ignore_value: bool | None = ..., ignore_lease: bool | None = ...) -> None: ...

class PutResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    prev_kv: KeyValue; PREV_KV_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., prev_kv: KeyValue | None = ...) -> None: ...
    def HasField(self, name: Literal['header', 'prev_kv']) -> bool: ...

class DeleteRangeRequest(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    prev_kv: bool; PREV_KV_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., range_end: bytes | None = ..., prev_kv: bool | None = ...) -> None: ...

class DeleteRangeResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    deleted: int; DELETED_FIELD_NUMBER: ClassVar[int]
    prev_kvs: MutableSequence[KeyValue]; PREV_KVS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., deleted: int | None = ..., prev_kvs: Iterable[KeyValue] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class RequestOp(Message):
    request_range: RangeRequest; REQUEST_RANGE_FIELD_NUMBER: ClassVar[int]
    request_put: PutRequest; REQUEST_PUT_FIELD_NUMBER: ClassVar[int]
    request_delete_range: DeleteRangeRequest; REQUEST_DELETE_RANGE_FIELD_NUMBER: ClassVar[int]
    request_txn: TxnRequest; REQUEST_TXN_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, request_range: RangeRequest | None = ..., request_put: PutRequest | None = ..., request_delete_range: DeleteRangeRequest | None = ..., request_txn: TxnRequest | None = ...) -> None: ...
    def HasField(self, name: Literal['request_range', 'request_put', 'request_delete_range', 'request_txn']) -> bool: ...

class ResponseOp(Message):
    response_range: RangeResponse; RESPONSE_RANGE_FIELD_NUMBER: ClassVar[int]
    response_put: PutResponse; RESPONSE_PUT_FIELD_NUMBER: ClassVar[int]
    response_delete_range: DeleteRangeResponse; RESPONSE_DELETE_RANGE_FIELD_NUMBER: ClassVar[int]
    response_txn: TxnResponse; RESPONSE_TXN_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, response_range: RangeResponse | None = ..., response_put: PutResponse | None = ..., response_delete_range: DeleteRangeResponse | None = ..., response_txn: TxnResponse | None = ...) -> None: ...
    def HasField(self, name: Literal['response_range', 'response_put', 'response_delete_range', 'response_txn']) -> bool: ...

class Compare(Message):
    EQUAL: ClassVar[int]
    GREATER: ClassVar[int]
    LESS: ClassVar[int]
    NOT_EQUAL: ClassVar[int]
    VERSION: ClassVar[int]
    CREATE: ClassVar[int]
    MOD: ClassVar[int]
    VALUE: ClassVar[int]
    LEASE: ClassVar[int]
    result: int; RESULT_FIELD_NUMBER: ClassVar[int]
    target: int; TARGET_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    version: int; VERSION_FIELD_NUMBER: ClassVar[int]
    create_revision: int; CREATE_REVISION_FIELD_NUMBER: ClassVar[int]
    mod_revision: int; MOD_REVISION_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, result: int | None = ..., target: int | None = ..., key: bytes | None = ..., version: int | None = ..., create_revision: int | None = ..., mod_revision: int | None = ..., value: bytes | None = ..., lease: int | None = ..., range_end: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['version', 'create_revision', 'mod_revision', 'value', 'lease']) -> bool: ...

class TxnRequest(Message):
    compare: MutableSequence[Compare]; COMPARE_FIELD_NUMBER: ClassVar[int]
    success: MutableSequence[RequestOp]; SUCCESS_FIELD_NUMBER: ClassVar[int]
    failure: MutableSequence[RequestOp]; FAILURE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, compare: Iterable[Compare] | None = ..., success: Iterable[RequestOp] | None = ..., failure: Iterable[RequestOp] | None = ...) -> None: ...

class TxnResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    succeeded: bool; SUCCEEDED_FIELD_NUMBER: ClassVar[int]
    responses: MutableSequence[ResponseOp]; RESPONSES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., succeeded: bool | None = ..., responses: Iterable[ResponseOp] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class CompactionRequest(Message):
    revision: int; REVISION_FIELD_NUMBER: ClassVar[int]
    physical: bool; PHYSICAL_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, revision: int | None = ..., physical: bool | None = ...) -> None: ...

class CompactionResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class Event(Message):
    PUT: ClassVar[int]
    DELETE: ClassVar[int]
    type: int; TYPE_FIELD_NUMBER: ClassVar[int]
    kv: KeyValue; KV_FIELD_NUMBER: ClassVar[int]
    prev_kv: KeyValue; PREV_KV_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, type: int | None = ..., kv: KeyValue | None = ..., prev_kv: KeyValue | None = ...) -> None: ...
    def HasField(self, name: Literal['kv', 'prev_kv']) -> bool: ...

class WatchRequest(Message):
    create_request: WatchCreateRequest; CREATE_REQUEST_FIELD_NUMBER: ClassVar[int]
    cancel_request: WatchCancelRequest; CANCEL_REQUEST_FIELD_NUMBER: ClassVar[int]
    progress_request: WatchProgressRequest; PROGRESS_REQUEST_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, create_request: WatchCreateRequest | None = ..., cancel_request: WatchCancelRequest | None = ..., progress_request: WatchProgressRequest | None = ...) -> None: ...
    def HasField(self, name: Literal['create_request', 'cancel_request', 'progress_request']) -> bool: ...

class WatchCreateRequest(Message):
    NOPUT: ClassVar[int]
    NODELETE: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    start_revision: int; START_REVISION_FIELD_NUMBER: ClassVar[int]
    progress_notify: bool; PROGRESS_NOTIFY_FIELD_NUMBER: ClassVar[int]
    filters: MutableSequence[int]; FILTERS_FIELD_NUMBER: ClassVar[int]
    prev_kv: bool; PREV_KV_FIELD_NUMBER: ClassVar[int]
    watch_id: int; WATCH_ID_FIELD_NUMBER: ClassVar[int]
    fragment: bool; FRAGMENT_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ..., range_end: bytes | None = ..., start_revision: int | None = ..., progress_notify: bool | None = ..., filters: Iterable[int] | None = ..., prev_kv: bool | None = ..., watch_id: int | None = ..., fragment: bool | None = ...) -> None: ...

class WatchCancelRequest(Message):
    watch_id: int; WATCH_ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, watch_id: int | None = ...) -> None: ...

class WatchProgressRequest(Message): ...

class WatchResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    watch_id: int; WATCH_ID_FIELD_NUMBER: ClassVar[int]
    created: bool; CREATED_FIELD_NUMBER: ClassVar[int]
    canceled: bool; CANCELED_FIELD_NUMBER: ClassVar[int]
    compact_revision: int; COMPACT_REVISION_FIELD_NUMBER: ClassVar[int]
    cancel_reason: str; CANCEL_REASON_FIELD_NUMBER: ClassVar[int]
    fragment: bool; FRAGMENT_FIELD_NUMBER: ClassVar[int]
    events: MutableSequence[Event]; EVENTS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., watch_id: int | None = ..., created: bool | None = ..., canceled: bool | None = ..., compact_revision: int | None = ..., cancel_reason: str | None = ..., fragment: bool | None = ..., events: Iterable[Event] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaseGrantRequest(Message):
    TTL: int; TTL_FIELD_NUMBER: ClassVar[int]
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, TTL: int | None = ..., ID: int | None = ...) -> None: ...

class LeaseGrantResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    TTL: int; TTL_FIELD_NUMBER: ClassVar[int]
    error: str; ERROR_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., ID: int | None = ..., TTL: int | None = ..., error: str | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaseRevokeRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ...) -> None: ...

class LeaseRevokeResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaseKeepAliveRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ...) -> None: ...

class LeaseKeepAliveResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    TTL: int; TTL_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., ID: int | None = ..., TTL: int | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaseTimeToLiveRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    keys: bool; KEYS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ..., keys: bool | None = ...) -> None: ...

class LeaseTimeToLiveResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    TTL: int; TTL_FIELD_NUMBER: ClassVar[int]
    grantedTTL: int; GRANTEDTTL_FIELD_NUMBER: ClassVar[int]
    keys: MutableSequence[bytes]; KEYS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., ID: int | None = ..., TTL: int | None = ..., grantedTTL: int | None = ..., keys: Iterable[bytes] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaseLeasesRequest(Message): ...

class LeaseStatus(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ...) -> None: ...

class LeaseLeasesResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    leases: MutableSequence[LeaseStatus]; LEASES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., leases: Iterable[LeaseStatus] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class Member(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    peerURLs: MutableSequence[str]; PEERURLS_FIELD_NUMBER: ClassVar[int]
    clientURLs: MutableSequence[str]; CLIENTURLS_FIELD_NUMBER: ClassVar[int]
    isLearner: bool; ISLEARNER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ..., name: str | None = ..., peerURLs: Iterable[str] | None = ..., clientURLs: Iterable[str] | None = ..., isLearner: bool | None = ...) -> None: ...

class MemberAddRequest(Message):
    peerURLs: MutableSequence[str]; PEERURLS_FIELD_NUMBER: ClassVar[int]
    isLearner: bool; ISLEARNER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, peerURLs: Iterable[str] | None = ..., isLearner: bool | None = ...) -> None: ...

class MemberAddResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    member: Member; MEMBER_FIELD_NUMBER: ClassVar[int]
    members: MutableSequence[Member]; MEMBERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., member: Member | None = ..., members: Iterable[Member] | None = ...) -> None: ...
    def HasField(self, name: Literal['header', 'member']) -> bool: ...

class MemberRemoveRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ...) -> None: ...

class MemberRemoveResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    members: MutableSequence[Member]; MEMBERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., members: Iterable[Member] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class MemberUpdateRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    peerURLs: MutableSequence[str]; PEERURLS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ..., peerURLs: Iterable[str] | None = ...) -> None: ...

class MemberUpdateResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    members: MutableSequence[Member]; MEMBERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., members: Iterable[Member] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class MemberListRequest(Message):
    linearizable: bool; LINEARIZABLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, linearizable: bool | None = ...) -> None: ...

class MemberListResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    members: MutableSequence[Member]; MEMBERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., members: Iterable[Member] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class MemberPromoteRequest(Message):
    ID: int; ID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, ID: int | None = ...) -> None: ...

class MemberPromoteResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    members: MutableSequence[Member]; MEMBERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., members: Iterable[Member] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AlarmMember(Message):
    NONE: ClassVar[int]
    NOSPACE: ClassVar[int]
    CORRUPT: ClassVar[int]
    memberID: int; MEMBERID_FIELD_NUMBER: ClassVar[int]
    alarm: int; ALARM_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, memberID: int | None = ..., alarm: int | None = ...) -> None: ...

class AlarmRequest(Message):
    GET: ClassVar[int]
    ACTIVATE: ClassVar[int]
    DEACTIVATE: ClassVar[int]
    action: int; ACTION_FIELD_NUMBER: ClassVar[int]
    memberID: int; MEMBERID_FIELD_NUMBER: ClassVar[int]
    alarm: int; ALARM_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, action: int | None = ..., memberID: int | None = ..., alarm: int | None = ...) -> None: ...

class AlarmResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    alarms: MutableSequence[AlarmMember]; ALARMS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., alarms: Iterable[AlarmMember] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class StatusRequest(Message): ...

class DowngradeInfo(Message):
    enabled: bool; ENABLED_FIELD_NUMBER: ClassVar[int]
    targetVersion: str; TARGETVERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, enabled: bool | None = ..., targetVersion: str | None = ...) -> None: ...

class StatusResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    version: str; VERSION_FIELD_NUMBER: ClassVar[int]
    dbSize: int; DBSIZE_FIELD_NUMBER: ClassVar[int]
    leader: int; LEADER_FIELD_NUMBER: ClassVar[int]
    raftIndex: int; RAFTINDEX_FIELD_NUMBER: ClassVar[int]
    raftTerm: int; RAFTTERM_FIELD_NUMBER: ClassVar[int]
    raftAppliedIndex: int; RAFTAPPLIEDINDEX_FIELD_NUMBER: ClassVar[int]
    errors: MutableSequence[str]; ERRORS_FIELD_NUMBER: ClassVar[int]
    dbSizeInUse: int; DBSIZEINUSE_FIELD_NUMBER: ClassVar[int]
    isLearner: bool; ISLEARNER_FIELD_NUMBER: ClassVar[int]
    storageVersion: str; STORAGEVERSION_FIELD_NUMBER: ClassVar[int]
    dbSizeQuota: int; DBSIZEQUOTA_FIELD_NUMBER: ClassVar[int]
    downgradeInfo: DowngradeInfo; DOWNGRADEINFO_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., version: str | None = ..., dbSize: int | None = ..., leader: int | None = ..., raftIndex: int | None = ..., raftTerm: int | None = ..., raftAppliedIndex: int | None = ..., errors: Iterable[str] | None = ..., dbSizeInUse: int | None = ..., isLearner: bool | None = ..., storageVersion: str | None = ..., dbSizeQuota: int | None = ..., downgradeInfo: DowngradeInfo | None = ...) -> None: ...
    def HasField(self, name: Literal['header', 'downgradeInfo']) -> bool: ...

class DefragmentRequest(Message): ...

class DefragmentResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class HashRequest(Message): ...

class HashResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    hash: int; HASH_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., hash: int | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class HashKVRequest(Message):
    revision: int; REVISION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, revision: int | None = ...) -> None: ...

class HashKVResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    hash: int; HASH_FIELD_NUMBER: ClassVar[int]
    compact_revision: int; COMPACT_REVISION_FIELD_NUMBER: ClassVar[int]
    hash_revision: int; HASH_REVISION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., hash: int | None = ..., compact_revision: int | None = ..., hash_revision: int | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class SnapshotRequest(Message): ...

class SnapshotResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    remaining_bytes: int; REMAINING_BYTES_FIELD_NUMBER: ClassVar[int]
    blob: bytes; BLOB_FIELD_NUMBER: ClassVar[int]
    version: str; VERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., remaining_bytes: int | None = ..., blob: bytes | None = ..., version: str | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class MoveLeaderRequest(Message):
    targetID: int; TARGETID_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, targetID: int | None = ...) -> None: ...

class MoveLeaderResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class DowngradeRequest(Message):
    VALIDATE: ClassVar[int]
    ENABLE: ClassVar[int]
    CANCEL: ClassVar[int]
    action: int; ACTION_FIELD_NUMBER: ClassVar[int]
    version: str; VERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, action: int | None = ..., version: str | None = ...) -> None: ...

class DowngradeResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    version: str; VERSION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., version: str | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class Permission(Message):
    READ: ClassVar[int]
    WRITE: ClassVar[int]
    READWRITE: ClassVar[int]
    permType: int; PERMTYPE_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, permType: int | None = ..., key: bytes | None = ..., range_end: bytes | None = ...) -> None: ...

class UserAddOptions(Message):
    no_password: bool; NO_PASSWORD_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, no_password: bool | None = ...) -> None: ...

class AuthEnableRequest(Message): ...

class AuthEnableResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthDisableRequest(Message): ...

class AuthDisableResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthStatusRequest(Message): ...

class AuthStatusResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    enabled: bool; ENABLED_FIELD_NUMBER: ClassVar[int]
    authRevision: int; AUTHREVISION_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., enabled: bool | None = ..., authRevision: int | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthenticateRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    password: str; PASSWORD_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., password: str | None = ...) -> None: ...

class AuthenticateResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    token: str; TOKEN_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., token: str | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserAddRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    password: str; PASSWORD_FIELD_NUMBER: ClassVar[int]
    options: UserAddOptions; OPTIONS_FIELD_NUMBER: ClassVar[int]
    hashedPassword: str; HASHEDPASSWORD_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., password: str | None = ..., options: UserAddOptions | None = ..., hashedPassword: str | None = ...) -> None: ...
    def HasField(self, name: Literal['options']) -> bool: ...

class AuthUserAddResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserGetRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ...) -> None: ...

class AuthUserGetResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    roles: MutableSequence[str]; ROLES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., roles: Iterable[str] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserListRequest(Message): ...

class AuthUserListResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    users: MutableSequence[str]; USERS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., users: Iterable[str] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserDeleteRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ...) -> None: ...

class AuthUserDeleteResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserChangePasswordRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    password: str; PASSWORD_FIELD_NUMBER: ClassVar[int]
    hashedPassword: str; HASHEDPASSWORD_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., password: str | None = ..., hashedPassword: str | None = ...) -> None: ...

class AuthUserChangePasswordResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserGrantRoleRequest(Message):
    user: str; USER_FIELD_NUMBER: ClassVar[int]
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, user: str | None = ..., role: str | None = ...) -> None: ...

class AuthUserGrantRoleResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthUserRevokeRoleRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., role: str | None = ...) -> None: ...

class AuthUserRevokeRoleResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleAddRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ...) -> None: ...

class AuthRoleAddResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleGetRequest(Message):
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, role: str | None = ...) -> None: ...

class AuthRoleGetResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    perm: MutableSequence[Permission]; PERM_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., perm: Iterable[Permission] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleListRequest(Message): ...

class AuthRoleListResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    roles: MutableSequence[str]; ROLES_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., roles: Iterable[str] | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleDeleteRequest(Message):
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, role: str | None = ...) -> None: ...

class AuthRoleDeleteResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleGrantPermissionRequest(Message):
    name: str; NAME_FIELD_NUMBER: ClassVar[int]
    perm: Permission; PERM_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: str | None = ..., perm: Permission | None = ...) -> None: ...
    def HasField(self, name: Literal['perm']) -> bool: ...

class AuthRoleGrantPermissionResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class AuthRoleRevokePermissionRequest(Message):
    role: str; ROLE_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    range_end: bytes; RANGE_END_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, role: str | None = ..., key: bytes | None = ..., range_end: bytes | None = ...) -> None: ...

class AuthRoleRevokePermissionResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LockRequest(Message):
    name: bytes; NAME_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: bytes | None = ..., lease: int | None = ...) -> None: ...

class LockResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., key: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class UnlockRequest(Message):
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, key: bytes | None = ...) -> None: ...

class UnlockResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaderKey(Message):
    name: bytes; NAME_FIELD_NUMBER: ClassVar[int]
    key: bytes; KEY_FIELD_NUMBER: ClassVar[int]
    rev: int; REV_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: bytes | None = ..., key: bytes | None = ..., rev: int | None = ..., lease: int | None = ...) -> None: ...

class CampaignRequest(Message):
    name: bytes; NAME_FIELD_NUMBER: ClassVar[int]
    lease: int; LEASE_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: bytes | None = ..., lease: int | None = ..., value: bytes | None = ...) -> None: ...

class CampaignResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    leader: LeaderKey; LEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., leader: LeaderKey | None = ...) -> None: ...
    def HasField(self, name: Literal['header', 'leader']) -> bool: ...

class ProclaimRequest(Message):
    leader: LeaderKey; LEADER_FIELD_NUMBER: ClassVar[int]
    value: bytes; VALUE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, leader: LeaderKey | None = ..., value: bytes | None = ...) -> None: ...
    def HasField(self, name: Literal['leader']) -> bool: ...

class ProclaimResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class LeaderRequest(Message):
    name: bytes; NAME_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, name: bytes | None = ...) -> None: ...

class LeaderResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    kv: KeyValue; KV_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ..., kv: KeyValue | None = ...) -> None: ...
    def HasField(self, name: Literal['header', 'kv']) -> bool: ...

class ResignRequest(Message):
    leader: LeaderKey; LEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, leader: LeaderKey | None = ...) -> None: ...
    def HasField(self, name: Literal['leader']) -> bool: ...

class ResignResponse(Message):
    header: ResponseHeader; HEADER_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, header: ResponseHeader | None = ...) -> None: ...
    def HasField(self, name: Literal['header']) -> bool: ...

class HealthCheckRequest(Message):
    service: str; SERVICE_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, service: str | None = ...) -> None: ...

class HealthCheckResponse(Message):
    UNKNOWN: ClassVar[int]
    SERVING: ClassVar[int]
    NOT_SERVING: ClassVar[int]
    SERVICE_UNKNOWN: ClassVar[int]
    status: int; STATUS_FIELD_NUMBER: ClassVar[int]
    def __init__(self, *, status: int | None = ...) -> None: ...
