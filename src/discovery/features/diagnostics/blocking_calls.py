"""Calls that may never return, such as a read from a hung disk. Each runs in a daemon thread, which its caller can abandon."""

from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Final

from discovery.tasks import ThreadPool

_THREADS: Final = ThreadPool("diagnostics", 512)


def start_call[R](function: Callable[[], R]) -> Future[R]:
    return _THREADS.submit(function)


def has_finished[R](call: Future[R], wait_seconds: float) -> bool:
    """Wait for a call, and return whether it has returned or raised in time."""
    try:
        call.exception(wait_seconds)
    except TimeoutError:
        return False
    return True


def map_in_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return the result for each item. All calls start at once, so that their timeouts do not add up."""
    calls = [start_call(partial(function, item)) for item in items]
    return [call.result() for call in calls]
