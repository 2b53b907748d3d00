"""RPC methods of the KV store (`KVS.*`) and of transactions (`Txn.*`).

`install` adds each method with its access rule. A read is only a query of the store. A write has a handler, which runs on the
leader after the token has been checked. For example, `_apply` handles `PUT /v1/kv/a`:

1. `validate_kv` checks the request, and turns it into a `KV` command.
2. `server.propose` appends the command to the Raft log, and waits until it is committed and applied (`replication/replica.py`).
3. The command's result is the reply: True, or False if the condition of a check-and-set or a lock did not hold.

All servers must get the same result from a command. So whatever depends on a clock is decided here, before the log. For example,
the leader rejects a lock during a *lock-delay*, the waiting time after the session of the previous holder has ended.

The error texts are Consul's.
"""

from collections.abc import Awaitable
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, LowMemory, RequestFailed, TooLarge
from discovery.base.identifiers import fold
from discovery.model import commands as c
from discovery.model.authors import Author
from discovery.model.check_secrets import remove_secrets_from_output
from discovery.model.mesh.virtual_ips import without_virtual_ips
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry, refuse_imported, without_peer_meta
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.timestamps import current_time
from discovery.server.access import keys, transactions
from discovery.server.access.call import Rule
from discovery.server.context import GroupContext
from discovery.server.execution.sizes import check_repeated_reads
from discovery.server.execution.store_reads import LongRead
from discovery.server.leader.admission import judge_operation
from discovery.state.growth import estimate_undo_bytes
from discovery.state.store import StateStore
from discovery.state.txn import is_read
from discovery.tasks import join_in_steps

from .catalog import validate_check, wait_for_virtual_ips

KV_OPERATIONS: Final = frozenset({"set", "delete", "delete-cas", "delete-tree", "cas", "lock", "unlock"})
_FREE_REPEATS: Final = 4
"""Maximum number of times that a transaction may read the same data without a check of how large the repeated data is.

It is also the maximum number of `get-tree` operations that may cover the same key.
"""


class Prepare(Protocol):
    """Hook with which a feature can replace the command for a lock or a transaction, before the lock-delays are checked."""

    def __call__[R](self, command: c.Command[R], /) -> Awaitable[c.Command[R]]: ...


async def _keep[R](command: c.Command[R]) -> c.Command[R]:
    return command


def install(server: GroupContext, prepare: Prepare = _keep) -> None:
    server.add_endpoint(
        methods.KVS_APPLY,
        partial(_apply, server, prepare),
        rule=Rule(check=keys.check_apply, prepare=keys.limit_marker),
        is_write=True,
    )
    server.add_read(
        methods.KVS_GET,
        lambda reply: reply.entries,
        lambda s, q: _as_list_or_none(s.kv.get(q.key)),
        rule=Rule(check=keys.check_get),
    )
    server.add_read(
        methods.KVS_LIST,
        lambda reply: reply.entries,
        lambda s, q: _empty_as_none(s.kv.list_under(q.key)),
        long=LongRead(
            lambda s, q: s.kv.list_in_chunks(q.key),
            lambda s, q: s.kv.compute_index(q.key),
            lambda s, q: s.kv_is_large(q.key),
            lambda items: items or None,
        ),
        rule=Rule(
            check=keys.check_list,
            filter=keys.filter_entries,
            may_hide=lambda _store, call: keys.may_hide_below(call, call.request.key),
        ),
    )
    server.add_read(
        methods.KVS_LIST_KEYS,
        lambda reply: reply.keys,
        lambda s, q: _empty_as_none(s.kv.keys(q.prefix, q.seperator)),
        long=LongRead(
            lambda s, q: s.kv.keys_in_chunks(q.prefix, q.seperator),
            lambda s, q: s.kv.compute_index(q.prefix),
            lambda s, q: s.kv_is_large(q.prefix),
            lambda items: items or None,
        ),
        rule=Rule(
            check=keys.check_list_keys,
            prepare=keys.prepare_list_keys,
            filter=keys.filter_keys,
            may_hide=lambda _store, call: keys.may_hide_below(call, call.request.prefix),
        ),
    )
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


async def _apply(server: GroupContext, prepare: Prepare, request: r.KVSRequest) -> bool:
    command: c.Command[bool] = validate_kv(request)
    for admit in server.hooks.before_key_write:
        await admit([request.dir_ent])
    await server.reader.read(require_writable, request.op, request.dir_ent)
    if request.op == "lock":
        # The leader may reject a lock without writing to the log, and must not do so on outdated data.
        await server.dispatcher.wait_until_readable()
        prepared = await prepare(command)
        if await server.reader.read(_must_refuse_lock, server, request.dir_ent, prepared is command):
            return False
        command = prepared
    return await server.propose(command, server.metrics.kvs_apply)


def _must_refuse_lock(store: StateStore, server: GroupContext, wanted: DirEntry, has_all_sessions: bool) -> bool:
    return server.lock_delays.is_delayed(store, wanted.key) or _may_skip_delay(store, server, wanted, has_all_sessions)


def _may_skip_delay(store: StateStore, server: GroupContext, wanted: DirEntry, has_all_sessions: bool) -> bool:
    """Return whether a lock must be rejected now, because proposing it could bypass a lock-delay.

    That is the case if another session holds the key while some writes are not applied yet. One of these writes may end that
    session. Lock-delays are not checked when the log is applied, so the new lock would then succeed at once.

    The result is False if the requesting session is known not to exist. Such a lock is proposed, and fails with the proper error.
    """
    entry = store.kv.rows.get(wanted.key)
    session = fold(wanted.session)
    if entry is None or entry.session in ("", session) or not session:
        return False
    return server.replica.has_pending_writes and (not has_all_sessions or session in store.sessions.table.rows)


def _may_free_locks(op: r.TxnOp) -> bool:
    return op.kv is None or op.kv.verb in ("unlock", "delete", "delete-cas", "delete-tree")


def require_writable(store: StateStore, verb: str, entry: DirEntry) -> None:
    """Raise an error such as `Moved` if this Raft group may not write the key, before the write reaches the log.

    A group that has handed its keys to another group may stop at any moment. The outcome of a write in its log would then be
    unknown.
    """
    if store.kv.owner is not None:
        store.kv.owner.check_write(verb, entry.key, entry.value)


def validate_kv(request: r.KVSRequest, author: Author | None = None) -> c.KV:
    """Return the command for a write. Raises `InvalidRequest`."""
    entry = request.dir_ent
    if request.op not in KV_OPERATIONS:
        raise InvalidRequest(f"Invalid KVS operation '{request.op}'")
    if not entry.key and request.op != "delete-tree":
        raise InvalidRequest("Must provide key")
    return c.KV(request.op, entry.key, entry.value, entry.flags, entry.modify_index, entry.session, author)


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
        elif _may_skip_delay(store, server, wanted, has_all_sessions) and not any(map(_may_free_locks, ops[:number])):
            errors.append(r.TxnError(op_index=number, what=f'failed to lock key "{wanted.key}", lock is already held'))
    return errors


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


def _as_list_or_none[T](result: QueryResult[T | None]) -> QueryResult[list[T] | None]:
    """Wrap the result's value in a list with one item. A value of None stays None."""
    return QueryResult(result.index, None if result.value is None else [result.value], result.topics)


def _empty_as_none[T](result: QueryResult[list[T]]) -> QueryResult[list[T] | None]:
    """Replace an empty list by None."""
    return QueryResult(result.index, result.value or None, result.topics)
