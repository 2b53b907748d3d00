"""A state store with shortcuts for etcd operations, and random operations."""

from collections.abc import Callable
from random import Random
from typing import Any

from discovery.features.etcd.schema import Etcd
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.store import EtcdStore
from discovery.state.store import StateStore
from tests.framework.schema import SCHEMA

KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a\xff", b"b", b"c" * 130, b"d", b"e", b"\xff", b"\xff\xff"]
VALUES = [b"", b"1", b"\xff", b"x" * 200]
LEASES = [1, 2**63 - 1, -5]


def command(operation: o.Operation, **fields: Any) -> Etcd:
    return Etcd(o.encode(o.Request(operation, **fields)))


def finish(steps: Any) -> Any:
    """Run the remaining steps, and return their result or failure."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value
    except EtcdError as error:
        return error.failure


class Store(StateStore):
    def __init__(self) -> None:
        super().__init__(SCHEMA)

    def write(self, operation: o.Operation, **fields: Any) -> Any:
        return o.decode_results(o.encode(self.apply([command(operation, **fields)])))[0]

    def save(self) -> bytes:
        return b"".join(self.capture().chunks())


class RandomOperations:
    """Operations on a few keys. They name only the given revisions."""

    def __init__(self, random: Random, revisions: list[int]) -> None:
        self._random, self._pick, self._revisions = random, random.choice, revisions

    def _rarely(self, values: list[Any], default: Any = 0) -> Any:
        return self._pick(values) if self._random.random() < 0.15 else default

    def any(self) -> o.Operation:
        lease = self._pick(LEASES)
        others = [o.Compact(self._pick(self._revisions)), o.LeaseGrant(lease, 3600), o.LeaseRevoke(lease)]
        return self._rarely(others, self._key_operation(2))

    def _key_operation(self, depth: int) -> o.KeyOperation:
        kinds: list[Callable[[], o.KeyOperation]] = [self._put] * 4
        kinds += [self.range, self.range, self._delete]
        kinds += [lambda: self._txn(depth - 1)] * depth
        return self._pick(kinds)()

    def _put(self) -> o.Put:
        flags = self._pick([True, False]), self._rarely([True, False], False), self._rarely([True], False)
        return o.Put(self._pick(KEYS), self._pick(VALUES), self._pick([0, 0, 0, 0, *LEASES]), *flags)

    def _delete(self) -> o.DeleteRange:
        return o.DeleteRange(self._pick(KEYS), self._pick([b"", self._pick(KEYS)]), self._pick([True, False]))

    def range(self) -> o.Range:
        pick = self._pick
        keys = pick(KEYS), pick([b"", o.NO_END, o.NO_END, pick(KEYS)])
        order = pick([(0, 0), (pick([1, 2]), pick(range(5)))])
        flags = [self._rarely([True], False) for _ in range(2)]
        filters = [self._rarely(self._revisions) for _ in range(4)]
        return o.Range(*keys, pick([-1, 0, 1, 3]), pick([0, pick(self._revisions)]), *order, *flags, *filters)

    def _compare(self) -> o.Compare:
        pick = self._pick
        target = pick(range(5))
        numbers = {o.TARGET_VERSION: [1, 2], o.TARGET_LEASE: LEASES}.get(target, self._revisions)
        return o.Compare(pick(KEYS), target, pick(range(4)), pick([0, pick(numbers)]), pick(VALUES), self._rarely(KEYS, b""))

    def _txn(self, depth: int) -> o.Txn:
        branches = ([self._key_operation(depth) for _ in range(self._pick(range(4)))] for _ in range(2))
        return o.Txn([self._compare() for _ in range(self._pick(range(3)))], *branches)


def etcd_of(store: StateStore) -> EtcdStore:
    etcd = store.feature(EtcdState).store
    assert etcd is not None
    return etcd


def count_keys(store: StateStore) -> int:
    return int(finish(etcd_of(store).read(o.Range(b"\0", o.NO_END, count_only=True))).count)
