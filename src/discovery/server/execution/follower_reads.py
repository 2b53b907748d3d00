"""Consistent reads and blocking queries at followers (Raft thesis, section 6.4).

A follower requests the leader's commit index, which the leader returns after a quorum has confirmed its leadership. When the
follower has applied this index, its own store is recent enough for all reads that arrived before the request was sent.

With three servers, the leader and the requesting follower are that quorum (`Raft.confirm_follower_read`).
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address
from discovery.model.rpc.requests import ReadIndexRequest
from discovery.replication.condition import Condition
from discovery.replication.replica import Replica
from discovery.tasks import BackgroundTasks, get_scheduler, runtime

_TIMEOUT_SECONDS: Final = 0.5
"""Maximum seconds that a follower waits to reach the leader's commit index before it forwards the waiting reads instead.

The wait begins when the leader has returned that index. It is extended by the duration of that call, so that distant followers
get more time.
"""
_NOTIFIED_AT_ONCE: Final = 32
_CHECK_SECONDS: Final = 1.0
"""Time between two checks that a follower with blocking queries still receives the writes of the leader."""


class FollowerReads:
    """Lets consistent reads wait until this follower has caught up with the leader.

    `request_index` asks the leader at an address for the log index that the follower must reach.
    """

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
        """Task that will ask the leader for its commit index, but has not sent the request yet.

        A read that arrives now can join only this task, because the reply to an earlier request may miss recent writes.
        """
        self._callbacks: dict[Callable[[], None], None] = {}
        self._is_checking = False

    def on_behind(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once this server is a follower that has lost its leader or has fallen behind it.

        Return a function that unregisters the callback.
        """
        self._callbacks[callback] = None
        if not self._is_checking:
            self._is_checking = True
            self._tasks.spawn(self._check_while_watched())
        return lambda: self._callbacks.pop(callback, None)

    async def _check_while_watched(self) -> None:
        try:
            while self._callbacks:
                await self._replica.leadership.wait_for_change(_CHECK_SECONDS)
                if self._callbacks and not self._replica.leader_ready and not await self.catch_up():
                    await self._notify()
        finally:
            self._is_checking = False
            # The server stops.
            while self._callbacks:
                self._callbacks.popitem()[0]()

    async def _notify(self) -> None:
        """Call the callbacks of `on_behind`, with pauses. There may be thousands, and each makes a query start again."""
        for number, callback in enumerate(list(self._callbacks), 1):
            if callback in self._callbacks:
                del self._callbacks[callback]
                callback()
            if number % _NOTIFIED_AT_ONCE == 0:
                await get_scheduler().wait()

    async def catch_up(self) -> bool:
        """Wait until the store has all writes that ended before this call. Return False if the read has to be forwarded."""
        if self._replica.freshness.condition is Condition.STOPPED:
            return False
        if self._next is None:
            self._next = self._tasks.spawn(self._run_round())
        return await asyncio.shield(self._next)

    async def _run_round(self) -> bool:
        async with self._lock:
            self._next = None
            replica = self._replica
            condition = self._replica.freshness.condition
            if not replica.leader_address or replica.is_leader or condition.is_frozen or condition is Condition.STOPPED:
                return False
            try:
                request = ReadIndexRequest(follower=replica.server_id, term=replica.proven_term)
                started = runtime.monotonic()
                index = await replica.leadership.wait_for_leader_reply(self._request_index(replica.leader_address, request))
                if replica.applied_index < index:
                    async with asyncio.timeout(_TIMEOUT_SECONDS + runtime.monotonic() - started):
                        await replica.barriers.wait_until_applied(index)
            except DiscoveryError, TimeoutError:
                # The forwarded read reports the error if it remains.
                return False
            return True
