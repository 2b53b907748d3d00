"""Ways to end a wait early: when a client is too slow, or when an event occurs."""

import asyncio
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, Final

from . import runtime


class MinimumRate:
    """Minimum speed for a client that downloads data, so that a slow client cannot keep an old state in memory forever."""

    BYTES_PER_SECOND: Final = 64 * 1024
    GRACE_SECONDS = 120.0
    """Maximum time by which the client may fall behind `BYTES_PER_SECOND`."""

    def __init__(self) -> None:
        self._allowed_seconds = self.GRACE_SECONDS

    async def wait(self, sending: Awaitable[None], size: int) -> bool:
        """Await `sending`, which sends `size` bytes, and return True. If the client is too slow, cancel it and return False."""
        seconds = self._allowed_seconds + size / self.BYTES_PER_SECOND
        deadline = runtime.monotonic() + seconds
        timeout = asyncio.timeout(seconds)
        try:
            async with timeout:
                await sending
        except TimeoutError:
            if not timeout.expired():
                raise
            return False
        self._allowed_seconds = deadline - runtime.monotonic()
        return True


async def finish_by[T](deadline: float, work: Coroutine[Any, Any, T]) -> T:
    """Await `work`, and raise `TimeoutError` if it is still waiting at `deadline`, a time of the event loop's clock.

    Unlike `asyncio.timeout_at`, this starts no timer if `work` finishes without waiting, as a read of the local store does.
    """
    try:
        awaited = [work.send(None)]
    except StopIteration as end:
        result: T = end.value
        return result
    async with asyncio.timeout_at(deadline):
        return await _resume(work, awaited)


@types.coroutine
def _resume[T](work: Coroutine[Any, Any, T], awaited: list[object]) -> Generator[object, None, T]:
    """Continue a coroutine that is waiting for the only item of `awaited`. `await` would resume it too early.

    No frame may keep that future in a variable: its exception refers to the frames, which would form a reference cycle.
    """
    try:
        while True:
            try:
                yield awaited.pop()
            except BaseException as error:
                awaited.append(work.throw(error))
            else:
                awaited.append(work.send(None))
    except StopIteration as end:
        result: T = end.value
        return result


class interrupted_by:
    """Context manager that cancels its work when an event occurs, and continues after the context.

    `subscribe` takes a function to call at the event, and returns one that ends the subscription.
    """

    __slots__ = ("_subscribe", "_timeout", "_unsubscribe")

    def __init__(self, subscribe: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        self._subscribe = subscribe
        self._timeout = asyncio.Timeout(None)

    def _interrupt(self) -> None:
        if not self._timeout.expired():
            self._timeout.reschedule(0)

    async def __aenter__(self) -> None:
        await self._timeout.__aenter__()
        self._unsubscribe = self._subscribe(self._interrupt)

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, traceback: Any) -> bool:
        self._unsubscribe()
        # It refers to this object.
        del self._unsubscribe
        try:
            await self._timeout.__aexit__(kind, error, traceback)
        except TimeoutError:
            return True
        return isinstance(error, TimeoutError) and self._timeout.expired()
