"""Loops that read the cluster's changes and submit them as jobs to the writer thread.

The history must either contain each change exactly once, or say that changes may be missing. This is hard because servers keep
only their most recent changes in memory, while a recorder can be stopped or disconnected for any length of time.

Terms:

- The *source* is what the loops query: the local state store on a server, or the servers if the recorder runs on a client agent.
- A *position* is the index up to which a loop has read, together with a time that is earlier than any unread change.
- A *loss* is a reply saying that the source no longer has the changes after the requested index.
- A *gap* is a period for which changes may be missing. Gaps are stored in the history and shown to users.
- A *part* is a key prefix that is served by ranges (additional Raft groups). Each part has its own loop and position.

The catalog, objects (config entries, intentions and ACLs) and keys each have their own loop. A loop requests the changes after
its position, and the writer stores them together with the new position in one transaction. After a loss, the loop records a gap.
The catalog and key loops then fetch the full current state, and the writer adds a row wherever it differs from the history. They
also run this comparison once after every start, because a restore can reuse old indexes for different data.

An example with the catalog:

1. The recorder stores the position "index 100, 12:00", and then its agent is stopped.
2. A check turns critical at index 130, and many other changes follow.
3. At 12:30 the recorder restarts and requests the changes after index 100.
4. If the server still has them, the recorder stores them with their original times, and there is no gap.
5. Otherwise the server replies with a loss and the current state. The recorder stores an `agent_down` gap from 12:00 to 12:30,
   and a row saying that the check is now critical.

Comparing the results of ordinary blocking queries would be simpler. But that would miss a check that fails and recovers between
two replies, and the history would not even know that something was missing.

A period in which the cluster had no leader is a gap too, although no change is lost. See `outages.py`.

The loops raise `DiscoveryError` if the source fails.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.config.options import History
from discovery.features.history import records as r
from discovery.features.history.tables import FOREVER
from discovery.model.rpc.requests import QueryOptions
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import runtime
from discovery.telemetry import fields

from .outputs import OutputSamples
from .writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Progress, Writer

_log = logging.getLogger(__name__)

_WAIT_SECONDS: Final = 10.0
"""Interval at which the position is stored while nothing changes.

A gap starts at the time of the last stored position, so its start can be early by up to three times this value.
"""
MAX_CONFIRMATION_SECONDS: Final = 10.0
"""Time without a leader after which readers are told that recording has stopped."""
_POLL_SECONDS: Final = 0.1
_PAUSE_SECONDS: Final = 0.05
"""Pause between queries, so that changes are batched into one transaction."""
_MAX_PAUSE_FACTOR: Final = 8
_RETRY_SECONDS: Final = 5.0
_NO_WAIT: Final = 1
_ROW_BYTES: Final = 1024

Submit = Callable[[Callable[[], None], int], Awaitable[None]]
"""Function that queues a job for the writer thread. The second argument is the job's approximate size in bytes."""


class Source(Protocol):
    """Source of changes. A server reads its own state store, and a client agent queries the servers."""

    async def is_current(self) -> bool:
        """Return whether subsequent replies will include every write that completed before this call."""

    async def read_catalog(self, request: r.CatalogChangesRequest) -> r.CatalogChanges: ...
    async def read_objects(self, request: QueryOptions) -> r.ObjectChanges: ...
    async def read_keys(self, request: r.KeyChangesRequest) -> r.KeyChanges: ...
    async def list_keys(self, request: r.KeyValuesRequest) -> r.KeyValues: ...


def read_clock() -> int:
    """Return the Unix time in microseconds."""
    return runtime.time_ns() // 1000


class _Pacing:
    """Pause that grows while changes keep coming, because a transaction costs far more than its rows."""

    def __init__(self) -> None:
        self._backoff = Backoff(first_seconds=_PAUSE_SECONDS, max_seconds=_MAX_PAUSE_FACTOR * _PAUSE_SECONDS)
        self._resumed_at = runtime.monotonic()

    async def pause(self, *, has_rows: bool) -> None:
        if not has_rows or runtime.monotonic() - self._resumed_at > _PAUSE_SECONDS:
            self._backoff.reset()
        await asyncio.sleep(self._backoff.advance())
        self._resumed_at = runtime.monotonic()


class Followers:
    """The loops for one run of the recorder, which read changes until the recorder stops or fails.

    `interruption` is the reason why the recorder was not running before. If a loop's first reply is a loss, the gap gets this
    reason.
    """

    def __init__(self, source: Source, writer: Writer, submit: Submit, options: History, interruption: r.Reason) -> None:
        self._source = source
        self._writer = writer
        self._submit = submit
        self._interruption = interruption
        prefixes = set(options.kv_prefixes)
        self._prefixes = sorted(each for each in prefixes if not each.startswith(tuple(prefixes - {each})))
        self._wait_ns = int(min(_WAIT_SECONDS, options.retention) * 1e9)
        self.current_at = read_clock()
        """Last time at which the source was known to be up to date.

        A server can fall behind and then skip ahead to a snapshot.
        """

    async def wait_until_current(self, max_seconds: float | None) -> None:
        """Wait until the source has caught up with all completed writes, for example after a server restart.

        Until then, an index below the recorded position may just mean that the server is still catching up. From then on, it
        means that the server's state was replaced. Raises `NoLeader` after `max_seconds`.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(max_seconds):
                while True:
                    started = read_clock()
                    if await self._source.is_current():
                        self.current_at = started
                        return
                    await asyncio.sleep(_POLL_SECONDS)
        raise NoLeader

    async def confirm_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._wait_ns / 1e9)
            await self.wait_until_current(MAX_CONFIRMATION_SECONDS)

    async def check_keys(self) -> None:
        """Fail early if the keys cannot be read, before starting the much more expensive catalog read."""
        if self._prefixes:
            await self._source.read_keys(r.KeyChangesRequest(max_query_time=Nanoseconds(_NO_WAIT), prefixes=self._prefixes))

    async def follow_catalog(self, position: Position | None) -> None:
        """Record the catalog changes after `position`.

        The first time the loop catches up, it also compares the full catalog with the history, because the same index can refer
        to different data after a restore.
        """
        is_resuming = True
        samples = OutputSamples()
        pacing = _Pacing()
        while True:
            current_at = self.current_at
            # The position's time may advance only over a period in which the cluster had a leader, or which is a gap.
            unconfirmed = position.time if position and position.time < current_at - r.SECOND else None
            request = r.CatalogChangesRequest(
                min_query_index=position.index if position else 0,
                max_query_time=Nanoseconds(_NO_WAIT if is_resuming or unconfirmed else self._wait_ns),
                wants_state=is_resuming,
                unconfirmed_seconds=(read_clock() - unconfirmed) / r.SECOND if unconfirmed else 0.0,
            )
            reply = await self._source.read_catalog(request)
            reason = self._interruption if is_resuming and reply.loss else reply.loss
            progress = _measure_progress(position, reply, current_at, reason, CATALOG_TABLES)
            if position and not unconfirmed:
                progress = _set_time(progress, min(position.time, progress.now))
            elif reply.led_seconds is not None:
                outage_end = progress.now - int(reply.led_seconds * r.SECOND)
                if unconfirmed and outage_end > unconfirmed + r.SECOND and progress.gap is None:
                    gap = r.Gap(start_time=unconfirmed, end_time=outage_end, reason=r.Reason.NO_SERVERS, tables=CATALOG_TABLES)
                    await self._submit(partial(self._writer.add_outage, gap), 0)
                progress = _set_time(progress, max(progress.position.time, outage_end))
            reply = replace(reply, outputs=samples.select(reply, progress.now))
            rows = len(reply.changes) + len(reply.state or ()) + len(reply.outputs)
            # Check output updates and KV writes advance the index without adding rows. Don't store the position for each of them.
            if rows or reply.state is not None or position is None or progress.position.time > position.time:
                await self._submit(partial(self._writer.add_catalog, reply, progress, position), rows * _ROW_BYTES)
            position = progress.position
            is_resuming = is_resuming and reply.state is None
            await (asyncio.sleep(0) if reply.has_more else pacing.pause(has_rows=rows > 0))

    async def follow_objects(self, position: Position | None) -> None:
        """Record the changes to config entries, intentions and ACLs after `position`."""
        is_resuming = True
        pacing = _Pacing()
        while True:
            request = QueryOptions(
                min_query_index=position.index if position else 0,
                max_query_time=Nanoseconds(_NO_WAIT if is_resuming else self._wait_ns),
            )
            current_at = self.current_at
            reply = await self._source.read_objects(request)
            is_denied = reply.loss == r.Reason.PERMISSION_DENIED
            reason = self._interruption if is_resuming and reply.loss and not is_denied else reply.loss
            progress = _measure_progress(position, reply, current_at, reason, OBJECT_TABLES)
            await self._submit(partial(self._writer.add_objects, reply.rows, progress), len(reply.rows) * _ROW_BYTES)
            position = progress.position
            is_resuming = False
            await pacing.pause(has_rows=bool(reply.rows))

    async def follow_keys(self, position: Position | None, parts: dict[str, Position], start_time: int) -> None:
        """Record key changes, and start or stop a loop for each part as keys move between Raft groups.

        `position` is the stored position for the main Raft group, and `parts` maps each part's prefix to its stored position. A
        loop that has no position starts with the changes since `start_time`.
        """
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            async for reply, reached in self._read_keys(position, start_time, self._interruption):
                wanted = _intersect_prefixes(reply.excluded, self._prefixes)
                # Don't start a new part until the main group's last page, because the versions from before the move must be
                # recorded first.
                for part in (wanted & parts.keys() if reply.has_more else wanted) - tasks.keys():
                    # Keys that have just moved can change before their new group first replies, so the gap must extend to that
                    # reply.
                    start = parts.pop(part, position and Position(0, position.time))
                    tasks[part] = group.create_task(self._follow_part(part, start, start_time))
                for part in {*tasks, *parts} - wanted:
                    parts.pop(part, None)
                    if part in tasks:
                        tasks.pop(part).cancel()
                    await self._submit(partial(self._writer.forget_part, part, read_clock()), 0)
                position = reached

    async def _follow_part(self, part: str, position: Position | None, start_time: int) -> None:
        """Record the keys under the prefix `part`, which is served by ranges.

        Errors are retried, because one failed range must not stop the rest of the history. Only a permanent ACL denial is raised.
        """
        interruption = self._interruption
        while True:
            try:
                async for _, reached in self._read_keys(position, start_time, interruption, part):
                    position = reached
            except DiscoveryError as error:
                if is_lasting_refusal(error):
                    raise
                _log.warning("history cannot read keys from a range, will retry", extra=fields(prefix=part, error=error))
            interruption = r.Reason.NO_SERVERS
            await asyncio.sleep(_RETRY_SECONDS)

    async def _read_keys(
        self, position: Position | None, start_time: int, interruption: r.Reason, part: str = ""
    ) -> AsyncIterator[tuple[r.KeyChanges, Position | None]]:
        """Record the keys of `part`, or of the main group if it is empty. Yield each reply with the position stored after it."""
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
                max_query_time=Nanoseconds(_NO_WAIT if is_resuming or is_before_erasures else self._wait_ns),
                prefixes=prefixes,
                is_part=bool(part),
                start_time=since,
            )
            current_at = self.current_at
            reply = await self._source.read_keys(request)
            reason = interruption if is_resuming and reply.loss and request.min_query_index else reply.loss
            reason = (position and position.loss) or reason
            progress = _measure_progress(position, reply, current_at, reason, KEY_TABLES)
            reached = progress.position
            if position is None and start_time != FOREVER:
                await self._submit(partial(self._writer.begin_keys, progress.now), 0)
            # The writer assumes that the stored rows reflect the state at its position. After a loss, that holds only once all
            # keys have been compared, so don't advance the position until then.
            position = position and replace(position, loss=reason) if reply.loss else reached
            if position:
                await self._add_keys(reply.rows, replace(progress, position=position), part)
            yield reply, position
            if is_before_erasures and not (reply.loss or reply.has_more):
                # This is the first reply that is certain to include the latest change, so later changes are newer than every
                # erasure. Compare again to record the current values of the erased keys.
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
        """Page through all keys under `prefixes` as of the state index `index`, and yield each request with its reply."""
        for prefix in prefixes:
            request = r.KeyValuesRequest(prefix=prefix, state_index=index, is_part=is_part)
            while True:
                page = await self._source.list_keys(request)
                yield request, page
                if not page.next_key:
                    break
                request = replace(request, start=page.next_key)


def _intersect_prefixes(first: Iterable[str], second: Iterable[str]) -> set[str]:
    """Return the prefixes that cover exactly the keys that are under both a prefix in `first` and a prefix in `second`."""
    return {max(a, b, key=len) for a, b in product(first, second) if a.startswith(b) or b.startswith(a)}


def _measure_progress(
    old: Position | None, reply: r.ChangesReply, current_at: int, reason: str, tables: tuple[str, ...]
) -> Progress:
    """Return the position after `reply`, along with the gap from `old` until now if changes were lost.

    `current_at` is the last time at which the source was known to be up to date. `reason` is the cause of the gap in `tables`, or
    empty if no changes were lost.
    """
    now = read_clock()
    gap = r.Gap(start_time=min(old.time, now), end_time=now, reason=r.Reason(reason), tables=tables) if old and reason else None
    # Subtract a second, because the server rounds the time of a change down to the second.
    complete_until = old.time if old and reply.has_more else current_at - r.SECOND
    return Progress(Position(reply.index, complete_until), now, gap)


def _set_time(progress: Progress, time: int) -> Progress:
    return replace(progress, position=replace(progress.position, time=time))


def _count_bytes(rows: Iterable[r.KeyRow]) -> int:
    return sum(len(row.key) + len(row.value or b"") for row in rows)
