"""Puts, deletions and transactions. Everything that can fail is checked before the first change, so nothing is ever undone."""

import operator
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from discovery.state.containers.tables import Steps

from . import errors
from . import operations as o
from .errors import EtcdError
from .keyspace import Keyspace
from .pairs import Pair, make_pair
from .ranges import find_stop, read_range

_RELATIONS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    o.EQUAL: operator.eq,
    o.GREATER: operator.gt,
    o.LESS: operator.lt,
    o.NOT_EQUAL: operator.ne,
}
_NUMBERS: Final[dict[int, Callable[[Pair], int]]] = {
    o.TARGET_VERSION: operator.attrgetter("version"),
    o.TARGET_CREATE: operator.attrgetter("create_revision"),
    o.TARGET_MOD: operator.attrgetter("mod_revision"),
    o.TARGET_LEASE: operator.attrgetter("lease"),
}
_MISSING: Final = Pair(b"", 0, 0, 0, 0, b"", 0)


def check_key(keyspace: Keyspace, request: o.Put) -> None:
    """Raise `EtcdError` if a put needs a key that does not exist."""
    if (request.ignore_value or request.ignore_lease) and keyspace.index.get(request.key, keyspace.revision) is None:
        raise EtcdError(errors.KEY_NOT_FOUND)


def check_lease(keyspace: Keyspace, request: o.Put) -> None:
    """Raise `EtcdError` if a put names a lease that does not exist."""
    if request.lease and request.lease not in keyspace.leases:
        raise EtcdError(errors.LEASE_NOT_FOUND)


def put(keyspace: Keyspace, request: o.Put, revision: int) -> o.PutResult:
    """Execute a put that has passed `check_key` and `check_lease`."""
    keyspace.put_count += 1
    old = keyspace.index.get(request.key, revision) or _MISSING
    value = old.value if request.ignore_value else request.value
    lease = old.lease if request.ignore_lease else request.lease
    keyspace.add(make_pair(request.key, old.create_revision or revision, revision, old.version + 1, value, lease))
    return o.PutResult(revision, old.encoded if request.prev_kv and old.version else None)


class Transaction:
    """One execution of an operation, with all that are nested in it. Its changes get the revision `write_revision`."""

    def __init__(self, keyspace: Keyspace, write_revision: int) -> None:
        self._keyspace = keyspace
        self._write_revision = write_revision
        self._revision = keyspace.revision
        """Revision that the next operation sees."""
        self._outcomes: deque[bool] = deque()
        """Whether the conditions hold, for each transaction in the order of execution."""

    def run(self, operation: o.KeyOperation) -> Steps[o.KeyResult]:
        """Execute a valid operation. If this raises `EtcdError`, nothing has changed."""
        selected = yield from self._select(operation)
        self._keyspace.check_retained(self._revision)
        # As in etcd, the error of a put takes precedence over that of a range.
        for each in selected:
            if type(each) is o.Put:
                check_key(self._keyspace, each)
                check_lease(self._keyspace, each)
        for each in selected:
            if type(each) is o.Range:
                self._keyspace.resolve(each.revision, self._revision)
        self._keyspace.txn_count += type(operation) is o.Txn
        return (yield from self._execute(operation))

    def _select(self, operation: o.KeyOperation) -> Steps[list[o.KeyOperation]]:
        """Evaluate the conditions at all levels, and return the operations in the chosen branches."""
        if type(operation) is not o.Txn:
            return [operation]
        succeeded = True
        for compare in operation.compare:
            succeeded = succeeded and (yield from self._evaluate(compare))
        self._outcomes.append(succeeded)
        selected: list[o.KeyOperation] = []
        for nested in operation.success if succeeded else operation.failure:
            selected += yield from self._select(nested)
        yield
        return selected

    def _evaluate(self, compare: o.Compare) -> Steps[bool]:
        index = self._keyspace.index
        if not compare.range_end:
            return _holds(compare, index.get(compare.key, self._revision) or _MISSING)
        count = 0
        for pairs in index.scan(compare.key, find_stop(compare.key, compare.range_end), self._revision):
            if not all(_holds(compare, pair) for pair in pairs):
                return False
            count += len(pairs)
            yield
        return count > 0 or _holds(compare, _MISSING)

    def _execute(self, operation: o.KeyOperation) -> Steps[o.KeyResult]:
        if isinstance(operation, o.Put):
            self._revision = self._write_revision
            return put(self._keyspace, operation, self._revision)
        if isinstance(operation, o.Range):
            return (yield from read_range(self._keyspace, operation, self._revision))
        if isinstance(operation, o.DeleteRange):
            return (yield from self._delete(operation))
        succeeded = self._outcomes.popleft()
        responses: list[o.KeyResult] = []
        for nested in operation.success if succeeded else operation.failure:
            responses.append((yield from self._execute(nested)))
            yield
        return o.TxnResult(self._revision, succeeded, responses)

    def _delete(self, request: o.DeleteRange) -> Steps[o.DeleteResult]:
        self._keyspace.delete_count += 1
        count = 0
        prev_kvs: list[bytes] = []
        for pairs in self._keyspace.index.scan(request.key, find_stop(request.key, request.range_end), self._write_revision):
            yield from self._keyspace.delete([pair.key for pair in pairs], self._write_revision)
            count += len(pairs)
            if request.prev_kv:
                prev_kvs += [pair.encoded for pair in pairs]
            yield
        if count:
            self._revision = self._write_revision
        return o.DeleteResult(self._revision, count, prev_kvs)


def _holds(compare: o.Compare, pair: Pair) -> bool:
    """Evaluate a condition for one key. As in etcd, an unknown relation holds, and an unknown target counts as equal."""
    relation = _RELATIONS.get(compare.result, lambda _actual, _expected: True)
    if compare.target == o.TARGET_VALUE:
        # One further byte decides each relation, so thousands of conditions need not copy a large value.
        end = pair.value_start + min(pair.value_size, len(compare.value) + 1)
        return pair is not _MISSING and relation(pair.encoded[pair.value_start : end], compare.value)
    read_number = _NUMBERS.get(compare.target)
    return relation(read_number(pair) if read_number else compare.number, compare.number)
