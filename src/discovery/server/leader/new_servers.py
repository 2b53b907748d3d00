"""Servers that joined the gossip pool and are not in the Raft configuration yet.

Without encryption, every host can send gossip about servers that do not exist. Each server in the configuration costs the leader
heartbeats and attempts to connect, so the leader adds only servers that reply to an RPC request.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from discovery.model.bounded_map import BoundedMap
from discovery.model.errors import DiscoveryError
from discovery.model.identifiers import Address
from discovery.tasks import BackgroundTasks
from discovery.transport.rpc.client import NoReply, RpcError

_MAX_ATTEMPTS: Final = 64
"""Limit for concurrent requests."""
_MIN_BACK_OFF_SECONDS: Final = 1.0
_MAX_BACK_OFF_SECONDS: Final = 30.0
_MAX_SERVERS: Final = 4096


class _Attempts(msgspec.Struct):
    """Requests to one server."""

    is_running: bool = False
    has_replied: bool = False
    back_off: float = _MIN_BACK_OFF_SECONDS
    next_at: float = 0.0
    """Time of the event loop from which the next request may be sent."""


class NewServers:
    """New servers by address. `ping` sends a request to a server, and raises an exception if there is no reply."""

    def __init__(self, ping: Callable[[Address], Awaitable[object]], tasks: BackgroundTasks) -> None:
        self._ping = ping
        self._tasks = tasks
        self._servers: BoundedMap[Address, _Attempts] = BoundedMap(_MAX_SERVERS)
        self._limit = asyncio.Semaphore(_MAX_ATTEMPTS)

    def has_replied(self, address: Address, on_reply: Callable[[], None]) -> bool:
        """Return whether a server has replied. If not, send a request unless it is too early, and call `on_reply` later."""
        attempts = self._servers.get(address)
        if attempts is None:
            attempts = _Attempts()
            self._servers.put(address, attempts)
        if attempts.has_replied:
            self._servers.pop(address)
            return True
        if not attempts.is_running and asyncio.get_running_loop().time() >= attempts.next_at:
            attempts.is_running = True
            self._tasks.spawn(self._contact(address, attempts, on_reply))
        return False

    async def _contact(self, address: Address, attempts: _Attempts, on_reply: Callable[[], None]) -> None:
        try:
            async with self._limit:
                await self._ping(address)
            attempts.has_replied = True
            on_reply()
        except (NoReply, RpcError, DiscoveryError):
            attempts.next_at = asyncio.get_running_loop().time() + attempts.back_off
            attempts.back_off = min(2 * attempts.back_off, _MAX_BACK_OFF_SECONDS)
        finally:
            attempts.is_running = False
