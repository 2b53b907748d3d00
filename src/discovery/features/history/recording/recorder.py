"""Background task that records the history.

The task consists of *runs*. Each run opens the file, executes pending erasures, and starts the loops in `followers.py`. The loops
queue jobs for the `Writer`, which executes them in a thread. A run ends when something fails or a new erasure arrives. The next
run resumes from the positions stored in the file, so it does not depend on the previous run's in-memory state.
"""

import asyncio
import errno
import logging
import sqlite3
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from functools import partial
from typing import Final

from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, NewerFormat
from discovery.config.options import History
from discovery.features.history import GAPS, SIZE_BYTES, STOPPED
from discovery.features.history.records import SECOND, TABLES, Gap, Reason
from discovery.features.history.schema import Erasures, ErasuresRequest
from discovery.features.history.store import HistoryStore
from discovery.features.history.tables import FOREVER
from discovery.model.capabilities import is_unavailable
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import report_failure
from discovery.telemetry import Metrics, fields

from .erasure import overwrite_removed
from .followers import MAX_CONFIRMATION_SECONDS, Followers, Source, read_clock
from .limits import check_free_space
from .writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Writer, has_started

_log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 1.0
_EXPIRY_SECONDS: Final = 60.0
_ERASURE_WAIT_NS: Final = 10 * 10**9
_MAX_WAITING_BYTES: Final = 8 << 20
_JOB_BYTES: Final = 8 << 10
_ADVICE: Final = {
    Reason.DISK_FULL: "history has stopped because the disk is almost full; free up disk space and it will resume",
    Reason.FILE_ERROR: (
        "history has stopped because its file cannot be used; fix its permissions, or move it elsewhere if it is corrupt, "
        "which discards the recorded history"
    ),
    Reason.PERMISSION_DENIED: (
        "history has stopped; acl.tokens.history needs operator:read and read access to all nodes, services and "
        "history.kv_prefixes; to record keys, it or acl.tokens.agent also needs node:write on this node"
    ),
    Reason.NO_SERVERS: "history cannot get changes from any server, will retry",
}
"""Log message for each reason why recording can stop."""

Report = Callable[[ErasuresRequest], Awaitable[Erasures]]
"""Function that reports this agent's recorded prefixes to the leader, and returns the erasures that affect them."""
Copy = Callable[[Callable[[], Awaitable[object]]], Awaitable[None]]
"""Function that fills a new file from another server. See `Copier.run`."""


class _NewErasure(Exception):
    """Signal that ends the current run, so that the next run executes a new erasure."""


class Recorder:
    """Task that writes the changes from `source` to `store`, and retries after each failure."""

    def __init__(
        self, store: HistoryStore, source: Source, options: History, metrics: Metrics, report: Report, copy: Copy | None = None
    ) -> None:
        self._store = store
        self._copy = copy
        self._report = report
        store.may_show_keys.clear()
        self._source = source
        self._options = options
        self._metrics = metrics
        self._interruption = Reason.AGENT_DOWN
        self._backoff = Backoff(first_seconds=_RETRY_SECONDS, max_seconds=8.0)
        self._paused_prefixes: tuple[str, ...] = ()
        self._recorded_until = read_clock()
        self._expired_at = 0
        self._jobs: asyncio.Queue[Callable[[], None]] = asyncio.Queue()
        self._waiting_bytes = 0

    async def run(self) -> None:
        """Record until cancelled."""
        while True:
            try:
                await self._record()
            except* (DiscoveryError, sqlite3.Error, OSError) as errors:
                self._report_failure(_find_first(errors))
            except* Exception as errors:
                # SQLite does not validate the values that it returns, so a corrupt file can cause any kind of exception.
                report_failure("history cannot be recorded", _find_first(errors))
                self._report_failure(_find_first(errors))
            else:
                continue
            await self._store.close()
            await asyncio.sleep(self._backoff.advance())

    async def _record(self) -> None:
        """Record until a new erasure arrives. The next run executes the erasure before it reads any changes."""
        self._jobs = asyncio.Queue()
        self._waiting_bytes = 0
        started = read_clock()
        if self._copy and not await self._store.run(has_started):
            self._store.may_show_keys.clear()
            await self._copy(self._announce)
        writer, catalog, keys = await self._store.run(self._open)
        self._report_gaps(writer)
        self._report_paused(writer.paused_prefixes)
        parts = await self._store.run(lambda _connection: writer.read_part_positions())
        objects = await self._store.run(lambda _connection: writer.read_position(OBJECT_TABLES))
        followers = Followers(self._source, writer, self._submit, self._options, self._interruption)
        await self._store.run(partial(self._erase, writer, writer.executed))
        if has_no_keys := await self._store.run(lambda _connection: writer.has_no_keys()):
            self._store.may_show_keys.set()
        if catalog is not None or self._list_prefixes():
            await self._wait_until_current(followers)
        await self._execute_erasures(writer, followers)
        await followers.check_keys()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(followers.follow_catalog(catalog))
                # If the file already has keys, as after a prefix change, it may contain the latest versions. Don't replay them.
                group.create_task(followers.follow_keys(keys, parts, started if has_no_keys else FOREVER))
                group.create_task(followers.follow_objects(objects))
                group.create_task(self._write(writer, followers))
                group.create_task(self._watch_erasures(writer.executed.digest))
                await followers.confirm_periodically()
        except* _NewErasure:
            self._interruption = Reason.NO_SERVERS
            await self._store.close()

    async def _announce(self) -> None:
        """Report this agent's prefixes to the leader before the file gets values from a copy."""
        if self._list_prefixes():
            await self._find_erasures("", wait_ns=1)

    async def _execute_erasures(self, writer: Writer, followers: Followers) -> None:
        """Report this agent's prefixes to the leader, execute any missed erasures, and report the new digest."""
        while self._list_prefixes() and (wanted := await self._find_erasures(writer.executed.digest, wait_ns=1)):
            if wanted.digest == writer.executed.digest:
                break
            self._store.may_show_keys.clear()
            await self._store.run(partial(self._erase, writer, wanted))
            _log.info("history has executed all erasures", extra=fields(count=len(wanted.erasures)))
        self._store.may_show_keys.set()
        if writer.executed.erasures:
            # Catch up first. A server that lags behind the leader would mistake changes from before an erasure for newer ones.
            await self._wait_until_current(followers)

    async def _wait_until_current(self, followers: Followers) -> None:
        """Wait for a leader. Fail after a while so that readers see an open gap, unless they already see one."""
        await followers.wait_until_current(None if self._store.open_gap else MAX_CONFIRMATION_SECONDS)

    async def _watch_erasures(self, digest: str) -> None:
        """Raise `_NewErasure` once the digest of the leader's erasures differs from `digest`.

        If no server is reachable, this retries silently, because the other tasks already report the problem.
        """
        prefixes = self._list_prefixes()
        while True:
            try:
                wanted = await self._find_erasures(digest, _ERASURE_WAIT_NS if prefixes else 1)
            except DiscoveryError as error:
                if is_lasting_refusal(error):
                    raise
                wanted = None
            if wanted is None:
                await asyncio.sleep(_RETRY_SECONDS)
            elif not prefixes:
                # No keys are recorded, so no erasure applies. The report was needed only to withdraw any earlier report.
                return
            elif wanted.digest != digest:
                self._store.may_show_keys.clear()
                raise _NewErasure

    def _list_prefixes(self) -> tuple[str, ...]:
        """Return all prefixes for which the file may contain values, including paused ones."""
        return (*self._options.kv_prefixes, *self._paused_prefixes)

    async def _find_erasures(self, digest: str, wait_ns: int) -> Erasures | None:
        """Send this agent's report and return the reply. The leader blocks for up to `wait_ns` while its digest equals `digest`.

        Return None if the cluster does not support erasures, for example because a server runs Consul.
        """
        request = ErasuresRequest(prefixes=self._list_prefixes(), digest=digest, max_query_time=Nanoseconds(wait_ns))
        try:
            try:
                return await self._report(request)
            except DiscoveryError as error:
                if not (self._paused_prefixes and is_lasting_refusal(error)):
                    raise
            # The token may no longer have access to a paused prefix, so retry without those. The servers then keep the earlier
            # report, so an erasure still lists this agent.
            return await self._report(replace(request, prefixes=self._options.kv_prefixes))
        except DiscoveryError as error:
            if not is_unavailable(error):
                raise
            return None

    def _erase(self, writer: Writer, wanted: Erasures, connection: sqlite3.Connection) -> None:
        """Execute new erasures and finish any interrupted ones. Runs in a thread."""
        writer.erase(wanted)
        overwrite_removed(self._store, connection)
        writer.limits.shrink_file()

    def _open(self, connection: sqlite3.Connection) -> tuple[Writer, Position | None, Position | None]:
        writer = Writer(connection, self._options)
        if catalog := writer.read_position(CATALOG_TABLES):
            self._recorded_until = catalog.time
        # Apply the limits before checking the disk, so that lowering them can free up space.
        writer.start(read_clock())
        self._store.load_id(connection)
        self._check_disk()
        return writer, catalog, writer.read_position(KEY_TABLES)

    def _check_disk(self) -> None:
        if self._store.path is not None:
            check_free_space(self._store.path.parent)

    async def _submit(self, job: Callable[[], None], size: int) -> None:
        self._jobs.put_nowait(job)
        self._waiting_bytes += size + _JOB_BYTES
        if self._waiting_bytes > _MAX_WAITING_BYTES:
            await self._jobs.join()

    async def _write(self, writer: Writer, followers: Followers) -> None:
        while True:
            jobs = [await self._jobs.get(), *(self._jobs.get_nowait() for _ in range(self._jobs.qsize()))]
            self._waiting_bytes = 0
            self._metrics.gauge(SIZE_BYTES).set(await self._store.run(partial(self._run_jobs, writer, jobs)))
            self._recorded_until = followers.current_at
            self._report_success()
            self._report_gaps(writer)
            for _ in jobs:
                self._jobs.task_done()

    def _run_jobs(self, writer: Writer, jobs: list[Callable[[], None]], _connection: sqlite3.Connection) -> int:
        """Execute the jobs, enforce the limits when due, and return the file size in bytes. Runs in a thread."""
        self._check_disk()
        for job in jobs:
            job()
        now = read_clock()
        if abs(now - self._expired_at) >= min(_EXPIRY_SECONDS, self._options.retention) * SECOND:
            self._expired_at = now
            writer.expire(now)
        return writer.limits.file_bytes

    def _report_success(self) -> None:
        if self._backoff.count:
            _log.info("history has resumed")
            self._backoff.reset()
            self._store.open_gap = None
            self._metrics.gauge(STOPPED).set(0)

    def _report_paused(self, prefixes: tuple[str, ...]) -> None:
        if prefixes and prefixes != self._paused_prefixes:
            _log.warning(
                "history still stores hidden values for prefixes that were removed from history.kv_prefixes; add them back, "
                'or run "history erase -recurse PREFIX" to permanently erase the values on all agents',
                extra=fields(prefixes=",".join(prefix or "/" for prefix in prefixes)),
            )
        self._paused_prefixes = prefixes

    def _report_gaps(self, writer: Writer) -> None:
        gaps = writer.new_gaps
        writer.new_gaps = []
        for gap in gaps:
            since = datetime.fromtimestamp(gap.start_time / SECOND, UTC).isoformat(timespec="seconds")
            _log.info("history has a gap", extra=fields(reason=gap.reason.value, since=since, tables=",".join(gap.tables)))
            self._metrics.counter(GAPS).inc()

    def _report_failure(self, error: BaseException) -> None:
        reason = _find_reason(error)
        previous = self._store.open_gap
        if previous is None or previous.reason != reason:
            level = logging.WARNING if reason == Reason.NO_SERVERS else logging.ERROR
            _log.log(level, _ADVICE[reason], extra=fields(file=self._store.path, error=error))
        # An agent that has just started often knows no servers yet. That is not why it missed changes, so keep the earlier
        # reason.
        if reason != Reason.NO_SERVERS or (not self._backoff.count and self._expired_at):
            self._interruption = reason
        self._store.open_gap = Gap(start_time=self._recorded_until, end_time=read_clock(), reason=reason, tables=TABLES)
        self._metrics.gauge(STOPPED).set(1)


def _find_first(error: BaseException) -> BaseException:
    """Return the first error in nested exception groups."""
    return _find_first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def _find_reason(error: BaseException) -> Reason:
    if isinstance(error, DiscoveryError) and not isinstance(error, NewerFormat):
        return Reason.PERMISSION_DENIED if is_lasting_refusal(error) else Reason.NO_SERVERS
    is_full = getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT)
    return Reason.DISK_FULL if is_full or getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL else Reason.FILE_ERROR
