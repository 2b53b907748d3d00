"""Lookup of the leader by a busy client agent, whose writes then need not pass through a follower.

No write waits for the lookup. An address counts only after its server has replied, because an agent may reach the followers but
not the leader. An outdated address is safe: every server forwards writes.
"""

import logging
import math
import time
from collections.abc import Container
from typing import Final

from discovery.model.methods import STATUS_LEADER
from discovery.model.requests import DCSpecificRequest
from discovery.tasks import BackgroundTasks
from discovery.telemetry import fields

from .client import NoReply, RpcError, RpcPool

log = logging.getLogger(__name__)

REFRESH_SECONDS: Final = 1.0
"""Time between two lookups while the address is in use. Also the time limit of each of their calls."""
VALID_SECONDS: Final = 2 * REFRESH_SECONDS
"""Time for which an address is used after a lookup has confirmed it."""


class LeaderLookup:
    """Address of the leader of `datacenter`. Only one of `servers` is accepted. Closing `pool` ends a lookup in progress."""

    def __init__(self, pool: RpcPool, servers: Container[str], datacenter: str) -> None:
        self._pool = pool
        self._servers = servers
        self._request = DCSpecificRequest(datacenter=datacenter, allow_stale=True)
        self._address = ""
        self._valid_until = self._refresh_at = -math.inf
        self._tasks = BackgroundTasks()

    def select(self, server: str) -> str:
        """Return the address of the leader if it is known, else `server`. Ask `server` in the background if a lookup is due."""
        now = time.monotonic()
        if now >= self._refresh_at and not self._tasks:
            self._refresh_at = now + REFRESH_SECONDS
            self._tasks.spawn(self._look_up(server))
        return self._address if now < self._valid_until else server

    def forget(self, address: str) -> None:
        """Stop using a server that has failed, until a lookup confirms it again."""
        if address == self._address:
            self._valid_until = -math.inf

    async def _look_up(self, server: str) -> None:
        try:
            leader = await self._ask(server)
            if leader == server or (leader in self._servers and await self._ask(leader) == leader):
                self._address, self._valid_until = leader, time.monotonic() + VALID_SECONDS
        except (RpcError, NoReply) as error:
            log.debug("failed to reach the leader, writes pass through another server", extra=fields(error=error))

    async def _ask(self, address: str) -> str:
        return await self._pool.call(address, STATUS_LEADER, self._request, REFRESH_SECONDS)
