"""Consistent reads at followers (Raft thesis, section 6.4).

A follower requests the leader's commit index, which the leader returns after a quorum has confirmed its leadership. When the
follower has applied this index, its own store is recent enough for all reads that arrived before the request was sent.

With three servers, the leader and the requesting follower are that quorum (`Raft.confirm_follower_read`).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.model.errors import DiscoveryError
from discovery.model.identifiers import Address
from discovery.model.requests import ReadIndexRequest
from discovery.server.replication.replica import Replica
from discovery.tasks import BackgroundTasks

_TIMEOUT_SECONDS: Final = 0.5
"""Time after which the reads are forwarded instead, because the follower is far behind.

It counts from the reply of the leader, and is extended by the time that this reply took, which grows with the distance.
"""


class FollowerReads:
    """Barrier for the consistent reads of a follower. `request_index` calls the leader at an address."""

    def __init__(
        self,
        replica: Replica,
        request_index: Callable[[Address, ReadIndexRequest], Awaitable[int]],
        tasks: BackgroundTasks,
    ) -> None:
        self._replica = replica
        self._request_index = request_index
        self._tasks = tasks
        self._lock = asyncio.Lock()
        self._next: asyncio.Task[bool] | None = None
        """Round that has not sent its request yet. Only this one is valid for a read that arrives now."""

    async def catch_up(self) -> bool:
        """Wait until the store has all writes that ended before this call. Return False if the read has to be forwarded."""
        if self._next is None:
            self._next = self._tasks.spawn(self._run_round())
        return await asyncio.shield(self._next)

    async def _run_round(self) -> bool:
        async with self._lock:
            self._next = None
            replica = self._replica
            if not replica.leader_address or replica.is_leader or replica.is_frozen or replica.apply_failure or replica.stopped:
                return False
            try:
                request, started = ReadIndexRequest(follower=replica.server_id, term=replica.term), time.monotonic()
                index = await replica.wait_for_leader_reply(self._request_index(replica.leader_address, request))
                if replica.applied_index < index:
                    async with asyncio.timeout(_TIMEOUT_SECONDS + time.monotonic() - started):
                        await replica.wait_until_applied(index)
            except (DiscoveryError, TimeoutError):
                # The forwarded read reports the error if it remains. A leader of release 0.2.0 returns a bare index.
                return False
            return True
