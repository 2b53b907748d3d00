"""Limit for the certificates that the leader signs, so that a rotation does not use up its processor time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from discovery.model.errors import CertificateRateExceeded

_MAX_DELAY_SECONDS: Final = 0.5
"""Time for which a request above the limit waits before it is refused."""


class SigningLimit:
    """Limit for signatures per second or, without one, for concurrent signatures. 0 means no limit."""

    def __init__(self) -> None:
        self._next_start = 0.0
        self._running = 0
        self._finished = asyncio.Condition()

    @asynccontextmanager
    async def acquire(self, max_per_second: float, max_concurrent: int) -> AsyncIterator[None]:
        """Wait until the next signature may start. Raises `CertificateRateExceeded`."""
        if max_per_second > 0:
            await self._wait_for_start(max_per_second)
        elif max_concurrent > 0:
            await self._wait_for_others(max_concurrent)
        self._running += 1
        try:
            yield
        finally:
            self._running -= 1
            async with self._finished:
                self._finished.notify()

    async def _wait_for_start(self, max_per_second: float) -> None:
        now = asyncio.get_running_loop().time()
        start = max(now, self._next_start)
        if start - now > _MAX_DELAY_SECONDS:
            raise CertificateRateExceeded
        self._next_start = start + 1 / max_per_second
        await asyncio.sleep(start - now)

    async def _wait_for_others(self, max_concurrent: int) -> None:
        try:
            async with asyncio.timeout(_MAX_DELAY_SECONDS), self._finished:
                await self._finished.wait_for(lambda: self._running < max_concurrent)
        except TimeoutError:
            raise CertificateRateExceeded from None
