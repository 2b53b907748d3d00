"""Point-in-time views of a range's rows, which a server reads to write a backup.

A view belongs to the process rather than the replica, so it survives an election, a move, or the replica's removal.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, Final

from discovery.base.errors import Moved, RequestFailed
from discovery.features.ranges.schema import backups as b
from discovery.features.ranges.schema.spans import Ownership, Span
from discovery.features.ranges.state import State
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty
from discovery.replication.replica import Replica
from discovery.server.context import GroupContext
from discovery.state.snapshot import Snapshot
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, run_in_steps, runtime

HOLD_SECONDS: Final = 60.0
"""How long a view lives without being renewed, so that it is released if the reading server fails."""


def capture_rows(store: StateStore, span: Span) -> Snapshot:
    """Return a snapshot of a range's keys and session copies. Raises `Moved` unless the range owns exactly `span`."""
    state = store.feature(State)
    if state.ownership != Ownership(False, (span,)):
        raise Moved("its keys are moving to another Raft group")
    entries = store.kv.ordered.view()
    sessions = [*store.sessions.table.rows.values(), *state.list_ended_holders()]
    return Snapshot(store.schema, store.index, {"kv": entries.rows, "sessions": lambda: sessions}, [entries])


class _View:
    def __init__(self, store: StateStore, replica: Replica, span: Span) -> None:
        self.snapshot = capture_rows(store, span)
        self.timer: asyncio.TimerHandle | None = None
        self._replica = replica
        self._drops = store.drops
        self._chunks = self.snapshot.chunks()

    def read(self) -> bytes:
        if self._replica.reader.drops != self._drops:
            # The view would keep the whole old state in memory.
            raise RequestFailed("its replica has installed a snapshot since the backup began, try again")
        if (chunk := next(self._chunks, None)) is None:
            raise RequestFailed("some of its data was lost in transit, try again")
        return chunk


class Views:
    """Open views in one process. `endpoints` holds the handlers for the methods that need no replica."""

    def __init__(self, tasks: BackgroundTasks) -> None:
        self._tasks = tasks
        self._views: dict[str, _View] = {}
        self.endpoints: Mapping[Method[Any, Any], Callable[[Any], object]] = {
            b.READ_VIEW: lambda request: self._get(request.view).read(),
            b.HOLD_VIEW: lambda request: self._hold(request.view),
            b.CLOSE_VIEW: lambda request: self._close(request.view),
        }

    @property
    def are_open(self) -> bool:
        return bool(self._views)

    async def open(self, group: GroupContext, address: str, request: b.OpenViewRequest) -> b.OpenViewReply:
        """Open a view of a local replica. `address` is this process's address. Raises `Moved`."""
        name = runtime.create_uuid()
        view = self._views[name] = await group.reader.read(_View, group.replica, request.span)
        try:
            return b.OpenViewReply(view=name, address=address, size=await run_in_steps(view.snapshot.measure()))
        finally:
            self._hold(name)

    def _get(self, name: str) -> _View:
        if name not in self._views:
            raise RequestFailed("its process has restarted since the backup began, try again")
        return self._views[name]

    def _hold(self, name: str) -> Empty:
        view = self._get(name)
        if view.timer is not None:
            view.timer.cancel()
        view.timer = asyncio.get_running_loop().call_later(HOLD_SECONDS, self._close, name)
        return Empty()

    def _close(self, name: str) -> Empty:
        if view := self._views.pop(name, None):
            self._tasks.spawn(run_in_steps(view.snapshot.release()))
        return Empty()
