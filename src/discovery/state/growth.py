"""Classification of commands by the memory watermark at which the leader rejects them. See `replication/memory.py`.

The rule: a command that may add data stops at `Watermark.DATA`. One that clients need to continue their current work, or that
replaces a row by one that is no larger, stops at `Watermark.LAST`. Deletions, revocations and changes of health never stop. To
replace an intention by a denial is a revocation too.

These functions only look up single rows, so they may run while an entry is half applied. At worst they then misjudge a size.
"""

import sys
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, cast

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model import commands as c
from discovery.model.acl import REVOCATION_PREFIX
from discovery.model.deregister_everywhere import MARKER_PREFIX, build_marker_prefix, has_marker_value, parse_marker_key
from discovery.model.feature import Schema
from discovery.model.records import (
    CRITICAL,
    DEFAULT_WEIGHTS,
    PASSING,
    WARNING,
    DirEntry,
    HealthCheck,
    Node,
    NodeService,
    find_check_type,
    is_reserved,
)
from discovery.model.retired_nodes import name_retirement_policy
from discovery.model.rpc.requests import RegisterRequest, TxnOp
from discovery.model.semaphores import SEMAPHORE_FLAGS
from discovery.validation.sizes import measure_bytes

from .catalog.services import with_defaults
from .catalog_state import LONG_LIST
from .containers.tables import with_indexes
from .store import StateStore

_GROWING_OPERATIONS: Final = ("set", "cas", "lock")
"""Operations on keys, nodes, services and checks that add data, or replace it by other data of any size."""
_STATUSES: Final = (PASSING, WARNING, CRITICAL)
_SHORT_OUTPUT_LENGTH: Final = 64
_UNDO_BYTES_PER_KEY: Final = 500
_UNDO_BYTES_PER_ROW: Final = 1000


class Watermark(IntEnum):
    """Percentage of the memory limit from which a server rejects a kind of growth."""

    FIRST = 70
    """New xDS streams, and the growth of imports."""
    DATA = 75
    LAST = 85
    RESERVE = 100
    """Small additions that take access away. A limited number of them pass the last watermark (`MemoryAdmission.admit`)."""
    NEVER = sys.maxsize


def needs_space(schema: Schema, command: c.Command[object]) -> bool:
    """Return whether a command may add data of any size to the state. Features decide this for their own commands."""
    match command:
        case c.KV(op=op):
            return op in _GROWING_OPERATIONS
        case c.Register(request=registration):
            return registration.service is not None
        case c.SessionChange(request=change):
            return change.op != "destroy"
        case c.PreparedQueryChange(request=change):
            return change.op != "delete"
        case c.Txn(request=transaction):
            parts = (operation.kv or operation.node or operation.service for operation in transaction.ops)
            return any(part is not None and part.verb in _GROWING_OPERATIONS for part in parts)
        case c.RestoreChunk(data=data):
            return bool(data)
        case c.RegisterMany():
            return True
        case _:
            feature = schema.owners.get(type(command))
            return bool(feature and feature.needs_space and feature.needs_space(command))


def find_watermark(store: StateStore, command: c.Command[object]) -> Watermark:
    """Return the watermark from which the leader rejects a command.

    This refines `needs_space`. Every write uses disk space, but a write uses memory only if it leaves larger rows behind.
    """
    match command:
        case c.KV():
            return _find_key_watermark(store, command.op, command.key, command.value, command.flags)
        case c.Register():
            return find_registration_watermark(store, command.request)
        case c.Txn():
            return min((_find_operation_watermark(store, op) for op in command.request.ops), default=Watermark.NEVER)
        case c.AclSet():
            return Watermark.LAST if any(_list_acl_additions(store, command)) else Watermark.NEVER
        case c.CoordinateBatch():
            # Agents use only the default segment, so each node has one row. Other callers can invent segments.
            keys = ((fold(node), segment) for node, segment, _ in command.updates if segment)
            return Watermark.NEVER if all(key in store.coordinates.table.rows for key in keys) else Watermark.DATA
        case c.RestoreChunk():
            # A restore drops the state before it loads the backup, and may be the operator's way out.
            return Watermark.NEVER
        case _ if not needs_space(store.schema, command):
            return Watermark.NEVER
        case _:
            watermark = store.find_owner(type(command)).find_watermark(command) if type(command) in store.schema.owners else None
            return Watermark(watermark or (Watermark.LAST if command.is_essential else Watermark.DATA))


def find_registration_watermark(store: StateStore, request: RegisterRequest) -> Watermark:
    watermarks = [_find_check_watermark(store, request.node, check) for check in request.checks or ()]
    if store.catalog.changes_node(request):
        node = Node(request.id, request.node, request.address, request.datacenter, request.tagged_addresses, request.node_meta)
        watermarks.append(_compare_sizes(store.catalog.find_node(request.node), replace(node, locality=request.locality)))
    if request.service is not None:
        watermarks.append(_find_service_watermark(store, request.node, request.service))
    return min(watermarks, default=Watermark.NEVER)


def estimate_undo_bytes(store: StateStore, ops: Iterable[TxnOp]) -> int:
    """Return roughly the memory that a transaction needs so that it can undo its large deletions. 0 if it has none."""
    keys = rows = 0
    for op in ops:
        if op.kv is not None and op.kv.verb == "delete-tree":
            keys += store.kv.ordered.estimate_count(op.kv.dir_ent.key)
        elif op.node is not None and op.node.verb.startswith("delete"):
            node = fold(op.node.node.node)
            rows += sum(
                len(table.by_node[node]) for table in (store.catalog.services, store.catalog.checks, store.sessions.table)
            )
    return keys * _UNDO_BYTES_PER_KEY + rows * _UNDO_BYTES_PER_ROW if keys + rows >= LONG_LIST else 0


def shorten_outputs[R](store: StateStore, command: c.Command[R]) -> c.Command[R]:
    """Return the command with each check output cut short that would use more memory than the stored one.

    Above the last watermark, a change of health must still succeed, but must not add data.
    """

    def shorten(node: str, check: HealthCheck) -> HealthCheck:
        stored = store.catalog.find_check(node, check.check_id)
        if stored is not None and sys.getsizeof(check.output) <= sys.getsizeof(stored.output):
            return check
        return replace(check, output=check.output[:_SHORT_OUTPUT_LENGTH])

    def shorten_operation(op: TxnOp) -> TxnOp:
        return (
            op if op.check is None else replace(op, check=replace(op.check, check=shorten(op.check.check.node, op.check.check)))
        )

    if isinstance(command, c.Register) and (request := command.request).checks:
        checks = [shorten(request.node, check) for check in request.checks]
        return cast(c.Command[R], replace(command, request=replace(request, checks=checks)))
    if isinstance(command, c.Txn):
        ops = list(map(shorten_operation, command.request.ops))
        return cast(c.Command[R], replace(command, request=replace(command.request, ops=ops)))
    return command


def _find_operation_watermark(store: StateStore, op: TxnOp) -> Watermark:
    if op.kv is not None:
        entry = op.kv.dir_ent
        return _find_key_watermark(store, op.kv.verb, entry.key, entry.value, entry.flags)
    if op.node is not None and op.node.verb in _GROWING_OPERATIONS:
        return _compare_rows(store.catalog.find_node(op.node.node.node), op.node.node)
    if op.service is not None and op.service.verb in _GROWING_OPERATIONS:
        return _find_service_watermark(store, op.service.node, op.service.service)
    if op.check is not None and op.check.verb in _GROWING_OPERATIONS:
        return _find_check_watermark(store, op.check.check.node, op.check.check)
    return Watermark.NEVER


def _find_key_watermark(store: StateStore, op: str, key: str, value: bytes | None, flags: int) -> Watermark:
    stored = store.kv.rows.get(key)
    grows = stored is None or len(value or b"") > len(stored.value or b"")
    if op == "unlock":
        # The release of a lock stores a value too.
        return Watermark.LAST if grows and stored is not None else Watermark.NEVER
    if op not in _GROWING_OPERATIONS:
        return Watermark.NEVER
    if op != "lock" and _marks_instance(store, key, value):
        return Watermark.NEVER
    is_essential = op == "lock" or flags == SEMAPHORE_FLAGS or key.startswith(MARKER_PREFIX)
    return Watermark.DATA if grows and not is_essential else Watermark.LAST


def _marks_instance(store: StateStore, key: str, value: bytes | None) -> bool:
    """Return whether a write is the marker of a registered instance. Each instance has one, which is smaller than its row."""
    node, service_id = parse_marker_key(key) or ("", "")
    service = store.catalog.find_service(node, service_id) if node else None
    return service is not None and key == build_marker_prefix(node) + service.id and has_marker_value(DirEntry(value=value))


def _find_service_watermark(store: StateStore, node: str, service: NodeService) -> Watermark:
    service = replace(with_defaults(service), weights=service.weights or DEFAULT_WEIGHTS)
    return _compare_rows(store.catalog.find_service(node, service.id), service)


def _find_check_watermark(store: StateStore, node: str, check: HealthCheck) -> Watermark:
    stored = store.catalog.find_check(node, check.check_id)
    if stored is None:
        return Watermark.LAST if is_reserved(check.check_id) else Watermark.DATA
    return _compare_rows(_extract_definition(stored), _extract_definition(check))


def _extract_definition(check: HealthCheck) -> HealthCheck:
    """Return a check without the fields that a change of health sets, and without those that the store fills in."""
    if check.service_id:
        check = replace(check, service_id=fold(check.service_id), service_name="", service_tags=None)
    return replace(
        with_indexes(check, 0, 0),
        node="",
        status="" if check.status in _STATUSES else check.status,
        status_changed_at="",
        output="",
        type=check.type or find_check_type(check.definition),
        service_tags=check.service_tags or None,
    )


def _compare_rows[Row: (Node, NodeService, HealthCheck)](stored: Row | None, new: Row) -> Watermark:
    is_same = stored is not None and with_indexes(stored, 0, 0) == with_indexes(new, 0, 0)
    return Watermark.NEVER if is_same else _compare_sizes(stored, new)


def _compare_sizes[Row: (Node, NodeService, HealthCheck)](stored: Row | None, new: Row) -> Watermark:
    """Return the watermark for a changed row. It is never `NEVER`, because text of one size can use four times the memory."""
    grows = stored is None or measure_bytes(with_indexes(new, 0, 0)) > measure_bytes(with_indexes(stored, 0, 0))
    return Watermark.DATA if grows else Watermark.LAST


def _list_acl_additions(store: StateStore, command: c.AclSet) -> Iterator[bool]:
    """Yield whether each object is new. An update may take permissions away, and some policies and roles record a revocation."""
    acl = store.acl
    yield from (each.accessor not in acl.tokens.rows for each in command.tokens)
    retired = name_retirement_policy("")
    yield from (each.id not in acl.policies.rows and not each.name.startswith(retired) for each in command.policies)
    yield from (each.id not in acl.roles.rows and not each.name.startswith(REVOCATION_PREFIX) for each in command.roles)
    yield from (fold(each.name) not in acl.auth_methods.rows for each in command.auth_methods)
    yield from (each.id not in acl.binding_rules.rows for each in command.binding_rules)
