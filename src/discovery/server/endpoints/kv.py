"""RPC methods of the KV store (`KVS.*`). `txn.py` has transactions.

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

from discovery.base.errors import InvalidRequest
from discovery.base.identifiers import fold
from discovery.model import commands as c
from discovery.model.authors import Author
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.access import keys
from discovery.server.access.call import Rule
from discovery.server.context import GroupContext
from discovery.server.execution.store_reads import LongRead
from discovery.state.store import StateStore

KV_OPERATIONS: Final = frozenset({"set", "delete", "delete-cas", "delete-tree", "cas", "lock", "unlock"})


class Prepare(Protocol):
    """Hook with which a feature can replace the command for a lock or a transaction, before the lock-delays are checked."""

    def __call__[R](self, command: c.Command[R], /) -> Awaitable[c.Command[R]]: ...


async def keep_command[R](command: c.Command[R]) -> c.Command[R]:
    return command


def install(server: GroupContext, prepare: Prepare = keep_command) -> None:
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
    return server.lock_delays.is_delayed(store, wanted.key) or may_skip_delay(store, server, wanted, has_all_sessions)


def may_skip_delay(store: StateStore, server: GroupContext, wanted: DirEntry, has_all_sessions: bool) -> bool:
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


def _as_list_or_none[T](result: QueryResult[T | None]) -> QueryResult[list[T] | None]:
    """Wrap the result's value in a list with one item. A value of None stays None."""
    return QueryResult(result.index, None if result.value is None else [result.value], result.topics)


def _empty_as_none[T](result: QueryResult[list[T]]) -> QueryResult[list[T] | None]:
    """Replace an empty list by None."""
    return QueryResult(result.index, result.value or None, result.topics)
