"""Loops that read the cluster's changes for the history, and pass them to the writer's thread as jobs.

The history must contain each change once, or else state that changes may be missing. That is hard because servers hold only their
latest changes in memory, while the recorder may be stopped or disconnected for any length of time.

Terms:

- The source is what the loops query: the server's own store, or the servers if the recorder runs on a client agent.
- A position is the index up to which a loop has read the changes, together with a time that precedes all later changes.
- A loss is a reply that says that the source no longer has the changes after the requested index.
- A gap is a period in which changes may be missing. The history stores its gaps and shows them to users.
- A part is a prefix of keys that ranges (additional Raft groups) serve. Each part has its own loop and position.

There are separate loops for the catalog, for objects (configuration entries, intentions and ACLs) and for keys. Each loop asks
for the changes after its position, and the writer stores them in one transaction with the new position. After a loss, the loop
records a gap. The loops for the catalog and for keys then fetch the complete current state, and the writer adds a row for each
difference from the history. They also make this comparison once after each start, because a restore can bring back old indexes
with different data.

An example with the catalog:

1. The recorder stores the position "index 100, 12:00", and its agent is stopped.
2. A check becomes critical at index 130, and many other changes follow.
3. At 12:30 the recorder starts again, and asks for the changes after index 100.
4. If the server still has them, the recorder stores them with their original times, and there is no gap.
5. Otherwise the server replies with a loss and the current state. The recorder stores a gap from 12:00 to 12:30 with the reason
   `agent_down`, and a row that says that the check is now critical.

Comparing the results of ordinary blocking queries would be simpler. But it would miss a check that fails and recovers between two
replies, and the history could not even say that something is missing.

The loops raise `DiscoveryError` if the source fails.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from itertools import product
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError
from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history.tables import FOREVER
from discovery.model.rpc.requests import QueryOptions
from discovery.tasks import runtime
from discovery.telemetry import fields

from .writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Progress, Writer

_log = logging.getLogger(__name__)

_WAIT_SECONDS: Final = 10.0
"""Time between two stored positions while nothing changes.

A gap begins at the time of the last stored position, so its start may be too early by up to three times this value.
"""
_POLL_SECONDS: Final = 0.1
_PAUSE_SECONDS: Final = 0.05
"""Pause between two queries, so that several changes accumulate and are written in one transaction."""
_RETRY_SECONDS: Final = 5.0
_NO_WAIT: Final = 1
_ROW_BYTES: Final = 1024

Submit = Callable[[Callable[[], None], int], Awaitable[None]]
"""Function that accepts a job for the writer's thread, and the approximate number of bytes that it holds."""


class Source(Protocol):
    """Source of the changes. A server reads its own store, and a client agent queries the servers."""

    async def is_current(self) -> bool:
        """Return whether later replies include all writes that ended before this call."""

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges: ...
    async def read_objects(self, request: QueryOptions) -> r.ObjectChanges: ...
    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges: ...
    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues: ...


def read_clock() -> int:
    """Return the Unix time in microseconds."""
    return runtime.time_ns() // 1000


class Followers:
    """Loops that read changes from the start of the recorder until it stops or fails.

    `interruption` says why the recorder was not running before. If a loop's first reply is a loss, the gap gets this reason.
    """

    def __init__(self, source: Source, writer: Writer, submit: Submit, options: History, interruption: r.Reason) -> None:
        self._source = source
        self._writer = writer
        self._submit = submit
        self._interruption = interruption
        prefixes = set(options.kv_prefixes)
        self._prefixes = sorted(each for each in prefixes if not each.startswith(tuple(prefixes - {each})))
        self._wait_ns = int(min(_WAIT_SECONDS, options.retention) * 1e9)
        self._current_at = read_clock()
        """Time at which the source last had all writes. A server may lag, and then skip to a snapshot."""

    async def wait_until_current(self) -> None:
        """Wait until the source has all completed writes, for example after a server's restart.

        Before that, an index below the recorded position may only mean that the server is catching up. Afterwards, it means that
        the server's state was replaced.
        """
        while True:
            started = read_clock()
            if await self._source.is_current():
                self._current_at = started
                return
            await asyncio.sleep(_POLL_SECONDS)

    async def confirm_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._wait_ns / 1e9)
            await self.wait_until_current()

    async def check_keys(self) -> None:
        """Fail early if the keys cannot be read, because reading the catalog costs the servers much more."""
        if self._prefixes:
            await self._source.read_keys(r.KeyChangesRequest(max_query_time=_NO_WAIT, prefixes=self._prefixes))

    async def follow_catalog(self, position: Position | None) -> None:
        """Record the catalog's changes after `position`.

        When the loop has caught up for the first time, it also compares the whole catalog with the history, because the same
        index may stand for different data after a restore.
        """
        is_resuming = True
        while True:
            request = r.CatalogChangesRequest(
                min_query_index=position.index if position else 0,
                max_query_time=_NO_WAIT if is_resuming else self._wait_ns,
                wants_state=is_resuming,
            )
            current_at = self._current_at
            reply = await self._source.read_catalog(request)
            reason = self._interruption if is_resuming and reply.loss else reply.loss
            progress = _measure_progress(position, reply, current_at, reason, CATALOG_TABLES)
            rows = len(reply.changes) + len(reply.state or ())
            # Changes of outputs and of keys move only the index, and need not be written each time.
            if rows or reply.state is not None or position is None or progress.position.time > position.time:
                await self._submit(partial(self._writer.add_catalog, reply, progress, position), rows * _ROW_BYTES)
            position = progress.position
            is_resuming = is_resuming and reply.state is None
            await asyncio.sleep(0 if reply.has_more else _PAUSE_SECONDS)

    async def follow_objects(self, position: Position | None) -> None:
        """Record the changes of config entries, intentions and ACLs after `position`."""
        is_resuming = True
        while True:
            request = QueryOptions(
                min_query_index=position.index if position else 0, max_query_time=_NO_WAIT if is_resuming else self._wait_ns
            )
            current_at = self._current_at
            reply = await self._source.read_objects(request)
            is_denied = reply.loss == r.Reason.PERMISSION_DENIED
            reason = self._interruption if is_resuming and reply.loss and not is_denied else reply.loss
            progress = _measure_progress(position, reply, current_at, reason, OBJECT_TABLES)
            await self._submit(partial(self._writer.add_objects, reply.rows, progress), len(reply.rows) * _ROW_BYTES)
            position = progress.position
            is_resuming = False
            await asyncio.sleep(_PAUSE_SECONDS)

    async def follow_keys(self, position: Position | None, parts: dict[str, Position], start_time: int) -> None:
        """Record the changes of keys, and start or stop a loop for each part as keys move between Raft groups.

        `position` is the stored position for the main Raft group, and `parts` has the stored position of each part by its prefix.
        A loop without a position begins with the changes since `start_time`.
        """
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            async for reply, reached in self._read_keys(position, start_time, self._interruption):
                wanted = _intersect_prefixes(reply.excluded, self._prefixes)
                # The versions from before a move must be recorded first.
                for part in (wanted & parts.keys() if reply.has_more else wanted) - tasks.keys():
                    # Keys that have just moved may change before the first reply of their group, so its gap lasts until then.
                    start = parts.pop(part, position and Position(0, position.time))
                    tasks[part] = group.create_task(self._follow_part(part, start, start_time))
                for part in {*tasks, *parts} - wanted:
                    parts.pop(part, None)
                    if part in tasks:
                        tasks.pop(part).cancel()
                    await self._submit(partial(self._writer.forget_part, part, read_clock()), 0)
                position = reached

    async def _follow_part(self, part: str, position: Position | None, start_time: int) -> None:
        """Record the keys under the prefix `part`, which ranges serve.

        Retry after errors, because a failed range must not stop the rest of the history. Only a lasting ACL rejection is raised.
        """
        interruption = self._interruption
        while True:
            try:
                async for _, reached in self._read_keys(position, start_time, interruption, part):
                    position = reached
            except DiscoveryError as error:
                if is_lasting_refusal(error):
                    raise
                _log.warning("history waits for the keys of a range, will retry", extra=fields(prefix=part, error=error))
            interruption = r.Reason.NO_SERVERS
            await asyncio.sleep(_RETRY_SECONDS)

    async def _read_keys(
        self, position: Position | None, start_time: int, interruption: r.Reason, part: str = ""
    ) -> AsyncIterator[tuple[r.KeyChanges, Position | None]]:
        """Record the keys of the main group or of `part`, and yield each reply with the position that is stored after it."""
        is_resuming = True
        prefixes = [part] if part else self._prefixes
        is_before_erasures = bool(self._writer.executed.erasures)
        while prefixes:
            if position is None:
                since = start_time
            elif position.loss:
                since = FOREVER
            else:
                since = 0
            request = r.KeyChangesRequest(
                min_query_index=position.index if position else 0,
                max_query_time=_NO_WAIT if is_resuming or is_before_erasures else self._wait_ns,
                prefixes=prefixes,
                is_part=bool(part),
                start_time=since,
            )
            current_at = self._current_at
            reply = await self._source.read_keys(request)
            reason = interruption if is_resuming and reply.loss and request.min_query_index else reply.loss
            reason = (position and position.loss) or reason
            progress = _measure_progress(position, reply, current_at, reason, KEY_TABLES)
            reached = progress.position
            if position is None and start_time != FOREVER:
                await self._submit(partial(self._writer.begin_keys, progress.now), 0)
            # The writer assumes that its rows show the state at its position. After a loss, that is true only once all keys are
            # compared, so the position does not advance before.
            position = position and replace(position, loss=reason) if reply.loss else reached
            if position:
                await self._add_keys(reply.rows, replace(progress, position=position), part)
            yield reply, position
            if is_before_erasures and not (reply.loss or reply.has_more):
                # Only this reply is certain to include the latest change. The comparison then finds the erased keys again.
                is_before_erasures = False
                is_resuming = True
                await self._submit(partial(self._writer.pass_erasures, part), 0)
            if reply.loss or (is_resuming and not reply.has_more):
                is_resuming = False
                async for page_request, page in self._list_keys(prefixes, reached.index, is_part=bool(part)):
                    if page.loss and not reached.loss:
                        position = reached = replace(position or reached, loss=page.loss)
                        await self._add_keys([], Progress(position, progress.now), part)
                        yield reply, position
                    job = partial(self._writer.compare_keys, page_request, page, read_clock())
                    await self._submit(job, _count_bytes(page.rows))
                position = reached
                await self._add_keys([], Progress(position, progress.now), part)
                yield reply, position
            await asyncio.sleep(_PAUSE_SECONDS if reply.rows and not reply.has_more else 0)

    async def _add_keys(self, rows: list[r.KeyRow], progress: Progress, part: str) -> None:
        await self._submit(partial(self._writer.add_keys, rows, progress, part), _count_bytes(rows))

    async def _list_keys(
        self, prefixes: list[str], index: int, *, is_part: bool
    ) -> AsyncIterator[tuple[r.KeyValuesRequest, r.KeyValues]]:
        """Yield each request and its page, for all keys under `prefixes` as they were at the state index `index`."""
        for prefix in prefixes:
            request = r.KeyValuesRequest(prefix=prefix, state_index=index, is_part=is_part)
            while True:
                page = await self._source.list_keys(request)
                yield request, page
                if not page.next_key:
                    break
                request = replace(request, start=page.next_key)


def _intersect_prefixes(first: Iterable[str], second: Iterable[str]) -> set[str]:
    """Return the prefixes of the keys that are under one of `first` and under one of `second`."""
    return {max(a, b, key=len) for a, b in product(first, second) if a.startswith(b) or b.startswith(a)}


def _measure_progress(
    old: Position | None, reply: r.ChangesReply, current_at: int, reason: str, tables: tuple[str, ...]
) -> Progress:
    """Return the position after `reply`, and the gap between `old` and now if there is one.

    `current_at` is the last time at which the source was known to have all writes. `reason` is the reason for the gap in
    `tables`, or empty if no changes were lost.
    """
    now = read_clock()
    gap = r.Gap(start_time=min(old.time, now), end_time=now, reason=r.Reason(reason), tables=tables) if old and reason else None
    # The times of changes are rounded down to seconds.
    complete_until = old.time if old and reply.has_more else current_at - r.SECOND
    return Progress(Position(reply.index, complete_until), now, gap)


def _count_bytes(rows: Iterable[r.KeyRow]) -> int:
    return sum(len(row.key) + len(row.value or b"") for row in rows)
