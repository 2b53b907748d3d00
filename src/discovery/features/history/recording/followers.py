"""Loops that ask for changes, and pass them on as jobs for the writer. They raise `DiscoveryError`."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

from discovery.config.options import History
from discovery.features.history import records as r

from .writer import CATALOG_TABLES, KEY_TABLES, Position, Progress, Writer

_WAIT_SECONDS: Final = 30.0
"""Longest time between two stored positions, which is how much too early a gap may begin."""
_PAUSE_SECONDS: Final = 0.05
"""Time in which transitions are collected for one transaction."""
_NO_WAIT: Final = 1

Submit = Callable[[Callable[[], None], int], Awaitable[None]]
"""Function that accepts a job for the writer's thread, and the approximate number of bytes that it holds."""


class Source(Protocol):
    """The own store of a server, or the servers of a client agent."""

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges: ...
    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges: ...
    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues: ...


def read_clock() -> int:
    """Return the Unix time in microseconds."""
    return time.time_ns() // 1000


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
            reply = await self._source.read_catalog(request)
            changes: list[r.Row] = [*reply.changes.checks, *reply.changes.catalog]
            reason = self._interruption if is_resuming and reply.loss else reply.loss
            progress = _measure_progress(position, reply.index, changes, reason, CATALOG_TABLES)
            rows = len(changes) + (len(reply.state.checks) + len(reply.state.catalog) if reply.state else 0)
            await self._submit(partial(self._writer.add_catalog, reply, progress, position), rows * 1024)
            position, is_resuming = progress.position, is_resuming and reply.state is None
            await asyncio.sleep(_PAUSE_SECONDS)

    async def follow_keys(self, position: Position | None) -> None:
        """Record the keys after `position`. It makes no pauses, because the servers have only the last value of each."""
        is_resuming = True
        while self._prefixes:
            request = r.KeyChangesRequest(
                min_query_index=position.index if position else 0,
                max_query_time=_NO_WAIT if is_resuming else self._wait_ns,
                prefixes=self._prefixes,
            )
            reply = await self._source.read_keys(request)
            reason = self._interruption if is_resuming and (reply.loss or reply.has_skipped) else reply.loss
            progress = _measure_progress(position, reply.index, reply.rows, reason, KEY_TABLES)
            await self._submit(partial(self._writer.add_keys, reply.rows, progress), _count_bytes(reply.rows))
            position = progress.position
            if reply.loss or (is_resuming and not reply.has_more):
                is_resuming = False
                await self._compare_keys()

    async def _compare_keys(self) -> None:
        for prefix in self._prefixes:
            request = r.KeyValuesRequest(prefix=prefix)
            while True:
                page = await self._source.list_keys(request)
                await self._submit(partial(self._writer.compare_keys, request, page, read_clock()), _count_bytes(page.rows))
                if not page.next_key:
                    break
                request = r.KeyValuesRequest(prefix=prefix, start=page.next_key)


def _measure_progress(old: Position | None, index: int, rows: Sequence[r.Row], reason: str, tables: tuple[str, ...]) -> Progress:
    """Return the progress by a reply. `reason` is that of a gap since `old`, or empty."""
    now = read_clock()
    # After a page with rows, older changes than `now` may follow.
    time = max(old.time if old else 0, *(row.time for row in rows)) if rows else now
    gap = r.Gap(start_time=min(old.time, now), end_time=now, reason=r.Reason(reason), tables=tables) if old and reason else None
    return Progress(Position(index, min(time, now) or now), now, gap)


def _count_bytes(rows: Iterable[r.KeyRow]) -> int:
    return sum(len(row.key) + len(row.value or b"") for row in rows)
