"""Ending of the writes that wait for a server that no longer responds, such as a suspended leader.

The problem: a *silent* server keeps its connections open but sends nothing, so its callers get no error. They would wait until
gossip or the connection's keep-alive notices the failure, long after the next election. A write cannot simply be repeated at
another server like a read, because it may have been executed.

The rule: an agent closes its connection to a server if writes wait there, the server sends nothing although it was pinged, and
another server is known to be the leader. The writes on that connection fail with an unknown outcome, and the reads are repeated
as after any lost connection.

1. A follower forwards a write to the leader A, whose process is suspended.
2. No data arrives from A for half a second, so the follower pings A.
3. B is elected. A has had a second to answer the ping and has not, so the follower closes the connection.
4. The caller learns that the outcome of its write is unknown. Its next write goes to B.

It would be simpler to end the waiting writes whenever the leader changes. But after a planned transfer of leadership, the former
leader still answers these writes, or passes them to its successor. The ping tells the two cases apart.

A host that is gone does not even accept the connection. The writes that wait for it were never sent, so they are repeated at
another server.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final

from discovery.tasks import start_task
from discovery.telemetry import fields

from .client import RpcPool

log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.5
_MAX_CHECK_SECONDS: Final = 2.5
"""Longest silence before a slow server is pinged again. It is longer than the time between two heartbeats of a subscription."""
_LEADER_PING_SECONDS: Final = 1.0
"""Maximum time for a former leader to answer the ping, or for any host to accept a connection, in addition to a round trip."""
_OTHER_PING_SECONDS: Final = 5.0
"""Maximum time for a server that was never seen as the leader to answer the ping, in addition to a round trip.

It is longer than for a former leader, because the server may be a follower that is only busy.
"""


class SilentServers:
    """Monitor that closes the connection of `pool` to a silent server while writes wait for that server.

    `find_leader` gets the address of the silent server. It returns the leader's address without asking that server, or an empty
    text if the leader is unknown. `on_given_up` is called with the address of the silent server before its calls fail.
    """

    def __init__(
        self,
        pool: RpcPool,
        find_leader: Callable[[str], Awaitable[str]],
        on_given_up: Callable[[str], None] = lambda address: None,
    ) -> None:
        self._pool = pool
        self._find_leader = find_leader
        self._on_given_up = on_given_up
        self._watched: set[str] = set()

    def watch(self, address: str, *, is_leader: bool = False) -> None:
        """Monitor a server while writes wait for it. Pass `is_leader` if the server is known to be the leader."""
        if address not in self._watched:
            self._watched.add(address)
            # The task serves all writes, so it must not count as the work of the first one.
            self._pool.tasks.add(start_task(self._monitor(address, is_leader), context=Context()))

    async def _monitor(self, address: str, is_leader: bool) -> None:
        pool = self._pool
        seconds = _CHECK_SECONDS
        try:
            while pool.writes[address]:
                is_silent = self._start_listening(address)
                await asyncio.sleep(seconds)
                if not is_silent():
                    seconds = max(seconds / 2, _CHECK_SECONDS)
                    continue
                # A server that answers the ping is only slow, and all its clients are in the same situation.
                seconds = min(seconds * 2, _MAX_CHECK_SECONDS)
                if leader := await self._wait_for_successor(address, is_silent, has_led=is_leader):
                    is_connected = pool.count_received_bytes(address) >= 0
                    result = "end with an unknown outcome" if is_connected else "go to another server"
                    log.warning(
                        f"server is silent and another one leads, its writes {result}",
                        extra=fields(server=address, leader=leader),
                    )
                    self._on_given_up(address)
                    pool.disconnect(address, f"the server is silent, and {leader} leads")
        finally:
            self._watched.discard(address)

    def _start_listening(self, address: str) -> Callable[[], bool]:
        """Return a function that tells whether writes still wait, and the server has sent nothing from now on."""
        pool = self._pool
        received_bytes = max(0, pool.count_received_bytes(address))
        return lambda: pool.writes[address] > 0 and max(0, pool.count_received_bytes(address)) == received_bytes

    async def _wait_for_successor(self, address: str, is_silent: Callable[[], bool], *, has_led: bool) -> str:
        """Wait until the server has ignored a ping and another server is the leader, and return that leader's address.

        Return an empty text as soon as the server sends data, or no write waits for it.
        """
        # The clock would also count a pause of this process, during which the reply may have arrived.
        waited_seconds = 0.0
        while True:
            self._pool.ping(address)
            await asyncio.sleep(_CHECK_SECONDS)
            waited_seconds += _CHECK_SECONDS
            leader = await self._find_leader(address) if is_silent() else ""
            if not is_silent():
                return ""
            has_led = has_led or leader == address
            # The kernel accepts connections even for a server that is busy or paused.
            is_host_up = self._pool.count_received_bytes(address) >= 0 or self._pool.is_handshaking(address)
            limit = (_OTHER_PING_SECONDS if is_host_up and not has_led else _LEADER_PING_SECONDS) + self._pool.connect_seconds
            if leader not in ("", address) and waited_seconds >= limit:
                return leader
