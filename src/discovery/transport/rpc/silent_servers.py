"""End of the writes that wait for a silent server, such as a suspended leader.

A silent server returns no error. Without this module, its callers would wait until gossip or the keep-alive notices the failure,
long after the next election. A write cannot move to another server as a read does, because it may have been executed.

The rule: if a server sends nothing although it was pinged, and another server is known to lead, the caller closes the connection.
The writes on it end with an unknown outcome, and the reads are repeated as after any lost connection.

1. A follower forwards a write to the leader A, whose process is suspended.
2. No data arrives, so the follower pings A.
3. B is elected. A has not answered the ping, so the follower closes the connection.

It would be simpler to end the writes at each change of the leader. But after a planned transfer, the former leader still answers
them, or passes them to its successor. The ping tells the two cases apart.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Final

from discovery.model.methods import STATUS_PING
from discovery.model.requests import Empty
from discovery.tasks import cancel_task, start_task
from discovery.telemetry import fields

from .client import NoReply, RpcError, RpcPool

log = logging.getLogger(__name__)

_CHECK_SECONDS: Final = 0.5
_LEADER_PING_SECONDS: Final = 1.0
"""Time in which a replaced leader must answer the ping, in addition to a round trip."""
_OTHER_PING_SECONDS: Final = 5.0
"""The same for a server that was not seen to lead. It may be a follower that is only busy."""


class SilentServers:
    """Monitor of the servers at which writes of `pool` wait.

    `find_leader` returns the address of the leader without asking the given server, or an empty one. `on_given_up` is called
    with the address of a silent server before its calls fail.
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
        """Monitor a server while writes wait for it. `is_leader`: the caller knows that it leads."""
        if address not in self._watched:
            self._watched.add(address)
            # The task serves all writes, so it must not count as the work of the first one.
            self._pool.tasks.add(start_task(self._monitor(address, is_leader), context=Context()))

    async def _monitor(self, address: str, is_leader: bool) -> None:
        try:
            while self._pool.writes[address]:
                if leader := await self._wait_for_successor(address, has_led=is_leader):
                    log.warning(
                        "server is silent and another one leads, its writes end with an unknown outcome",
                        extra=fields(server=address, leader=leader),
                    )
                    self._on_given_up(address)
                    self._pool.disconnect(address, f"the server is silent, and {leader} leads")
        finally:
            self._watched.discard(address)

    async def _wait_for_successor(self, address: str, *, has_led: bool) -> str:
        """Return the leader if the rule applies to a server. Return an empty address when it sends data, or no write waits."""
        pool = self._pool
        received_bytes = max(0, pool.count_received_bytes(address))

        def is_silent() -> bool:
            return pool.writes[address] > 0 and max(0, pool.count_received_bytes(address)) == received_bytes

        await asyncio.sleep(_CHECK_SECONDS)
        if not is_silent():
            return ""
        ping = start_task(pool.call(address, STATUS_PING, Empty()), expected=(RpcError, NoReply))
        # The clock would also count a pause of this process, during which the reply may have arrived.
        waited_seconds = 0.0
        try:
            while True:
                await asyncio.sleep(_CHECK_SECONDS)
                waited_seconds += _CHECK_SECONDS
                leader = await self._find_leader(address) if is_silent() else ""
                if not is_silent():
                    return ""
                has_led = has_led or leader == address
                limit = (_LEADER_PING_SECONDS if has_led else _OTHER_PING_SECONDS) + pool.connect_seconds
                if leader not in ("", address) and waited_seconds >= limit:
                    return leader
        finally:
            cancel_task(ping)
            # The traceback of its exception may refer to this frame.
            del ping
