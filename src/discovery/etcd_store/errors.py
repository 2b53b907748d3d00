"""Errors of the etcd API. Clients compare these texts, so they must be exactly etcd's."""

from typing import Final

from .operations import Failure

_INVALID_ARGUMENT: Final = 3
_NOT_FOUND: Final = 5
_RESOURCE_EXHAUSTED: Final = 8
_FAILED_PRECONDITION: Final = 9
_OUT_OF_RANGE: Final = 11
_UNAVAILABLE: Final = 14


class EtcdError(Exception):
    """A `Failure` as an exception, such as `EtcdError(COMPACTED)`."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(failure.text)
        self.failure = failure
        self.status = failure.status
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
TOO_MANY_REQUESTS: Final = _define(_RESOURCE_EXHAUSTED, "too many requests")

LEASE_EXISTS: Final = _define(_FAILED_PRECONDITION, "lease already exists")

COMPACTED: Final = _define(_OUT_OF_RANGE, "mvcc: required revision has been compacted")
FUTURE_REVISION: Final = _define(_OUT_OF_RANGE, "mvcc: required revision is a future revision")
LEASE_TTL_TOO_LARGE: Final = _define(_OUT_OF_RANGE, "too large lease TTL")

NO_LEADER: Final = _define(_UNAVAILABLE, "no leader")
STOPPED: Final = _define(_UNAVAILABLE, "server stopped")
TIMEOUT: Final = _define(_UNAVAILABLE, "request timed out")
TIMEOUT_LEADER_FAILURE: Final = _define(_UNAVAILABLE, "request timed out, possibly due to previous leader failure")
STATE_REPLACED: Final = _define(_UNAVAILABLE, "a snapshot replaced the state during the read; try again")
