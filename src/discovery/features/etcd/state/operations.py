"""Operations on the etcd store and their results. Fields and numbers of enumerations are those of etcd's messages.

Operations are stored in the log, and results travel between servers. So a new field goes to the end and has a default.
A pair in a result is an encoded `mvccpb.KeyValue`, and `revision` is the one for the header of the response.
"""

from typing import Annotated, Final

import msgspec

Int64 = Annotated[int, msgspec.Meta(le=2**63 - 1)]
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
MemberId = Annotated[int, msgspec.Meta(ge=0)]

DEFAULT_QUOTA_BYTES: Final = 2 * 1024**3
MAX_LEASE_TTL: Final = 9_000_000_000
NO_END: Final = b"\0"
"""The `range_end` that selects all keys from `key` on."""

SORT_NONE, SORT_ASCEND, SORT_DESCEND = range(3)
BY_KEY, BY_VERSION, BY_CREATE, BY_MOD, BY_VALUE = range(5)
EQUAL, GREATER, LESS, NOT_EQUAL = range(4)
TARGET_VERSION, TARGET_CREATE, TARGET_MOD, TARGET_VALUE, TARGET_LEASE = range(5)
READ, WRITE, READ_WRITE = range(3)
NOSPACE = 1
CORRUPT = 2
ALARM_NAMES: Final = {NOSPACE: "NOSPACE", CORRUPT: "CORRUPT"}


class Record(msgspec.Struct, array_like=True, frozen=True, gc=False, omit_defaults=True):
    """Base of operations and results."""


class Put(Record, tag=1, frozen=True):
    key: bytes
    value: bytes = b""
    lease: Int64 = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class DeleteRange(Record, tag=2, frozen=True):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class Range(Record, tag=3, frozen=True):
    key: bytes
    range_end: bytes = b""
    limit: Int64 = 0
    revision: int = 0
    sort_order: int = SORT_NONE
    sort_target: int = BY_KEY
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


class Compare(Record, frozen=True):
    """Condition of a transaction. `TARGET_VALUE` is compared with `value`, the other targets with `number`."""

    key: bytes
    target: int = TARGET_VERSION
    result: int = EQUAL
    number: int = 0
    value: bytes = b""
    range_end: bytes = b""


class Txn(Record, tag=4, frozen=True):
    compare: list[Compare] = []
    success: list[KeyOperation] = []
    failure: list[KeyOperation] = []


class Compact(Record, tag=5, frozen=True):
    revision: int
    disarms: bool = False
    """Whether it also clears the `NOSPACE` alarms. Automatic compaction does, so that a full store recovers by itself."""


class LeaseGrant(Record, tag=6, frozen=True):
    """New lease. The proposing server chooses an `id` other than 0, and raises `ttl` (seconds) to its minimum."""

    id: Int64
    ttl: int


class LeaseRevoke(Record, tag=7, frozen=True):
    """End of a lease. An expiry sets `granted_at` (`Lease.granted_at`), so that it spares a later lease with the same id."""

    id: int
    granted_at: int = 0


class LeaseCheckpoint(Record, tag=15, frozen=True):
    """New values of `Lease.remaining`."""

    leases: list[tuple[Int64, int, Int64]]
    """The `id`, `granted_at` and `remaining` of each lease."""


class Alarm(Record, frozen=True, order=True):
    member_id: MemberId
    kind: Annotated[int, msgspec.Meta(ge=NOSPACE, le=CORRUPT)]


class SetAlarm(Record, tag=8, frozen=True):
    alarm: Alarm
    is_active: bool


class PublishMember(Record, tag=9, frozen=True):
    """Name and URLs of a server. Without name and client URLs, the entry is removed. `member_id` is from `derive_id`."""

    member_id: MemberId
    name: str = ""
    client_urls: tuple[str, ...] = ()
    retention_seconds: float = 0.0
    retention_revisions: int = 0
    """History that automatic compaction keeps, also at a leader on which etcd is off. Both 0: all of it."""
    peer_urls: tuple[str, ...] = ()


class Announcement(Record, frozen=True):
    """What clients have declared about a member. Servers that no client has added, updated or removed have none."""

    member_id: MemberId
    peer_urls: tuple[str, ...] = ()
    addresses: tuple[str, ...] = ()
    """The resolved URLs, as `host:port`."""
    is_learner: bool = False
    joined_as: MemberId = 0
    """Result of `derive_id` for the server that has joined with one of the addresses, or 0."""
    is_removed: bool = False


class AddMember(Record, tag=40, frozen=True):
    member: Announcement
    max_learners: int | None = None


class UpdateMember(Record, tag=41, frozen=True):
    """Change of the fields of an `Announcement` that are not None. With `joined_as`, a missing one is created."""

    member_id: MemberId
    peer_urls: tuple[str, ...] | None = None
    addresses: tuple[str, ...] | None = None
    is_learner: bool | None = None
    joined_as: MemberId | None = None


class RemoveMember(Record, tag=42, frozen=True):
    """Removal of a member. `joined_as` and `address` are those of its server, if it has one."""

    member_id: MemberId
    joined_as: MemberId = 0
    address: str = ""


class Permission(Record, frozen=True):
    kind: int
    """`READ`, `WRITE` or `READ_WRITE`."""
    key: bytes
    range_end: bytes = b""


class AuthEnable(Record, tag=20, frozen=True):
    token_key: bytes
    """Random secret with which all servers sign tokens."""


class AuthDisable(Record, tag=21, frozen=True):
    pass


class UserAdd(Record, tag=22, frozen=True):
    name: str
    password_hash: bytes
    no_password: bool = False


class UserDelete(Record, tag=23, frozen=True):
    name: str


class UserChangePassword(Record, tag=24, frozen=True):
    name: str
    password_hash: bytes


class UserGrantRole(Record, tag=25, frozen=True):
    name: str
    role: str


class UserRevokeRole(Record, tag=26, frozen=True):
    name: str
    role: str


class RoleAdd(Record, tag=27, frozen=True):
    name: str


class RoleDelete(Record, tag=28, frozen=True):
    name: str


class RoleGrantPermission(Record, tag=29, frozen=True):
    name: str
    permission: Permission


class RoleRevokePermission(Record, tag=30, frozen=True):
    name: str
    key: bytes
    range_end: bytes = b""


class Version(Record, frozen=True):
    """Put or deletion in the history of a key. A deletion has `version` 0."""

    key: bytes
    create_revision: Natural
    mod_revision: Natural
    version: Natural
    value: bytes
    lease: Int64 = 0


class ImportVersions(Record, tag=50, frozen=True):
    """Next part of etcd's history, the oldest version first. `imports.py` describes these operations."""

    versions: list[Version]


class ImportSummary(Record, tag=51, frozen=True):
    """End of etcd's snapshot, whose `revision` may be above that of its versions."""

    revision: Natural
    compact_revision: int
    cluster_id: MemberId


class ImportAuth(Record, tag=52, frozen=True):
    accounts: bytes


class ImportLeases(Record, tag=53, frozen=True):
    leases: list[tuple[Int64, Int64, Natural]]
    """Id, granted seconds and remaining seconds of each."""
    is_last: bool


Import = ImportVersions | ImportSummary | ImportAuth | ImportLeases
UserChange = UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
RoleChange = RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission
AuthChange = AuthEnable | AuthDisable | UserChange | RoleChange
MemberChange = AddMember | UpdateMember | RemoveMember
KeyOperation = Put | DeleteRange | Range | Txn
LeaseChange = LeaseGrant | LeaseRevoke | LeaseCheckpoint
Operation = KeyOperation | Import | AuthChange | Compact | LeaseChange | SetAlarm | PublishMember | MemberChange


class Caller(Record, frozen=True):
    """User whose token or certificate a server has verified."""

    user: str
    login_revision: int = 0
    """Auth revision at which the password was checked. 0: the caller has not used a token."""


SERVER: Final = Caller("root")
"""Caller of a server's own writes. This user exists and may do everything while authentication is on."""


class Request(Record, frozen=True):
    """Content of the log command `model.commands.Etcd`.

    `member_id` and `quota_bytes` (0: the default) are those of the server that the client called. They are in the log so that
    servers with different settings decide alike.
    """

    operation: Operation
    member_id: MemberId = 0
    quota_bytes: int = 0
    caller: Caller | None = None
    """None: a client without credentials."""


class Failure(Record, tag=0, frozen=True):
    """Result of a rejected operation: a gRPC status and the complete message. See `errors.py`."""

    status: int
    text: str


class PutResult(Record, tag=1, frozen=True):
    revision: int
    prev_kv: bytes | None = None


class DeleteResult(Record, tag=2, frozen=True):
    revision: int
    deleted: int = 0
    prev_kvs: list[bytes] = []


class RangeResult(Record, tag=3, frozen=True):
    revision: int
    kvs: list[bytes] = []
    count: int = 0
    more: bool = False


class TxnResult(Record, tag=4, frozen=True):
    revision: int
    succeeded: bool
    responses: list[KeyResult] = []


class Done(Record, tag=5, frozen=True):
    """Result of an operation that returns nothing else."""

    revision: int


class LeaseResult(Record, tag=6, frozen=True):
    revision: int
    id: int
    ttl: int


KeyResult = PutResult | DeleteResult | RangeResult | TxnResult
Result = Failure | KeyResult | Done | LeaseResult

encode: Final = msgspec.msgpack.Encoder().encode
decode_request: Final = msgspec.msgpack.Decoder(Request).decode
decode_results: Final = msgspec.msgpack.Decoder(list[Result | None]).decode
"""None stands for a result that the leader has omitted."""
