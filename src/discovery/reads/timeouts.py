"""Time limits that let catalog reads for DNS fail soon if no server responds.

HTTP clients prefer to wait for the end of an outage (`performance.rpc_hold_timeout`). DNS clients try another agent after
SERVFAIL, but most wait only 5 s for it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Final, Protocol

import msgspec

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import RequestFailed
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty, RaftStatsReply
from discovery.tasks import finish_by

from .cluster_tracker import ClusterTracker

TIMEOUT_SECONDS: Final = 1.2
"""Basic timeout of a read for DNS.

It allows a first TLS connection to a distant datacenter, but is shorter than any DNS client waits.
"""
_MAX_TIMEOUT_SECONDS: Final = 4.5
_CONNECTIONS_PER_LOOKUP: Final = 3
"""Factor for the part of the timeout that depends on the distance to the servers.

The timeout grows by this factor times `Servers.connect_seconds`. That covers three steps: this agent connects to a follower,
the follower connects to the leader, and the reply travels back.
"""


class Servers(Protocol):
    """The servers of the datacenter, as a lookup reaches them."""

    @property
    def connect_seconds(self) -> float:
        """Time that it takes to connect to the most distant server."""

    async def look_up[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Execute a read, but do not wait for servers that cannot be reached. Raises `DiscoveryError`."""


def _find_timeout(servers: Servers) -> float:
    return min(TIMEOUT_SECONDS + _CONNECTIONS_PER_LOOKUP * servers.connect_seconds, _MAX_TIMEOUT_SECONDS)


async def limit_wait[Reply](servers: Servers, call: Coroutine[object, None, Reply]) -> Reply:
    """Await a server call with the short timeout of lookups. Raises `RequestFailed` when it expires."""
    seconds = _find_timeout(servers)
    try:
        return await finish_by(asyncio.get_running_loop().time() + seconds, call)
    except TimeoutError:
        raise RequestFailed(f"no server responded within {seconds:.1f} s", kind=ErrorKind.SERVER_UNREACHABLE) from None


def track_cluster(
    servers: Servers, count_connections: Callable[[], int], count_members: Callable[[], int] = int
) -> ClusterTracker:
    async def fetch_stats() -> RaftStatsReply:
        return (await servers.look_up(methods.STATUS_RAFT_STATS, Empty())).reply

    return ClusterTracker(fetch_stats, count_connections, count_members, partial(_find_timeout, servers))
