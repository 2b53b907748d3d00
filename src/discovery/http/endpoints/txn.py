"""`/v1/txn`: transactions."""

from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from typing import ClassVar, Final

from discovery.base.errors import InvalidRequest, TooLarge
from discovery.http.openapi.operation import COMMON, CONSISTENCY, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import (
    CATALOG_RULES,
    DecodeError,
    Decoder,
    find_dropped_fields,
    may_name_dropped_field,
    parse_json,
    run_decoder,
)
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import DirEntry, HealthCheck, Node, NodeService, Record
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    RegisterRequest,
    TxnCheckOp,
    TxnError,
    TxnKVOp,
    TxnNodeOp,
    TxnOp,
    TxnReadRequest,
    TxnReadResponse,
    TxnRequest,
    TxnResponse,
    TxnResult,
    TxnServiceOp,
)
from discovery.syntax.field_names import always, null
from discovery.syntax.go_text import go_quote
from discovery.tasks import find_long_lists, map_in_batches
from discovery.validation.check_fields import find_catalog_check_warnings, find_catalog_service_warnings
from discovery.validation.dns_names import find_address_warnings, find_name_warnings
from discovery.validation.unsupported_fields import find_service_gaps

from .access import server_decides
from .catalog import warn_of_owning_agent
from .results import MetaInBody, list_meta_fields, nullify_check_lists, nullify_service_lists
from .unclean_keys import is_stored

MAX_OPERATIONS: Final = 128
_KV_WRITES: Final = frozenset({"set", "delete", "delete-cas", "delete-tree", "cas", "lock", "unlock"})
_CREATING: Final = ("set", "cas")
_get_check: Final = attrgetter("check")
_ERROR_PREFIX: Final = "Failed to parse body: "
_TOO_LARGE: Final = (
    "Request body({size} bytes) too large, max size: {limit} bytes. "
    "See https://www.consul.io/docs/agent/config/config-files#txn_max_req_len."
)


class KVOperation(Record, frozen=True, kw_only=True):
    scope_fields: ClassVar[tuple[str, ...]] = ("partition",)

    verb: str = always(str)
    key: str = always(str)
    value: bytes | None = always(null)
    flags: int = always(int)
    index: int = always(int)
    session: str = always(str)
    namespace: str = always(str)


class NodeOperation(Record, frozen=True, kw_only=True):
    verb: str = always(str)
    node: Node = always(Node)


class ServiceOperation(Record, frozen=True, kw_only=True):
    verb: str = always(str)
    node: str = always(str)
    service: NodeService = always(NodeService)


class CheckOperation(Record, frozen=True, kw_only=True):
    verb: str = always(str)
    check: HealthCheck = always(HealthCheck)


class Operation(Record, frozen=True, kw_only=True):
    """Operation of a transaction. If several fields are set, only the first one is used."""

    kv: KVOperation | None = always(null)
    node: NodeOperation | None = always(null)
    service: ServiceOperation | None = always(null)
    check: CheckOperation | None = always(null)


class TxnReadReply(MetaInBody, frozen=True):
    """Reply to a read-only transaction, with the fields in Consul's order."""

    results: list[TxnResult] | None
    errors: list[TxnError] | None


_operation: Final = Decoder(Operation, CATALOG_RULES)
_operations: Final = Decoder(list[Operation], CATALOG_RULES)


@documented(
    "Executes multiple operations in a single transaction.",
    params=(*COMMON, *CONSISTENCY, "restore"),
    body=list[Operation],
    reply=TxnReadReply,
)
async def apply(context: RequestContext) -> Reply:
    options = context.api.options
    limit = max(options.limits.txn_max_req_len, options.limits.kv_max_value_size)
    decoded, warnings = await run_decoder(_decode, await context.read_body(limit, _TOO_LARGE))
    if len(decoded) > MAX_OPERATIONS and (len(decoded) > 2 * MAX_OPERATIONS or _count(decoded) > MAX_OPERATIONS):
        raise TooLarge(f"Transaction contains too many operations ({len(decoded)} > {MAX_OPERATIONS})")
    operations = [converted for item in decoded if (converted := _convert(item, options.limits.kv_max_value_size)) is not None]
    if _has_write(operations):
        context.warn(warnings)
        for operation in operations:
            await _require_addressable(context, operation)
            if operation.service is not None and operation.service.verb in _CREATING:
                context.warn(find_service_gaps(operation.service.service))
                context.warn(find_catalog_service_warnings(operation.service.service))
                written = RegisterRequest(
                    datacenter=context.datacenter, node=operation.service.node, service=operation.service.service
                )
                warn_of_owning_agent(context, written)
            elif operation.node is not None and operation.node.verb in _CREATING:
                context.warn(find_name_warnings("node", operation.node.node.node))
                context.warn(find_address_warnings(operation.node.node.address))
            elif operation.check is not None and operation.check.verb in _CREATING:
                check = operation.check.check
                context.warn(find_catalog_check_warnings(check))
                warn_of_owning_agent(context, RegisterRequest(datacenter=context.datacenter, node=check.node, check=check))
        reply = await context.call(methods.TXN_APPLY, TxnRequest(ops=operations, **context.request_fields()))
        for each in () if reply.errors else operations:
            if each.kv is not None and each.kv.verb == "lock":
                context.api.locks.add(each.kv.dir_ent.key, each.kv.dir_ent.session)
        if find_long_lists(reply):
            context.long_replies.append(reply)
        body = TxnResponse(results=await _convert_results(reply), errors=reply.errors or None)
        return await context.long_json_reply(body, status=409 if reply.errors else 200)
    return await _read(context, operations)


def _count(operations: list[Operation]) -> int:
    """Return the number of operations.

    A `check-index` followed by a write of the same key counts as one, like the equivalent `cas`.
    """
    pairs = ((first.kv, second.kv) for first, second in pairwise(operations) if first.kv and second.kv)
    return len(operations) - sum(
        check.verb == "check-index" and write.verb in ("delete", "lock") and check.key == write.key for check, write in pairs
    )


async def _require_addressable(context: RequestContext, operation: TxnOp) -> None:
    """Reject an operation that may create an object whose name clients could not put into a URL, such as `a/../b`.

    Operations that read or delete an existing object with such a name are allowed. Such a key can also be changed and restored.
    """
    if operation.kv is not None and operation.kv.verb in (*_CREATING, "lock"):
        key = operation.kv.dir_ent.key
        try:
            _require_addressable_key(context, key)
        except InvalidRequest:
            if "restore" not in context.params and not await is_stored(context, key):
                raise
    elif operation.node is not None and operation.node.verb in _CREATING:
        context.require_addressable(operation.node.node.node)
    elif operation.service is not None and operation.service.verb in _CREATING:
        context.require_addressable(operation.service.service.service)


def _require_addressable_key(context: RequestContext, key: str) -> None:
    # The CLI and Consul's Go client remove a leading slash, so they would ask for `a` instead of `/a`.
    if key.startswith("/"):
        raise InvalidRequest(f"Invalid key {go_quote(key)}: it must not begin with a slash")
    context.require_addressable(key)


async def _read(context: RequestContext, operations: list[TxnOp]) -> Reply:
    reply = await context.call(methods.TXN_READ, TxnReadRequest(ops=operations, **context.query_options()))
    body = TxnReadReply(
        results=await _convert_results(reply),
        errors=reply.errors or None,
        **{**list_meta_fields(reply), "consistency_level": ""},
    )
    known = b"true" if reply.known_leader else b"false"
    extra = b"X-Consul-Knownleader: %s\r\nX-Consul-Lastcontact: %d\r\n" % (known, reply.last_contact // 10**6)
    return await context.long_json_reply(body, status=409 if reply.errors else 200, headers=extra)


async def _convert_results(reply: TxnResponse | TxnReadResponse) -> list[TxnResult] | None:
    if reply.errors:
        return None
    return await map_in_batches(_nullify_lists, reply.results or ())


def _nullify_lists(results: Sequence[TxnResult]) -> list[TxnResult]:
    shown = list(results)
    for position, result in enumerate(results):
        if result.service is not None:
            shown[position] = TxnResult(service=nullify_service_lists(result.service))
        elif result.check is not None:
            shown[position] = TxnResult(check=nullify_check_lists(result.check))
    return shown


def _decode(body: bytes) -> tuple[list[Operation], list[str]]:
    """Decode the operations of a transaction. Also return warnings about fields in the body that have no effect."""
    # Only an operation on a check has such fields, but a key may well contain one of their names.
    operations = _operations.decode_plain(body)
    if operations is not None and not (any(map(_get_check, operations)) and may_name_dropped_field(body)):
        return operations, []
    try:
        value = parse_json(body)
        if value is None:
            return [], []
        if type(value) is not list:
            kind = {dict: "object", str: "string", bool: "bool"}.get(type(value), "number")
            raise DecodeError(f"json: cannot unmarshal {kind} into Go value of type api.TxnOps")
        return [_operation.convert(item) for item in value], list(find_dropped_fields(value))
    except DecodeError as error:
        raise InvalidRequest(f"{_ERROR_PREFIX}{error}") from None


def _convert(operation: Operation, max_value_size: int) -> TxnOp | None:
    """Convert an operation to its RPC form. Return None if it is empty."""
    if (kv := operation.kv) is not None:
        if kv.value is not None and len(kv.value) > max_value_size:
            raise TooLarge(f'Value for key "{kv.key}" is too large ({len(kv.value)} > {max_value_size} bytes)')
        entry = DirEntry(key=kv.key, value=kv.value or None, flags=kv.flags, session=kv.session, modify_index=kv.index)
        return TxnOp(kv=TxnKVOp(verb=kv.verb, dir_ent=entry))
    if operation.node is not None:
        return TxnOp(node=TxnNodeOp(verb=operation.node.verb, node=operation.node.node))
    if (service := operation.service) is not None:
        return TxnOp(service=TxnServiceOp(verb=service.verb, node=service.node, service=service.service))
    if operation.check is not None:
        return TxnOp(check=TxnCheckOp(verb=operation.check.verb, check=operation.check.check))
    return None


def _has_write(operations: list[TxnOp]) -> bool:
    """Return whether an operation changes data. The result for an unknown verb does not matter, because servers reject it."""
    for operation in operations:
        other = operation.node or operation.service or operation.check
        if (operation.kv is not None and operation.kv.verb in _KV_WRITES) or (other is not None and other.verb != "get"):
            return True
    return False


ROUTES: Final = (Route("/v1/txn", {"PUT": apply}, server_decides),)
