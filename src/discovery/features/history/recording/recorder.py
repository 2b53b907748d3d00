"""Task that records the history.

One *run* opens the file, executes pending erasures, and starts the loops of `followers.py`. The loops queue jobs for the
`Writer`, which executes them in a thread. A run ends with a failure or a new erasure. The next run continues from the positions
that are stored in the file, so it needs nothing from the memory of the previous run.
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
from discovery.tasks import report_failure
from discovery.telemetry import Metrics, fields

from .erasure import overwrite_removed
from .followers import Followers, Source, read_clock
from .limits import check_free_space
from .writer import CATALOG_TABLES, KEY_TABLES, OBJECT_TABLES, Position, Writer

_log = logging.getLogger(__name__)

_RETRY_SECONDS: Final = 1.0
_EXPIRY_SECONDS: Final = 60.0
_ERASURE_WAIT_NS: Final = 10 * 10**9
_MAX_WAITING_BYTES: Final = 8 << 20
_JOB_BYTES: Final = 8 << 10
_ADVICE: Final = {
    Reason.DISK_FULL: "history has stopped for lack of disk space, and continues when there is more; free disk space",
    Reason.FILE_ERROR: (
        "history has stopped because its file cannot be used; correct its permissions, or move it away if it is corrupt, "
        "which loses the recorded history"
    ),
    Reason.PERMISSION_DENIED: (
        "history has stopped; acl.tokens.history must have operator:read, and read all nodes, services and history.kv_prefixes; "
        "to record keys, it or acl.tokens.agent must also have node:write for this node"
    ),
    Reason.NO_SERVERS: "history waits for a server that sends changes",
}
"""Log message for each reason why the recording can stop."""

Report = Callable[[ErasuresRequest], Awaitable[Erasures]]
"""Function that tells the leader which prefixes this agent records, and returns the erasures for them."""


class _NewErasure(Exception):
    """Signal that ends the current run, so that the next run executes a new erasure."""


class Recorder:
    """Task that writes the changes from `source` to `store`, and retries after each failure."""

    def __init__(self, store: HistoryStore, source: Source, options: History, metrics: Metrics, report: Report) -> None:
        self._store = store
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
                # SQLite returns corrupt values unchecked, so a corrupt file can cause any exception.
                report_failure("history cannot be recorded", _find_first(errors))
                self._report_failure(_find_first(errors))
            else:
                continue
            await self._store.close()
            await asyncio.sleep(self._backoff.advance())

    async def _record(self) -> None:
        """Record until there is a new erasure. The next run executes it before it reads any change."""
        self._jobs = asyncio.Queue()
        self._waiting_bytes = 0
        started = read_clock()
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
            await followers.wait_until_current()
        await self._execute_erasures(writer, followers)
        await followers.check_keys()
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(followers.follow_catalog(catalog))
                # After a change of the prefixes, the file may have the latest versions already.
                group.create_task(followers.follow_keys(keys, parts, started if has_no_keys else FOREVER))
                group.create_task(followers.follow_objects(objects))
                group.create_task(self._write(writer))
                group.create_task(self._watch_erasures(writer.executed.digest))
                await followers.confirm_periodically()
        except* _NewErasure:
            self._interruption = Reason.NO_SERVERS
            await self._store.close()

    async def _execute_erasures(self, writer: Writer, followers: Followers) -> None:
        """Report this agent's prefixes to the leader, execute the erasures that it has missed, and report the new digest."""
        while self._list_prefixes() and (wanted := await self._find_erasures(writer.executed.digest, wait_ns=1)):
            if wanted.digest == writer.executed.digest:
                break
            self._store.may_show_keys.clear()
            await self._store.run(partial(self._erase, writer, wanted))
            _log.info("history has executed all erasures", extra=fields(count=len(wanted.erasures)))
        self._store.may_show_keys.set()
        if writer.executed.erasures:
            # If this server lagged behind the leader, it would mistake changes from before an erasure for later ones.
            await followers.wait_until_current()

    async def _watch_erasures(self, digest: str) -> None:
        """Raise `_NewErasure` when the digest of the leader's erasures differs from `digest`.

        If no server is reachable, retry silently, because the other tasks report that.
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
                # This run records no keys, so no erasure concerns it. Its report only had to withdraw that of an earlier run.
                return
            elif wanted.digest != digest:
                self._store.may_show_keys.clear()
                raise _NewErasure

    def _list_prefixes(self) -> tuple[str, ...]:
        """Return the prefixes of all keys whose values the file may have."""
        return (*self._options.kv_prefixes, *self._paused_prefixes)

    async def _find_erasures(self, digest: str, wait_ns: int) -> Erasures | None:
        """Send this agent's report, and return the reply. The leader waits up to `wait_ns` if its erasures still have `digest`.

        Return None if the cluster does not support erasures, for example because a server runs Consul.
        """
        request = ErasuresRequest(prefixes=self._list_prefixes(), digest=digest, max_query_time=wait_ns)
        try:
            try:
                return await self._report(request)
            except DiscoveryError as error:
                if not (self._paused_prefixes and is_lasting_refusal(error)):
                    raise
            # The token need not read a paused prefix. The servers then keep the earlier report, so an erasure names this agent.
            return await self._report(replace(request, prefixes=self._options.kv_prefixes))
        except DiscoveryError as error:
            if not is_unavailable(error):
                raise
            return None

    def _erase(self, writer: Writer, wanted: Erasures, connection: sqlite3.Connection) -> None:
        """Execute the new erasures, and finish earlier ones. Runs in a thread."""
        writer.erase(wanted)
        overwrite_removed(self._store, connection)
        writer.limits.shrink_file()

    def _open(self, connection: sqlite3.Connection) -> tuple[Writer, Position | None, Position | None]:
        writer = Writer(connection, self._options)
        if catalog := writer.read_position(CATALOG_TABLES):
            self._recorded_until = catalog.time
        # This comes before the check of the disk, so that lower limits free space.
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

    async def _write(self, writer: Writer) -> None:
        while True:
            jobs = [await self._jobs.get(), *(self._jobs.get_nowait() for _ in range(self._jobs.qsize()))]
            self._waiting_bytes = 0
            self._metrics.gauge(SIZE_BYTES).set(await self._store.run(partial(self._run_jobs, writer, jobs)))
            self._report_success()
            self._report_gaps(writer)
            for _ in jobs:
                self._jobs.task_done()

    def _run_jobs(self, writer: Writer, jobs: list[Callable[[], None]], _connection: sqlite3.Connection) -> int:
        """Execute the jobs, apply the limits if that is due, and return the file's size in bytes. Runs in a thread."""
        self._check_disk()
        for job in jobs:
            job()
        now = self._recorded_until = read_clock()
        if abs(now - self._expired_at) >= min(_EXPIRY_SECONDS, self._options.retention) * SECOND:
            self._expired_at = now
            writer.expire(now)
        return writer.limits.file_bytes

    def _report_success(self) -> None:
        if self._backoff.count:
            _log.info("history continues")
            self._backoff.reset()
            self._store.open_gap = None
            self._metrics.gauge(STOPPED).set(0)

    def _report_paused(self, prefixes: tuple[str, ...]) -> None:
        if prefixes and prefixes != self._paused_prefixes:
            _log.warning(
                "history keeps and hides the values of prefixes that history.kv_prefixes no longer has; add them again, "
                'or run "history erase -recurse PREFIX", which loses these values on all agents',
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
        # An agent that has just started seldom knows a server, and that is not why it has missed changes.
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
