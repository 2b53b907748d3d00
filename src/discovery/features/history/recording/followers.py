"""Loops that ask for changes, and pass them on as jobs for the writer. They raise `DiscoveryError`."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from itertools import product
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.acl.identity import is_refusal
from discovery.config.options import History
from discovery.features.history import records as r
from discovery.model.errors import DiscoveryError
from discovery.model.requests import QueryOptions
from discovery.tasks import runtime
from discovery.telemetry import fields

from .writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Progress, Writer

_log = logging.getLogger(__name__)

_WAIT_SECONDS: Final = 10.0
"""Time between two stored positions while nothing changes. A gap may begin up to three times as much too early."""
_POLL_SECONDS: Final = 0.1
_PAUSE_SECONDS: Final = 0.05
"""Time in which transitions are collected for one transaction."""
_RETRY_SECONDS: Final = 5.0
_NO_WAIT: Final = 1
_ROW_BYTES: Final = 1024

Submit = Callable[[Callable[[], None], int], Awaitable[None]]
"""Function that accepts a job for the writer's thread, and the approximate number of bytes that it holds."""


class Source(Protocol):
    """The own store of a server, or the servers of a client agent."""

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
    """Loops of one run of the recorder. `interruption` is the reason for a gap before their first replies."""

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
        """Wait until a restarted server has caught up. If its index is then below the recorded one, its state was replaced."""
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
        """Record the catalog after `position`. Once it has caught up, compare the whole state, because indexes may repeat."""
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
            position, is_resuming = progress.position, is_resuming and reply.state is None
            await asyncio.sleep(0 if reply.has_more else _PAUSE_SECONDS)

    async def follow_objects(self, position: Position | None) -> None:
        """Record the changes of configuration entries, intentions and ACLs after `position`."""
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
            position, is_resuming = progress.position, False
            await asyncio.sleep(_PAUSE_SECONDS)

    async def follow_keys(self, position: Position | None, parts: dict[str, Position]) -> None:
        """Record the keys of the main group after `position`, and those of other Raft groups after their positions in `parts`."""
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            async for excluded, reached in self._read_keys(position):
                wanted = _intersect_prefixes(excluded, self._prefixes)
                for part in wanted - tasks.keys():
                    # Keys that have just moved may change before the first reply of their group, so its gap lasts until then.
                    start = parts.pop(part, position and Position(0, position.time))
                    tasks[part] = group.create_task(self._follow_part(part, start))
                for part in {*tasks, *parts} - wanted:
                    parts.pop(part, None)
                    if part in tasks:
                        tasks.pop(part).cancel()
                    await self._submit(partial(self._writer.forget_part, part, read_clock()), 0)
                position = reached

    async def _follow_part(self, part: str, position: Position | None) -> None:
        """Record the keys under a prefix that other Raft groups serve. Their failure must not stop the rest of the history."""
        while True:
            try:
                async for _, reached in self._read_keys(position, part):
                    position = reached
            except DiscoveryError as error:
                if is_refusal(error):
                    raise
                _log.warning("history waits for the keys of a range, will retry", extra=fields(prefix=part, error=error))
            await asyncio.sleep(_RETRY_SECONDS)

    async def _read_keys(self, position: Position | None, part: str = "") -> AsyncIterator[tuple[list[str], Position]]:
        """Record the keys of the main group or of `part`, and yield the excluded prefixes and the position that is reached.

        It makes no pauses, because the servers have only the last value of each key.
        """
        is_resuming, prefixes = True, [part] if part else self._prefixes
        while prefixes:
            request = r.KeyChangesRequest(
                min_query_index=position.index if position else 0,
                max_query_time=_NO_WAIT if is_resuming else self._wait_ns,
                prefixes=prefixes,
                is_part=bool(part),
            )
            current_at = self._current_at
            reply = await self._source.read_keys(request)
            reason = self._interruption if is_resuming and reply.loss and request.min_query_index else reply.loss
            progress = _measure_progress(position, reply, current_at, reason, KEY_TABLES)
            # The writer takes its rows for the state at its position. After a loss, that holds only once all keys are compared.
            stored = replace(progress, position=position or replace(progress.position, index=0)) if reply.loss else progress
            job = partial(self._writer.add_keys, reply.rows, stored, part, reply.earlier)
            await self._submit(job, _count_bytes(reply.rows))
            yield reply.excluded, stored.position
            if reply.loss or (is_resuming and not reply.has_more):
                is_resuming = False
                await self._compare_keys(prefixes, is_part=bool(part))
            position = progress.position
            if reply.loss:
                await self._submit(partial(self._writer.add_keys, [], Progress(position, progress.now), part), 0)
                yield reply.excluded, position

    async def _compare_keys(self, prefixes: list[str], *, is_part: bool) -> None:
        for prefix in prefixes:
            request = r.KeyValuesRequest(prefix=prefix, is_part=is_part)
            while True:
                page = await self._source.list_keys(request)
                await self._submit(partial(self._writer.compare_keys, request, page, read_clock()), _count_bytes(page.rows))
                if not page.next_key:
                    break
                request = r.KeyValuesRequest(prefix=prefix, start=page.next_key, is_part=is_part)


def _intersect_prefixes(first: Iterable[str], second: Iterable[str]) -> set[str]:
    """Return the prefixes of the keys that are under one of `first` and under one of `second`."""
    return {max(a, b, key=len) for a, b in product(first, second) if a.startswith(b) or b.startswith(a)}


def _measure_progress(
    old: Position | None, reply: r.ChangesReply, current_at: int, reason: str, tables: tuple[str, ...]
) -> Progress:
    """Return the progress by a reply whose source had all writes at `current_at`. `reason` is that of a gap, or empty."""
    now = read_clock()
    gap = r.Gap(start_time=min(old.time, now), end_time=now, reason=r.Reason(reason), tables=tables) if old and reason else None
    # The times of changes are rounded down to seconds.
    complete_until = old.time if old and reply.has_more else current_at - r.SECOND
    return Progress(Position(reply.index, complete_until), now, gap)


def _count_bytes(rows: Iterable[r.KeyRow]) -> int:
    return sum(len(row.key) + len(row.value or b"") for row in rows)
