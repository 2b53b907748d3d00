"""Execution of simultaneous requests as one group."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sized
from typing import Any, Final
from weakref import WeakMethod

from . import runtime
from .scheduler import MAX_WORK_SECONDS
from .supervision import BackgroundTasks

MAX_GROUP: Final = 128
"""Maximum number of requests that are executed together, and then answered without a pause."""
_MAX_GROUP_BYTES: Final = 512 * 1024
LARGE_GROUP: Final = 8
"""Minimum size of a large group.

While a large group is in progress, new requests wait and form the next group. With this many simultaneous writes, the fixed cost
of each RPC call and log entry is what limits the rate.
"""
_MAX_QUEUE_SECONDS: Final = 0.025
"""Maximum time for which new writes wait for a large group to finish, even if the disk is slow or a server has failed."""


async def wait_while_growing(items: Sized, limit: int) -> None:
    """Let the event loop read further requests, for as long as each iteration adds some to `items`.

    Return early when `items` has `limit` elements, or after `MAX_WORK_SECONDS`.
    """
    # On a busy loop, every iteration may add one.
    count = 0
    end = runtime.monotonic() + MAX_WORK_SECONDS
    while count < len(items) < limit and runtime.monotonic() < end:
        count = len(items)
        await asyncio.sleep(0)


class GroupCommit[T]:
    """Collector that combines requests which arrive together into groups, so that each group is executed at once.

    Each group gets a task that calls `execute` with the list of its requests. `execute` must first await `close`, because the
    list grows until then.
    """

    def __init__(self, tasks: BackgroundTasks, execute: Callable[[list[T]], Coroutine[Any, Any, None]]) -> None:
        self._tasks = tasks
        self._execute = WeakMethod(execute)
        """Weak reference to `execute`. The method's object owns this `GroupCommit`, so a normal reference would form a cycle."""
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
            self._open = []
            self._open_bytes = size
            execute = self._execute()
            assert execute is not None
            self._tasks.spawn(execute(self._open))
        self._open.append(request)

    async def close(self, group: list[T]) -> None:
        """Wait briefly for more requests to join `group`, and then stop adding requests to it.

        If a large group is still in progress, wait for that group first. Otherwise busy clients would remain divided into small
        groups that delay each other.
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
    """Run `calls` concurrently, store the result or exception of each in `outcomes`, and return `outcomes`.

    The key of a call is its position in `outcomes`.
    """
    if calls:
        for position, outcome in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True):
            outcomes[position] = outcome
    return outcomes
