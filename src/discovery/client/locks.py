"""Lock on a key, compatible with those of Consul's clients.

The holder counts the lifetime of its session from the start of the last successful renewal, which is before the servers begin
to count. If the session is destroyed earlier, its lock-delay keeps other contenders waiting for at least as long.

Source: Consul documentation, "Sessions" and "Application leader election"; flags as observed.
"""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager
from typing import Any, Final

from .agent import Agent, AgentError, ApiError
from .watches import Entry, is_temporary, parse_entry, watch_key

_log = logging.getLogger(__name__)

_FLAGS: Final = 0x2DDCCBC058A50C18
"""Flags by which Consul's clients recognize the key of a lock."""
_MAX_TTL_SECONDS: Final = 60
"""Longest lock-delay that the servers accept."""
_RENEW_SHARE: Final = 0.2
_VALID_SHARE: Final = 0.8
"""Share of the TTL after which the holder is cancelled. It has the rest to stop."""
_RETRY_SECONDS: Final = 0.5
_releases: Final[set[asyncio.Task[None]]] = set()
"""References to tasks that may outlive their callers. The event loop alone would let them be collected."""


class LockLost(Exception):
    """End of a lock before its holder has left the block. Another contender may hold it now."""


class LockConflict(Exception):
    """Key that exists, but is no lock."""


class HeldLock:
    """Lock inside its `async with` block."""

    def __init__(self, key: str, token: int, valid_until: float) -> None:
        self.key: Final = key
        self.token: Final = token
        """Fencing token. It is higher than those of all earlier holders of the key."""
        self._valid_until = valid_until
        self._reason = "its session was not renewed in time"

    def check(self) -> None:
        """Raise `LockLost` unless the lock is still held. Cancellation cannot reach threads, or code that does not await."""
        if time.monotonic() >= self._valid_until:
            raise LockLost(f"lost the lock {self.key!r}: {self._reason}")


@asynccontextmanager
async def lock(
    agent: Agent, key: str, *, value: bytes = b"", ttl: float = 15.0, timeout: float | None = None
) -> AsyncIterator[HeldLock]:
    """Hold the lock on `key` during an `async with` block. If it is lost, cancel the block and raise `LockLost`.

    `ttl` is the lifetime of the session in seconds. `timeout` limits the wait for the lock: None waits for ever, also for the
    agent, and 0 tries once. Raises `TimeoutError`, `LockConflict`, `ValueError`, and `AgentError` if a retry would not help.
    """
    if not 0 < ttl <= _MAX_TTL_SECONDS:
        raise ValueError(f"ttl is {ttl}: expected more than 0 and at most {_MAX_TTL_SECONDS} seconds")
    contender = _Contender(agent, key, value, ttl)
    try:
        held = await contender.acquire(timeout)
        async with contender.hold(held):
            yield held
    finally:
        release = asyncio.create_task(contender.release())
        _releases.add(release)
        release.add_done_callback(_releases.discard)
        await asyncio.shield(release)


class _Contender:
    def __init__(self, agent: Agent, key: str, value: bytes, ttl: float) -> None:
        self._agent = agent
        self._key = key
        self._value = value
        self._ttl = ttl
        self._session = ""
        self._renewed_at = -math.inf
        """Start of the last successful request that created or renewed the session."""

    @property
    def _valid_until(self) -> float:
        return self._renewed_at + _VALID_SHARE * self._ttl

    async def acquire(self, timeout: float | None) -> HeldLock:
        problem = ""

        def record(error: AgentError) -> None:
            nonlocal problem
            problem = f"; last error: {error}"

        try:
            async with asyncio.timeout(timeout or None):
                while True:
                    try:
                        if held := await self._try_to_acquire():
                            return held
                    except AgentError as error:
                        if not is_temporary(error):
                            raise
                        if not problem:
                            _log.warning("cannot acquire the lock %s: %s", self._key, error)
                        record(error)
                    if timeout == 0:
                        raise TimeoutError
                    # No blocking query waits for the end of a lock-delay.
                    retry_at = time.monotonic() + _RETRY_SECONDS
                    async with aclosing(watch_key(self._agent, self._key, on_error=record)) as entries:
                        async for entry in entries:
                            if self._is_available(entry):
                                break
                            retry_at = 0
                    await asyncio.sleep(retry_at - time.monotonic())
        except TimeoutError:
            raise TimeoutError(f"could not acquire the lock {self._key!r} within {timeout} s{problem}") from None

    def _is_available(self, entry: Entry | None) -> bool:
        if entry and entry.flags != _FLAGS:
            raise LockConflict(f"the key {self._key!r} exists and is no lock: choose another key, or delete it")
        # An attempt without a response may have succeeded.
        return entry is None or entry.session in ("", self._session)

    async def _try_to_acquire(self) -> HeldLock | None:
        if not self._is_available(await self._read()):
            return None
        # A contender does not renew its session while it waits.
        if not (self._session and await self._renew()):
            await self._create_session()
        if not await self._write("acquire"):
            return None
        entry = await self._read()
        if entry is None or entry.session != self._session or time.monotonic() >= self._valid_until:
            return None
        # `LockIndex` would start again at 1 after the key was deleted.
        return HeldLock(self._key, entry.modify_index, self._valid_until)

    @asynccontextmanager
    async def hold(self, held: HeldLock) -> AsyncIterator[None]:
        cancellation = asyncio.timeout(held._valid_until - time.monotonic())

        def move_end(valid_until: float) -> None:
            # A lock that `check` may have reported as lost stays lost.
            if time.monotonic() < held._valid_until and not cancellation.expired():
                held._valid_until = valid_until
                cancellation.reschedule(valid_until - time.monotonic() + asyncio.get_running_loop().time())

        async def guard(work: Callable[[], Coroutine[Any, Any, str]]) -> None:
            try:
                held._reason = await work()
            except Exception as error:
                held._reason = str(error) or repr(error)
            move_end(time.monotonic())

        try:
            async with cancellation:
                works = (self._wait_for_loss, lambda: self._keep_renewing(move_end))
                guards = [asyncio.create_task(guard(work)) for work in works]
                try:
                    yield
                finally:
                    for task in guards:
                        task.cancel()
        except TimeoutError:
            if not cancellation.expired():
                raise
        else:
            # The block may have ignored its cancellation, or blocked the event loop.
            if not cancellation.expired():
                held.check()
                held._reason = "its block has ended"
                return
        finally:
            held._valid_until = -math.inf
        held.check()

    async def _wait_for_loss(self) -> str:
        async with aclosing(watch_key(self._agent, self._key)) as entries:
            while (entry := await anext(entries)) and entry.session == self._session:
                pass
        return "its session has ended, or the key was released" if entry else "the key was deleted"

    async def _keep_renewing(self, move_end: Callable[[float], None]) -> str:
        while True:
            await asyncio.sleep(self._renewed_at + _RENEW_SHARE * self._ttl - time.monotonic())
            try:
                if not await self._renew():
                    return "its session has ended"
                move_end(self._valid_until)
            except AgentError as error:
                if not is_temporary(error):
                    raise
                _log.warning("cannot renew the session of the lock %s, will retry: %s", self._key, error)
                await asyncio.sleep(_RETRY_SECONDS)

    async def release(self) -> None:
        if not self._session:
            return
        try:
            async with asyncio.timeout(self._ttl / 3):
                try:
                    # Destroying the session alone would start the lock-delay.
                    await self._write("release")
                except ApiError as error:
                    _log.debug("cannot release the lock %s, destroying its session: %s", self._key, error)
                await self._agent.request("PUT", f"/v1/session/destroy/{self._session}")
        except (AgentError, TimeoutError) as error:
            _log.warning("cannot release the lock %s, it ends with its session: %s", self._key, str(error) or "no response")

    async def _create_session(self) -> None:
        started_at, ttl = time.monotonic(), f"{self._ttl:f}s"
        # Without the check of the node, a restart of the agent does not end the session.
        body = {"Name": f"Lock on {self._key}", "TTL": ttl, "LockDelay": ttl, "Checks": [], "NodeChecks": []}
        try:
            self._session = (await self._agent.request("PUT", "/v1/session/create", json=body)).body["ID"]
        except ApiError as error:
            # Consul reports this mistake with status 500, which would be retried for ever.
            if "Invalid Session TTL" in error.text:
                raise ValueError(f"the servers refuse the ttl: {error.text}") from error
            raise
        self._renewed_at = started_at

    async def _renew(self) -> bool:
        """Renew the session. Return False if it has ended."""
        started_at = time.monotonic()
        try:
            await self._agent.request("PUT", f"/v1/session/renew/{self._session}", timeout=round(self._ttl / 3, 2))
        except ApiError as error:
            if error.status == 404:
                return False
            raise
        self._renewed_at = started_at
        return True

    async def _read(self) -> Entry | None:
        response = await self._agent.request("GET", f"/v1/kv/{self._key}", params={"consistent": ""})
        return None if response.status == 404 else parse_entry(response.body[0])

    async def _write(self, operation: str) -> bool:
        params = {operation: self._session, "flags": str(_FLAGS)}
        return (await self._agent.request("PUT", f"/v1/kv/{self._key}", params=params, data=self._value)).body is True
