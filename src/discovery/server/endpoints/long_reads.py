"""Limit for the long lists that a server reads from its store at the same time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from discovery.tasks import client_address
from discovery.transport.rpc.backlog import caller_backlog

_MAX_READS: Final = 4
"""All reads share one processor, so more of them would only need more memory."""
_MAX_READS_PER_CLIENT: Final = 2


class LongReadLimit:
    """Slots for the reads of long lists. A client with thousands of reads delays only itself."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(_MAX_READS)
        self._client_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[None]:
        """Wait for a slot, and until an RPC client has read its previous lists."""
        backlog = caller_backlog.get()
        own_slots = self._client_slots.setdefault(client_address.get(), asyncio.Semaphore(_MAX_READS_PER_CLIENT))
        while True:
            async with own_slots, self._slots:
                if backlog is None or backlog.accepts_long_reply.is_set():
                    yield
                    return
            # A connection that does not read must not occupy a slot.
            await backlog.accepts_long_reply.wait()
