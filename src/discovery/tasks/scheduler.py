"""Sharing of the event loop between clients, so that a flood of requests delays neither Raft nor the other clients.

One event loop runs Raft, gossip and all requests. In each iteration, it runs every callback that is ready. If thousands of
requests are ready at once, the iteration takes seconds, and Raft misses its deadlines. So a request asks `WorkScheduler.has_time`
before it works, and otherwise calls `wait`, which resumes it in a later iteration. Raft and gossip never wait here.

Terms:

- An *account* is a pair of a client's IP address and an endpoint. `charge` adds the time for which a request runs to its account.
- The *usage* of an account is the time that it has used in the current *period* of one second and in the period before.
- An account is *light* if its usage is below 50 ms, and otherwise *heavy*.
- *Long work*, such as building a large list, pauses between short steps (`Pauses`). It always counts as heavy.

The rules:

- A request of a light account runs at once, ahead of other accounts that wait, until requests have used 5 ms of this iteration.
- A request of a heavy account runs at once only if no request waits. Its limit is 1 ms of the iteration while several accounts
  have work, and otherwise 5 ms. Short iterations matter, because even a cheap request needs several of them.
- An account that has to wait gets a *due time*: the current time plus its usage. The account with the earliest due time is
  resumed first, even if that time has not come yet, and then gets a new due time. So the account with the lowest usage is
  preferred, but no account waits forever.
- Once the next request of a light account has waited for a period, the end of that period counts instead of the current time. A
  follower forwards the requests of thousands of agents, and would otherwise get only as many turns as one of them.

An example:

1. Client A sends 1,000 requests for a long list. After 50 ms of work its account is heavy. Its requests wait, and each iteration
   resumes only a few of them. Raft runs in every iteration.
2. Client B updates a TTL check. Its account is light, so the update runs at once, ahead of all of A's waiting requests.
3. Client C also begins to request lists, and has to wait too. C has used 0.1 s and A has used 0.9 s, so C's due time is earlier.
4. C's requests are resumed first, until C's new due time is later than A's. From then on, both clients make progress.

One queue in the order of arrival would protect Raft too. But B's update would wait behind A's 1,000 requests, and its check could
expire meanwhile.

The scheduler cannot interrupt running code. It only decides whether the next request or step may begin.
"""

import asyncio
import heapq
import itertools
import math
from collections import Counter, deque
from collections.abc import Coroutine, Generator
from operator import itemgetter
from typing import Any, Final, NamedTuple
from weakref import finalize

from . import runtime
from .request_context import client_address

MAX_WORK_SECONDS: Final = 0.005
"""Maximum time for which requests or long work run before other callbacks get to run. Raft shares the event loop."""
_SHORT_WORK_SECONDS: Final = 0.001
STEP_SECONDS: Final = _SHORT_WORK_SECONDS / 2
"""Interval at which long work asks the scheduler whether it may continue."""
_SHARED_SECONDS: Final = 0.2
"""Time after a switch from one account to another during which the event loop counts as shared by several accounts.

While it is shared, heavy accounts get only `_SHORT_WORK_SECONDS` of each iteration.
"""
_PERIOD_SECONDS: Final = 1.0
_LIGHT_SECONDS: Final = 0.05
"""Usage below which an account is light, which lets its requests run ahead of those of other accounts."""
_MAX_ACCOUNTS: Final = 16_384
"""Maximum number of accounts in one period of `Usage`. If it is reached, the next period begins early, to limit memory."""
_REPORTED_PERIODS: Final = 10
_REPORTED_SECONDS: Final = _REPORTED_PERIODS * _PERIOD_SECONDS
_MAX_BUSIEST: Final = 3
_NOTABLE_SHARE: Final = 0.05
_MAX_RESUMED: Final = 16
"""Maximum number of waiting tasks that one event loop iteration resumes."""
Account = tuple[str, str]
"""Key under which time on the event loop is counted: a client's address, and the endpoint that it uses.

Each is empty if it is not known.
"""


class _Period(NamedTuple):
    """Finished period of `Usage`: its end, the time in which work waited, and the accounts that used the most time."""

    end: float
    saturated_seconds: float
    busiest: list[tuple[Account, float]]


class Usage:
    """Seconds of the event loop that each account (client and endpoint) has used in the current period and in the one before."""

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
        """Record `seconds` during which the event loop was saturated, which means that requests waited for the scheduler."""
        if now >= self._end:
            self._start_period(now)
        self._saturated_seconds += seconds

    def _start_period(self, now: float) -> None:
        busiest = heapq.nlargest(_MAX_BUSIEST, self._present.items(), key=itemgetter(1))
        self._periods.append(_Period(self._end, self._saturated_seconds, busiest))
        self._previous = self._present if now < self._end + _PERIOD_SECONDS else {}
        self._present = {}
        self._saturated_seconds = 0.0
        self._end = (now // _PERIOD_SECONDS + 1) * _PERIOD_SECONDS

    def _list_periods(self) -> list[_Period]:
        if (now := runtime.monotonic()) >= self._end:
            self._start_period(now)
        return [period for period in self._periods if period.end > now - _REPORTED_SECONDS]

    def measure_saturation(self) -> float:
        """Return the fraction of the last 10 seconds during which requests were waiting for the scheduler."""
        return min(1.0, sum(period.saturated_seconds for period in self._list_periods()) / _REPORTED_SECONDS)

    def list_busiest(self) -> list[tuple[Account, float]]:
        """Return the accounts that used the event loop most in the last 10 seconds, each with its fraction of that time.

        The result has at most three accounts, the busiest first, and none below 5 %.
        """
        totals: Counter[Account] = Counter()
        for period in self._list_periods():
            totals.update(dict(period.busiest))
        shares = [(account, min(1.0, seconds / _REPORTED_SECONDS)) for account, seconds in totals.most_common(_MAX_BUSIEST)]
        return [each for each in shares if each[1] >= _NOTABLE_SHARE]


_Queue = tuple[Account, bool]
"""Key of a queue of waiting tasks: their account, and whether they have paused in long work.

Each account has two queues, so that a new request does not wait behind long work.
"""


class WorkScheduler:
    """Scheduler that limits the time for requests in each event loop iteration, and shares it between the clients.

    The docstring of this module has the rules and an example.
    """

    def __init__(self) -> None:
        self.usage = Usage()
        self.overloaded_at = -math.inf
        """Latest time at which a request of a light account had waited for a period. A few heavy accounts cannot cause that."""
        self._waiting: dict[_Queue, deque[tuple[float, asyncio.Future[None]]]] = {}
        """Waiting tasks, each with the time of its arrival."""
        self._due: list[tuple[float, int, _Queue]] = []
        """Heap of the due times, with one item for each queue in `_waiting`. The queue with the earliest time is served next."""
        self._count = itertools.count().__next__
        self._left_over: deque[asyncio.Future[None]] = deque()
        """Tasks that were resumed, but found that the iteration had no time left. They are resumed first in the next iteration.
        """
        self._is_active = False
        """Whether `_continue` is scheduled."""
        self._is_resuming = False
        """Whether the tasks that `_continue` has resumed are running now.

        They run directly after each other, and share a time limit that is separate from that of new requests.
        """
        self._work_start: float | None = None
        self._resumed_count = 1
        """Number of tasks to resume in one iteration. It adapts to the time that they take."""
        self._saturated_since: float | None = None
        self._account: Account | None = None
        """Account to which the time since `_account_start` will be charged. None while no request runs."""
        self._account_start = 0.0
        self._last_account: Account | None = None
        self._shared_until = 0.0

    def has_time(self, *, is_long: bool = False) -> bool:
        """Return whether the calling request may run now. If it may not, the caller must await `wait` first.

        `is_long` marks long work, which does not get the priority of a client that has used little time.
        """
        now = runtime.monotonic()
        if self._work_start is None and not (self._waiting or self._left_over):
            return self._is_within_limit(now, is_light=True)
        account = self._account or (client_address.get(), "")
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
        loop = asyncio.get_running_loop()
        account = self._account or (client_address.get(), "")
        if self._is_resuming:
            self.charge_to(None)
        resumed: asyncio.Future[None] = loop.create_future()
        now = arrived_at = runtime.monotonic()
        if (queue := (account, is_long)) in self._waiting:
            self._waiting[queue].append((now, resumed))
        else:
            self._waiting[queue] = deque([(now, resumed)])
            self._set_due(queue, now)
        self._activate()
        while True:
            await resumed
            now = runtime.monotonic()
            is_light = not is_long and self.usage.get(account, now) < _LIGHT_SECONDS
            if self._is_within_limit(now, is_light=is_light):
                break
            resumed = loop.create_future()
            self._left_over.append(resumed)
        if is_light and now - arrived_at > _PERIOD_SECONDS:
            self.overloaded_at = now
        # A task without `charge` pays too, until the next one is resumed or `_continue` runs.
        if self._is_resuming:
            self.charge_to(account)

    def charge_to(self, account: Account | None) -> None:
        """Count the event loop's time from now on as usage of `account`, or of no account if it is None.

        Call this method again before returning to the event loop, or the account is also charged for unrelated work.
        """
        now = runtime.monotonic()
        if self._account is not None and now > self._account_start:
            self.usage.add(self._account, now - self._account_start, now)
        self._account = account
        self._account_start = now
        if account is not None and account != self._last_account:
            self._last_account = account
            self._shared_until = now + _SHARED_SECONDS

    def _set_due(self, queue: _Queue, now: float) -> None:
        account, is_long = queue
        usage = self.usage.get(account, now)
        start = now if is_long or usage >= _LIGHT_SECONDS else min(now, self._waiting[queue][0][0] + _PERIOD_SECONDS)
        heapq.heappush(self._due, (start + usage, self._count(), queue))

    def _activate(self) -> None:
        if not self._is_active:
            self._is_active = True
            asyncio.get_running_loop().call_soon(self._continue)

    def _begin_resumed(self) -> None:
        self._is_resuming = True
        self._work_start = None

    def _continue(self) -> None:
        """Resume the next few waiting tasks. This runs once per event loop iteration while there is work."""
        if self._is_resuming:
            self.charge_to(None)
            count = self._resumed_count
            self._resumed_count = max(1, count - len(self._left_over)) if self._left_over else min(_MAX_RESUMED, 2 * count)
        self._is_active = False
        self._is_resuming = False
        self._work_start = None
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
        _, resumed = self._waiting[queue].popleft()
        # A request that was given up must not use the turn, or a client with timeouts would never get one.
        while resumed.done() and self._waiting[queue]:
            _, resumed = self._waiting[queue].popleft()
        if self._waiting[queue]:
            self._set_due(queue, now)
        else:
            del self._waiting[queue]
        return resumed


_schedulers: Final[dict[int, WorkScheduler]] = {}
"""Schedulers by the `id` of their event loop. A `WeakKeyDictionary` would add several calls to each request."""


def get_scheduler() -> WorkScheduler:
    """Return the scheduler of the running event loop."""
    loop = asyncio.get_running_loop()
    scheduler = _schedulers.get(id(loop))
    if scheduler is None:
        scheduler = _schedulers[id(loop)] = WorkScheduler()
        finalize(loop, _schedulers.pop, id(loop))
    return scheduler


class _Charged[T](Coroutine[Any, Any, T], Generator[Any, Any, T]):
    """Wrapper of a coroutine that adds the time for which the coroutine runs, but not the time it waits, to an account."""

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
        """Return the attributes of the wrapped coroutine, such as its name and frame, for logs and stack traces."""
        return getattr(self._work, name)


def charge[T](client: str, endpoint: str, work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Wrap `work`, so that the scheduler counts its running time against this client and endpoint.

    `endpoint` must come from a small fixed set of texts. `work` must not call `charge` again.
    """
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
