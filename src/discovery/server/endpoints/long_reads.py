"""Limit for the long lists that a server reads from its store at the same time."""

import asyncio
from typing import Final

from discovery.transport.rpc.backlog import caller_backlog

_MAX_READS: Final = 4
"""All reads share one processor, so more of them would only need more memory."""


class LongReadLimit:
    """Context manager for the read of a long list. It also waits until an RPC client has read its previous lists."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(_MAX_READS)

    async def __aenter__(self) -> None:
        backlog = caller_backlog.get()
        await self._slots.acquire()
        while backlog is not None and not backlog.accepts_long_reply.is_set():
            # A client that does not read must not occupy a slot.
            self._slots.release()
            await backlog.accepts_long_reply.wait()
            await self._slots.acquire()

    async def __aexit__(self, *_error: object) -> None:
        self._slots.release()
