"""Sharing of the event loop between clients."""

import asyncio
import heapq
import itertools
from collections import Counter, deque
from collections.abc import Coroutine, Generator
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from . import runtime
from .request_context import client_address

T = TypeVar("T")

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
_MAX_RESUMED: Final = 16
"""Limit for the tasks that one event loop iteration resumes."""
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
