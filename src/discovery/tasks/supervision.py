"""Background tasks, and the handling of their failures."""

import asyncio
import logging
import re
import threading
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, Final, Self

from . import runtime
from .ordered_set import OrderedSet

_log = logging.getLogger(__package__)

Errors = tuple[type[Exception], ...]

RESTART_SECONDS: Final = 1.0
_REPEATED_FAILURE_SECONDS: Final = 60.0
"""Time after a failure was logged during which repetitions of it are counted, but not logged."""
_MAX_REASON_LENGTH: Final = 200


class _Supervisor:
    """Callbacks through which the agent counts failures and stops after a fatal one. By default, they do nothing."""

    def __init__(self) -> None:
        self.count: Callable[[], object] = lambda: None
        self.stop_agent: Callable[[], object] = lambda: None
        self.logged_at: dict[tuple[str, type], float] = {}


_supervisor: Final = runtime.PerRuntime(_Supervisor)


def supervise(count: Callable[[], object], stop_agent: Callable[[], object]) -> None:
    """Install the agent's handlers for unexpected exceptions in tasks, threads and callbacks of the running loop.

    `count` is called for each such failure. `stop_agent` is called if work under `stop_agent_on_failure` fails.
    """
    loop = asyncio.get_running_loop()
    supervisor = _supervisor.get()
    supervisor.count = count
    supervisor.stop_agent = stop_agent
    loop.set_exception_handler(_on_loop_error)

    def on_thread_error(failure: threading.ExceptHookArgs) -> None:
        # The loop may be closed while the process ends.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(report_failure, "thread failed", failure.exc_value or failure.exc_type())

    threading.excepthook = on_thread_error


def _on_loop_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    if (error := context.get("exception")) is None:
        loop.default_exception_handler(context)
    else:
        # The rest of the message describes an object, and would make each failure look different.
        report_failure(re.split(r"[<(]", context["message"])[0].strip(), error)


def report_failure(event: str, error: BaseException) -> None:
    """Count an unexpected exception, and log it with its traceback.

    `event` must come from a small fixed set of texts, because it is stored to suppress repeated log lines.
    """
    supervisor = _supervisor.get()
    supervisor.count()
    key = (event, type(error))
    now = runtime.monotonic()
    if key not in supervisor.logged_at or now - supervisor.logged_at[key] >= _REPEATED_FAILURE_SECONDS:
        supervisor.logged_at[key] = now
        _log.error("internal error, please report it: %s", event, exc_info=error)


class Guard:
    """Context manager that logs, counts and suppresses an unexpected exception.

    `event` is the text for the log. Afterwards, `reason` is a short description of the exception, or empty if there was none.
    """

    def __init__(self, event: str) -> None:
        self._event = event
        self.reason = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None or not (isinstance(error, Exception) or _is_foreign_cancellation(error)):
            return False
        report_failure(self._event, error)
        # The text may contain a URL with a password, or characters that cannot be encoded.
        text = re.sub(r"://\S*@", "://", f"{type(error).__name__}: {error}")
        self.reason = text[:_MAX_REASON_LENGTH].encode(errors="replace").decode()
        return True


def _is_foreign_cancellation(error: BaseException) -> bool:
    """Return whether `error` is a `CancelledError` although the current task itself was not cancelled.

    That happens when the task awaits a future or another task that is then cancelled.
    """
    task = asyncio.current_task() if isinstance(error, asyncio.CancelledError) else None
    return task is not None and not task.cancelling()


async def keep_running[**P](work: Callable[P, Awaitable[object]], *args: P.args, **kwargs: P.kwargs) -> None:
    """Run `work` until it returns. If it raises an unexpected exception, report the exception and restart `work`."""
    while True:
        with Guard(f"task {_get_name(work)} failed, will restart"):
            await work(*args, **kwargs)
            return
        await asyncio.sleep(RESTART_SECONDS)


async def stop_agent_on_failure[**P](work: Callable[P, Awaitable[object]], *args: P.args, **kwargs: P.kwargs) -> None:
    """Run `work`. If it raises an unexpected exception, report the exception and stop the agent."""
    with Guard(f"task {_get_name(work)} failed, the agent stops"):
        await work(*args, **kwargs)
        return
    _supervisor.get().stop_agent()


def _get_name(work: object) -> str:
    return getattr(work, "__qualname__", type(work).__name__)


def start_task[T](
    work: Coroutine[Any, Any, T], *, expected: Errors = (), name: str | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Run `work` in a new task, and log and count its exception unless the type is in `expected`.

    The caller must keep a reference to the task. Code that awaits the task gets the exception, whether it is expected or not.
    """
    task = asyncio.get_running_loop().create_task(work, name=name, context=context)
    task.add_done_callback(partial(_check_outcome, expected=expected) if expected else _check_outcome)
    return task


def _check_outcome(task: asyncio.Task[Any], expected: Errors = ()) -> None:
    if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, expected):
        report_failure(f"task {_get_name(task.get_coro())} failed", error)


def cancel_task(task: asyncio.Task[Any] | None) -> None:
    """Cancel a task, if there is one, without leaving a reference cycle.

    A cancelled task stores its exception, which refers to the task's frames and their variables. If one of these objects stores
    the task, `task.cancel()` leaves a cycle. This function also drops the exception.
    """
    if task is not None:
        task.cancel()
        task.add_done_callback(_drop_cancellation)


def _drop_cancellation(task: asyncio.Task[Any]) -> None:
    if task.cancelled():
        # A task hands its exception to the first caller, and creates new ones for the others.
        with suppress(asyncio.CancelledError):
            task.result()


class BackgroundTasks:
    """Set of running tasks. It holds a reference to each task, because the event loop has only weak references to them."""

    def __init__(self) -> None:
        self._tasks: OrderedSet[asyncio.Task[Any]] = OrderedSet()

    def __len__(self) -> int:
        return len(self._tasks)

    def spawn(self, work: Coroutine[Any, Any, Any], *, expected: Errors = ()) -> asyncio.Task[Any]:
        """Run `work` until it ends or `cancel_all` cancels it. Report its exception, unless that is `expected`."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks[task] = None
        task.add_done_callback(partial(self._on_done, expected=expected) if expected else self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any], expected: Errors = ()) -> None:
        self._tasks.pop(task, None)
        _check_outcome(task, expected)

    def add(self, task: asyncio.Task[Any]) -> None:
        """Adopt a task that `start_task` has started."""
        self._tasks[task] = None
        task.add_done_callback(self._tasks.discard)

    async def wait(self, timeout: float) -> None:
        """Wait until all tasks have ended, but at most `timeout` seconds."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout)

    async def cancel_all(self) -> None:
        """Cancel all tasks except the calling one, and wait until they have ended."""
        tasks = [task for task in self._tasks if task is not asyncio.current_task()]
        for task in tasks:
            cancel_task(task)
        await asyncio.gather(*tasks, return_exceptions=True)
