"""Lock on a key, compatible with those of Consul's clients.

The holder counts the lifetime of its session from the start of the last successful renewal, which is before the servers begin
to count. If the session is destroyed earlier, its lock-delay keeps other contenders waiting for at least as long.

Source: Consul documentation, "Sessions" and "Application leader election"; flags as observed.
"""

import asyncio
import math
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from .connection import Connection, Response, clean_path, log
from .errors import AgentError, ApiError, PermissionDenied, is_temporary
from .exits import call_at_exit, cancel_at_exit
from .keys import AsyncKeys, Entry, parse_entry, to_path
from .runtime import AsyncioRuntime, run, uncancellable
from .watches import get_items

DEFAULT_TTL_SECONDS: Final = 15.0
_FLAGS: Final = 0x2DDCCBC058A50C18
"""Flags by which Consul's clients recognize the key of a lock."""
_MAX_TTL_SECONDS: Final = 60
"""Longest lock-delay that the servers accept."""
_RENEW_SHARE: Final = 0.2
_VALID_SHARE: Final = 0.8
"""Share of the TTL after which the lock counts as lost. The holder has the rest to stop."""
_RETRY_SECONDS: Final = 0.5
_WAIT_SECONDS: Final = 10.0
"""Length of a contender's blocking query. It is short, because an agent that is switched off does not end the connection."""
_MIN_REQUEST_SECONDS: Final = 1.0
_EXIT_SECONDS: Final = 2.0
"""Time for which an exiting process waits for a block in another thread."""


class LockLost(Exception):
    """End of a lock before its holder has left the block. Another contender may hold it now."""


class LockConflict(Exception):
    """Key that exists, but is not a lock."""


class HeldLock:
    """Lock inside its block. All threads may use it. A forked process does not hold it."""

    def __init__(self, key: str, token: int, valid_until: float) -> None:
        self.key: Final = key
        self.token: Final = token
        """Fencing token. It is higher than those of all earlier holders of the key."""
        self._valid_until = valid_until
        self._reason = "its session was not renewed in time"
        self._process_id = os.getpid()
        self._ended = threading.Event()
        self._mutex = threading.RLock()
        """Prevents that a renewal extends a lock that `is_held` has just reported as lost."""

    @property
    def is_held(self) -> bool:
        """Whether the lock is still held. This uses the clock, so it is also right after a pause of the process."""
        if os.getpid() != self._process_id:
            return False
        with self._mutex:
            return time.monotonic() < self._valid_until

    def check(self) -> None:
        """Raise `LockLost` unless the lock is still held."""
        if not self.is_held:
            reason = self._reason if os.getpid() == self._process_id else "it belongs to the parent process"
            raise LockLost(f"lost the lock {self.key!r}: {reason}")

    def wait(self, seconds: float | None = None) -> bool:
        """Block for `seconds`, or until the lock is lost. Return whether it is lost. Do not call it in an event loop."""
        return not self.is_held or self._ended.wait(seconds) or not self.is_held

    def _extend(self, valid_until: float) -> None:
        with self._mutex:
            if self.is_held:
                self._valid_until = valid_until

    def _end(self, reason: str) -> bool:
        """Return whether this is the first end."""
        with self._mutex:
            if self._ended.is_set():
                return False
            if self.is_held:
                self._reason = reason
            self._valid_until = -math.inf
            self._ended.set()
            return True


class SingleUse:
    """Context manager that rejects a second entry, also as a decorator. Two blocks with one session would both hold the key."""

    def __init__(self, inner: AbstractAsyncContextManager[HeldLock]) -> None:
        self._inner = inner
        self._is_used = threading.Lock()

    async def __aenter__(self) -> HeldLock:
        if not self._is_used.acquire(blocking=False):
            raise RuntimeError("the result of lock() was already used: call lock() again for each `with` block")
        return await self._inner.__aenter__()

    async def __aexit__(self, *exception: Any) -> bool | None:
        return await self._inner.__aexit__(*exception)


class Contender:
    """One use of a lock. Raises `ValueError` for an invalid key or TTL."""

    def __init__(self, connection: Connection, key: str, value: str | bytes, ttl: float) -> None:
        if not 0 < ttl <= _MAX_TTL_SECONDS:
            raise ValueError(f"ttl is {ttl}: expected more than 0 and at most {_MAX_TTL_SECONDS} seconds")
        self.may_hold = False
        """Whether the servers may have given the key to the session. An attempt without a response may have succeeded."""
        self._connection = connection
        self._runtime = connection.runtime
        self._key = key
        self._path = to_path(key)
        if clean_path(self._path) != self._path:
            raise ValueError(f"invalid key {key!r}: expected a name without doubled slashes, and without . or .. between slashes")
        self._value = value
        self._ttl = ttl
        self._session = ""
        self._renewed_at = -math.inf
        """Start of the last successful request that created or renewed the session."""
        self._deadline = math.inf
        """End of the wait for the lock."""
        self._closings = self._runtime.closings
        self._is_finished = threading.Event()

    @property
    def _valid_until(self) -> float:
        return self._renewed_at + _VALID_SHARE * self._ttl

    @asynccontextmanager
    async def hold(self, timeout: float | None, on_lost: Callable[[], object] | None = None) -> AsyncIterator[HeldLock]:
        """Hold the lock during a block. Raises as `AsyncClient.lock`."""
        process_id = os.getpid()
        give_up: Callable[[], None] | None = None
        try:
            async with self._runtime.limit(self._closings):
                held = await self._acquire(timeout)
            self._deadline = math.inf
            give_up = partial(self._give_up, held, threading.current_thread(), on_lost)
            call_at_exit(give_up)
            if isinstance(self._runtime, AsyncioRuntime):
                cancellation = asyncio.timeout(None)
                try:
                    async with cancellation, self._guard(held, partial(cancellation.reschedule, 0)):
                        yield held
                except TimeoutError:
                    if not cancellation.expired():
                        raise
                    held.check()
            else:
                async with self._guard(held, on_lost):
                    yield held
        finally:
            # A forked process that leaves the block must not release the lock of its parent.
            if self._session and os.getpid() == process_id:
                try:
                    await self._runtime.shield(self._release())
                finally:
                    self._is_finished.set()
                    if give_up:
                        cancel_at_exit(give_up)

    def _give_up(self, held: HeldLock, holder: threading.Thread, on_lost: Callable[[], object] | None) -> None:
        """End a lock whose block is still open when the process exits."""
        if held._end("the process exits") and on_lost:
            on_lost()
        may_run = holder.is_alive() and holder not in (threading.current_thread(), threading.main_thread())
        if self._is_finished.wait(_EXIT_SECONDS if may_run else 0):
            return
        last = Contender(self._connection.copy_for_threads(), self._key, self._value, self._ttl)
        # Without a release, the lock-delay keeps the next holder waiting while the block may still run.
        last._session = self._session
        last.may_hold = not may_run
        if error := run(last._try_to_release()):
            log.warning("cannot release the lock %s, it ends with its session: %s", self._key, error)
        run(last._runtime.close())

    async def _acquire(self, timeout: float | None) -> HeldLock:
        end = math.inf if timeout is None else time.monotonic() + timeout
        self._deadline = end if timeout else math.inf
        index = 0
        problem = ""
        while True:
            # No blocking query waits for the end of a lock-delay.
            pause = _RETRY_SECONDS
            try:
                entry, index = await self._read(index)
                if problem:
                    log.warning("the agent responds again to requests for the lock %s", self._key)
                problem = ""
                if entry and entry.flags != _FLAGS:
                    raise LockConflict(f"the key {self._key!r} exists and is not a lock: choose another key, or delete it")
                if entry and entry.session not in ("", self._session):
                    pause = _RETRY_SECONDS / 10
                elif held := await self._try_to_acquire():
                    return held
                else:
                    index = 0
            except AgentError as error:
                if not is_temporary(error):
                    raise
                if not problem:
                    log.warning("cannot acquire the lock %s: %s", self._key, error)
                index = 0
                problem = f"; last error: {error}"
            await self._runtime.sleep(min(pause, end - time.monotonic()))
            if time.monotonic() >= end:
                raise TimeoutError(f"could not acquire the lock {self._key!r} within {timeout} s{problem}")

    async def _try_to_acquire(self) -> HeldLock | None:
        # A contender does not renew its session while it waits.
        if not (self._session and await self._renew()):
            await self._create_session()
        self.may_hold = True
        if not await self._write("acquire"):
            self.may_hold = False
            return None
        entry, _ = await self._read()
        if entry is None or entry.session != self._session or time.monotonic() >= self._valid_until:
            return None
        # `LockIndex` would start again at 1 after the key was deleted.
        return HeldLock(self._key, entry.modify_index, self._valid_until)

    @asynccontextmanager
    async def _guard(self, held: HeldLock, on_lost: Callable[[], object] | None) -> AsyncIterator[None]:
        async def end_after(work: Callable[[HeldLock], Coroutine[Any, Any, str]]) -> None:
            try:
                reason = await work(held)
            except Exception as error:
                reason = str(error) or repr(error)
            if held._end(reason) and on_lost:
                # The end of the block must not cancel the requests of the application.
                with uncancellable():
                    on_lost()

        jobs = []
        try:
            for work in (self._wait_for_loss, self._keep_renewing, self._wait_for_expiry):
                jobs.append(self._runtime.start(end_after(work)))
            yield
            # The block may have ignored the loss, or blocked the event loop.
            held.check()
        finally:
            if os.getpid() == held._process_id:
                held._end("its block has ended")
                for job in jobs:
                    job.cancel()

    async def _wait_for_expiry(self, held: HeldLock) -> str:
        while held.is_held:
            await self._runtime.sleep(held._valid_until - time.monotonic())
        return held._reason

    async def _wait_for_loss(self, _: HeldLock) -> str:
        # Closing the client ends the watch, but the lock lasts until the end of its block.
        while True:
            async with aclosing(AsyncKeys(self._connection).watch(self._key)) as entries:
                async for entry in entries:
                    if not entry or entry.session != self._session:
                        return "its session was invalidated, or the key was released" if entry else "the key was deleted"

    async def _keep_renewing(self, held: HeldLock) -> str:
        is_failing = False
        while True:
            await self._runtime.sleep(self._renewed_at + _RENEW_SHARE * self._ttl - time.monotonic())
            # A holder that hangs after the loss must not keep the other contenders waiting.
            if not held.is_held:
                return held._reason
            try:
                if not await self._renew():
                    return "its session was invalidated"
                held._extend(self._valid_until)
                if is_failing:
                    log.warning("the session of the lock %s is renewed again", self._key)
                is_failing = False
            except AgentError as error:
                if not is_temporary(error):
                    raise
                if not is_failing:
                    log.warning("cannot renew the session of the lock %s, will retry: %s", self._key, error)
                is_failing = True
                await self._runtime.sleep(_RETRY_SECONDS)

    async def _release(self) -> None:
        self._deadline = math.inf
        if error := await self._try_to_release():
            log.warning("cannot release the lock %s, will retry every %g s: %s", self._key, _RETRY_SECONDS, error)
            # Python starts no thread while the interpreter exits.
            with suppress(RuntimeError):
                self._runtime.start(self._keep_releasing())

    async def _keep_releasing(self) -> None:
        # There is no time limit, because each new leader of the servers gives the session its whole TTL again.
        await self._runtime.sleep(_RETRY_SECONDS)
        while await self._try_to_release():
            await self._runtime.sleep(_RETRY_SECONDS)

    async def _try_to_release(self) -> AgentError | None:
        """Return the error if a later attempt may succeed."""
        try:
            # Destroying the session while it holds the key would start the lock-delay.
            if self.may_hold:
                try:
                    await self._write("release", self._ttl / 3)
                except PermissionDenied as error:
                    # If the token may not write the key, it can still destroy the session.
                    if is_temporary(error):
                        raise
                self.may_hold = False
            await self._request("PUT", f"/v1/session/destroy/{self._session}", self._ttl / 3)
        except AgentError as error:
            if is_temporary(error):
                return error
            log.warning("cannot release the lock %s, it ends with its session: %s", self._key, error)
        return None

    async def _create_session(self) -> None:
        started_at = time.monotonic()
        ttl = f"{self._ttl:f}s"
        # Without the check of the node, a restart of the agent does not end the session.
        body = {"Name": f"Lock on {self._key}", "TTL": ttl, "LockDelay": ttl, "Checks": [], "NodeChecks": []}
        try:
            self._session = (await self._request("PUT", "/v1/session/create", json=body)).body["ID"]
        except ApiError as error:
            # Consul reports this mistake with status 500, which would be retried forever.
            if "Invalid Session TTL" in error.text:
                raise ValueError(f"the servers reject the ttl: {error.text}") from error
            raise
        self._renewed_at = started_at

    async def _renew(self) -> bool:
        """Renew the session. Return False if it has ended."""
        started_at = time.monotonic()
        try:
            await self._request("PUT", f"/v1/session/renew/{self._session}", self._ttl / 3)
        except ApiError as error:
            if error.status == 404:
                return False
            raise
        self._renewed_at = started_at
        return True

    async def _read(self, index: int = 0) -> tuple[Entry | None, int]:
        """Return the entry and the index of the response. With `index`, first wait some seconds for a change."""
        wait = max(min(_WAIT_SECONDS, self._deadline - time.monotonic()), 0.001) if index else 0
        params = {"consistent": ""} | ({"index": str(index), "wait": f"{wait:f}s"} if index else {})
        response = await self._request("GET", self._path, wait=wait * 17 / 16, params=params)
        return parse_entry(get_items(self._path, response)), response.index

    async def _write(self, operation: str, timeout: float = math.inf) -> bool:
        params = {operation: self._session, "flags": str(_FLAGS)}
        return (await self._request("PUT", self._path, timeout, params=params, data=self._value)).body is True

    async def _request(self, method: str, path: str, timeout: float = math.inf, wait: float = 0, **options: Any) -> Response:
        timeout = min(timeout, wait + self._connection.timeout, max(self._deadline - time.monotonic(), 0) + _MIN_REQUEST_SECONDS)
        return await self._connection.request(method, path, timeout=timeout, **options)
