"""Rules for operations that do not depend on the state."""

from bisect import bisect_left
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from . import errors
from . import operations as o
from .errors import EtcdError

_MAX_DEPTH: Final = 64
"""Limit for nested transactions. It is far below Python's recursion limit, which servers would reach at different depths."""
MAX_NESTED_PARTS: Final = 8192
"""Limit for the conditions and operations of nested transactions, each counted once for each level of nesting.

Every server checks them at each level without a pause, and `max_txn_ops` alone lets their number grow exponentially.
"""


def validate(operation: o.Operation) -> None:
    """Raise `EtcdError` if this operation is rejected in any state."""
    if type(operation) is o.Put:
        if not operation.key:
            raise EtcdError(errors.EMPTY_KEY)
        if operation.ignore_value and operation.value:
            raise EtcdError(errors.VALUE_PROVIDED)
        if operation.ignore_lease and operation.lease:
            raise EtcdError(errors.LEASE_PROVIDED)
    elif type(operation) is o.Txn:
        _validate_parts(operation, MAX_NESTED_PARTS, 0)
        _collect_writes(operation)
    else:
        _validate_other(operation)


def _validate_other(operation: o.Operation) -> None:
    match operation:
        case o.Range() | o.DeleteRange() if not operation.key:
            raise EtcdError(errors.EMPTY_KEY)
        case o.Range() if not (0 <= operation.sort_order <= o.SORT_DESCEND and 0 <= operation.sort_target <= o.BY_VALUE):
            raise EtcdError(errors.INVALID_SORT_OPTION)
        case o.LeaseGrant() if operation.ttl > o.MAX_LEASE_TTL:
            raise EtcdError(errors.LEASE_TTL_TOO_LARGE)
        case o.LeaseGrant() if not operation.id:
            raise EtcdError(errors.MALFORMED_OPERATION)


def _validate_parts(txn: o.Txn, allowed: int, depth: int) -> int:
    """Check a transaction that is nested in `depth` others. Return how many of the `allowed` nested parts remain."""
    allowed -= depth * (len(txn.compare) + len(txn.success) + len(txn.failure))
    if allowed < 0 or depth >= _MAX_DEPTH:
        raise EtcdError(errors.TOO_MANY_OPERATIONS)
    if not all(compare.key for compare in txn.compare):
        raise EtcdError(errors.EMPTY_KEY)
    for operation in txn.success + txn.failure:
        if type(operation) is o.Txn:
            allowed = _validate_parts(operation, allowed, depth + 1)
        else:
            validate(operation)
    return allowed


def _collect_writes(operation: o.KeyOperation) -> tuple[set[bytes], list[o.DeleteRange]]:
    """Return the keys that an operation may put, and its deletions. Raises `EtcdError` if they conflict."""
    if type(operation) is o.Txn:
        puts, deletions = _collect_branch(operation.success)
        other_puts, other_deletions = _collect_branch(operation.failure)
        return puts | other_puts, deletions + other_deletions
    return {operation.key} if type(operation) is o.Put else set(), [operation] if type(operation) is o.DeleteRange else []


def _collect_branch(branch: list[o.KeyOperation]) -> tuple[set[bytes], list[o.DeleteRange]]:
    parts = [_collect_writes(operation) for operation in branch if type(operation) is not o.Range]
    if len(parts) == 1:
        return parts[0]
    all_puts = sorted(key for puts, _ in parts for key in puts)
    distinct = set(all_puts)
    if len(distinct) < len(all_puts):
        raise EtcdError(errors.DUPLICATE_KEY)
    for puts, deletions in filter(itemgetter(1), parts):
        # A nested transaction may put a key in one branch and delete it in the other.
        own_puts = sorted(puts)
        if any(_count_deleted(all_puts, each) > _count_deleted(own_puts, each) for each in deletions):
            raise EtcdError(errors.DUPLICATE_KEY)
    return distinct, [each for _, deletions in parts for each in deletions]


def _count_deleted(keys: list[bytes], deletion: o.DeleteRange) -> int:
    """Count the sorted keys in a deletion's range. Like etcd, find none in a range without an end."""
    return max(0, bisect_left(keys, deletion.range_end or deletion.key + b"\0") - bisect_left(keys, deletion.key))


def iterate_operations(operation: o.Operation) -> Iterator[o.Operation]:
    """Yield an operation and all that are nested in it, in both branches."""
    yield operation
    if type(operation) is o.Txn:
        for nested in operation.success + operation.failure:
            if type(nested) is o.Txn:
                yield from iterate_operations(nested)
            else:
                yield nested


def is_read_only(operation: o.Operation) -> bool:
    return all(isinstance(each, o.Range | o.Txn) for each in iterate_operations(operation))
