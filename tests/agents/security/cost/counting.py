"""Measurement of work in calls and bytes, which do not depend on the speed or the load of the machine.

    with count_work(max_calls=100_000) as work:
        await node.call(method, request)
    assert work.calls < 100_000

The count covers everything that the current thread runs, so it includes all servers that share the test's event loop.
"""

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Final

import discovery

_SOURCE: Final = str(Path(discovery.__file__).parent)


class BudgetExceeded(BaseException):
    """Interruption of code that has made too many calls. It is not an `Exception`, so that the code cannot handle it."""


class LoopStopped(BudgetExceeded, SystemExit):
    """Interruption that also stops the event loop, for work that would continue in other tasks."""


@dataclass(slots=True)
class Work:
    calls: int = 0
    """Calls of Python functions and of built-in functions. Each step of a generator or coroutine counts as a call."""
    peak_bytes: int = 0
    """Most memory that was allocated at one time, if memory was traced."""
    held_bytes: int = 0
    """Memory that was still allocated at the end, if memory was traced."""
    interrupted_at: str = ""
    """Functions that were running when the budget ran out, innermost first. Empty if the budget was enough."""


@contextmanager
def count_work(
    max_calls: int = sys.maxsize, *, trace_memory: bool = False, interruption: type[BudgetExceeded] = BudgetExceeded
) -> Iterator[Work]:
    """Count the work of a block, and raise `interruption` in the agent's code after `max_calls`.

    The exception ends the task that is running, which need not be the caller's. So check `interrupted_at`, and do not use a
    server again after an interruption. If the exception reaches this block, the block ends without an error.
    """
    work = Work()
    calls = 0

    def count(frame: FrameType, event: str, _: object) -> None:
        nonlocal calls
        if event == "call" or event == "c_call":
            calls += 1
            # The event loop and the test must survive, so only the agent's own code is interrupted.
            if calls > max_calls and frame.f_code.co_filename.startswith(_SOURCE):
                work.interrupted_at = _describe_stack(frame)
                raise interruption(work.interrupted_at)

    if trace_memory:
        tracemalloc.start()
    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        yield work
    except BudgetExceeded:
        assert work.interrupted_at
    finally:
        sys.setprofile(previous)
        work.calls = calls
        if trace_memory:
            work.held_bytes, work.peak_bytes = tracemalloc.get_traced_memory()
            tracemalloc.stop()


def _describe_stack(frame: FrameType | None) -> str:
    places: list[str] = []
    while frame is not None and len(places) < 4:
        if frame.f_code.co_filename.startswith(_SOURCE):
            places.append(f"{frame.f_code.co_filename.removeprefix(_SOURCE + '/')}:{frame.f_code.co_name}")
        frame = frame.f_back
    return " < ".join(places)
