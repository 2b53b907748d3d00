"""Background tasks, their failures, and long work on the event loop.

No task dies unnoticed: start each with `start_task` or `BackgroundTasks.spawn`, which log and count an unexpected exception. Run
a task that the agent needs with `keep_running`, or with `stop_agent_on_failure` if it cannot be repeated. `follow` repeats a
blocking query.

Raft shares the event loop, so no callback may take more than 50 ms of processor time. Long work is a generator that this module
runs with pauses; `python -m benchmarks.loop_callbacks` finds callbacks that take longer. Large libraries and features
are imported in a thread (`load_module`), so restart an agent after upgrading its files.
"""

import asyncio
import heapq
import itertools
import logging
import re
import threading
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Iterator, Sequence, Sized
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import asynccontextmanager, suppress
from contextvars import Context, ContextVar
from functools import partial
from importlib import import_module
from operator import itemgetter
from types import ModuleType
from typing import Any, Final, Generic, NamedTuple, ParamSpec, Self, TypeVar
from weakref import WeakKeyDictionary, WeakMethod

from msgspec import Struct
from msgspec.structs import astuple

from discovery.model.errors import DiscoveryError

from . import runtime

_log = logging.getLogger(__name__)

T = TypeVar("T")
P = ParamSpec("P")
Errors = tuple[type[Exception], ...]

RESTART_SECONDS: Final = 1.0
_REPEATED_FAILURE_SECONDS: Final = 60.0
"""Time for which the same failure is only counted, after it was logged."""
_MAX_REASON_LENGTH: Final = 200

MAX_WORK_SECONDS: Final = 0.005
"""Time for which long work may run before it pauses. Raft shares the event loop, and it has deadlines."""
_SHORT_WORK_SECONDS: Final = 0.001
STEP_SECONDS: Final = _SHORT_WORK_SECONDS / 2
"""Time after which long work asks the scheduler whether it may continue."""
_SHARED_SECONDS: Final = 0.2
"""Time for which iterations remain short after the work has changed from one account to another."""
_PERIOD_SECONDS: Final = 1.0
_LIGHT_SECONDS: Final = 0.05
"""Time below which an account is light. It applies to the last one or two periods."""
_MAX_ACCOUNTS: Final = 16_384
"""Number of accounts at which a period ends early."""
_REPORTED_PERIODS: Final = 10
_REPORTED_SECONDS: Final = _REPORTED_PERIODS * _PERIOD_SECONDS
_MAX_BUSIEST: Final = 3
_NOTABLE_SHARE: Final = 0.05
_ITEMS_PER_BATCH: Final = 64
_LONG_LIST: Final = 1000
_MAX_RESUMED: Final = 16
"""Limit for the tasks that one event loop iteration resumes."""
MAX_GROUP: Final = 128
"""Number of requests that are executed together, and answered without a pause."""
_MAX_GROUP_BYTES: Final = 512 * 1024
LARGE_GROUP: Final = 8
"""Number of simultaneous writes from which the fixed cost of each RPC call and log entry limits the rate."""
_MAX_QUEUE_SECONDS: Final = 0.025
"""Time for which writes queue behind a large group in progress. A slow disk or a lost server delays them no further."""

is_request_counted: Final[ContextVar[bool]] = ContextVar("is_request_counted", default=False)
"""Whether the request limits have counted the present HTTP request, before it reached its handler."""
client_address: Final[ContextVar[str]] = ContextVar("client_address", default="")
"""IP address of the client for which a task works. Empty: the task belongs to this agent, or to a Unix socket."""


class _Supervisor:
    """What the agent does with failures. Without an agent, they are only logged."""

    def __init__(self) -> None:
        self.count: Callable[[], object] = lambda: None
        self.stop_agent: Callable[[], object] = lambda: None
        self.logged_at: dict[tuple[str, type], float] = {}


_supervisor: Final = runtime.PerRuntime(_Supervisor)


def supervise(count: Callable[[], object], stop_agent: Callable[[], object]) -> None:
    """Call `count` for each failure, also of a thread or a callback of the running loop. Call `stop_agent` for a fatal one."""
    loop, supervisor = asyncio.get_running_loop(), _supervisor.get()
    supervisor.count, supervisor.stop_agent = count, stop_agent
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
    """Count an unexpected exception, and log it with its traceback. `event` is one of a limited number of texts."""
    supervisor = _supervisor.get()
    supervisor.count()
    key, now = (event, type(error)), runtime.monotonic()
    if key not in supervisor.logged_at or now - supervisor.logged_at[key] >= _REPEATED_FAILURE_SECONDS:
        supervisor.logged_at[key] = now
        _log.error("internal error, please report it: %s", event, exc_info=error)


class Guard:
    """Context manager that reports an unexpected exception as `event`, and suppresses it. `reason` then describes it."""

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
    """Return whether the current task has awaited something that was cancelled, and was not cancelled itself."""
    task = asyncio.current_task() if isinstance(error, asyncio.CancelledError) else None
    return task is not None and not task.cancelling()


async def keep_running(work: Callable[P, Awaitable[object]], *args: P.args, **kwargs: P.kwargs) -> None:
    """Run `work` until it returns. After an unexpected exception, report that and start it again."""
    while True:
        with Guard(f"task {_get_name(work)} failed, will restart"):
            await work(*args, **kwargs)
            return
        await asyncio.sleep(RESTART_SECONDS)


async def stop_agent_on_failure(work: Callable[P, Awaitable[object]], *args: P.args, **kwargs: P.kwargs) -> None:
    """Run `work`. After an unexpected exception, report that and stop the agent."""
    with Guard(f"task {_get_name(work)} failed, the agent stops"):
        await work(*args, **kwargs)
        return
    _supervisor.get().stop_agent()


def _get_name(work: object) -> str:
    return getattr(work, "__qualname__", type(work).__name__)


def start_task(
    work: Coroutine[Any, Any, T], *, expected: Errors = (), name: str | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Run `work` in a task, to which the caller must keep a reference. Report its exception, unless that is `expected`.

    Code that awaits the task gets the exception in both cases.
    """
    task = asyncio.get_running_loop().create_task(work, name=name, context=context)
    task.add_done_callback(partial(_check_outcome, expected=expected) if expected else _check_outcome)
    return task


def _check_outcome(task: asyncio.Task[Any], expected: Errors = ()) -> None:
    if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, expected):
        report_failure(f"task {_get_name(task.get_coro())} failed", error)


def cancel_task(task: asyncio.Task[Any] | None) -> None:
    """Cancel a task, if there is one. Use this instead of `task.cancel()` if the task can reach an object that stores it.

    A cancelled task stores its exception, which refers to all its frames and so to that object: a reference cycle.
    """
    if task is not None:
        task.cancel()
        task.add_done_callback(_drop_cancellation)


def _drop_cancellation(task: asyncio.Task[Any]) -> None:
    if task.cancelled():
        # A task hands its exception to the first caller, and creates new ones for the others.
        with suppress(asyncio.CancelledError):
            task.result()


class Pacing(NamedTuple):
    """Pauses of `follow`, in seconds. Those after errors and refusals are random, between half of the value and the value."""

    max_retry_seconds: float = 1.0
    first_retry_seconds: float = 0.25
    """Pause after the first error. It doubles with each further one in a row, up to `max_retry_seconds`."""
    refusal_seconds: float = 30.0
    unchanged_seconds: float = 1.0
    """Time between the starts of two reads, while a server does not block."""
    keeps_index: bool = False
    """Whether the read after an error waits for the former index, so that a lagging server cannot return older data."""


async def follow(
    read: Callable[[int], Awaitable[int | None]],
    pacing: Pacing,
    on_error: Callable[[DiscoveryError, float], object] | None = None,
    *,
    index: int = 0,
    is_refusal: Callable[[DiscoveryError], bool] = lambda _: False,
    is_fatal: Callable[[DiscoveryError], bool] = lambda _: False,
) -> None:
    """Repeat a blocking query, from `index` on.

    `read` waits for a change after the given index (0: it does not wait), and uses the reply. It returns the index of that
    reply, or None to end the loop. A different index is followed without a pause, also a lower one, which a restore causes.

    `on_error` receives each `DiscoveryError` of `read`, and the seconds until the next read. That read does not wait, because
    another server may have different data at the same index. Errors that `is_refusal` accepts have their own pause.

    Raises the errors that `is_fatal` accepts, all of them if there is no `on_error`, and the other exceptions of `read`.
    """
    clock, retry_seconds, was_early = asyncio.get_running_loop().time, pacing.first_retry_seconds, False
    while True:
        started = clock()
        try:
            reached = await read(index)
        except DiscoveryError as error:
            if on_error is None or is_fatal(error):
                raise
            retry_seconds = min(retry_seconds, pacing.max_retry_seconds)
            longest = pacing.refusal_seconds if is_refusal(error) else retry_seconds
            # All agents lose a server at the same moment, and must not return together.
            pause = runtime.current().rng.uniform(longest / 2, longest)
            on_error(error, round(pause, 2))
            index, retry_seconds, was_early = index if pacing.keeps_index else 0, 2 * retry_seconds, False
        else:
            if reached is None:
                return
            # With index 0, the next query would not block.
            reached = max(1, reached)
            pause = started + pacing.unchanged_seconds - clock()
            is_early = reached == index and pause > 0
            # One early reply is normal, for example after a change of permissions, and must not delay the next change.
            must_pause = is_early and was_early
            index, retry_seconds, was_early = reached, pacing.first_retry_seconds, is_early
            if not must_pause:
                continue
        await asyncio.sleep(pause)


class OrderedSet(dict[T, None]):
    """Set that iterates in the order of insertion. A `set` orders most objects by their addresses, which no seed repeats."""

    __slots__ = ()

    def add(self, item: T) -> None:
        self[item] = None

    def discard(self, item: T) -> None:
        self.pop(item, None)


class BackgroundTasks:
    """Set of running tasks. It holds a reference to each, because the event loop alone would let them be collected."""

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


Account = tuple[str, str]
"""Address of a client, and the endpoint that it uses. Each is empty if it is not known."""


class _Period(NamedTuple):
    """Finished period of `Usage`: its end, the time in which work waited, and the accounts that used the most time."""

    end: float
    saturated_seconds: float
    busiest: list[tuple[Account, float]]


class Usage:
    """Seconds of the event loop that each account has used in the present period and in the one before."""

    def __init__(self) -> None:
        self._present: dict[Account, float] = {}
        self._previous: dict[Account, float] = {}
        self._end = 0.0
        self._saturated_seconds = 0.0
        self._periods: deque[_Period] = deque(maxlen=4 * _REPORTED_PERIODS)

    def __len__(self) -> int:
        return len(self._present) + len(self._previous)

    def get(self, account: Account, now: float) -> float:
        if now >= self._end:
            self._start_period(now)
        return self._present.get(account, 0.0) + self._previous.get(account, 0.0)

    def add(self, account: Account, seconds: float, now: float) -> None:
        if now >= self._end or len(self._present) >= _MAX_ACCOUNTS:
            self._start_period(now)
        # A step is longer than a period if the process was suspended. Its account must not wait for as long afterwards.
        self._present[account] = self._present.get(account, 0.0) + min(seconds, _PERIOD_SECONDS)

    def add_saturated(self, seconds: float, now: float) -> None:
        """Record a time in which work has waited."""
        if now >= self._end:
            self._start_period(now)
        self._saturated_seconds += seconds

    def _start_period(self, now: float) -> None:
        busiest = heapq.nlargest(_MAX_BUSIEST, self._present.items(), key=itemgetter(1))
        self._periods.append(_Period(self._end, self._saturated_seconds, busiest))
        self._previous = self._present if now < self._end + _PERIOD_SECONDS else {}
        self._present, self._saturated_seconds, self._end = {}, 0.0, (now // _PERIOD_SECONDS + 1) * _PERIOD_SECONDS

    def _list_periods(self) -> list[_Period]:
        if (now := runtime.monotonic()) >= self._end:
            self._start_period(now)
        return [period for period in self._periods if period.end > now - _REPORTED_SECONDS]

    def measure_saturation(self) -> float:
        """Return the share of the last 10 seconds in which work has waited for the event loop."""
        return min(1.0, sum(period.saturated_seconds for period in self._list_periods()) / _REPORTED_SECONDS)

    def list_busiest(self) -> list[tuple[Account, float]]:
        """Return the few accounts with a notable share of the last 10 seconds, and that share. The largest comes first."""
        totals: Counter[Account] = Counter()
        for period in self._list_periods():
            totals.update(dict(period.busiest))
        shares = [(account, min(1.0, seconds / _REPORTED_SECONDS)) for account, seconds in totals.most_common(_MAX_BUSIEST)]
        return [each for each in shares if each[1] >= _NOTABLE_SHARE]


_Queue = tuple[Account, bool]
"""Account, and whether its tasks have paused in long work. A new request does not queue behind those."""


class WorkScheduler:
    """Limits the time that all requests together take in one event loop iteration, and shares it between the accounts.

    Without it, an iteration in which thousands of requests are ready would block Raft for seconds. Raft and gossip never wait
    here. For all other work:

    - A light account, which has used little time lately, runs at once, up to `MAX_WORK_SECONDS` for all of them.
    - Any other account runs at once only if nothing waits. While it is not the only account, it gets `_SHORT_WORK_SECONDS` of an
      iteration, because a cheap request needs several iterations.
    - A waiting account is due after as many seconds as it has used lately, and the one that is due first goes next. So the
      lightest is preferred, and none waits for ever.
    """

    def __init__(self) -> None:
        self.usage = Usage()
        self._waiting: dict[_Queue, deque[asyncio.Future[None]]] = {}
        self._due: list[tuple[float, int, _Queue]] = []
        """Heap with one item for each key of `_waiting`."""
        self._count = itertools.count().__next__
        self._left_over: deque[asyncio.Future[None]] = deque()
        """Tasks that were resumed when the time of their iteration was used up. They go first in the next one."""
        self._is_active = False
        """Whether `_continue` is scheduled."""
        self._is_resuming = False
        """Whether the resumed tasks are running. They follow each other directly, and have a time limit of their own."""
        self._work_start: float | None = None
        self._resumed_count = 1
        """Number of tasks to resume in one iteration. It adapts to the time that they take."""
        self._saturated_since: float | None = None
        self._account: Account | None = None
        """Account that pays for the time since `_account_start`."""
        self._account_start = 0.0
        self._last_account: Account | None = None
        self._shared_until = 0.0

    def has_time(self, *, is_long: bool = False) -> bool:
        """Return whether a request may run now. Otherwise call `wait` first. Long work never counts as light."""
        now, account = runtime.monotonic(), self._account or (client_address.get(), "")
        is_light = not is_long and self.usage.get(account, now) < _LIGHT_SECONDS
        if not self._is_resuming and ((account, False) in self._waiting if is_light else self._waiting or self._left_over):
            return False
        return self._is_within_limit(now, is_light=is_light)

    def _is_within_limit(self, now: float, *, is_light: bool) -> bool:
        if self._work_start is None:
            self._work_start = now
            self._activate()
            return True
        return now - self._work_start < (MAX_WORK_SECONDS if is_light or now >= self._shared_until else _SHORT_WORK_SECONDS)

    async def wait(self, *, is_long: bool = False) -> None:
        """Wait until the calling task may run, in a later iteration."""
        loop, account = asyncio.get_running_loop(), self._account or (client_address.get(), "")
        if self._is_resuming:
            self.charge_to(None)
        resumed: asyncio.Future[None] = loop.create_future()
        if (queue := (account, is_long)) not in self._waiting:
            self._waiting[queue] = deque()
            self._set_due(queue, runtime.monotonic())
        self._waiting[queue].append(resumed)
        self._activate()
        while True:
            await resumed
            now = runtime.monotonic()
            if self._is_within_limit(now, is_light=not is_long and self.usage.get(account, now) < _LIGHT_SECONDS):
                break
            resumed = loop.create_future()
            self._left_over.append(resumed)
        # A task without `charge` pays too, until the next one is resumed or `_continue` runs.
        if self._is_resuming:
            self.charge_to(account)

    def charge_to(self, account: Account | None) -> None:
        """Charge the time from now on to `account`. Call this again before the event loop runs anything else."""
        now = runtime.monotonic()
        if self._account is not None and now > self._account_start:
            self.usage.add(self._account, now - self._account_start, now)
        self._account, self._account_start = account, now
        if account is not None and account != self._last_account:
            self._last_account, self._shared_until = account, now + _SHARED_SECONDS

    def _set_due(self, queue: _Queue, now: float) -> None:
        heapq.heappush(self._due, (now + self.usage.get(queue[0], now), self._count(), queue))

    def _activate(self) -> None:
        if not self._is_active:
            self._is_active = True
            asyncio.get_running_loop().call_soon(self._continue)

    def _begin_resumed(self) -> None:
        self._is_resuming, self._work_start = True, None

    def _continue(self) -> None:
        """Resume some tasks. They run before the next call of this method."""
        if self._is_resuming:
            self.charge_to(None)
            count = self._resumed_count
            self._resumed_count = max(1, count - len(self._left_over)) if self._left_over else min(_MAX_RESUMED, 2 * count)
        self._is_active, self._is_resuming, self._work_start = False, False, None
        if self._saturated_since is None and not self._waiting:
            return
        now = runtime.monotonic()
        if self._saturated_since is not None:
            self.usage.add_saturated(now - self._saturated_since, now)
        self._saturated_since = now if self._waiting or self._left_over else None
        if self._saturated_since is not None:
            asyncio.get_running_loop().call_soon(self._begin_resumed)
            count = max(self._resumed_count, len(self._left_over))
            while count and (self._left_over or self._waiting):
                resumed = self._left_over.popleft() if self._left_over else self._take_next(now)
                if not resumed.done():
                    resumed.set_result(None)
                    count -= 1
            self._activate()

    def _take_next(self, now: float) -> asyncio.Future[None]:
        queue = heapq.heappop(self._due)[2]
        resumed = self._waiting[queue].popleft()
        # A request that was given up must not use the turn, or a client with timeouts would never get one.
        while resumed.done() and self._waiting[queue]:
            resumed = self._waiting[queue].popleft()
        if self._waiting[queue]:
            self._set_due(queue, now)
        else:
            del self._waiting[queue]
        return resumed


_schedulers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, WorkScheduler]] = WeakKeyDictionary()


def get_scheduler() -> WorkScheduler:
    """Return the scheduler of the running event loop."""
    loop = asyncio.get_running_loop()
    scheduler = _schedulers.get(loop)
    if scheduler is None:
        scheduler = _schedulers[loop] = WorkScheduler()
    return scheduler


class _Charged(Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """Coroutine whose steps are charged to an account."""

    __slots__ = ("_account", "_charge_to", "_work")

    def __init__(self, account: Account, work: Coroutine[Any, Any, T]) -> None:
        self._account = account
        self._work = work
        self._charge_to = get_scheduler().charge_to

    def send(self, value: Any = None) -> Any:
        self._charge_to(self._account)
        try:
            return self._work.send(value)
        finally:
            self._charge_to(None)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        self._charge_to(self._account)
        try:
            return self._work.throw(*error)
        finally:
            # The traceback of the error refers to this frame.
            del error
            self._charge_to(None)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, Any, T]:
        return self

    def __getattr__(self, name: str) -> Any:
        """Return the name and the frames of the work, for logs and stack traces."""
        return getattr(self._work, name)


def charge(client: str, endpoint: str, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Return `work`, with its time charged to a client. `endpoint` is one of a limited number of texts. Do not nest this."""
    return _Charged((client, endpoint), work)


class Pauses:
    """Pauses in long work on the event loop, so that other callbacks can run."""

    def __init__(self) -> None:
        self._resumed_at = self._checked_at = runtime.monotonic()

    async def pause_if_due(self) -> None:
        """Pause if the work has used up its time. Call this at least every millisecond."""
        now = runtime.monotonic()
        if now - self._resumed_at < MAX_WORK_SECONDS:
            if now - self._checked_at < STEP_SECONDS:
                return
            self._checked_at = now
            if get_scheduler().has_time(is_long=True):
                return
        await get_scheduler().wait(is_long=True)
        self._resumed_at = self._checked_at = runtime.monotonic()


class MinimumRate:
    """Limit for the time that a download waits for its client, so that a slow one cannot keep an old state in memory for ever."""

    BYTES_PER_SECOND: Final = 64 * 1024
    GRACE_SECONDS = 120.0
    """Time by which the client may lag behind that rate."""

    def __init__(self) -> None:
        self._allowed_seconds = self.GRACE_SECONDS

    async def wait(self, sending: Awaitable[None], size: int) -> bool:
        """Wait until `size` bytes are sent. Cancel that and return False if the client is too slow."""
        seconds = self._allowed_seconds + size / self.BYTES_PER_SECOND
        deadline, timeout = runtime.monotonic() + seconds, asyncio.timeout(seconds)
        try:
            async with timeout:
                await sending
        except TimeoutError:
            if not timeout.expired():
                raise
            return False
        self._allowed_seconds = deadline - runtime.monotonic()
        return True


async def wait_while_growing(items: Sized, limit: int) -> None:
    """Let the event loop read the requests that have arrived, until an iteration adds none to `items`, or up to `limit`."""
    # On a busy loop, every iteration may add one.
    count, end = 0, runtime.monotonic() + MAX_WORK_SECONDS
    while count < len(items) < limit and runtime.monotonic() < end:
        count = len(items)
        await asyncio.sleep(0)


class GroupCommit(Generic[T]):
    """Groups of requests that arrive together. `execute` runs in one task for each group, and must await `close` first."""

    def __init__(self, tasks: BackgroundTasks, execute: Callable[[list[T]], Coroutine[Any, Any, None]]) -> None:
        self._tasks = tasks
        self._execute = WeakMethod(execute)
        """Method of the object that stores this one. A normal reference would form a cycle."""
        self._open: list[T] = []
        self._open_bytes = 0
        self._large_group: asyncio.Task[None] | None = None
        """Task of the latest large group."""
        self._single: asyncio.Task[None] | None = None
        """Task of the latest group, if that had only one request."""

    def add(self, request: T, size: int = 0) -> None:
        """Add a request of `size` bytes to the open group, or to a new one if it does not fit."""
        self._open_bytes += size
        if not 0 < len(self._open) < MAX_GROUP or self._open_bytes > _MAX_GROUP_BYTES:
            self._open, self._open_bytes = [], size
            execute = self._execute()
            assert execute is not None
            self._tasks.spawn(execute(self._open))
        self._open.append(request)

    async def close(self, group: list[T]) -> None:
        """Wait until the group may start, however few requests it has by then.

        Without the queue behind a large group, busy clients would remain divided into small groups that delay each other.
        """
        if self._large_group is not None and not self._large_group.done():
            await asyncio.wait([self._large_group], timeout=_MAX_QUEUE_SECONDS)
        # A single request after another one that has ended probably comes from the only client, so it need not wait.
        if len(group) > 1 or self._single is None or not self._single.done():
            await wait_while_growing(group, MAX_GROUP)
        self._single = asyncio.current_task() if len(group) == 1 else None
        if self._open is group:
            self._open = []
        if LARGE_GROUP <= len(group) < MAX_GROUP:
            self._large_group = asyncio.current_task()


async def replace_outcomes(outcomes: list[Any], calls: dict[int, Awaitable[Any]]) -> list[Any]:
    """Run the calls concurrently, put the result or exception of each at its position in `outcomes`, and return these."""
    if calls:
        for position, outcome in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True):
            outcomes[position] = outcome
    return outcomes


async def run_in_steps(steps: Generator[object, None, T]) -> T:
    """Run a generator with pauses between its steps, and return its result."""
    pauses = Pauses()
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        await pauses.pause_if_due()


def read_in_thread(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield chunks that a thread reads from a disk, for work in steps. An empty chunk: the disk is slow, so pause and go on."""
    thread = ThreadPoolExecutor(1, "reader")
    try:
        reading = thread.submit(next, chunks, None)
        while True:
            if not wait([reading], MAX_WORK_SECONDS).done:
                yield b""
            elif (chunk := reading.result()) is None:
                return
            else:
                reading = thread.submit(next, chunks, None)
                yield chunk
    finally:
        thread.shutdown(wait=False)


async def join_in_steps(chunks: Iterable[Iterable[T]]) -> list[T]:
    """Return the items of all chunks, with pauses between the chunks."""
    pauses = Pauses()
    items: list[T] = []
    for chunk in chunks:
        items += chunk
        await pauses.pause_if_due()
    return items


async def in_batches(items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield `items` in batches, with pauses between them."""
    pauses = Pauses()
    for start in range(0, len(items), _ITEMS_PER_BATCH):
        yield items[start : start + _ITEMS_PER_BATCH]
        await pauses.pause_if_due()


async def sort_in_steps(items: Sequence[T], key: Callable[[T], float]) -> list[T]:
    """Return the items in the order of their keys, with pauses. Items with equal keys keep their order."""
    by_key: dict[float, list[T]] = {}
    async for batch in in_batches(items):
        for item in batch:
            by_key.setdefault(key(item), []).append(item)
    return await join_in_steps(by_key[each] for each in sorted(by_key))


async def release_in_steps(reply: object, *, keep: object = None) -> None:
    """Empty the long lists of a Struct, except those that `keep` uses too. To free a million objects at once takes long."""
    pauses, shared = Pauses(), set(map(id, find_long_lists(keep)))
    for items in find_long_lists(reply):
        while items and id(items) not in shared:
            del items[-_ITEMS_PER_BATCH:]
            await pauses.pause_if_due()


def find_long_lists(reply: object) -> list[list[Any]]:
    """Return the long lists in the fields of a Struct."""
    values = astuple(reply) if isinstance(reply, Struct) else ()
    return [value for value in values if type(value) is list and len(value) > _LONG_LIST]


@asynccontextmanager
async def interrupted_by(subscribe: Callable[[Callable[[], None]], Callable[[], None]]) -> AsyncIterator[None]:
    """Cancel the work in this context when an event occurs, and continue after the context.

    `subscribe` takes a function to call at the event, and returns one that ends the subscription.
    """
    timeout = asyncio.timeout(None)

    def interrupt() -> None:
        if not timeout.expired():
            timeout.reschedule(0)

    try:
        async with timeout:
            unsubscribe = subscribe(interrupt)
            try:
                yield
            finally:
                unsubscribe()
    except TimeoutError:
        if not timeout.expired():
            raise


_IMPORT_THREAD: Final = ThreadPoolExecutor(1, "import")
"""Separate from the default threads, which many callers that wait for one library would all occupy."""
_loaded: Final = runtime.PerRuntime[set[str]](set)
"""Completely imported modules. `sys.modules` also contains those that a thread is still importing."""


def is_loaded(name: str) -> bool:
    """Return whether `load_module` has finished for this module."""
    return name in _loaded.get()


async def load_module(name: str) -> ModuleType:
    """Import a module in a thread, because Raft shares the event loop. Raises `ImportError` and `OSError`."""
    if name not in _loaded.get():
        await asyncio.get_running_loop().run_in_executor(_IMPORT_THREAD, import_module, name)
        _loaded.get().add(name)
    return import_module(name)
