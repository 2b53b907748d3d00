"""Rules for transactions: each operation is checked by itself, and the reply lists all that are rejected."""

from typing import Final

from discovery.acl.check_secrets import protect_check
from discovery.acl.identity import PermissionDenied
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.acl.registrations import RegistrationRules
from discovery.base.structs import replace
from discovery.model.rpc import requests as r
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.tasks import in_batches

from .call import Call, after_write, select_with_store
from .catalog_reads import sees_node, sees_service
from .catalog_writes import create_rules, require_node_change
from .keys import require_key_read, require_key_write, require_list, require_tree_write, sees_common_prefix, sees_key

_GETS: Final = ("get", "get-or-empty")
_DELETES: Final = ("delete", "delete-cas")
_KEY_CHECKS: Final = ("check-index", "check-session")


def find_refusals(store: StateStore, call: Call[r.TxnRequest]) -> Steps[r.TxnResponse | None]:
    errors = yield from _find_errors(store, call)
    return r.TxnResponse(errors=errors) if errors else None


def find_read_refusals(store: StateStore, call: Call[r.TxnReadRequest]) -> Steps[r.TxnReadResponse | None]:
    errors = yield from _find_errors(store, call)
    return r.TxnReadResponse(errors=errors) if errors else None


def _find_errors(store: StateStore, call: Call[r.TxnRequest | r.TxnReadRequest]) -> Steps[list[r.TxnError]]:
    errors: list[r.TxnError] = []
    rules = create_rules(store, call)
    for number, op in enumerate(call.request.ops):
        if op.kv is not None and op.kv.verb in _GETS:
            continue
        yield
        try:
            _check(store, call, op, rules)
        except PermissionDenied as error:
            errors.append(r.TxnError(op_index=number, what=error.text))
    return errors


def _check(store: StateStore, call: Call[object], op: r.TxnOp, rules: RegistrationRules) -> None:
    """Check the permission for one operation of a transaction. The results of `get` operations are filtered afterwards."""
    if op.kv is not None:
        _check_key(store, call, op.kv)
    elif op.node is not None and op.node.verb != "get":
        require_node_change(store, call, op.node.node.node, op.node.node.id)
    elif op.service is not None and op.service.verb != "get":
        rules.require_service(op.service.node, op.service.service, is_removal=op.service.verb in _DELETES)
    elif op.check is not None and op.check.verb != "get":
        check = op.check.check
        rules.require_check(check.node, check.check_id or check.name, check.service_id)


def _check_key(store: StateStore, call: Call[object], op: r.TxnKVOp) -> None:
    key = op.dir_ent.key
    if op.verb == "get-tree":
        require_list(store, call, key)
    elif op.verb == "delete-tree":
        require_tree_write(store, call, key)
    elif op.verb in _KEY_CHECKS:
        require_key_read(store, call, key)
    else:
        require_key_write(store, call, op.verb, op.dir_ent, is_in_transaction=True)


def _sees_all_results(call: Call[r.TxnRequest | r.TxnReadRequest]) -> bool:
    """Return whether a transaction has only keys, and one check shows that the token may read them all."""
    ops = call.request.ops
    keys = [op.kv.dir_ent.key for op in ops if op.kv is not None]
    return len(keys) == len(ops) and sees_common_prefix(call, keys)


async def filter_results(call: Call[r.TxnRequest], reply: r.TxnResponse) -> r.TxnResponse:
    if _sees_all_results(call):
        return reply
    with after_write():
        visible = await select_with_store(call, reply.results or (), _sees_result)
    shown = await _protect_results(call, visible)
    return reply if shown is visible and len(visible) == len(reply.results or ()) else replace(reply, results=shown)


async def filter_read_results(call: Call[r.TxnReadRequest], reply: r.TxnReadResponse) -> r.TxnReadResponse:
    if _sees_all_results(call):
        return reply
    visible = await select_with_store(call, reply.results or (), _sees_result)
    shown = await _protect_results(call, visible)
    if len(visible) < len(reply.results or ()):
        return call.mark_filtered(replace(reply, results=shown))
    return reply if shown is visible else replace(reply, results=shown)


async def _protect_results(call: Call[r.TxnRequest | r.TxnReadRequest], results: list[r.TxnResult]) -> list[r.TxnResult]:
    if not [op for op in call.request.ops if op.check is not None]:
        return results
    authorizer = call.identity.authorizer
    return [
        result if result.check is None else replace(result, check=protect_check(authorizer, result.check))
        async for batch in in_batches(results)
        for result in batch
    ]


def may_hide(store: StateStore, call: Call[r.TxnReadRequest]) -> bool:
    """Return whether the token's rules could hide results of a read-only transaction (see `Rule.may_hide`)."""
    return not _sees_all_results(call) and any(_may_hide_result(store, call, op) for op in call.request.ops)


def _may_hide_result(store: StateStore, call: Call[object], op: r.TxnOp) -> bool:
    if op.kv is None:
        return not call.sees_all((NODE, SERVICE))
    key = op.kv.dir_ent.key
    return not (
        call.identity.authorizer.allows_tree(Access.READ, key) if op.kv.verb == "get-tree" else sees_key(store, call, key)
    )


def _sees_result(store: StateStore, call: Call[object], result: r.TxnResult) -> bool:
    if result.kv is not None:
        return sees_key(store, call, result.kv.key)
    if result.node is not None:
        return sees_node(call, result.node)
    if result.service is not None:
        return sees_service(call, result.service.service)
    check = result.check
    if check is None:
        return True
    # Unlike lists of checks, this needs no permission for the node of a service.
    return sees_service(call, check.service_name) if check.service_id else call.allows(NODE, Access.READ, check.node)
