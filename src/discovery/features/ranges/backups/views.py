"""Views of the rows of a range, from which a server writes a backup."""

import asyncio
from typing import Final

from discovery.features.ranges import backup_schema as b
from discovery.features.ranges.schema import FROZEN
from discovery.features.ranges.spans import Ownership, Span
from discovery.features.ranges.state import State
from discovery.model.errors import RequestFailed
from discovery.model.requests import Empty
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import GroupContext
from discovery.state.snapshot import Snapshot
from discovery.state.store import StateStore
from discovery.tasks import run_in_steps

HOLD_SECONDS: Final = 60.0
"""Time after which a range releases the view of a server that has failed."""


def install(group: GroupContext) -> None:
    views = _Views(group)
    group.add_endpoint(b.OPEN_VIEW, views.open, rule=SERVERS_ONLY)
    group.add_endpoint(b.READ_VIEW, views.read, rule=SERVERS_ONLY)
    group.add_endpoint(b.HOLD_VIEW, views.hold, rule=SERVERS_ONLY)


def capture_rows(store: StateStore, span: Span) -> Snapshot:
    """Return the keys of a range and its copies of sessions. Raises `RequestFailed` unless it has exactly `span`."""
    state = store.feature(State)
    if state.ownership != Ownership(False, (span,)) or state.status.phase == FROZEN:
        raise RequestFailed("its keys are moving to another Raft group, try again")
    entries, sessions = store.kv.ordered.view(), list(store.sessions.table.rows.values())
    return Snapshot(store.schema, store.index, {"kv": entries.rows, "sessions": lambda: sessions}, [entries])


class _View:
    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.timer: asyncio.TimerHandle | None = None
        self._chunks = snapshot.chunks()
        self._offset, self._chunk = 0, b""

    def read(self, offset: int) -> bytes:
        if offset == self._offset + len(self._chunk):
            self._offset, self._chunk = offset, next(self._chunks, b"")
        if offset != self._offset or not self._chunk:
            raise RequestFailed(f"the backup was read at byte {offset}, expected {self._offset + len(self._chunk)}")
        return self._chunk


class _Views:
    """Open views of one replica, by name."""

    def __init__(self, group: GroupContext) -> None:
        self._group = group
        self._views: dict[str, _View] = {}

    async def open(self, request: b.OpenViewRequest) -> b.OpenViewReply:
        await self._group.replica.finish_entry()
        snapshot = capture_rows(self._group.store, request.span)
        size = await run_in_steps(snapshot.measure())
        self._views[request.view] = _View(snapshot)
        self._release_after(request.view, HOLD_SECONDS)
        return b.OpenViewReply(size=size)

    async def read(self, request: b.ReadViewRequest) -> b.ReadViewReply:
        return b.ReadViewReply(data=self._get(request.view).read(request.offset))

    async def hold(self, request: b.HoldViewRequest) -> Empty:
        self._release_after(request.view, request.seconds)
        return Empty()

    def _get(self, name: str) -> _View:
        if name not in self._views:
            raise RequestFailed("its leader has changed since the backup began, try again")
        return self._views[name]

    def _release_after(self, name: str, seconds: float) -> None:
        view = self._get(name)
        if view.timer is not None:
            view.timer.cancel()
        view.timer = asyncio.get_running_loop().call_later(seconds, self._release, name)

    def _release(self, name: str) -> None:
        if view := self._views.pop(name, None):
            self._group.tasks.spawn(run_in_steps(view.snapshot.release()))
