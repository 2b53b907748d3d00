"""Expiry of sessions: the leader destroys sessions that their clients do not renew.

The timers are in the memory of the leader. A new leader starts all of them again, so that a change of leader never ends a session
early. As in Consul, a session expires after twice its TTL. Source: Consul documentation of sessions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from discovery.base.errors import NoLeader
from discovery.model.records import Session
from discovery.replication.store_reader import StoreReader
from discovery.state.store import StateStore
from discovery.tasks import BackgroundTasks, running_time
from discovery.telemetry import fields
from discovery.validation.session_ttl import read_session_ttl

_TTL_MULTIPLIER = 2


class SessionTimers:
    """Timers of all sessions with a TTL. `destroy` deletes a session by its id, through the log."""

    def __init__(self, reader: StoreReader, destroy: Callable[[str], Awaitable[None]], log: logging.Logger) -> None:
        self._reader = reader
        self._destroy = destroy
        self._log = log
        self._timers: dict[str, running_time.Timer] = {}
        self._tasks = BackgroundTasks()
        self._expiries: dict[str, asyncio.Task[None]] = {}

    @property
    def active(self) -> int:
        """Number of running timers."""
        return len(self._timers)

    def stop(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def update(self, store: StateStore) -> None:
        """Start timers for new sessions, and cancel those of deleted sessions."""
        current = {session.id: session for session in store.sessions.list_with_ttl()}
        for deleted in self._timers.keys() - current.keys():
            self._timers.pop(deleted).cancel()
        for session_id, session in current.items():
            if session_id not in self._timers:
                self.renew(session)

    def renew(self, session: Session) -> None:
        """Start the timer of a session, or restart it."""
        ttl = read_session_ttl(session.ttl).seconds
        if ttl <= 0:
            return
        running = self._timers.pop(session.id, None)
        if running is not None:
            running.cancel()
        self._timers[session.id] = running_time.Timer(ttl * _TTL_MULTIPLIER, partial(self._expire, session.id))

    def find_expiry(self, session_id: str) -> asyncio.Task[None] | None:
        """Return the task that is destroying an expired session, or None.

        While that task runs, a renewal cannot save the session.
        """
        return self._expiries.get(session_id)

    def _expire(self, session_id: str) -> None:
        self._timers.pop(session_id, None)
        if session_id not in self._expiries:
            self._expiries[session_id] = self._tasks.spawn(self._destroy_expired(session_id), expected=(NoLeader,))

    async def _destroy_expired(self, session_id: str) -> None:
        try:
            await self._destroy(session_id)
            self._log.info("session expired", extra=fields(session=session_id))
        except Exception as error:
            self._log.warning("failed to destroy expired session, will retry", extra=fields(session=session_id, error=error))
            session = await self._reader.read(lambda store: store.sessions.get(session_id).value)
            if session is not None:
                self.renew(session)
        finally:
            del self._expiries[session_id]
