"""Implementation of `logic.group_leader.GroupLeader`, and the endpoints that it calls in other groups."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, OutcomeUnknown
from discovery.features.ranges import schema as s
from discovery.features.ranges.logic.throttle import Throttle
from discovery.features.ranges.schema.backups import Retire
from discovery.features.ranges.schema.leader import (
    FIND_SESSIONS,
    MOVE_CHUNK,
    MOVE_STEP,
    ChunkRequest,
    SessionsRequest,
    StepRequest,
)
from discovery.features.ranges.schema.spans import MAIN
from discovery.features.ranges.state import State
from discovery.model.commands import Command, convert_field
from discovery.model.query_results import Topic
from discovery.model.records import DirEntry
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedSessions
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import GroupContext
from discovery.state.store import StateStore
from discovery.telemetry.rate_limited_log import RateLimitedLog

RETRY_SECONDS: Final = 0.2

CallGroup = Callable[[int, Method[Any, Any], Any], Awaitable[Any]]
"""Calls a method of the leader of the group with this id. Raises `DiscoveryError`."""

_encode: Final = msgspec.msgpack.Encoder(enc_hook=int).encode
_STEP: Final = s.Begin | s.Load | s.Freeze | s.Release | s.Own | s.Publish | s.RaiseIndex | Retire
"""Commands that a leader may propose in other groups."""


def _decode(data: bytes, kind: Any) -> Any:
    try:
        return msgspec.msgpack.decode(data, type=kind, dec_hook=convert_field)
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"malformed move message: {error}") from None


class LeaderLink:
    """A replica's interface to its own group and to the other groups."""

    def __init__(self, group: int, context: GroupContext, call: CallGroup) -> None:
        self.group = group
        self.read = context.reader.read
        self.log = context.log
        self._context = context
        self._call = call
        self._limited_log = RateLimitedLog(context.log)
        self._throttle = Throttle(self)
        context.hooks.before_key_write.append(self._admit_write)
        self.add_leader_task("write limit", self._throttle.run)
        context.add_endpoint(MOVE_STEP, self._serve_step, rule=SERVERS_ONLY, is_write=True)
        context.add_endpoint(MOVE_CHUNK, self._serve_chunk, rule=SERVERS_ONLY)

    def add_leader_task(self, name: str, task: Callable[[], Awaitable[None]]) -> None:
        """Run `task` in a loop while this replica is the leader, with a short pause after each `DiscoveryError`."""

        async def repeat() -> None:
            while True:
                try:
                    await task()
                except DiscoveryError as error:
                    # These two errors are normal during elections, and a leaderless group is reported elsewhere.
                    level = logging.INFO if isinstance(error, NoLeader | OutcomeUnknown) else logging.WARNING
                    self._limited_log.log(
                        level, "range task failed, will retry", task=name, error=error, retry_seconds=RETRY_SECONDS
                    )
                    await asyncio.sleep(RETRY_SECONDS)

        self._context.add_leader_task(repeat)

    async def propose[R](self, group: int, command: Command[R]) -> R:
        if group == self.group:
            return await self._context.propose(command)
        reply = await self._call(group, MOVE_STEP, StepRequest(command=_encode(command)))
        result: R = _decode(reply, s.MoveStatus | int | None)
        return result

    async def read_chunk(self, move: s.Move, attempt: int, start: s.Cursor) -> s.Chunk | None:
        request = ChunkRequest(move_id=move.id, attempt=attempt, cursor=_encode(start))
        chunk: s.Chunk | None = _decode(await self._call(move.source, MOVE_CHUNK, request), s.Chunk | None)
        return chunk

    async def find_sessions(self, ids: Sequence[str]) -> IndexedSessions:
        found: IndexedSessions = await self._call(MAIN, FIND_SESSIONS, SessionsRequest(ids=list(ids), require_consistent=True))
        return found

    async def wait(self, topics: Sequence[Topic], seconds: float | None) -> bool:
        return await self._context.reader.wait_for_change(topics, seconds)

    async def _admit_write(self, entries: Iterable[DirEntry]) -> None:
        if self._throttle.is_active:
            admitted = asyncio.Event()
            self._throttle.admit(entries, admitted.set)
            await admitted.wait()

    async def _serve_step(self, request: StepRequest) -> bytes:
        return _encode(await self._context.propose(_decode(request.command, _STEP)))

    async def _serve_chunk(self, request: ChunkRequest) -> bytes:
        return _encode(await self.read(self._read_own_chunk, request))

    def _read_own_chunk(self, store: StateStore, request: ChunkRequest) -> s.Chunk | None:
        state = store.feature(State)
        chunk = state.read_chunk(request.move_id, request.attempt, _decode(request.cursor, s.Cursor))
        if chunk is not None:
            self._throttle.on_chunk(state, chunk)
        if chunk is not None and chunk.is_last and (move := state.move) is not None:
            remaining = self._context.lock_delays.list_remaining(move.span.start, move.span.end)
            delays = [s.LockDelay(key, nanoseconds) for key, nanoseconds in remaining.items()]
            chunk = replace(chunk, delays=delays)
        return chunk
