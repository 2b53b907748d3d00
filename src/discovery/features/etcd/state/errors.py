"""Errors of the etcd API. Clients compare these texts, so they must be exactly etcd's."""

from collections.abc import Sequence
from typing import Final

from discovery.wire.grpc import GrpcError, Status

from .operations import Failure

_INVALID_ARGUMENT: Final = 3
_NOT_FOUND: Final = 5
_PERMISSION_DENIED: Final = 7
_RESOURCE_EXHAUSTED: Final = 8
_FAILED_PRECONDITION: Final = 9
_OUT_OF_RANGE: Final = 11
_UNAVAILABLE: Final = 14
_DATA_LOSS: Final = 15
_UNAUTHENTICATED: Final = 16


class EtcdError(GrpcError):
    """A `Failure` as an exception, such as `EtcdError(COMPACTED)`."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(Status(failure.status), failure.text)
        self.failure = failure
        self.text = failure.text


def _define(status: int, text: str) -> Failure:
    return Failure(status, f"etcdserver: {text}")


EMPTY_KEY: Final = _define(_INVALID_ARGUMENT, "key is not provided")
KEY_NOT_FOUND: Final = _define(_INVALID_ARGUMENT, "key not found")
VALUE_PROVIDED: Final = _define(_INVALID_ARGUMENT, "value is provided")
LEASE_PROVIDED: Final = _define(_INVALID_ARGUMENT, "lease is provided")
TOO_MANY_OPERATIONS: Final = _define(_INVALID_ARGUMENT, "too many operations in txn request")
DUPLICATE_KEY: Final = _define(_INVALID_ARGUMENT, "duplicate key given in txn request")
INVALID_SORT_OPTION: Final = _define(_INVALID_ARGUMENT, "invalid sort option")
REQUEST_TOO_LARGE: Final = _define(_INVALID_ARGUMENT, "request is too large")
MALFORMED_OPERATION: Final = _define(_INVALID_ARGUMENT, "malformed operation")

LEASE_NOT_FOUND: Final = _define(_NOT_FOUND, "requested lease not found")

NO_SPACE: Final = _define(_RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
LOW_MEMORY: Final = _define(_RESOURCE_EXHAUSTED, "not enough memory for new data; try again after a deletion and a compaction")
TOO_MANY_REQUESTS: Final = _define(_RESOURCE_EXHAUSTED, "too many requests")

LEASE_EXISTS: Final = _define(_FAILED_PRECONDITION, "lease already exists")

COMPACTED: Final = _define(_OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION: Final = _define(_OUT_OF_RANGE, "mvcc: required revision is a future revision")
LEASE_TTL_TOO_LARGE: Final = _define(_OUT_OF_RANGE, "too large lease TTL")

CORRUPT: Final = _define(_DATA_LOSS, "corrupt cluster")

NO_LEADER: Final = _define(_UNAVAILABLE, "no leader")
STOPPED: Final = _define(_UNAVAILABLE, "server stopped")
TIMEOUT: Final = _define(_UNAVAILABLE, "request timed out")
TIMEOUT_LEADER_FAILURE: Final = _define(_UNAVAILABLE, "request timed out, possibly due to previous leader failure")
STATE_REPLACED: Final = _define(_UNAVAILABLE, "a snapshot is replacing the state; try again")

# --- Members ---

INVALID_MEMBER_URLS: Final = _define(_INVALID_ARGUMENT, "given member URLs are invalid")
WRONG_DOWNGRADE_FORMAT: Final = _define(_INVALID_ARGUMENT, "wrong downgrade target version format")
INVALID_DOWNGRADE_TARGET: Final = _define(_INVALID_ARGUMENT, "invalid downgrade target version")
MEMBER_NOT_FOUND: Final = _define(_NOT_FOUND, "member not found")
MEMBER_EXISTS: Final = _define(_FAILED_PRECONDITION, "member ID already exist")
TOO_MANY_LEARNERS: Final = _define(_FAILED_PRECONDITION, "too many learner members in cluster")
PEER_URLS_EXIST: Final = _define(_FAILED_PRECONDITION, "Peer URLs already exists")
NOT_ENOUGH_MEMBERS: Final = _define(_FAILED_PRECONDITION, "re-configuration failed due to not enough started members")
NOT_LEARNER: Final = _define(_FAILED_PRECONDITION, "can only promote a learner member")
LEARNER_NOT_READY: Final = _define(_FAILED_PRECONDITION, "can only promote a learner member which is in sync with leader")
NOT_LEADER: Final = _define(_FAILED_PRECONDITION, "not leader")
BAD_LEADER_TRANSFEREE: Final = _define(_FAILED_PRECONDITION, "bad leader transferee")
NO_DOWNGRADE: Final = _define(_FAILED_PRECONDITION, "no inflight downgrade job")
NOT_FOR_LEARNER: Final = _define(_UNAVAILABLE, "rpc not supported for learner")
UNHEALTHY: Final = _define(_UNAVAILABLE, "unhealthy cluster")

# etcd does not have these errors.
NOT_REMOVABLE: Final = _define(_FAILED_PRECONDITION, "etcd's API is off on that server; run `discovery leave` there")
SERVERS_NEED_TOKEN: Final = _define(
    _PERMISSION_DENIED, "ACLs are enabled, so changes of servers need a token; use `discovery leave` or `discovery operator raft`"
)

# --- Users and roles ---

USER_EMPTY: Final = _define(_INVALID_ARGUMENT, "user name is empty")
ROLE_EMPTY: Final = _define(_INVALID_ARGUMENT, "role name is empty")
AUTH_FAILED: Final = _define(_INVALID_ARGUMENT, "authentication failed, invalid user ID or password")
PERMISSION_NOT_GIVEN: Final = _define(_INVALID_ARGUMENT, "permission not given")
INVALID_AUTH_MANAGEMENT: Final = _define(_INVALID_ARGUMENT, "invalid auth management")
PERMISSION_DENIED: Final = _define(_PERMISSION_DENIED, "permission denied")
ROOT_USER_MISSING: Final = _define(_FAILED_PRECONDITION, "root user does not exist")
ROOT_ROLE_MISSING: Final = _define(_FAILED_PRECONDITION, "root user does not have root role")
USER_EXISTS: Final = _define(_FAILED_PRECONDITION, "user name already exists")
USER_NOT_FOUND: Final = _define(_FAILED_PRECONDITION, "user name not found")
ROLE_EXISTS: Final = _define(_FAILED_PRECONDITION, "role name already exists")
ROLE_NOT_FOUND: Final = _define(_FAILED_PRECONDITION, "role name not found")
ROLE_NOT_GRANTED: Final = _define(_FAILED_PRECONDITION, "role is not granted to the user")
PERMISSION_NOT_GRANTED: Final = _define(_FAILED_PRECONDITION, "permission is not granted to the role")
AUTH_NOT_ENABLED: Final = _define(_FAILED_PRECONDITION, "authentication is not enabled")
INVALID_AUTH_TOKEN: Final = _define(_UNAUTHENTICATED, "invalid auth token")
NO_CREDENTIAL: Final = _define(
    _PERMISSION_DENIED,
    "ACLs deny by default, so callers need a client certificate (etcd.trusted_ca_file) or an etcd user; to enable "
    "authentication, add a unix:// socket to etcd.listen_client_urls and connect to it",
)
AUTH_JUST_DISABLED: Final = _define(_UNAVAILABLE, "authentication was disabled during the call; try again")


def describe_lockout(names: Sequence[str]) -> Failure:
    """Return the error for enabling authentication while the agents or datacenters in `names` depend on the servers."""
    others = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return _define(
        _FAILED_PRECONDITION,
        f"without ACLs, authentication would make the servers reject {names[0]}{others}; enable ACLs first, or remove all "
        "client agents and other datacenters",
    )
