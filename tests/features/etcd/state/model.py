"""Simple model of the etcd store: a full copy of all keys for each revision."""

from typing import Any

from discovery.features.etcd.api.messages import KeyValue
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.validation import validate


def select(state: dict[bytes, KeyValue], request: Any) -> list[KeyValue]:
    start, end = request.key, request.range_end
    return [state[key] for key in sorted(state) if (start <= key and (end == b"\0" or key < end) if end else key == start)]


def encode(pair: KeyValue, *, keys_only: bool = False) -> bytes:
    fields = {field.name: value for field, value in pair.ListFields() if not (keys_only and field.name == "value")}
    return KeyValue(**fields).SerializeToString()


class Model:
    def __init__(self) -> None:
        self.states: dict[int, dict[bytes, KeyValue]] = {1: {}}
        self.events: list[KeyValue] = []
        self.leases: set[int] = set()
        self.compacted = -1

    def at(self, revision: int) -> dict[bytes, KeyValue]:
        if revision > max(self.states):
            raise EtcdError(errors.FUTURE_REVISION)
        if revision < self.compacted:
            raise EtcdError(errors.COMPACTED)
        return self.states[revision]

    def apply(self, operation: o.Operation) -> o.Result:
        self._revision = max(self.states)
        self._next = self._revision + 1
        self._before = self.states[self._revision]
        self._state = dict(self._before)
        self._events: list[Any] = []
        self._range_failures: list[Any] = []
        try:
            validate(operation)
            if isinstance(operation, o.Put) and operation.lease not in {0, *self.leases}:
                return errors.LEASE_NOT_FOUND
            result = self._run(operation)
        except EtcdError as error:
            return error.failure
        if self._range_failures:
            return self._range_failures[0]
        self.states[self._revision] = self._state
        self.events += self._events
        return result

    def _run(self, operation: o.Operation) -> Any:
        return getattr(self, f"_{type(operation).__name__.lower()}")(operation)

    def _put(self, put: o.Put) -> o.Result:
        if (put.ignore_value or put.ignore_lease) and put.key not in self._before:
            raise EtcdError(errors.KEY_NOT_FOUND)
        if put.lease not in {0, *self.leases}:
            raise EtcdError(errors.LEASE_NOT_FOUND)
        old = self._state.get(put.key, KeyValue(create_revision=self._next))
        new = KeyValue(key=put.key, create_revision=old.create_revision, mod_revision=self._next, version=old.version + 1)
        new.value, new.lease = (old if put.ignore_value else put).value, (old if put.ignore_lease else put).lease
        self._state[put.key], self._revision = new, self._next
        self._events.append(new)
        return o.PutResult(self._revision, encode(old) if put.prev_kv and old.version else None)

    def _deleterange(self, delete: o.DeleteRange) -> o.Result:
        pairs = select(self._state, delete)
        for pair in pairs:
            del self._state[pair.key]
            self._events.append(KeyValue(key=pair.key, mod_revision=self._next))
            self._revision = self._next
        return o.DeleteResult(self._revision, len(pairs), [encode(pair) for pair in pairs if delete.prev_kv])

    def _range(self, read: o.Range) -> o.Result:
        try:
            found = select(self.at(read.revision) if read.revision else self._state, read)
        except EtcdError as error:
            self._range_failures.append(error.failure)
            return error.failure
        pairs = [] if read.count_only else found
        pairs = [pair for pair in pairs if read.min_mod_revision <= pair.mod_revision <= (read.max_mod_revision or 1e9)]
        pairs = [pair for pair in pairs if read.min_create_revision <= pair.create_revision <= (read.max_create_revision or 1e9)]
        field = ("key", "version", "create_revision", "mod_revision", "value")[read.sort_target]
        pairs.sort(key=lambda pair: getattr(pair, field), reverse=read.sort_order == o.SORT_DESCEND)
        kvs = [encode(pair, keys_only=read.keys_only) for pair in pairs[: max(read.limit, 0) or None]]
        return o.RangeResult(self._revision, kvs, len(found), len(kvs) < len(pairs))

    def _holds(self, compare: o.Compare) -> bool:
        field = ("version", "create_revision", "mod_revision", "value", "lease")[compare.target]
        values = [getattr(pair, field) for pair in select(self._before, compare)]
        if field == "value" and not values:
            return False
        other = compare.value if field == "value" else compare.number
        return all((each == other, each > other, each < other, each != other)[compare.result] for each in values or [0])

    def _txn(self, txn: o.Txn) -> o.Result:
        succeeded = all(map(self._holds, txn.compare))
        responses = list(map(self._run, txn.success if succeeded else txn.failure))
        return o.TxnResult(self._revision, succeeded, responses)

    def _compact(self, compact: o.Compact) -> o.Result:
        if compact.revision == self.compacted:
            return errors.COMPACTED
        self.at(compact.revision)
        self.compacted = compact.revision
        return o.Done(self._revision)

    def _leasegrant(self, grant: o.LeaseGrant) -> o.Result:
        if grant.id in self.leases:
            return errors.LEASE_EXISTS
        self.leases.add(grant.id)
        return o.LeaseResult(self._revision, grant.id, grant.ttl)

    def _leaserevoke(self, revoke: o.LeaseRevoke) -> o.Result:
        if revoke.id not in self.leases:
            return errors.LEASE_NOT_FOUND
        self.leases.remove(revoke.id)
        for key in sorted(key for key, pair in self._before.items() if pair.lease == revoke.id):
            self._deleterange(o.DeleteRange(key))
        return o.Done(self._revision)
