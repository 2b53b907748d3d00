"""Bugs that are planted one at a time, by replacing functions. A simulation that does not find them proves nothing."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch

from msgspec.structs import replace

from discovery.features.ranges import schema as s
from discovery.features.ranges.logic import moves, sessions
from discovery.features.ranges.logic.group_leader import GroupLeader
from discovery.features.ranges.logic.routing import Router
from discovery.features.ranges.state import State
from discovery.features.ranges.state.owner import Owner
from discovery.features.ranges.state.source import Source
from discovery.features.ranges.state.target import Target
from discovery.model import commands as c
from discovery.model.rpc.requests import IndexedSessions
from discovery.state.containers.tables import Steps
from discovery.state.store import StateStore
from discovery.state.watches import Watches

from .group import Group
from .leader import Leader


@dataclass(frozen=True)
class Mutant:
    """`invariants` are those that the bug can break first. `replaced` maps (owner, name) to the replacement."""

    name: str
    invariants: set[int]
    replaced: Mapping[tuple[Any, str], Any]

    @contextmanager
    def plant(self) -> Iterator[None]:
        with ExitStack() as stack:
            for (owner, name), replacement in self.replaced.items():
                stack.enter_context(patch.object(owner, name, replacement))
            yield


_propose, _check_write, _copy, _read = Group.propose, Owner.check_write, moves._copy, Router._read
_own, _store_chunk, _read_chunk, _load = Target.own, Target.load, Source.read_chunk, State._load
_apply, _end_missing = StateStore.apply, sessions._end_missing


def _apply_unchecked(store: StateStore, commands: Sequence[c.Command]) -> list[object]:
    with patch.object(Owner, "check_write", lambda *_: None):
        return _apply(store, commands)


async def _check_and_propose(group: Group, command: Any) -> Any:
    write = command.command if isinstance(command, s.WithSessions) else command
    owner = group.store.kv.owner
    if isinstance(owner, Owner) and isinstance(write, c.KV):
        _check_write(owner, write.op, write.key, write.value)
    elif isinstance(owner, Owner) and isinstance(write, c.Txn):
        for op in (each.kv for each in write.request.ops if each.kv):
            _check_write(owner, op.verb, op.dir_ent.key, op.dir_ent.value)
    return await _propose(group, command)


async def _copy_and_own(leader: GroupLeader, move: s.Move, source: s.MoveStatus, target: s.MoveStatus) -> bool:
    is_loaded = await _copy(leader, move, source, target)
    if is_loaded:
        await leader.propose(move.target, s.Own(move.id, source.attempt, await leader.propose(move.source, s.RaiseIndex(0))))
    return is_loaded


def _own_without_counter(target: Target, command: s.Own) -> Steps[s.MoveStatus]:
    return _own(target, replace(command, source_index=0))


async def _read_then_raise(router: Router, routes: Any, method: Any, parts: Any, indexes: Any) -> Any:
    index = max(each.index for each in indexes.values())
    if any(part.allow_stale for part in parts.values()):
        return await _read(router, routes, method, parts, indexes)
    reply = await _read(router, routes, method, parts, {group: replace(each, counter=index) for group, each in indexes.items()})
    await router._raise_counters(routes, indexes, index, is_optional=False)
    return replace(reply, index=index)


def _omit_last_deletions(source: Source, *arguments: Any) -> s.Chunk | None:
    chunk = _read_chunk(source, *arguments)
    return replace(chunk, deleted=[]) if chunk and chunk.is_last else chunk


def _load_any_attempt(state: State, command: s.Load) -> Steps[s.MoveStatus]:
    status = state.status
    if command.move.id == status.move_id and command.attempt < status.attempt and status.phase in (s.LOADING, s.LOADED):
        yield from _store_chunk(state._target, replace(command.chunk, end=status.cursor, is_last=False))
    return (yield from _load(state, command))


def _choose_any_replica(leader: Leader, main: Group) -> StateStore:
    return leader._network.environment.rng.choice((main.store, main.follower))


def _load_into_store(target: Target, chunk: s.Chunk) -> Steps[None]:
    for row in chunk.rows:
        target._core.kv.revert(row.key, row)
    return _store_chunk(target, chunk)


async def _compare_after_changes_only(leader: GroupLeader) -> None:
    index = 0
    while True:
        latest = (await leader.find_sessions([])).index
        if latest != index:
            await _end_missing(leader, await leader.read(lambda store: list(store.sessions.table.rows)))
        index = latest
        await leader.wait([], sessions.COMPARISON_SECONDS)


async def _prepare_without_holders(leader: GroupLeader, command: c.KV | c.Txn) -> Any:
    ids: Sequence[str] = [lock.session for lock in s.list_locks(command)]
    living = await _end_missing(leader, ids) if ids else IndexedSessions()
    return s.WithSessions(living.sessions, command)


def _load_without_delays(target: Target, chunk: s.Chunk) -> Steps[None]:
    return _store_chunk(target, replace(chunk, delays=[]))


MUTANTS: Final = (
    Mutant(
        "ownership checked only at proposal",
        {1, 2, 3},
        {(StateStore, "apply"): _apply_unchecked, (Group, "propose"): _check_and_propose},
    ),
    Mutant("Own before Release", {1}, {(moves, "_copy"): _copy_and_own}),
    Mutant("counter not taken over", {3, 4}, {(Target, "own"): _own_without_counter}),
    Mutant("read before RaiseIndex", {4}, {(Router, "_read"): _read_then_raise}),
    Mutant("deletions missing in the last Load", {2}, {(Source, "read_chunk"): _omit_last_deletions}),
    Mutant("late Load of an aborted attempt", {2, 3, 5}, {(State, "_load"): _load_any_attempt}),
    Mutant("session ended on a stale read", {5}, {(Leader, "choose_sessions_store"): _choose_any_replica}),
    Mutant("lock released in a frozen span", {2, 3, 5}, {(Owner, "defers_release"): lambda *_: False}),
    Mutant("rows visible before Own", {1}, {(Target, "load"): _load_into_store}),
    Mutant("sessions compared only after a change", {5}, {(sessions, "follow_sessions"): _compare_after_changes_only}),
    Mutant("holder not checked before a lock", {5}, {(sessions, "prepare_locks"): _prepare_without_holders}),
    Mutant("lock-delays not moved", {5}, {(Target, "load"): _load_without_delays}),
    Mutant("freeze never aborted", {6}, {(moves, "MAX_FREEZE_SECONDS"): 1000}),
    Mutant("queries not woken by a move", {4}, {(Watches, "fire_tree"): lambda *_: ()}),
)
