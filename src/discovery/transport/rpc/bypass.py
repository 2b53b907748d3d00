"""Ending of the calls that a busy agent has sent straight to the leader, when its usual server would do better.

The rule: bypassing the usual server must not make an agent less available. So the agent closes the direct connection if its calls
are stuck, that server has been silent or without a leader for a second, and the usual server has heard from a leader meanwhile.
Reads are then repeated at the usual server, and writes fail with an unknown outcome.

This covers a leader that is paused or cut off from the other servers, and a network that fails only between this agent and the
leader. A leader that is slow, or that no server has heard from either, keeps its calls.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final

from discovery.model.rpc.methods import STATUS_LEADER, STATUS_RAFT_STATS
from discovery.model.rpc.requests import DCSpecificRequest, Empty
from discovery.syntax.duration import Duration, InvalidDuration
from discovery.tasks import running_time, start_task
from discovery.telemetry import fields

from .client import NoReply, RpcError, RpcPool
from .server_selection import ServerList

_log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.25
_UNUSABLE_SECONDS: Final = 1.0


class BypassMonitor:
    """Monitor of the calls that do not go to the first of `servers`. `avoid` is called with an address that seems unusable."""

    def __init__(self, pool: RpcPool, servers: ServerList, datacenter: str, avoid: Callable[[str], None]) -> None:
        self._pool = pool
        self._servers = servers
        self._request = DCSpecificRequest(datacenter=datacenter, allow_stale=True)
        self._avoid = avoid
        self._waiting: Counter[str] = Counter()
        """Number of calls in progress. An address has an entry while its task runs."""
        self._finished = 0

    async def watch[T](self, address: str, call: Awaitable[T]) -> T:
        if address not in self._waiting:
            # The task serves all calls, so it must not count as the work of the first one.
            self._pool.tasks.add(start_task(self._monitor(address), context=Context()))
        self._waiting[address] += 1
        try:
            return await call
        finally:
            self._waiting[address] -= 1
            self._finished += 1

    async def _monitor(self, address: str) -> None:
        usable_at = running_time.now()
        while self._waiting[address]:
            finished = self._finished
            await asyncio.sleep(_CHECK_SECONDS)
            if finished != self._finished or not self._waiting[address] or await self._is_usable(address):
                usable_at = running_time.now()
                continue
            self._avoid(address)
            # The fault may have begun just before this check.
            seconds = running_time.now() - usable_at - _CHECK_SECONDS
            if seconds >= _UNUSABLE_SECONDS + self._pool.connect_seconds and await self._has_better_server(address, seconds):
                _log.warning("leader does not respond, using another server", extra=fields(server=address))
                self._pool.disconnect(address, "the server is silent or has lost its leader")
        del self._waiting[address]

    async def _is_usable(self, address: str) -> bool:
        """Return whether a server sends any data, and does not report that it has no leader."""
        received_bytes = self._pool.count_received_bytes(address)
        # The question may wait in the queue of a busy server, but the ping does not.
        self._pool.ping(address)
        try:
            return bool(await self._pool.call(address, STATUS_LEADER, self._request, _CHECK_SECONDS + self._pool.connect_seconds))
        except RpcError, NoReply:
            return self._pool.count_received_bytes(address) > received_bytes

    async def _has_better_server(self, address: str, seconds: float) -> bool:
        """Return whether the usual server has heard from a leader in the last `seconds`."""
        usual = self._servers.first()
        if usual is None or usual == address:
            return False
        try:
            stats = await self._pool.call(usual, STATUS_RAFT_STATS, Empty(), _UNUSABLE_SECONDS + self._pool.connect_seconds)
            return Duration.parse(stats.last_contact).seconds < seconds - _CHECK_SECONDS and bool(self._waiting[address])
        except RpcError, NoReply, InvalidDuration:
            # A server that has never had a leader reports "never".
            return False
