"""Transactions of operations on keys, nodes, services and checks.

All operations are tried, so that the response has the errors of all that fail. If one fails, the store undoes the others. Verbs,
results and errors are those of Consul 1.8.7.
"""

from collections.abc import Sequence
from itertools import chain
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model.commands import TxnOutcome
from discovery.model.records import DirEntry, HealthCheck, Node, NodeService
from discovery.model.rpc.requests import (
    TREE_VERBS,
    TxnCheckOp,
    TxnError,
    TxnKVOp,
    TxnNodeOp,
    TxnOp,
    TxnRequest,
    TxnResult,
    TxnServiceOp,
)

from .catalog.writes import Catalog
from .containers.chunks import Chunks
from .containers.tables import Changes, Steps
from .kv import KVStore
from .lookup import validate_node_id

_KV_READS: Final = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})
_KEY_READS: Final = _KV_READS.difference(TREE_VERBS)
_WITH_VALUE: Final = ("get", "get-or-empty")
"""Verbs on single keys whose result has the value."""
_DELETIONS: Final = ("delete", "delete-cas")
_MAX_KEYS_AT_ONCE: Final = 128
"""Maximum number of operations on single keys that a transaction executes without a pause."""


def is_read(op: TxnOp) -> bool:
    """Return whether an operation only reads.

    If several of its fields are set, the first decides, because only that one is executed.
    """
    if op.kv is not None:
        return op.kv.verb in _KV_READS
    part = op.node or op.service or op.check
    return part is None or part.verb == "get"


class Txn(msgspec.Struct, frozen=True):
    """Executor for the operations of a transaction. `datacenter` is the default for nodes without one."""

    kv: KVStore
    catalog: Catalog
    datacenter: str = ""

    def write(self, ops: Sequence[TxnOp]) -> Steps[TxnOutcome]:
        """Execute all operations. If there are errors, the caller must undo the changes. Raises `Moved`."""
        if (owner := self.kv.owner) is not None:
            for key_op in (op.kv for op in ops if op.kv is not None):
                owner.check_write(key_op.verb, key_op.dir_ent.key, key_op.dir_ent.value)
        errors = _validate_all(ops)
        key_ops = [op.kv for op in ops if op.kv is not None and op.kv.verb not in TREE_VERBS]
        if not errors and len(key_ops) == len(ops) <= _MAX_KEYS_AT_ONCE:
            return self._execute_keys(key_ops)
        parts: list[Chunks[TxnResult]] = []
        for number, op in enumerate(ops if not errors else ()):
            try:
                parts.append((yield from self._execute_write(op)))
                yield from self.catalog.destroy_ended_sessions()
            except RequestFailed as error:
                errors.append(TxnError(op_index=number, what=error.text))
            yield
        return TxnOutcome(errors, iter(()) if errors else chain.from_iterable(parts))

    def read(self, ops: Sequence[TxnOp]) -> TxnOutcome:
        """Execute a read-only transaction. An operation that writes gets an error in the outcome.

        Raises `Moved` if another Raft group serves one of the keys.
        """
        if (owner := self.kv.owner) is not None:
            for key_op in (op.kv for op in ops if op.kv is not None):
                owner.check_read(key_op.dir_ent.key, is_tree=key_op.verb in TREE_VERBS)
        errors = _validate_all(ops)
        key_ops = [
            op.kv for op in ops if op.kv is not None and op.kv.verb in _KEY_READS and not (op.node or op.service or op.check)
        ]
        if not errors and len(key_ops) == len(ops) <= _MAX_KEYS_AT_ONCE:
            return self._execute_keys(key_ops)
        parts: list[Chunks[TxnResult]] = []
        for number, op in enumerate(ops if not errors else ()):
            try:
                parts.append(self._execute_read(op))
            except RequestFailed as error:
                errors.append(TxnError(op_index=number, what=error.text))
        return TxnOutcome(errors, iter(()) if errors else chain.from_iterable(parts))

    def _execute_keys(self, ops: Sequence[TxnKVOp]) -> TxnOutcome:
        """Execute operations on single keys, without the pauses and generators whose overhead would equal the work itself."""
        errors: list[TxnError] = []
        entries: list[DirEntry | None] = []
        for number, op in enumerate(ops):
            try:
                entries.append(self._execute_kv(op))
            except RequestFailed as error:
                errors.append(TxnError(op_index=number, what=error.text))
        return TxnOutcome(errors, iter(()) if errors else _build_key_results(ops, entries))

    def _execute_write(self, op: TxnOp) -> Steps[Chunks[TxnResult]]:
        """Execute one operation of a write. Deletions and changes of the catalog work in steps."""
        if op.kv is not None and op.kv.verb == "delete-tree":
            yield from self.kv.delete_tree(op.kv.dir_ent.key)
            return iter(())
        results: list[TxnResult] = []
        if op.kv is not None or is_read(op):
            return self._execute(op)
        if op.node is not None:
            results = [TxnResult(node=node) for node in (yield from self._write_node(op.node))]
        elif op.service is not None:
            results = [TxnResult(service=service) for service in (yield from self._write_service(op.service))]
        elif op.check is not None:
            results = [TxnResult(check=check) for check in self._write_check(op.check)]
        return iter((results,))

    def _execute_read(self, op: TxnOp) -> Chunks[TxnResult]:
        for noun, part in (("Node", op.node), ("Service", op.service), ("Check", op.check)):
            if part is not None and part.verb != "get":
                raise InvalidRequest(f'unknown {noun} verb "{part.verb}"')
        if op.kv is not None and op.kv.verb not in _KV_READS:
            raise InvalidRequest(f'unknown KV verb "{op.kv.verb}"')
        return self._execute(op)

    def _execute(self, op: TxnOp) -> Chunks[TxnResult]:
        """Execute an operation that needs no pause. The results of `get-tree` are read later, from an immutable view."""
        results: list[TxnResult] = []
        if op.kv is not None and op.kv.verb == "get-tree":
            entries = self.kv.ordered.view(op.kv.dir_ent.key).chunks()
            return ([TxnResult(kv=entry) for entry in chunk] for chunk in entries)
        if op.kv is not None:
            return _build_key_results((op.kv,), (self._execute_kv(op.kv),))
        if op.node is not None:
            results = [TxnResult(node=self._get_node(op.node.node))]
        elif op.service is not None:
            results = [TxnResult(service=self._get_service(op.service.node, op.service.service.id))]
        elif op.check is not None:
            results = [TxnResult(check=self._get_check(op.check.check))]
        return iter((results,))

    # --- Keys ---------------------------------------------------------------------------------------------------------

    def _execute_kv(self, op: TxnKVOp) -> DirEntry | None:
        """Execute an operation on one key. Return the entry for its result, or None if the operation has no result."""
        verb = op.verb
        given = op.dir_ent
        kv = self.kv
        if verb == "set":
            return kv.set(given.key, given.value, given.flags)
        if verb in _WITH_VALUE:
            if (entry := kv.rows.get(given.key)) is None and verb == "get":
                raise InvalidRequest(f'key "{given.key}" doesn\'t exist')
            return DirEntry(key=given.key) if entry is None else entry
        if verb == "cas":
            entry = kv.cas(given.key, given.value, given.flags, given.modify_index)
            return _require_found(entry, f'failed to set key "{given.key}", index is stale')
        if verb == "lock":
            entry = kv.lock(given.key, given.value, given.flags, given.session)
            return _require_found(entry, f'failed to lock key "{given.key}", lock is already held')
        if verb == "unlock":
            entry = kv.unlock(given.key, given.value, given.flags, given.session)
            problem = f'failed to unlock key "{given.key}", lock isn\'t held, or is held by another session'
            return _require_found(entry, problem)
        if verb in _KV_READS:
            return self._kv_check(verb, given)
        self._kv_delete(verb, given)
        return None

    def _kv_delete(self, verb: str, given: DirEntry) -> None:
        if verb == "delete":
            self.kv.delete(given.key)
        elif verb == "delete-cas":
            _require(self.kv.delete_cas(given.key, given.modify_index), f'failed to delete key "{given.key}", index is stale')
        else:
            raise InvalidRequest(f'unknown KV verb "{verb}"')

    def _kv_check(self, verb: str, given: DirEntry) -> DirEntry | None:
        key = given.key
        entry = self.kv.rows.get(key)
        if verb == "check-not-exists":
            _require(entry is None, f'key "{key}" exists')
            return None
        if verb == "check-index":
            entry = _require_found(entry, f'failed to check index, key "{key}" doesn\'t exist')
            numbers = f"current modify index {entry.modify_index} != {given.modify_index}"
            _require(entry.modify_index == given.modify_index, f'failed index check for key "{key}", {numbers}')
        else:
            entry = _require_found(entry, f'failed to check session, key "{key}" doesn\'t exist')
            sessions = f'current session "{entry.session}" != "{given.session}"'
            _require(entry.session == given.session, f'failed session check for key "{key}", {sessions}')
        return entry

    # --- Catalog ------------------------------------------------------------------------------------------------------

    def _get_node(self, given: Node) -> Node:
        found = self.catalog.nodes.find_by_id(given.id) if given.id else self.catalog.find_node(given.node)
        return _require_found(found, f'node "{given.node}" doesn\'t exist')

    def _get_service(self, node: str, service_id: str) -> NodeService:
        found = self.catalog.find_service(node, service_id)
        return self.catalog.virtual_ips.show(_require_found(found, f'service "{service_id}" on node "{node}" doesn\'t exist'))

    def _get_check(self, given: HealthCheck) -> HealthCheck:
        found = self.catalog.find_check(given.node, given.check_id)
        return _require_found(found, f'check "{given.check_id}" on node "{given.node}" doesn\'t exist')

    def _write_node(self, op: TxnNodeOp) -> Steps[list[Node]]:
        given = replace(op.node, datacenter=op.node.datacenter or self.datacenter)
        _check_catalog_verb(op.verb, "Node", given, self.catalog.find_node(given.node), f'node "{given.node}"')
        if op.verb in _DELETIONS:
            yield from self.catalog.remove_node(given.node)
            return []
        yield from self.catalog.put_node(given)
        return [_require_found(self.catalog.find_node(given.node), f'node "{given.node}" doesn\'t exist')]

    def _write_service(self, op: TxnServiceOp) -> Steps[list[NodeService]]:
        given = replace(op.service, id=op.service.id or op.service.service)
        existing = self.catalog.find_service(op.node, given.id)
        _check_catalog_verb(op.verb, "Service", given, existing, f'service "{given.id}" on node "{op.node}"')
        if op.verb in _DELETIONS:
            yield from self.catalog.remove_service(op.node, given.id)
            return []
        self.catalog.put_service(op.node, given)
        return [_require_found(self.catalog.find_service(op.node, given.id), f'service "{given.id}" was not stored')]

    def _write_check(self, op: TxnCheckOp) -> list[HealthCheck]:
        given = replace(op.check, check_id=op.check.check_id or op.check.name)
        existing = self.catalog.find_check(given.node, given.check_id)
        _check_catalog_verb(op.verb, "Check", given, existing, f'check "{given.check_id}" on node "{given.node}"')
        if op.verb in _DELETIONS:
            self.catalog.remove_check(given.node, given.check_id)
            return []
        return [self.catalog.put_check(given, given.node)]


def apply_txn(kv: KVStore, catalog: Catalog, changes: Changes, request: TxnRequest) -> Steps[TxnOutcome]:
    """Execute a transaction, and undo the current command if an operation fails. Raises `Moved`."""
    outcome = yield from Txn(kv, catalog, request.datacenter).write(request.ops)
    if outcome.errors:
        yield from changes.undo_in_steps()
    return outcome


def _check_catalog_verb[R: (Node, NodeService, HealthCheck)](
    verb: str, noun: str, given: R, existing: R | None, name: str
) -> None:
    """Raise `InvalidRequest` for an unknown verb, or if the index of a check-and-set does not match. `name` describes the row."""
    index = existing.modify_index if existing is not None else 0
    if verb == "cas":
        _require(index == given.modify_index, f"failed to set {name}, index is stale")
    elif verb == "delete-cas":
        _require(existing is not None and index == given.modify_index, f"failed to delete {name}, index is stale")
    elif verb not in ("set", "delete"):
        raise InvalidRequest(f'unknown {noun} verb "{verb}"')


def _validate_all(ops: Sequence[TxnOp]) -> list[TxnError]:
    """Reject the operations without a valid key for their table. As in Consul, this happens before any is executed."""
    errors: list[TxnError] = []
    for number, op in enumerate(ops):
        try:
            if op.kv is not None:
                if not op.kv.dir_ent.key and op.kv.verb != "delete-tree":
                    raise InvalidRequest("Must provide key")
            elif op.node is not None and op.node.verb != "get":
                _require(bool(op.node.node.node), "Must provide node")
                validate_node_id(op.node.node.id)
        except RequestFailed as error:
            errors.append(TxnError(op_index=number, what=error.text))
    return errors


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise InvalidRequest(problem)


def _require_found[T](row: T | None, problem: str) -> T:
    if row is None:
        raise InvalidRequest(problem)
    return row


def _build_key_results(ops: Sequence[TxnKVOp], entries: Sequence[DirEntry | None]) -> Chunks[TxnResult]:
    """Yield the results of operations on single keys. Followers never read them, so they are created on demand."""
    yield [
        TxnResult(entry if op.verb in _WITH_VALUE else replace(entry, value=None))
        for op, entry in zip(ops, entries, strict=True)
        if entry is not None
    ]
