"""Detection of a *new cluster*: servers that have lost their data, and have not been restored from a backup yet.

Such servers have another cluster ID. The ID is a secret and gossip can be forged, so the agent asks a server for the ID's hash.
Other servers can only reply on another connection. So the agent needs no heartbeat, and asks only at the first lookup after it
has opened a connection. A restore keeps the connections open, so lookups repeat the question while the cluster is new.

A cluster that was rebuilt on purpose is no longer new `SETTLE_SECONDS` after it came into use, when all agents have registered
again. With ACLs, that is an operator's first change to them. An accepted sync would prove nothing, because servers that are empty
by accident create the shared tokens of their configuration, but not those of the services. Without ACLs, it is this agent's sync.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError, is_unknown_method
from discovery.model.rpc.requests import RaftStatsReply
from discovery.tasks import runtime, start_task

_log = logging.getLogger(__name__)

_RECHECK_SECONDS: Final = 1.0
_MAX_RECHECK_SECONDS: Final = 30.0
_MEMBERS_PER_SECOND: Final = 32
"""Pool size above which the agents ask a new cluster less often, so that it gets about the same load from any fleet."""
SETTLE_SECONDS: Final = 600.0
"""Also the longest time for which a cluster counts as new if `serve_stale_for` is not set."""


class KnownCluster(msgspec.Struct, frozen=True):
    """Hashes of the trusted cluster (see `RaftStatsReply`), and of the new cluster that replaced it at a Unix time, if any."""

    cluster_hash: str = ""
    acl_hash: str = ""
    new_hash: str | None = None
    replaced_at: float = 0.0
    in_use_since: float = math.inf
    """Unix time at which the new cluster came into use."""
    index_before_cut: int | None = None
    """Set while the agent is cut off from the servers, or has just regained them. See `reconnection.py`."""


class ClusterTracker:
    """Tracker of the servers' identity.

    `count_connections` returns how many connections the agent has opened to servers, and `count_members` the size of its pool.
    `find_timeout` returns the seconds for which a lookup may wait for a server.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[RaftStatsReply]] | None,
        count_connections: Callable[[], int],
        count_members: Callable[[], int] = int,
        find_timeout: Callable[[], float] = float,
    ) -> None:
        self._fetch = fetch
        self._count_connections = count_connections
        self._count_members = count_members
        self._find_timeout = find_timeout
        self._wait_until = 0.0
        self._question: asyncio.Task[DiscoveryError | None] | None = None
        self._checked_connections = -1
        self._recheck_at = 0.0
        self._has_own_tokens = True
        self.known = KnownCluster()
        self.on_changed: Callable[[], None] = lambda: None
        self.distrust_seconds = SETTLE_SECONDS

    @property
    def is_new(self) -> bool:
        return self.known.new_hash is not None and self._is_distrusted(self.known)

    def _is_distrusted(self, known: KnownCluster) -> bool:
        return runtime.time() < min(known.replaced_at + self.distrust_seconds, known.in_use_since + SETTLE_SECONDS)

    @property
    def current_hash(self) -> str:
        return self.known.cluster_hash if self.known.new_hash is None else self.known.new_hash

    async def check(self) -> None:
        """Ask a server for its cluster if that may have changed. Raise `DiscoveryError`."""
        if self._fetch is None or not self._is_due():
            return
        if self._question is None or self._question.done():
            self._question = start_task(self._ask(self._fetch))
            self._wait_until = runtime.monotonic() + self._find_timeout()
        # The question outlives its callers, because they would otherwise repeat it as long as the server is slow.
        question = self._question
        await asyncio.wait([question], timeout=max(0.0, self._wait_until - runtime.monotonic()))
        error = question.result() if question.done() else DiscoveryError("no server has replied yet")
        if error:
            raise DiscoveryError(f"cannot identify the servers' cluster: {error.text}", kind=error.kind)

    def scale(self, seconds: float) -> float:
        """Return the interval of a question to a new cluster, given the interval for a small pool."""
        return seconds * max(1, self._count_members() / _MEMBERS_PER_SECOND)

    async def refresh(self) -> bool:
        """Return `is_new` after a `check`. If no server replies, the last known cluster decides."""
        if self.known.cluster_hash:
            with suppress(DiscoveryError):
                await self.check()
        return self.is_new

    async def record_sync(self) -> None:
        """Record that the agent has synced its services with the servers."""
        if await self.refresh() and not self._has_own_tokens:
            self.update(replace(self.known, in_use_since=min(self.known.in_use_since, runtime.time())))

    def update(self, known: KnownCluster) -> None:
        if known != self.known:
            self.known = known
            self.on_changed()

    async def _ask(self, fetch: Callable[[], Awaitable[RaftStatsReply]]) -> DiscoveryError | None:
        connections = self._count_connections()
        try:
            reply = await fetch()
        except DiscoveryError as error:
            if not (is_lasting_refusal(error) or is_unknown_method(error)):
                return error
            reply = RaftStatsReply()
        self._record(reply)
        self._checked_connections = connections
        is_settled = not self.is_new and reply.cluster_hash != ""
        self._recheck_at = (
            math.inf if is_settled else runtime.monotonic() + min(self.scale(_RECHECK_SECONDS), _MAX_RECHECK_SECONDS)
        )
        return None

    def _is_due(self) -> bool:
        return self._checked_connections != self._count_connections() or runtime.monotonic() >= self._recheck_at

    def _record(self, reply: RaftStatsReply) -> None:
        if reply.cluster_hash is None:
            return
        self._has_own_tokens = reply.has_own_tokens
        known = self.known
        if reply.cluster_hash != known.new_hash:
            known = replace(known, new_hash=reply.cluster_hash, replaced_at=runtime.time(), in_use_since=math.inf)
        if reply.seconds_in_use is not None and known.in_use_since == math.inf:
            known = replace(known, in_use_since=runtime.time() - reply.seconds_in_use)
        is_restored = reply.is_restored or (reply.acl_hash != "" and reply.acl_hash == known.acl_hash)
        if known.cluster_hash in ("", reply.cluster_hash) or is_restored or not self._is_distrusted(known):
            if self.known.new_hash:
                _log.info("servers no longer count as a new cluster, DNS accepts their empty replies again")
            known = KnownCluster(reply.cluster_hash, reply.acl_hash, index_before_cut=known.index_before_cut)
        elif reply.cluster_hash not in ("", self.known.new_hash):
            _log.warning(
                "servers are a new cluster without the previous data, so DNS does not trust their empty replies; "
                'restore a backup with "discovery snapshot restore", which loses all writes since the backup, '
                'or run "discovery doctor" if you rebuilt them on purpose'
            )
        self.update(known)
