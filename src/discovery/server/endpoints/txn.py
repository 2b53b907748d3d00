"""RPC methods of transactions (`Txn.*`), which read and write keys and the catalog.

As in `kv.py`, lock-delays are checked here, before the log. The error texts are Consul's.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, LowMemory, RequestFailed, TooLarge
from discovery.model import commands as c
from discovery.model.check_secrets import remove_secrets_from_output
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.records import refuse_imported, without_peer_meta
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.timestamps import current_time
from discovery.server.access import transactions
from discovery.server.access.call import Rule
from discovery.server.context import GroupContext
from discovery.server.execution.sizes import check_repeated_reads
from discovery.server.leader.admission import judge_operation
from discovery.server.leader.exclusive_names import enable_for
from discovery.state.growth import estimate_undo_bytes
from discovery.state.store import StateStore
from discovery.state.txn import is_read
from discovery.tasks import join_in_steps

from .catalog import validate_check, wait_for_virtual_ips
from .kv import Prepare, keep_command, may_skip_delay, require_writable

_FREE_REPEATS: Final = 4
"""Maximum number of times that a transaction may read the same data without a check of how large the repeated data is.

It is also the maximum number of `get-tree` operations that may cover the same key.
"""


def install(server: GroupContext, prepare: Prepare = keep_command) -> None:
    server.add_endpoint(
        methods.TXN_APPLY,
        partial(_apply_transaction, server, prepare),
        rule=Rule(find_refusals=transactions.find_refusals, filter=transactions.filter_results),
        is_write=True,
    )
    server.add_endpoint(
        methods.TXN_READ,
        partial(_read_transaction, server),
        rule=Rule(
            find_refusals=transactions.find_read_refusals,
            filter=transactions.filter_read_results,
            may_hide=transactions.may_hide,
            keeps_index=True,
        ),
        allow_stale=True,
        duration=server.metrics.txn_read,
    )


def _validate_operations(store: StateStore, request: r.TxnRequest | r.TxnReadRequest) -> None:
    """Raise `InvalidRequest` for an operation that the store would silently skip, such as Consul's operations on sessions.

    Raise `TooLarge` if the transaction would return the same data many times. The data is read before the token's filter applies,
    so even a token without permissions could cause that work.
    """
    trees = [op.kv.dir_ent.key for op in request.ops if op.kv is not None and op.kv.verb == "get-tree"]
    if len(trees) > _FREE_REPEATS and (count := max(sum(map(key.startswith, trees)) for key in trees)) > _FREE_REPEATS:
        raise TooLarge(
            f"Field Ops is too large: {count} get-tree operations cover the same key, and the limit is {_FREE_REPEATS}"
        )
    if len(request.ops) > _FREE_REPEATS:
        check_repeated_reads(store, request.ops)
    for number, op in enumerate(request.ops):
        if op.kv is None and op.node is None and op.service is None and op.check is None:
            raise InvalidRequest(f"operation {number} of the transaction is not supported, expected KV, Node, Service or Check")
        if op.node or op.service or op.check:
            refuse_imported(
                op.node.node if op.node else None,
                op.service.service if op.service else None,
                op.check.check if op.check else None,
            )


async def _apply_transaction(server: GroupContext, prepare: Prepare, request: r.TxnRequest) -> r.TxnResponse:
    await server.reader.read(_validate_operations, request)
    if all(map(is_read, request.ops)):
        # Reads need no permission to write, so they must not reach the log.
        await server.replica.barriers.confirm_leadership()
        return await _build_response(await server.reader.read(StateStore.txn_read_in_chunks, request.ops))
    async with server.repeated_data.admit(server.reader, request):
        return await _write_transaction(server, prepare, request)


async def _write_transaction(server: GroupContext, prepare: Prepare, request: r.TxnRequest) -> r.TxnResponse:
    for admit in server.hooks.before_key_write:
        await admit(op.kv.dir_ent for op in request.ops if op.kv is not None)
    ops = [op if op.service is None else _without_server_fields(op, op.service) for op in request.ops]
    ops = [op if op.check is None else _without_quoted_secrets(op, op.check) for op in ops]
    if any(op.kv is not None and op.kv.verb == "lock" for op in ops):
        await server.dispatcher.wait_until_readable()
    # Other deletions free their rows as they go. This one would kill all servers, and again when they replay the log.
    if await server.reader.read(estimate_undo_bytes, ops) > max(0, server.replica.admission.monitor.free_bytes):
        raise RequestFailed(
            "not enough memory for a transaction that deletes this much data. Delete the data without a transaction, "
            'for example with "discovery kv delete -recurse"',
            status=LowMemory.status,
        )
    command = await prepare(c.Txn(replace(request, token="", ops=ops), current_time(), is_admitted=True))
    if errors := await server.reader.read(_find_errors, server, ops, isinstance(command, c.Txn)):
        return r.TxnResponse(errors=errors)
    outcome = await server.propose(command, server.metrics.txn_apply)
    await enable_for(server.replica, (op.service.service for op in ops if op.service is not None))
    await wait_for_virtual_ips(server, (op.service.service for op in ops if op.service is not None))
    return await _build_response(outcome)


def _find_errors(store: StateStore, server: GroupContext, ops: list[r.TxnOp], has_all_sessions: bool) -> list[r.TxnError]:
    errors = []
    for number, op in enumerate(ops):
        if op.check is not None and op.check.verb in ("set", "cas"):
            validate_check(op.check.check)
        if refusal := judge_operation(store, op.service):
            errors.append(r.TxnError(op_index=number, what=refusal))
        if op.kv is not None:
            require_writable(store, op.kv.verb, op.kv.dir_ent)
        if op.kv is None or op.kv.verb != "lock":
            continue
        wanted = op.kv.dir_ent
        if server.lock_delays.is_delayed(store, wanted.key):
            errors.append(r.TxnError(op_index=number, what=f'failed to lock key "{wanted.key}" due to lock delay'))
        elif may_skip_delay(store, server, wanted, has_all_sessions) and not any(map(_may_free_locks, ops[:number])):
            errors.append(r.TxnError(op_index=number, what=f'failed to lock key "{wanted.key}", lock is already held'))
    return errors


def _may_free_locks(op: r.TxnOp) -> bool:
    return op.kv is None or op.kv.verb in ("unlock", "delete", "delete-cas", "delete-tree")


async def _build_response(outcome: c.TxnOutcome) -> r.TxnResponse:
    return r.TxnResponse(errors=outcome.errors or None, results=None if outcome.errors else await join_in_steps(outcome.results))


def _without_server_fields(op: r.TxnOp, change: r.TxnServiceOp) -> r.TxnOp:
    return replace(op, service=replace(change, service=without_peer_meta(without_virtual_ips(change.service))))


def _without_quoted_secrets(op: r.TxnOp, change: r.TxnCheckOp) -> r.TxnOp:
    return replace(op, check=replace(change, check=remove_secrets_from_output(change.check)))


async def _read_transaction(server: GroupContext, request: r.TxnReadRequest) -> r.TxnReadResponse:
    await server.reader.read(_validate_operations, request)
    outcome = await server.reader.read(StateStore.txn_read_in_chunks, request.ops)
    return r.TxnReadResponse(
        results=None if outcome.errors else await join_in_steps(outcome.results),
        errors=outcome.errors or None,
        known_leader=server.replica.known_leader,
        last_contact=int(server.replica.freshness.last_contact() * 1e9),
    )
