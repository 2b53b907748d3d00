"""Expiry of sessions: the leader destroys sessions that their clients do not renew.

The timers are in the memory of the leader. A new leader starts all of them again, so that a change of leader never ends a session
early. As in Consul, a session expires after twice its TTL. Source: Consul documentation of sessions.

An overloaded leader waits longer, because renewals may be stuck in its queues or in those of the other servers. That wait is
limited, so that a dead holder's lock is released even if the overload never ends.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from discovery.base.errors import NoLeader
from discovery.model.records import Session
from discovery.replication.proposals import MAX_BLOCK_COMMANDS
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, Pauses, get_scheduler, running_time, runtime
from discovery.telemetry import fields
from discovery.validation.session_ttl import read_session_ttl

_TTL_MULTIPLIER = 2
_GRANULARITY_SECONDS = 0.1
"""Deadlines are rounded up to a multiple of this, so that sessions that expire together share a log entry."""
_UPDATES_PER_STEP = 100
_RECOVERY_SECONDS = 10.0
"""Time after an overload in which the delayed renewals can arrive."""
_MAX_GRACE_SECONDS = 60.0


class SessionTimers:
    """Timers of all sessions with a TTL. `destroy` deletes sessions by their ids, in one log entry."""

    def __init__(self, reader: StoreReader, destroy: Callable[[Sequence[str]], Awaitable[None]], log: logging.Logger) -> None:
        self._reader = reader
        self._destroy = destroy
        self._log = log
        self._timers: dict[str, running_time.Timer] = {}
        self._due_at: dict[str, float] = {}
        """Running time at which each session would have expired without an overload, if that has passed."""
        self._tasks = BackgroundTasks()
        self._expiries: dict[str, asyncio.Task[None]] = {}
        self._expired: list[str] = []
        """Sessions whose task in `_expiries` has not started yet."""
        self._changed: dict[str, None] | None = None
        """IDs of the sessions that `update` has yet to look at, or None while the timers are stopped."""

    @property
    def active(self) -> int:
        """Number of running timers."""
        return len(self._timers)

    def stop(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        self._due_at.clear()
        self._changed = None

    def update(self, store: StateStore) -> bool:
        """Start timers for some new sessions, and cancel those of some deleted sessions. Return whether more are left."""
        table = store.sessions.table
        if self._record_change not in table.observers:
            table.observers.append(self._record_change)
            self._changed = None
        if self._changed is None:
            self._changed = dict.fromkeys([*self._timers, *table.with_ttl[True]])
        for _ in range(min(len(self._changed), _UPDATES_PER_STEP)):
            session_id, _ = self._changed.popitem()
            session = table.rows.get(session_id)
            if session is None and session_id in self._timers:
                self._timers.pop(session_id).cancel()
                self._due_at.pop(session_id, None)
            elif session is not None and session.ttl and session_id not in self._timers:
                self.renew(session)
        return bool(self._changed)

    def _record_change(self, session_id: str, _old: Session | None, _new: Session | None) -> None:
        if self._changed is not None:
            self._changed[session_id] = None

    def renew(self, session: Session) -> None:
        """Start the timer of a session, or restart it."""
        ttl = read_session_ttl(session.ttl).seconds
        if ttl <= 0:
            return
        now = running_time.now()
        seconds = ttl * _TTL_MULTIPLIER
        seconds += -(now + seconds) % _GRANULARITY_SECONDS
        running = self._timers.get(session.id)
        self._due_at.pop(session.id, None)
        if running is None:
            self._timers[session.id] = running_time.Timer(seconds, partial(self._expire, session.id))
        else:
            running.postpone(max(running.when(), now + seconds))

    def find_expiry(self, session_id: str) -> asyncio.Task[None] | None:
        """Return the task that is destroying an expired session, or None.

        While that task runs, a renewal cannot save the session.
        """
        return self._expiries.get(session_id)

    def _expire(self, session_id: str) -> None:
        now = running_time.now()
        seconds = min(
            get_scheduler().overloaded_at + _RECOVERY_SECONDS - runtime.monotonic(),
            self._due_at.setdefault(session_id, now) + _MAX_GRACE_SECONDS - now,
        )
        if seconds > _GRANULARITY_SECONDS:
            self._timers[session_id] = running_time.Timer(seconds, partial(self._expire, session_id))
            return
        del self._due_at[session_id]
        self._timers.pop(session_id, None)
        if session_id in self._expiries:
            return
        if self._expired:
            self._expiries[session_id] = self._expiries[self._expired[0]]
        else:
            self._expiries[session_id] = self._tasks.spawn(self._destroy_expired(), expected=(NoLeader,))
        self._expired.append(session_id)

    async def _destroy_expired(self) -> None:
        expired = self._expired
        self._expired = []
        try:
            for start in range(0, len(expired), MAX_BLOCK_COMMANDS):
                await self._destroy_together(expired[start : start + MAX_BLOCK_COMMANDS])
        finally:
            for session_id in expired:
                del self._expiries[session_id]

    async def _destroy_together(self, ids: Sequence[str]) -> None:
        try:
            await self._destroy(ids)
        except Exception as error:
            values = fields(session=ids[0], count=len(ids), error=error)
            self._log.warning("failed to destroy expired session, will retry", extra=values)
            for session in await self._reader.read(lambda store: [store.sessions.get(each).value for each in ids]):
                if session is not None:
                    self.renew(session)
            return
        pauses = Pauses()
        for session_id in ids:
            self._log.info("session expired", extra=fields(session=session_id))
            await pauses.pause_if_due()
