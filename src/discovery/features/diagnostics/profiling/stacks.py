"""Current stacks of threads and tasks. They name code only, never the values of variables."""

import asyncio
import sys
import threading
from collections import Counter
from types import FrameType

from discovery.tasks import in_batches

from .formats import Frame, Profile, Stack, StackSample


def list_threads(own_frame: FrameType | None) -> list[tuple[threading.Thread, FrameType]]:
    """Return the threads with their innermost frames. `own_frame` stands for the calling thread, and None omits it."""
    frames = sys._current_frames()
    del frames[threading.get_ident()]
    if own_frame is not None:
        frames[threading.get_ident()] = own_frame
    return [(thread, frames[thread.ident]) for thread in threading.enumerate() if thread.ident in frames]


def read_stack(frame: FrameType | None) -> Stack:
    """Return `frame` and its callers."""
    frames = []
    while frame is not None:
        frames.append(_describe(frame))
        frame = frame.f_back
    return tuple(frames)


async def list_tasks() -> Profile:
    """Return where the tasks of the event loop and the other threads are."""
    counts: Counter[Stack] = Counter()
    async for tasks in in_batches(list(asyncio.all_tasks())):
        counts.update(_read_awaited(task.get_coro()) for task in tasks)
    samples = [StackSample(stack, (count,), threading.current_thread().name) for stack, count in counts.items() if stack]
    samples += [StackSample(read_stack(frame), (1,), thread.name) for thread, frame in list_threads(None)]
    return Profile([("goroutine", "count")], samples)


def _read_awaited(coroutine: object) -> Stack:
    frames = []
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.append(_describe(frame))
        coroutine = getattr(coroutine, "cr_await", None)
    return tuple(reversed(frames))


def _describe(frame: FrameType) -> Frame:
    code = frame.f_code
    return Frame(sys.intern(f"{frame.f_globals.get('__name__', '')}.{code.co_qualname}"), code.co_filename, frame.f_lineno or 0)
