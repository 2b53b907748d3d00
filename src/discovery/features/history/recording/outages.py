"""Server side of the question whether the cluster could accept check results while a recorder was not in contact with it.

An *outage* is a period in which the servers had no leader for longer than an election takes. The catalog cannot change then, so
a recorder misses no change. But checks fail and recover unseen, so the history must not show their last status for that period.

A recorder cannot tell an outage from its own restart or partition, after which it catches up completely. So it needs a *witness*:
a server that has known a leader all the time. Without one, it stores a gap. For example:

1. Server A is stopped from 12:00 to 12:10. Server B has known a leader since 09:00, so A stores no gap.
2. Both are stopped from 13:00 to 13:10. No server has known a leader since 13:00, so each stores a gap.

Comparing Raft terms would not work, because the term also changes in a rolling restart.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.features.history import COPY
from discovery.features.history.records import HISTORY_COPY, CopyRequest
from discovery.model.server_members import ALIVE, ServerMember
from discovery.replication.freshness import OUTAGE_SECONDS
from discovery.server.context import ServerContext
from discovery.tasks import running_time, runtime

_CALL_SECONDS: Final = 2.0


class Witnesses:
    """This server and the other servers, as witnesses of the latest outage."""

    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._paused_seconds = running_time.get_clock().measure_pauses()
        self._resumed_at = -math.inf

    async def find_outage_end(self, wanted_seconds: float) -> float:
        """Return the earliest monotonic time since which a server has known a leader.

        The other servers are called only if this one cannot account for the last `wanted_seconds`.
        """
        now = runtime.monotonic()
        # The Raft of a single server does not notice that its process was paused.
        paused_seconds = running_time.get_clock().measure_pauses()
        if paused_seconds - self._paused_seconds > OUTAGE_SECONDS:
            self._resumed_at = now
        self._paused_seconds = paused_seconds
        ends = [max(self._resumed_at, now - self._server.replica.freshness.measure_led_seconds())]

        async def ask(other: ServerMember) -> None:
            # A server that does not respond is no witness.
            with suppress(DiscoveryError, TimeoutError):
                async with asyncio.timeout(_CALL_SECONDS):
                    page = await self._server.leader_link.call(other.rpc_address, HISTORY_COPY, CopyRequest(is_witness_call=True))
                    ends.append(runtime.monotonic() - page.led_seconds)

        if ends[0] > now - wanted_seconds:
            await asyncio.gather(*map(ask, list_other_servers(self._server)))
        return min(ends)


def list_other_servers(server: ServerContext) -> list[ServerMember]:
    """Return the other live servers that have `History.Copy`."""
    return [
        each
        for each in server.members.list_servers()
        if each.status == ALIVE and each.id != server.options.node_id and COPY.name in each.capabilities
    ]
