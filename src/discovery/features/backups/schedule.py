"""Loop that saves backups, deletes old ones, and runs the operator's command."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.config.options import Backup
from discovery.local.checks.program import ProgramTimeout, run_program
from discovery.model.feature import Schema
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.requests import QueryMeta
from discovery.storage.archive_file import ArchiveFile
from discovery.tasks import ThreadPool, runtime
from discovery.telemetry import Metrics, fields

from . import CONSECUTIVE_FAILURES, LAST_SAVED, OVERDUE_SECONDS, SIZE_BYTES
from .directory import BackupDirectory, BackupFile
from .retention import list_earlier

_log = logging.getLogger(__name__)

_FILE_VARIABLE: Final = "DISCOVERY_BACKUP_FILE"
_OUTPUT_BYTES: Final = 4096
_RETRY_SECONDS: Final = 60.0
_LEADER_POLL_SECONDS: Final = 1.0
_THREAD: Final = ThreadPool("backup-files", 1)


class _FileSink:
    def __init__(self, file: ArchiveFile) -> None:
        self._file = file

    async def start(self, meta: QueryMeta) -> None:
        pass

    async def write(self, chunk: bytes) -> None:
        await _THREAD.run(self._file.write, chunk)


class BackupSchedule:
    """Backups of the server `owner`. `save` writes an archive of its state. `is_current` returns whether that has all writes.

    `name_cluster` returns a name for the server's cluster, which is empty while it has no ID.
    """

    def __init__(
        self,
        schema: Schema,
        options: Backup,
        owner: str,
        metrics: Metrics,
        *,
        is_current: Callable[[], Awaitable[bool]],
        save: Callable[[ArchiveSink], Awaitable[None]],
        name_cluster: Callable[[], str],
        is_new_server: bool,
    ) -> None:
        self._options = options
        self._directory = BackupDirectory(schema, Path(options.directory), owner, is_new_server=is_new_server)
        self._name_cluster = name_cluster
        self._metrics = metrics
        self._is_current = is_current
        self._save = save
        self._due_at = runtime.monotonic()
        metrics.gauge(OVERDUE_SECONDS).read = lambda: max(0.0, runtime.monotonic() - self._due_at)
        metrics.gauge(CONSECUTIVE_FAILURES).set(0)

    def describe_earlier_clusters(self) -> dict[str, str]:
        """Return the path of each earlier cluster's last backup, with the time span of that cluster's backups."""
        current = self._name_cluster()
        earlier = list_earlier(self._directory.clusters, current) if current else []
        directory = Path(self._options.directory).absolute()
        return {str(directory / each.files[-1]): str(timedelta(seconds=each.last - each.first)) for each in earlier}

    async def run(self) -> None:
        """Make backups until cancelled."""
        await self._resume()
        while True:
            await asyncio.sleep(self._due_at - runtime.monotonic())
            try:
                await self._back_up()
            except (OSError, DiscoveryError) as error:
                self._count_failure()
                pause = min(self._options.interval, _RETRY_SECONDS)
                _log.error("backup failed, will retry", extra=fields(error=error, retry_seconds=pause))
                await asyncio.sleep(pause)

    async def _resume(self) -> None:
        """Continue from the newest file, so that frequent restarts neither prevent backups nor replace all old ones."""
        try:
            await _THREAD.run(self._directory.update_clusters)
            newest = await _THREAD.run(self._directory.find_newest)
        except OSError as error:
            _log.warning("earlier backups cannot be read, making a new one", extra=fields(error=error))
            return
        if newest is not None:
            self._record(newest, age_seconds=max(0.0, runtime.time() - newest.saved_at))

    async def _back_up(self) -> None:
        await self._wait_until_current()
        temporary = await _THREAD.run(self._directory.create)
        try:
            await self._save(_FileSink(temporary))
        except BaseException:
            await _THREAD.run(temporary.discard)
            raise
        file = await _THREAD.run(self._directory.add, temporary)
        self._record(file, age_seconds=0.0)
        _log.info("backup saved and verified", extra=fields(file=file.path, bytes=file.size_bytes))
        if all([await self._delete_old(file), await self._run_command(file)]):
            self._metrics.gauge(CONSECUTIVE_FAILURES).set(0)
        else:
            self._count_failure()

    async def _wait_until_current(self) -> None:
        """Prevent that a new or isolated server replaces good backups by its outdated state."""
        if await self._is_current():
            return
        _log.info("backup waits until a leader confirms that this server is up to date")
        while True:
            await asyncio.sleep(_LEADER_POLL_SECONDS)
            if await self._is_current():
                return

    async def _delete_old(self, newest: BackupFile) -> bool:
        """Apply `retain`, and return whether that succeeded."""
        try:
            await _THREAD.run(self._directory.delete_old, self._options.retain, newest.path, self._name_cluster())
        except OSError as error:
            _log.error("old backup not deleted, will retry after the next backup", extra=fields(error=error))
            return False
        return True

    async def _run_command(self, file: BackupFile) -> bool:
        """Run the command if there is one. Return False if it failed."""
        if not self._options.args:
            return True
        environment = {**os.environ, _FILE_VARIABLE: str(file.path)}
        try:
            code, output = await run_program(self._options.args, self._options.timeout, _OUTPUT_BYTES, environment=environment)
        except ProgramTimeout as timeout:
            reason = f"killed after backup.timeout, output: {timeout.output.captured()}"
        except (OSError, ValueError) as error:
            reason = f"cannot start {self._options.args[0]}: {error}"
        else:
            if code == 0:
                return True
            reason = f"exit status {code}, output: {output.captured()}"
        _log.error("backup command failed, will run again for the next backup", extra=fields(file=file.path, error=reason))
        return False

    def _record(self, file: BackupFile, *, age_seconds: float) -> None:
        self._due_at = runtime.monotonic() - age_seconds + self._options.interval
        self._metrics.gauge(LAST_SAVED).set(file.saved_at)
        self._metrics.gauge(SIZE_BYTES).set(file.size_bytes)

    def _count_failure(self) -> None:
        failures = self._metrics.gauge(CONSECUTIVE_FAILURES)
        failures.set(failures.value + 1)
