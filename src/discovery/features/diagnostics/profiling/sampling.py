"""Profiles from sampled stacks. They must be recorded in the main thread, which receives signals.

A timer signal takes the samples. A sampling thread would run mostly when the others release the interpreter, and would
attribute their time to system calls.
"""

import asyncio
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from types import FrameType
from typing import Final

from .formats import Profile, Stack, StackSample
from .stacks import list_threads, read_stack

_PERIOD_SECONDS: Final = 0.01
_SIGNALS: Final = {signal.ITIMER_PROF: signal.SIGPROF, signal.ITIMER_REAL: signal.SIGALRM}
_THREAD_CLOCK_BITS: Final = 0b110
"""Last bits of the ID of a clock that measures the CPU time of a thread (Linux, `posix-timers.h`)."""


async def record_processor_time(seconds: int) -> Profile:
    """Return the CPU time of each stack during the next `seconds`."""
    clocks = {thread: _read_processor_ns(thread) for thread in threading.enumerate()}
    totals: Counter[tuple[Stack, str]] = Counter()

    def record(thread: threading.Thread, frame: FrameType) -> None:
        before = clocks.get(thread, 0)
        now = _read_processor_ns(thread)
        if now > before:
            clocks[thread] = now
            totals[read_stack(frame), thread.name] += now - before

    duration_ns = await _sample(signal.ITIMER_PROF, seconds, record)
    samples = [StackSample(stack, (total,), name) for (stack, name), total in totals.items()]
    return Profile([("cpu", "nanoseconds")], samples, duration_ns)


async def record_trace(seconds: int) -> Profile:
    """Return what each thread executes or waits for during the next `seconds`: one sample for each period with the same stack."""
    start = time.monotonic_ns()
    current: dict[threading.Thread, StackSample] = {}
    finished: list[StackSample] = []
    known_stacks: dict[Stack, Stack] = {}

    def record(thread: threading.Thread, frame: FrameType) -> None:
        now = time.monotonic_ns() - start
        stack = read_stack(frame)
        if period := current.get(thread):
            current[thread] = period._replace(values=(now - period.time_ns,))
            if period.stack == stack:
                return
            finished.append(current[thread])
        current[thread] = StackSample(known_stacks.setdefault(stack, stack), (0,), thread.name, now)

    duration_ns = await _sample(signal.ITIMER_REAL, seconds, record)
    return Profile([("wall", "nanoseconds")], [*finished, *current.values()], duration_ns)


async def _sample(timer: int, seconds: int, record: Callable[[threading.Thread, FrameType], None]) -> int:
    """Call `record` for each thread whenever `timer` expires. Return the elapsed nanoseconds."""
    is_running = True

    def handle_signal(_number: int, interrupted: FrameType | None) -> None:
        for thread, frame in list_threads(interrupted):
            record(thread, frame)
        # A periodic timer could interrupt this function, and would leave a slow machine no time for other work.
        if is_running:
            signal.setitimer(timer, _PERIOD_SECONDS)

    start = time.monotonic_ns()
    number = _SIGNALS[timer]
    signal.signal(number, handle_signal)
    signal.siginterrupt(number, False)
    signal.setitimer(timer, _PERIOD_SECONDS)
    try:
        await asyncio.sleep(seconds)
    finally:
        is_running = False
        signal.setitimer(timer, 0)
        # With the default action, a pending signal would end the process.
        signal.signal(number, lambda _number, _frame: None)
    return time.monotonic_ns() - start


def _read_processor_ns(thread: threading.Thread) -> int:
    """Return the CPU time of a thread, or 0 if it is not running."""
    if thread.native_id is None:
        return 0
    try:
        # `time.pthread_getcpuclockid` can crash the process if the thread has just ended.
        return time.clock_gettime_ns(~thread.native_id << 3 | _THREAD_CLOCK_BITS)
    except OSError:
        return 0
