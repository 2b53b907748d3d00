"""Sharing of the event loop between the xDS streams and the rest of the agent.

A server can have a thousand streams with tens of queries each. One change concerns all of them at the same moment. Each step of a
stream is short, but together they would make Raft miss its deadlines. So streams and queries wait for the scheduler before each
step, and all of them share one account there.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from discovery.tasks import ThreadPool, charge, get_scheduler, runtime

_THREAD: Final = ThreadPool("xds", 1)
_thread_lock: Final = runtime.PerRuntime(asyncio.Lock)


def charge_to_xds[T](work: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Wrap the coroutine of a task, so that it waits in the queue of xDS, and not in that of the agent's own long work."""
    return charge("", "xDS", work)


async def wait_for_turn() -> None:
    await get_scheduler().wait(is_long=True)


async def build_in_thread[*Arguments, T](build: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Return the result of `build`. With many upstreams or instances, it would block the event loop for too long.

    The thread gets the next function only after the event loop has run. While the thread works, the loop waits 5 ms for Python's
    global lock before each network event, so a long queue in the thread would stretch one iteration to seconds.
    """
    async with _thread_lock.get():
        return await _THREAD.run(build, *arguments)
