"""Thread pools that keep a slow dependency from delaying unrelated work.

A thread that waits for a hung disk or a silent name server cannot be interrupted. In a shared pool, such calls sooner or later
occupy every thread, however large the pool is. So each dependency has its own `ThreadPool`, and `asyncio.to_thread` is only for
computation, which always finishes.

`ThreadPoolExecutor` is not suitable: it keeps cancelled calls in its queue until a thread is free, so the queue grows for as long
as the dependency hangs, and the interpreter waits for its threads at exit.
"""

import asyncio
import contextvars
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final

_IDLE_SECONDS: Final = 60.0
"""Time after which a thread without work exits."""


class ThreadPool(Executor):
    """Up to `max_threads` threads for the blocking calls to one dependency.

    Calls start in the order of their arrival. The queue holds only calls whose callers are still waiting.
    """

    def __init__(self, name: str, max_threads: int, *, keeps_threads: bool = False) -> None:
        """With `keeps_threads`, idle threads never exit."""
        self._keeps_threads = keeps_threads
        self._name = name
        self._max_threads = max_threads
        self._changed = threading.Condition()
        self._queue: OrderedDict[Future[Any], Callable[[], object]] = OrderedDict()
        self._threads = 0
        self._running = 0

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function` in a thread and return its result. Cancellation drops the call only if it has not started."""
        call = partial(function, *args, **kwargs)
        return await asyncio.get_running_loop().run_in_executor(self, contextvars.copy_context().run, call)

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call. Raises `RuntimeError` if the pool has no thread and the operating system cannot start one."""
        future: Future[T] = Future()
        future.add_done_callback(self._forget)
        with self._changed:
            if self._threads < min(self._running + len(self._queue) + 1, self._max_threads):
                self._start_thread()
            self._queue[future] = partial(function, *args, **kwargs)
            self._changed.notify()
        return future

    def _start_thread(self) -> None:
        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
        except RuntimeError:
            # At the process's thread limit, the call can still wait for an existing thread.
            if not self._threads:
                raise
        else:
            self._threads += 1

    def _forget(self, future: Future[Any]) -> None:
        with self._changed:
            self._queue.pop(future, None)

    def _work(self) -> None:
        # Each call has its own frame, so that an idle thread does not keep the last arguments and result in memory.
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        with self._changed:
            if not self._changed.wait_for(lambda: self._queue, None if self._keeps_threads else _IDLE_SECONDS):
                self._threads -= 1
                return False
            future, call = self._queue.popitem(last=False)
            if not future.set_running_or_notify_cancel():
                return True
            self._running += 1
        try:
            finish = partial(future.set_result, call())
        except BaseException as error:
            finish = partial(future.set_exception, error)
        # The thread counts as free before the caller wakes up, or the caller's next call would start another thread.
        with self._changed:
            self._running -= 1
        finish()
        # An exception's traceback refers to this frame, so these names would form a reference cycle.
        del future, call, finish
        return True


DATA_THREADS: Final = ThreadPool("data-files", 8)
"""Threads for the files in the data directory."""
RAFT_THREADS: Final = ThreadPool("raft-files", 16)
"""Threads for the files in the Raft directory, which may be on a separate disk. Log writes have their own thread."""
CONFIG_THREADS: Final = ThreadPool("config-files", 4)
"""Threads that read the configuration and the files that it names, such as certificates."""
