"""Leader election: a candidate holds a lock in the background, and contends again after each loss."""

import asyncio
import inspect
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import Final, Self

from .connection import Connection, log
from .errors import AgentError
from .exits import call_at_exit, cancel_at_exit
from .keys import AsyncKeys
from .locks import Contender, HeldLock, LockConflict, LockLost
from .runtime import AsyncioRuntime, ThreadJob, run, uncancellable

_PAUSE_SECONDS: Final = 1.0
"""Pause after a term or an error, in which another candidate can take over."""
_STOP_SECONDS: Final = 10.0


class _Candidate:
    def __init__(self, connection: Connection, key: str, name: str, ttl: float) -> None:
        self.key: Final = key
        self.name: Final = name or f"{socket.gethostname()}:{os.getpid()}"
        """Value of the key while this candidate is the leader."""
        self._connection = connection
        self._ttl = ttl
        self._contender = Contender(connection, key, self.name, ttl)
        self._held: HeldLock | None = None
        self._process_id = os.getpid()
        self._has_warned = False
        self._is_stopping = False

    @property
    def is_leader(self) -> bool:
        """Whether this process is the leader now. It sends no request."""
        if os.getpid() != self._process_id and not self._has_warned:
            self._has_warned = True
            log.warning("this process is not a candidate for %s, only its parent is: call elect() after the fork", self.key)
        return self._held is not None and self._held.is_held

    async def _read_leader(self) -> str | None:
        entry = await AsyncKeys(self._connection).get_entry(self.key)
        return entry.text if entry and entry.session else None

    async def _campaign(self, lead: Callable[[HeldLock], Awaitable[None]]) -> None:
        last_failure = ""
        while True:
            try:
                async with self._contender.hold(None) as self._held:
                    # `stop` may have run in another thread before the lock was assigned.
                    if self._is_stopping:
                        return
                    log.info("%s is the leader of %s", self.name, self.key)
                    last_failure = ""
                    await lead(self._held)
            except LockLost as error:
                if not self._is_stopping:
                    log.warning("%s is no longer the leader, and is a candidate again: %s", self.name, error)
            # No failure may end the election: the application might never have a leader again.
            except Exception as error:
                if repr(error) != last_failure and not self._is_stopping:
                    is_unexpected = not isinstance(error, AgentError | LockConflict)
                    log.error("election for %s failed, will retry: %s", self.key, error, exc_info=is_unexpected)
                last_failure = repr(error)
            # The work may have ignored its cancellation.
            if self._is_stopping:
                return
            await self._connection.runtime.sleep(_PAUSE_SECONDS)
            self._contender = Contender(self._connection, self.key, self.name, self._ttl)


class AsyncElection(_Candidate):
    """Candidate in a task. `AsyncClient.elect` starts it."""

    def __init__(
        self, connection: Connection, key: str, work: Callable[[HeldLock], Awaitable[object]] | None, name: str, ttl: float
    ) -> None:
        super().__init__(connection, key, name, ttl)

        async def lead(held: HeldLock) -> None:
            try:
                if work:
                    # In a task of its own, the work cannot change this task's count of cancellations.
                    await asyncio.ensure_future(work(held))
            except asyncio.CancelledError as error:
                if self._task.cancelling():
                    raise
                raise RuntimeError("the leader's function was cancelled, or has awaited a cancelled task") from error
            if not self._task.cancelling():
                await asyncio.Future()

        self._task: asyncio.Task[None] = AsyncioRuntime.start(self._campaign(lead))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def read_leader(self) -> str | None:
        """Return the name of the leader, or None if there is none. Raises `AgentError`."""
        return await self._read_leader()

    async def stop(self, timeout: float | None = None) -> None:
        """Cancel the work, release the lock, and stop being a candidate. Wait for that, at most for `timeout` seconds."""
        if not self._is_stopping:
            self._is_stopping = True
            self._task.cancel()
        await asyncio.wait([self._task], timeout=timeout)


class Election(_Candidate):
    """Candidate in a thread. `Client.elect` starts it. Raises `TypeError` if `work` is asynchronous."""

    def __init__(
        self, connection: Connection, key: str, work: Callable[[HeldLock], object] | None, name: str, ttl: float
    ) -> None:
        if inspect.iscoroutinefunction(work):
            raise TypeError("`work` is an async function: pass an ordinary function, or use AsyncClient")
        super().__init__(connection, key, name, ttl)

        async def lead(held: HeldLock) -> None:
            # The end of the election must not cancel the requests of the application.
            with uncancellable():
                if work:
                    work(held)
            held.wait()

        self._job = ThreadJob(self._campaign(lead))
        call_at_exit(self.stop)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def read_leader(self) -> str | None:
        """Return the name of the leader, or None if there is none. Raises `AgentError`."""
        return run(self._read_leader())

    def stop(self, timeout: float | None = _STOP_SECONDS) -> None:
        """End the term, and stop being a candidate. Wait up to `timeout` seconds for the work and the release of the lock."""
        if os.getpid() != self._process_id:
            return
        cancel_at_exit(self.stop)
        self._is_stopping = True
        self._job.cancel()
        if self._held:
            self._held._end("the election was stopped")
        # A candidate that waits in a blocking query has nothing to release.
        if self._contender.may_hold and threading.current_thread() is not self._job.thread:
            self._job.thread.join(timeout)
