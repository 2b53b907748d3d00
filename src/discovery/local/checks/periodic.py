"""Periodic execution of a probe.

The first run is at a random point of the interval, so that checks that are registered together do not run together. Runs never
overlap. After a short run, the next one starts one interval after its start, so that thousands of checks stay spread out. After a
run that took half of the interval or more, the next one starts one interval after its end.

A check that starts as critical keeps its services out of lookups. If its first run is far away, it gets one extra run within
seconds. That run does not move the schedule, so the later runs stay spread out.

Runs start at ticks (`tasks/ticks.py`), so that the checks of an agent share its wake-ups. That delays a run by less than
`TICK_SECONDS`. The delays do not add up, because the schedule continues from the time at which the run was due.

A run that the agent cannot start, for example without a free file descriptor, says nothing about the target. The check keeps its
status for `KEEP_STATUS_SECONDS` while the agent retries. After that such runs count as failures, because the status is too old.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable
from typing import Final

import msgspec

from discovery.base.errors import RequestFailed
from discovery.model.definitions import MIN_INTERVAL_SECONDS
from discovery.model.records import CRITICAL, PASSING
from discovery.tasks import Guard, cancel_task, running_time
from discovery.tasks.ticks import round_up_to_tick
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .result import NotStarted, Probe, Publish, Result, Spawn, critical_on_failure, internal_error

_log = RateLimitedLog(logging.getLogger(__name__))

TICK_SECONDS: Final = 0.1
KEEP_STATUS_SECONDS: Final = 60.0
_RETRY_SECONDS: Final = 5.0
"""Maximum pause after a run that could not start."""
_MAX_CRITICAL_WAIT_SECONDS: Final = 10.0
"""Longest wait for its first scheduled run that a critical check accepts without an extra run."""
_FIRST_RUN_SPREAD_SECONDS: Final = 5.0
_FIRST_RUNS_PER_SECOND: Final = 20
_LONG_PAUSE_SECONDS: Final = 1.0


class FirstRuns:
    """Rate limit for the extra first runs of all checks of one agent."""

    def __init__(self) -> None:
        self._free_at = 0.0

    def reserve(self, now: float, due: float) -> float | None:
        """Return the time for an extra run, or None if no time is free before the scheduled run at `due`."""
        start = max(now, self._free_at)
        if start >= due:
            return None
        self._free_at = start + 1 / _FIRST_RUNS_PER_SECOND
        return start


class Schedule(msgspec.Struct, frozen=True):
    """Timing of a periodic check, in seconds. `delay` is an additional wait before the first interval."""

    interval: float
    delay: float = 0.0
    early_pauses: tuple[float, ...] = ()
    """Pauses in seconds before each of the extra runs that follow the check's start, so that a new check can pass sooner.

    The extra runs stop at the first success. Their failures are ignored.
    """
    first_runs: FirstRuns | None = None
    """The agent's limit for extra first runs, if the check starts as critical. With None, the check gets no such run."""


class Periodic:
    """Runner of one check that has an interval. `filter` receives each result, and returns the result to publish, or None."""

    def __init__(
        self,
        probe: Probe,
        schedule: Schedule,
        filter: Callable[[Result], Result | None],
        publish: Publish,
        rng: random.Random,
        spawn: Spawn,
    ) -> None:
        self._probe = probe
        self._interval = max(schedule.interval, MIN_INTERVAL_SECONDS)
        self._delay = schedule.delay
        self._early_pauses = schedule.early_pauses
        self._first_runs = schedule.first_runs
        self._filter = filter
        self._publish = publish
        self._rng = rng
        self._spawn = spawn
        self._task: asyncio.Task[None] | None = None
        self._is_critical = schedule.first_runs is not None
        self._not_started_since = math.inf
        """Time of the first of the consecutive runs that could not start. Infinite if the last run has started."""
        self._wake_up = asyncio.Event()
        self._waiting: list[asyncio.Future[Result]] = []

    def start(self) -> None:
        self._clock = running_time.get_clock()
        self._paused_before_result = self._clock.measure_pauses()
        self._task = self._spawn(self._run())

    def is_result_from_before_pause(self) -> bool:
        return self._clock.measure_pauses() - self._paused_before_result >= _LONG_PAUSE_SECONDS

    def stop(self) -> None:
        cancel_task(self._task)
        for future in self._waiting:
            if not future.done():
                future.set_exception(RequestFailed("the check was removed or changed"))

    async def run_now(self) -> Result:
        """Return the result of a run that starts after this call. Raises `RequestFailed` if the check is stopped before."""
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        self._wake_up.set()
        return await future

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        earliest = loop.time() + self._delay
        due = round_up_to_tick(earliest + self._rng.random() * (self._interval - TICK_SECONDS), TICK_SECONDS)
        if not await self._run_early() and self._first_runs and due - earliest > _MAX_CRITICAL_WAIT_SECONDS:
            await self._run_first(self._first_runs, earliest + self._rng.random() * _FIRST_RUN_SPREAD_SECONDS, due)
        while True:
            if self._not_started_since < math.inf:
                due = min(due, loop.time() + _RETRY_SECONDS)
            tick = round_up_to_tick(due, TICK_SECONDS)
            on_demand = await self._wait_for_request(tick)
            # Requests that arrive during the run get the result of the next one.
            waiting = len(self._waiting)
            self._handle_result(await self._run_probe(), waiting)
            if not on_demand:
                ended = loop.time()
                due = (due if ended - tick < self._interval / 2 else ended) + self._interval

    async def _run_probe(self) -> Result:
        since = min(self._not_started_since, asyncio.get_running_loop().time())
        self._not_started_since = math.inf
        self._paused_before_run = self._clock.paused_seconds
        with Guard("check failed") as guard:
            try:
                result = await self._probe.run()
                if result.status == CRITICAL and self._clock.measure_pauses() > self._paused_before_run:
                    # A pause of the agent may have used up the timeout. More retries could hide a real failure forever.
                    result = await self._probe.run()
                return result
            except (NotStarted, MemoryError) as error:
                self._not_started_since = since
                cause = str(error) or "out of memory"
                _log.warning("check could not start, will retry", error=cause, keep_status_seconds=KEEP_STATUS_SECONDS)
                return internal_error(cause)
        return internal_error(guard.reason)

    async def _run_early(self) -> bool:
        """Make the runs of `early_pauses`. Return whether one has passed, or `run_now` has ended them."""
        for pause in self._early_pauses:
            if await self._wait_for_request(asyncio.get_running_loop().time() + pause):
                return True
            result = await self._run_probe()
            if result.status == PASSING:
                self._handle_result(result, 0)
                return True
        return False

    async def _run_first(self, limit: FirstRuns, earliest: float, due: float) -> None:
        """Make one extra run between `earliest` and `due`, unless `run_now` requests a run before."""
        if await self._wait_for_request(earliest):
            return
        start = limit.reserve(asyncio.get_running_loop().time(), due)
        if start is not None and not await self._wait_for_request(round_up_to_tick(start, TICK_SECONDS)):
            self._handle_result(await self._run_probe(), 0)

    async def _wait_for_request(self, due: float) -> bool:
        """Wait until `due`. Return early, with True, if `run_now` requests a run."""
        if not self._waiting:
            self._wake_up.clear()
            timer = asyncio.get_running_loop().call_at(due, self._wake_up.set)
            try:
                await self._wake_up.wait()
            finally:
                timer.cancel()
        return bool(self._waiting)

    def _handle_result(self, result: Result, waiting: int) -> None:
        """Publish `result` if the filter allows it. Also return it to the first `waiting` callers of `run_now`."""
        is_recent = 0 <= asyncio.get_running_loop().time() - self._not_started_since < KEEP_STATUS_SECONDS
        # A critical check has no status to lose, so its output shows the cause immediately.
        keeps_status = is_recent and not self._is_critical
        with critical_on_failure(self._publish):
            if not keeps_status and (published := self._filter(result)) is not None:
                self._is_critical = published.status == CRITICAL
                self._paused_before_result = self._paused_before_run
                self._publish(*published)
        for future in self._waiting[:waiting]:
            if not future.done():
                future.set_result(result)
        del self._waiting[:waiting]
