"""Loop that replicates one kind of data from the primary datacenter, and tracks its lag and errors.

Each *round* waits for a change in the primary datacenter, and then updates the copies.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.model.rpc.datacenter_replication import ReplicationState
from discovery.tasks import BackgroundTasks, Pacing, follow, runtime
from discovery.telemetry import Metrics, fields
from discovery.telemetry.instruments import Gauge

_WARNING_INTERVAL_SECONDS: Final = 600.0
_CATCH_UP_SECONDS: Final = 3.0
"""Maximum time that the reply to a write waits for the write to be replicated back from the primary datacenter.

The time is short because the write has already succeeded, so its caller must not time out.
"""


class Copier(NamedTuple):
    """Functions that copy one kind of data from the primary datacenter. If one raises `DiscoveryError`, `warning` is logged.

    `read` waits for a change after an index, or returns at once for index 0. It returns a reply with an `index`, and `store`
    updates the copies from that reply. `copy_objects` fetches and stores single objects. If it is set, `store` must expect copies
    that are newer than the reply that it got.
    """

    kind: str
    read: Callable[[int], Awaitable[Any]]
    store: Callable[[Any], Awaitable[None]]
    warning: str
    pacing: Pacing
    copy_objects: Callable[[list[str]], Awaitable[object]] | None = None


class Replication:
    """Replication of one kind of data from the datacenter `primary`. Timestamps are nanoseconds since 1970, or 0 for never.

    `after_round` is awaited whenever the copies have become equal to the originals.
    """

    def __init__(
        self, copier: Copier, primary: str, after_round: Callable[[], Awaitable[None]], metrics: Metrics, log: logging.Logger
    ) -> None:
        self._after_round = after_round
        self._copier = copier
        self._primary = primary
        self._log = log
        self._errors = metrics.replication_errors.of(copier.kind)
        metrics.replication_lag[(copier.kind,)] = Gauge(lambda: self.describe().lag_seconds if self.is_running else None)
        self.index = 0
        """Index of the last reply that was stored completely."""
        self.pause_seconds = 0.0
        """Pause between two updates of the copies.

        Each update transfers the whole list, so `Copier.store` sets a longer pause for a long list.
        """
        self.last_success = self.last_error = 0
        self.last_error_message = ""
        self.has_copied = self._is_failing = False
        self._current_at = 0.0
        self._warn_at: dict[str, float] = {}
        self._tasks: BackgroundTasks | None = None
        self._lock = asyncio.Lock()
        self._extra_rounds = 0
        self._wanted: set[str] = set()
        self._next_copy: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        return self._tasks is not None

    def describe(self) -> ReplicationState:
        lag = int(runtime.monotonic() - self._current_at)
        return ReplicationState(
            kind=self._copier.kind, lag_seconds=lag, error=self.last_error_message if self._is_failing else ""
        )

    def reset(self) -> None:
        """Forget the results of earlier rounds."""
        self.index = 0
        self.has_copied = False
        self._is_failing = False

    async def run(self) -> None:
        """Copy each change, on the leader. Runs until it is cancelled, or raises `NoLeader`."""
        tasks = self._tasks = BackgroundTasks()
        self._current_at = runtime.monotonic()
        self._next_copy = None
        self.reset()
        try:
            await follow(self._run_round, self._copier.pacing, self._record_error, is_fatal=lambda e: isinstance(e, NoLeader))
        finally:
            # After a restore, the next run may have started already.
            if self._tasks is tasks:
                self._tasks = None
            await tasks.cancel_all()

    async def catch_up(self, key: str = "") -> None:
        """Wait until replication has copied all earlier writes, or only those of the object `key`.

        Return without an error if the copying fails or takes too long. Concurrent callers share the work.
        """
        if self._tasks is not None:
            self._wanted.add(key)
            self._next_copy = self._next_copy or self._tasks.spawn(self._copy_wanted())
            await asyncio.wait([self._next_copy], timeout=_CATCH_UP_SECONDS)

    async def _copy_wanted(self) -> None:
        async with self._lock:
            wanted = self._wanted
            self._wanted = set()
            self._next_copy = None
            # If the error persists, the regular round reports it.
            with suppress(DiscoveryError):
                if self._copier.copy_objects is not None and "" not in wanted:
                    await self._copier.copy_objects(sorted(wanted))
                else:
                    self._extra_rounds += 1
                    await self._store(await self._copier.read(0))

    async def _run_round(self, index: int) -> int:
        extra_rounds = self._extra_rounds
        reply = await self._copier.read(index)
        async with self._lock:
            # Otherwise the reply may be older than the copies, and would undo a write that a client has seen.
            if extra_rounds == self._extra_rounds:
                await self._store(reply)
        await asyncio.sleep(self.pause_seconds)
        return self.index

    async def _store(self, reply: Any) -> None:
        received_at = runtime.monotonic()
        await self._copier.store(reply)
        self.index = reply.index
        self.last_success = runtime.time_ns()
        self._current_at = received_at
        self.has_copied = True
        self._is_failing = False
        self._warn_at.clear()
        await self._after_round()

    def _record_error(self, error: DiscoveryError, _seconds: float) -> None:
        self.last_error = runtime.time_ns()
        self.last_error_message = error.text
        self._is_failing = True
        self._errors.inc()
        now = runtime.monotonic()
        self._warn_at = {text: at for text, at in self._warn_at.items() if at > now}
        if error.text not in self._warn_at:
            self._warn_at[error.text] = now + _WARNING_INTERVAL_SECONDS
            self._log.warning(self._copier.warning, extra=fields(kind=self._copier.kind, datacenter=self._primary, error=error))
