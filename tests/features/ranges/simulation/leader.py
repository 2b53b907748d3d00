"""The leader of a group: its tasks, and its endpoints for the router. Both only connect the real logic to the simulation."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, Moved
from discovery.features.ranges import schema as s
from discovery.features.ranges.logic import moves, parts, sessions
from discovery.features.ranges.logic.throttle import Throttle
from discovery.features.ranges.schema import routing as routing
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model import commands as c
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.server.endpoints.kv import validate_kv
from discovery.state.containers.chunks import join_chunks
from discovery.state.store import StateStore
from tests.features.ranges.stores import create_reader

from .environment import Violation
from .group import Group
from .network import Network, TableCopy
from .scheduler import Future, Sleep

RETRY_SECONDS: Final = 0.2
DELAYED: Final = "lock-delay"
"""Result of a lock during its lock-delay, so that a client can tell it from a lock that is held."""


class Leader:
    """Implementation of `GroupLeader` for one term. It can still call all groups after the term has ended."""

    def __init__(self, network: Network, group: Group) -> None:
        self.group, self.store = group.id, group.store
        self.read = create_reader(group.store).read
        self._network, self._own = network, group

    async def propose(self, group: int, command: Any) -> Any:
        return await self._network.call(group, lambda called: called.propose(command), is_write=True)

    async def read_chunk(self, move: s.Move, attempt: int, start: s.Cursor) -> s.Chunk | None:
        environment = self._network.environment

        async def read(source: Group) -> s.Chunk | None:
            source.require_leader()
            if environment.draw_fault(environment.plan.loss_rate):
                # A former leader responds. The follower stands in for it, except for the lock-delays of a last chunk.
                old = source.follower.feature(State).read_chunk(move.id, attempt, start, environment.plan.chunk_keys)
                if old is None or not old.is_last:
                    return old
            chunk = source.state.read_chunk(move.id, attempt, start, environment.plan.chunk_keys)
            if chunk is not None and source.throttle is not None:
                source.throttle.on_chunk(source.state, chunk)
            if chunk is None or not chunk.is_last:
                return chunk
            remaining = ((key, until - environment.now) for key, until in source.delays.items() if key in move.span)
            return replace(chunk, delays=[s.LockDelay(key, int(seconds * 1e9)) for key, seconds in remaining if seconds > 0])

        chunk: s.Chunk | None = await self._network.call(move.source, read, is_write=False)
        return chunk

    async def find_sessions(self, ids: Sequence[str]) -> r.IndexedSessions:
        async def read(main: Group) -> r.IndexedSessions:
            table = self.choose_sessions_store(main).sessions
            found = [table.table.rows[each] for each in ids if each in table.table.rows]
            return r.IndexedSessions(index=table.list_all().index, sessions=found)

        reply: r.IndexedSessions = await self._network.call(MAIN, read, is_write=False)
        return reply

    def choose_sessions_store(self, main: Group) -> StateStore:
        main.require_leader()
        return main.store

    async def wait(self, topics: Sequence[Topic], seconds: float | None) -> bool:
        return await self._own.wait(self.store, topics, seconds)

    def list_leader_tasks(self, copy: TableCopy) -> list[Callable[[], Awaitable[None]]]:
        throttle = self._own.throttle = Throttle(self)
        leader_tasks: list[Callable[[], Awaitable[None]]] = [
            partial(self._drive_moves, copy),
            moves.FreezeLimit(self).run,
            throttle.run,
        ]
        return leader_tasks if self.group == MAIN else [*leader_tasks, partial(sessions.follow_sessions, self)]

    async def _drive_moves(self, copy: TableCopy) -> None:
        while True:
            table = copy.table
            if (move := table.find_move(self.group)) and move.target == self.group:
                await moves.drive_move(self, move)
            await copy.wait_for_other(table)


async def repeat(task: Callable[[], Awaitable[None]]) -> None:
    """Run a task of a leader again whenever it fails."""
    while True:
        try:
            await task()
        except DiscoveryError:
            await Sleep(RETRY_SECONDS)


# --- Endpoints --------------------------------------------------------------------------------------------------------


async def execute(network: Network, method: Method[Any, Any], request: Any, group: Group) -> Any:
    """Return a group's reply to a call of the router."""
    if method in _READS:
        return await _read(network, group, request, *_READS[method])
    group.require_leader()
    if method == routing.RAISE_INDEX:
        return await group.propose(s.RaiseIndex(request.index))
    if method == routing.DELETE_PART:
        return await group.propose(s.DeletePart(request.prefix, request.expected))
    if method == methods.TXN_READ:
        return group.store.txn_read_in_chunks(request.ops).to_response()
    return await _write(network, group, validate_kv(request) if method == methods.KVS_APPLY else c.Txn(request))


async def _write(network: Network, group: Group, write: c.KV | c.Txn) -> Any:
    if group.throttle is not None and group.throttle.is_active:
        admitted = Future(network.environment)
        ops = [] if isinstance(write, c.KV) else write.request.ops
        entries = [DirEntry(key=write.key, value=write.value)] if isinstance(write, c.KV) else []
        group.throttle.admit(entries + [op.kv.dir_ent for op in ops if op.kv], admitted.set)
        network.environment.counters["writes throttled"] += not admitted.is_done
        await admitted
    command = write if group.id == MAIN else await sessions.prepare_locks(Leader(network, group), write)
    # This is `LockDelays.is_delayed` in virtual time.
    for lock in s.list_locks(write):
        if group.store.kv.owner is not None:
            group.store.kv.owner.check_write("unlock", lock.key, None)
        if group.delays.get(lock.key, 0) > network.environment.now:
            return DELAYED
    return await group.propose(command)


Query = Callable[[StateStore, Any], QueryResult[Any]]
BuildReply = Callable[[Any], Any]

_READS: Final[dict[Method[Any, Any], tuple[Query, BuildReply]]] = {
    methods.KVS_GET: (lambda store, q: store.kv.get(q.key), lambda row: r.IndexedDirEntries(entries=[row] if row else None)),
    methods.KVS_LIST: (lambda store, q: store.kv.list_under(q.key), lambda rows: r.IndexedDirEntries(entries=rows)),
    methods.KVS_LIST_KEYS: (lambda store, q: store.kv.keys(q.prefix, q.seperator), lambda keys: r.IndexedKeyList(keys=keys)),
    routing.PART_INDEX: (parts.read_index, lambda counter: routing.PartIndex(counter=counter)),
    routing.PART_ENTRIES: (parts.list_entries, lambda chunks: r.IndexedDirEntries(entries=join_chunks(chunks))),
    routing.PART_KEYS: (parts.list_keys, lambda chunks: r.IndexedKeyList(keys=join_chunks(chunks))),
}


async def _read(network: Network, group: Group, request: Any, query: Query, build_reply: BuildReply) -> Any:
    environment = network.environment
    at_leader = not request.allow_stale or (group.leader_since is not None and environment.rng.random() < 0.3)
    store = group.store if at_leader else group.follower
    deadline = environment.now + request.max_query_time / 1e9
    prefix = request.key if isinstance(request, r.KeyRequest) else request.prefix

    def check_unchanged(entries: list[DirEntry]) -> None:
        try:
            query(store, request)
        except Moved:
            raise Violation(4, f"group {group.id} no longer serves {prefix!r}, but has not woken its query") from None
        if store.kv.entries(prefix) != entries:
            raise Violation(4, f"group {group.id} has changed {prefix!r}, but has not woken its query")

    while True:
        if at_leader:
            group.require_leader()
        result = query(store, request)
        if result.index > request.min_query_index or not request.min_query_index or environment.now >= deadline:
            return replace(build_reply(result.value), index=result.index, known_leader=group.leader_since is not None)
        check = partial(check_unchanged, store.kv.entries(prefix)) if at_leader else None
        if not await group.wait(store, result.topics, deadline - environment.now, check):
            deadline = 0
