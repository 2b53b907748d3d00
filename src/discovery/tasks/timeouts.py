"""Ways to end a wait early: when a client is too slow, or when an event occurs."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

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


@asynccontextmanager
async def interrupted_by(subscribe: Callable[[Callable[[], None]], Callable[[], None]]) -> AsyncIterator[None]:
    """Cancel the work in this context when an event occurs, and continue after the context.

    `subscribe` takes a function to call at the event, and returns one that ends the subscription.
    """
    timeout = asyncio.timeout(None)

    def interrupt() -> None:
        if not timeout.expired():
            timeout.reschedule(0)

    try:
        async with timeout:
            unsubscribe = subscribe(interrupt)
            try:
                yield
            finally:
                unsubscribe()
    except TimeoutError:
        if not timeout.expired():
            raise
