"""What differs between the synchronous and the asynchronous form.

All logic is written once, as coroutines that wait only through a runtime. `AsyncioRuntime` suspends them. `ThreadRuntime` blocks
instead, so its coroutines finish in one step, without an event loop. That also suits gevent, signal handlers and forks.

A wait notes the number of `closings` when it is created, and runs inside `limit`. So `close` ends the waits that exist, and the
client stays usable.

A runtime stores its idle connections itself. httpcore's pool examines all of its connections twice for each request, so each
watch and each past burst would slow every later request.
"""

import asyncio
import math
import os
import ssl
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Coroutine, Generator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any, Concatenate, Final
from weakref import WeakKeyDictionary

import httpcore

from .errors import ClientClosed

Work = Coroutine[Any, Any, None]

_CLOSED: Final = "the client was closed"
_CHECK_SECONDS: Final = 0.2
"""Interval at which a waiting thread checks whether it must stop. Closing a socket does not wake the thread that reads it."""


class LimitReached(Exception):
    """End of the time of a `limit`. It is not a `TimeoutError`, which would look like a failure of the agent."""


def _take[C: httpcore.HTTPConnection | httpcore.AsyncHTTPConnection](idle: deque[C]) -> tuple[C | None, list[C]]:
    """Remove the newest usable connection from `idle`, and expired ones, which the caller must close. Any thread may call it."""
    expired = []
    with suppress(IndexError):
        # Without this, the connections of a burst would stay open as long as newer ones are in use.
        while len(idle) > 1:
            if not (oldest := idle.popleft()).has_expired():
                idle.appendleft(oldest)
                break
            expired.append(oldest)
        while (connection := idle.pop()).has_expired():
            expired.append(connection)
        return connection, expired
    return None, expired


class AsyncioRuntime:
    """Tasks, and the idle connections of each event loop. `options` are those of the connections."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._pools: dict[tuple[int, asyncio.AbstractEventLoop], deque[httpcore.AsyncHTTPConnection]] = {}
        self.closings = 0
        self._last_closings: WeakKeyDictionary[asyncio.AbstractEventLoop, int] = WeakKeyDictionary()
        self._limits: dict[asyncio.Timeout, asyncio.AbstractEventLoop] = {}

    async def send(self, request: dict[str, Any], timeout: float | None) -> httpcore.Response:
        key = (os.getpid(), asyncio.get_running_loop())
        if (pool := self._pools.get(key)) is None:
            for old in [old for old in self._pools.copy() if old[1].is_closed()]:
                self._pools.pop(old, None)
            pool = self._pools[key] = deque()
        connection, unused = _take(pool)
        connection = connection or httpcore.AsyncHTTPConnection(**self._options)
        unused.append(connection)
        try:
            async with asyncio.timeout(timeout):
                response = await connection.request(**request)
            if connection.is_idle() and self._pools.get(key) is pool:
                pool.append(unused.pop())
            return response
        finally:
            await self._close_all(unused)

    async def close(self) -> None:
        """End the waits of this event loop. Close each of its connections as soon as it is unused."""
        loop = asyncio.get_running_loop()
        self.closings = self._last_closings[loop] = self.closings + 1
        for limit, owner in self._limits.copy().items():
            if owner is loop and not limit.expired():
                limit.reschedule(0)
        await self._close_all(self._pools.pop((os.getpid(), loop), ()))

    async def _close_all(self, connections: Collection[httpcore.AsyncHTTPConnection]) -> None:
        async def close() -> None:
            for connection in connections:
                await connection.aclose()

        if connections:
            await self.shield(close())

    @asynccontextmanager
    async def limit(self, closings: int, deadline: float = math.inf) -> AsyncIterator[None]:
        """End the block with `ClientClosed` after a further closing, and with `LimitReached` at `deadline`."""
        loop = asyncio.get_running_loop()
        limit = asyncio.timeout(None if deadline == math.inf else deadline - time.monotonic())
        if self._last_closings.get(loop, 0) > closings:
            raise ClientClosed(_CLOSED)
        try:
            async with limit:
                self._limits[limit] = loop
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise (ClientClosed(_CLOSED) if self._last_closings.get(loop, 0) > closings else LimitReached()) from None
        finally:
            self._limits.pop(limit, None)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @staticmethod
    def start(work: Work) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        _tasks.add(task)
        task.add_done_callback(_tasks.discard)
        return task

    async def shield(self, work: Work) -> None:
        """Complete `work` even if the caller is cancelled."""
        await asyncio.shield(self.start(work))


_tasks: Final[set[asyncio.Task[None]]] = set()
"""References to tasks that may outlive their callers. The event loop alone would let them be collected."""


class ThreadRuntime:
    """Threads, and the idle connections of each process. `options` are those of the connections."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = {**options, "network_backend": _Backend()}
        self._pools: dict[int, deque[httpcore.HTTPConnection]] = {}
        self.closings = 0

    async def send(self, request: dict[str, Any], timeout: float | None) -> httpcore.Response:
        pool = self._pools.setdefault(os.getpid(), deque())
        request["extensions"]["timeout"] = dict.fromkeys(("connect", "write", "read"), timeout)
        _check()
        connection, unused = _take(pool)
        connection = connection or httpcore.HTTPConnection(**self._options)
        unused.append(connection)
        try:
            # A write is completed, so that the request that undoes it cannot overtake it.
            with _use_checks(_checks.get() if request["method"] == "GET" else ()):
                response = connection.request(**request)
            if connection.is_idle():
                pool.append(unused.pop())
            return response
        finally:
            for each in unused:
                each.close()
            if self._pools.get(os.getpid()) is not pool:
                self._close_idle(pool)

    async def close(self) -> None:
        """End the waits of this process. Close each of its connections as soon as it is unused."""
        self.closings += 1
        self._close_idle(self._pools.pop(os.getpid(), deque()))

    @staticmethod
    def _close_idle(pool: deque[httpcore.HTTPConnection]) -> None:
        # Another thread may take the last connection at any time.
        with suppress(IndexError):
            while True:
                pool.pop().close()

    @asynccontextmanager
    async def limit(self, closings: int, deadline: float = math.inf) -> AsyncIterator[None]:
        """End the block with `ClientClosed` after a further closing, and with `LimitReached` at `deadline`."""

        def check() -> None:
            if self.closings > closings:
                raise ClientClosed(_CLOSED)
            if time.monotonic() >= deadline:
                raise LimitReached

        with _use_checks((*_checks.get(), check)):
            check()
            yield

    async def sleep(self, seconds: float) -> None:
        _sleep(seconds)

    def start(self, work: Work) -> ThreadJob:
        return ThreadJob(work)

    async def shield(self, work: Work) -> None:
        """Complete `work` even if the caller is cancelled."""
        with uncancellable():
            await work


Runtime = AsyncioRuntime | ThreadRuntime
_checks: Final[ContextVar[tuple[Callable[[], None], ...]]] = ContextVar("checks", default=())
"""Functions that raise an exception if the waits of a `ThreadRuntime` must end."""


@contextmanager
def _use_checks(checks: tuple[Callable[[], None], ...]) -> Iterator[None]:
    previous = _checks.set(checks)
    try:
        yield
    finally:
        _checks.reset(previous)


def uncancellable() -> AbstractContextManager[None]:
    """Let the waits of a `ThreadRuntime` in this block continue if its job is cancelled."""
    return _use_checks(())


def _check() -> None:
    for check in _checks.get():
        check()


def _split_wait(seconds: float | None) -> Iterator[float]:
    """Yield the lengths of short waits that last `seconds` together. Raises the exceptions of the checks."""
    end = math.inf if seconds is None else time.monotonic() + seconds
    _check()
    while (remaining := end - time.monotonic()) > 0:
        yield min(remaining, _CHECK_SECONDS)
        _check()


def _sleep(seconds: float) -> None:
    for step in _split_wait(seconds):
        time.sleep(step)


class _Stream(httpcore.NetworkStream):
    """Connection whose reads can be ended."""

    def __init__(self, inner: httpcore.NetworkStream) -> None:
        self._inner = inner

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        for step in _split_wait(timeout):
            with suppress(httpcore.ReadTimeout):
                return self._inner.read(max_bytes, step)
        raise httpcore.ReadTimeout

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._inner.write(buffer, timeout)

    def close(self) -> None:
        self._inner.close()

    def start_tls(self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None) -> _Stream:
        return _Stream(self._inner.start_tls(ssl_context, server_hostname, timeout))

    def get_extra_info(self, info: str) -> Any:
        return self._inner.get_extra_info(info)


class _Backend(httpcore.SyncBackend):
    def connect_tcp(self, *args: Any, **kwargs: Any) -> _Stream:
        return _Stream(super().connect_tcp(*args, **kwargs))

    def connect_unix_socket(self, *args: Any, **kwargs: Any) -> _Stream:
        return _Stream(super().connect_unix_socket(*args, **kwargs))


class ThreadJob:
    """Coroutine in a thread, which does not delay the exit of the process."""

    def __init__(self, work: Work) -> None:
        self._is_cancelled = False
        self.thread: Final = threading.Thread(target=self._run, args=(work,), name="discovery-client", daemon=True)
        self.thread.start()

    def cancel(self) -> None:
        """Raise `asyncio.CancelledError` in the coroutine. It first completes a write that it has begun."""
        self._is_cancelled = True

    def _check(self) -> None:
        if self._is_cancelled:
            raise asyncio.CancelledError

    def _run(self, work: Work) -> None:
        with _use_checks((self._check,)), suppress(asyncio.CancelledError):
            run(work)


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that uses a `ThreadRuntime`. Raises its exception."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a synchronous call has waited for an event loop")


@dataclass(frozen=True)
class Blocking[T]:
    """Synchronous form of a class. `_inner` must use a `ThreadRuntime`."""

    _inner: T


def blocking[Owner, **P, T](
    method: Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Blocking[Owner], P], T]:
    """Return the synchronous form of a coroutine method."""

    @wraps(method)
    def call(self: Blocking[Owner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return call


def blocking_iterator[Owner, **P, T](
    method: Callable[Concatenate[Owner, P], AsyncGenerator[T]],
) -> Callable[Concatenate[Blocking[Owner], P], Generator[T]]:
    """Return the synchronous form of a method that returns an asynchronous generator."""

    def iterate(values: AsyncGenerator[T]) -> Generator[T]:
        try:
            with suppress(StopAsyncIteration):
                while True:
                    yield run(values.__anext__())
        finally:
            run(values.aclose())

    @wraps(method)
    def call(self: Blocking[Owner], /, *args: P.args, **kwargs: P.kwargs) -> Generator[T]:
        return iterate(method(self._inner, *args, **kwargs))

    return call


class BlockingContext[T](Blocking[AbstractAsyncContextManager[T]]):
    """Synchronous form of a context manager."""

    def __enter__(self) -> T:
        return run(self._inner.__aenter__())

    def __exit__(self, *exception: Any) -> None:
        run(self._inner.__aexit__(*exception))
