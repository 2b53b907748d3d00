"""What differs between the synchronous and the asynchronous form.

All logic is written once, as coroutines that wait only through a runtime. `AsyncioRuntime` suspends them. `ThreadRuntime` blocks
instead, so its coroutines finish in one step, without an event loop. That also suits gevent, signal handlers and forks.
"""

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar

import httpcore

T = TypeVar("T")
Owner = TypeVar("Owner")
P = ParamSpec("P")
Work = Coroutine[Any, Any, None]


class AsyncioRuntime:
    """Tasks, and one connection pool for each event loop. `options` are those of the pools."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._pools: dict[tuple[int, asyncio.AbstractEventLoop], httpcore.AsyncConnectionPool] = {}

    async def send(self, request: dict[str, Any], timeout: float | None) -> httpcore.Response:
        key = (os.getpid(), asyncio.get_running_loop())
        if (pool := self._pools.get(key)) is None:
            for old in [old for old in self._pools.copy() if old[1].is_closed()]:
                self._pools.pop(old, None)
            pool = self._pools[key] = httpcore.AsyncConnectionPool(**self._options)
        async with asyncio.timeout(timeout):
            return await pool.request(**request)

    async def close(self) -> None:
        if pool := self._pools.pop((os.getpid(), asyncio.get_running_loop()), None):
            await pool.aclose()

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
    """Threads, and one connection pool for each process. `options` are those of the pools."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self._pools: dict[int, httpcore.ConnectionPool] = {}

    async def send(self, request: dict[str, Any], timeout: float | None) -> httpcore.Response:
        pool = self._pools.get(os.getpid()) or self._pools.setdefault(os.getpid(), httpcore.ConnectionPool(**self._options))
        request["extensions"]["timeout"] = dict.fromkeys(("connect", "write", "read"), timeout)
        await self.sleep(0)
        try:
            return pool.request(**request)
        finally:
            await self.sleep(0)

    async def close(self) -> None:
        if pool := self._pools.pop(os.getpid(), None):
            pool.close()

    async def sleep(self, seconds: float) -> None:
        if (_cancellation.get() or threading.Event()).wait(max(seconds, 0)):
            raise asyncio.CancelledError

    def start(self, work: Work) -> "ThreadJob":
        return ThreadJob(work)

    async def shield(self, work: Work) -> None:
        """Complete `work` even if the caller is cancelled."""
        with cancel_on(None):
            await work


Runtime = AsyncioRuntime | ThreadRuntime
_cancellation: Final[ContextVar[threading.Event | None]] = ContextVar("cancellation", default=None)


@contextmanager
def cancel_on(event: threading.Event | None) -> Iterator[None]:
    """Choose the event that cancels the waits of a `ThreadRuntime` in this block. None: they cannot be cancelled."""
    previous = _cancellation.set(event)
    try:
        yield
    finally:
        _cancellation.reset(previous)


class ThreadJob:
    """Coroutine in a thread, which does not delay the exit of the process."""

    def __init__(self, work: Work) -> None:
        self._cancelled = threading.Event()
        self.thread: Final = threading.Thread(target=self._run, args=(work,), name="discovery-client", daemon=True)
        self.thread.start()

    def cancel(self) -> None:
        """Raise `asyncio.CancelledError` in the coroutine. It first completes its present request."""
        self._cancelled.set()

    def _run(self, work: Work) -> None:
        with cancel_on(self._cancelled), suppress(asyncio.CancelledError):
            run(work)


def run(work: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that uses a `ThreadRuntime`. Raises its exception."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise RuntimeError("a synchronous call has waited for an event loop")


@dataclass(frozen=True)
class Blocking(Generic[T]):
    """Synchronous form of a class. `_inner` must use a `ThreadRuntime`."""

    _inner: T


def blocking(method: Callable[Concatenate[Owner, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Blocking[Owner], P], T]:
    """Return the synchronous form of a coroutine method."""

    @wraps(method)
    def call(self: Blocking[Owner], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    return call


def blocking_iterator(
    method: Callable[Concatenate[Owner, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[Blocking[Owner], P], Generator[T, None, None]]:
    """Return the synchronous form of a method that returns an asynchronous generator."""

    @wraps(method)
    def call(self: Blocking[Owner], /, *args: P.args, **kwargs: P.kwargs) -> Generator[T, None, None]:
        values = method(self._inner, *args, **kwargs)
        try:
            with suppress(StopAsyncIteration):
                while True:
                    yield run(values.__anext__())
        finally:
            run(values.aclose())

    return call


class BlockingContext(Blocking[AbstractAsyncContextManager[T]]):
    """Synchronous form of a context manager."""

    def __enter__(self) -> T:
        return run(self._inner.__aenter__())

    def __exit__(self, *exception: Any) -> None:
        run(self._inner.__aexit__(*exception))
