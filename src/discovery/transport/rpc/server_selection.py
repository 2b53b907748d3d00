"""Choice of the server that receives an agent's requests. `forwarder.py` decides when to try the next one."""

import logging
import math
import random
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from typing import Final

from discovery.model.rpc.methods import STATUS_LEADER
from discovery.model.rpc.requests import DCSpecificRequest
from discovery.tasks import (
    LARGE_GROUP,
    BackgroundTasks,
    runtime,
)
from discovery.telemetry import fields

from .client import NoReply, RpcError, RpcPool
from .silent_servers import SilentServers

log = logging.getLogger(__name__)

REFRESH_SECONDS: Final = 1.0
"""Time between two lookups of the leader's address, while that address is in use.

It is also the time limit for each call of a lookup.
"""
VALID_SECONDS: Final = 2 * REFRESH_SECONDS
"""Time for which the leader's address is used after a lookup has confirmed it."""
BUSY_REQUESTS: Final = 32
"""Number of requests for the leader within `REFRESH_SECONDS` at which an agent is busy."""


class LeaderLookup:
    """Background lookup of the leader's address, so that a busy client agent can send requests directly to the leader.

    This saves a follower a whole call. Other agents keep their usual server, or thousands would connect to each new leader.

    No request waits for the lookup. An address is used only if it is one of `servers` and the leader itself has replied, because
    an agent may reach the followers but not the leader. An outdated address is safe: every server forwards writes. Closing `pool`
    ends a lookup in progress.
    """

    def __init__(self, pool: RpcPool, servers: Container[str], datacenter: str) -> None:
        self._pool = pool
        self._servers = servers
        self._request = DCSpecificRequest(datacenter=datacenter, allow_stale=True)
        self._address = ""
        self._valid_until = self._refresh_at = self._busy_until = self._count_until = -math.inf
        self._count = 0
        self._tasks = BackgroundTasks()

    def select(self, server: str, count: int) -> str:
        """Return the address for `count` requests that only the leader can execute: that of the leader, or else `server`.

        If a new lookup is due, also start it in the background, by asking `server` for its leader.
        """
        now = runtime.monotonic()
        if now >= self._count_until:
            self._count = 0
            self._count_until = now + REFRESH_SECONDS
        self._count += count
        if self._count >= BUSY_REQUESTS:
            self._busy_until = now + VALID_SECONDS
        elif count < LARGE_GROUP and now >= self._busy_until:
            return server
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
                self._address = leader
                self._valid_until = runtime.monotonic() + VALID_SECONDS
        except (RpcError, NoReply) as error:
            log.debug("failed to reach the leader, requests pass through another server", extra=fields(error=error))

    async def _ask(self, address: str) -> str:
        return await self._pool.call(address, STATUS_LEADER, self._request, REFRESH_SECONDS)


class ServerList:
    """Addresses of the known servers. Requests go to the first one.

    Each server gets a random *rank* when it is added, and the list returns to the order of the ranks after a failure. So a new or
    restarted server gets its share of the agents, and no agent moves otherwise. Each move costs the servers a TLS handshake, new
    subscriptions, and for minutes a second heartbeat.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._addresses: list[str] = []
        self._ranks: dict[str, float] = {}
        self._is_in_use = False

    def __len__(self) -> int:
        return len(self._addresses)

    def __contains__(self, address: object) -> bool:
        return address in self._addresses

    def update(self, addresses: Sequence[str]) -> list[str]:
        """Replace the list of servers, and return the removed addresses.

        Once requests have used the first server, it stays first unless it is removed. Before that, a new server may take the
        first place. Otherwise all agents that join through the same member would choose the same server, because they learn of
        the servers in the same order.
        """
        known = set(addresses)
        removed = [address for address in self._addresses if address not in known]
        updated = [address for address in self._addresses if address in known]
        ranks = self._ranks = {address: self._ranks[address] for address in updated}
        for address in sorted(known - set(updated)):
            ranks[address] = self._rng.random()
            updated.insert(max(self._is_in_use, sum(ranks[other] < ranks[address] for other in updated)), address)
        self._addresses = updated
        return removed

    def in_order(self) -> list[str]:
        return list(self._addresses)

    def first(self) -> str | None:
        self._is_in_use = bool(self._addresses)
        return self._addresses[0] if self._addresses else None

    def demote(self, address: str) -> None:
        """Move a failed server to the end, if it is the first one."""
        if self._addresses and self._addresses[0] == address:
            self._addresses.append(self._addresses.pop(0))

    def prefer(self, address: str) -> None:
        """Move a server to the front."""
        self._addresses.sort(key=lambda other: other != address)

    def rebalance(self) -> None:
        """Return to the order of the ranks. Call it periodically, so that servers that have restarted get clients again."""
        self._addresses.sort(key=self._ranks.__getitem__)


def watch_silent_servers(pool: RpcPool, servers: ServerList, datacenter: str, on_given_up: Callable[[str], None]) -> None:
    """Make `pool` fail the writes that wait for a server that has stopped responding and is not the leader.

    To find the leader, the other `servers` are asked. See `silent_servers` for the full rule.
    """
    request = DCSpecificRequest(datacenter=datacenter, allow_stale=True)
    failures = 0

    async def find_leader(silent: str) -> str:
        nonlocal failures
        leader = ""
        # Only one server is asked at a time, because each agent of the datacenter may do so, and needs a connection for it.
        if others := [each for each in servers.in_order() if each != silent]:
            with suppress(RpcError, NoReply):
                timeout = REFRESH_SECONDS + 2 * pool.connect_seconds
                leader = await pool.call(others[failures % len(others)], STATUS_LEADER, request, timeout)
        failures += not leader
        return leader

    pool.on_write = SilentServers(pool, find_leader, on_given_up).watch
