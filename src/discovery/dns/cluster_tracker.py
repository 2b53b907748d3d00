"""Detection of a *new cluster*: servers that have lost their data, and have not been restored from a backup yet.

Such servers have another cluster ID. The ID is a secret and gossip can be forged, so the agent asks a server for the ID's hash.
Other servers can only reply on another connection. So the agent needs no heartbeat, and asks only at the first lookup after it
has opened a connection. A restore keeps the connections open, so lookups repeat the question while the cluster is new.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from discovery.acl.identity import is_lasting_refusal
from discovery.base.errors import DiscoveryError, is_unknown_method
from discovery.model.rpc.requests import RaftStatsReply
from discovery.tasks import runtime, start_task

_log = logging.getLogger(__name__)

_RECHECK_SECONDS: Final = 1.0
DEFAULT_DISTRUST_SECONDS: Final = 600.0
"""Time for which a cluster counts as new if `serve_stale_for` is not set."""


class UnknownToNewCluster(DiscoveryError):
    def __init__(self) -> None:
        super().__init__('the servers are a new cluster that does not know this name; run "discovery doctor"')


class KnownCluster(msgspec.Struct, frozen=True):
    """Hashes of the trusted cluster (see `RaftStatsReply`), and of the new cluster that replaced it at a Unix time, if any."""

    cluster_hash: str = ""
    acl_hash: str = ""
    new_hash: str | None = None
    replaced_at: float = 0.0


class ClusterTracker:
    """Tracker of the servers' identity. `count_connections` returns how many connections the agent has opened to servers."""

    def __init__(self, fetch: Callable[[], Awaitable[RaftStatsReply]] | None, count_connections: Callable[[], int]) -> None:
        self._fetch = fetch
        self._count_connections = count_connections
        self._question: asyncio.Task[DiscoveryError | None] | None = None
        self._checked_connections = -1
        self._recheck_at = 0.0
        self.known = KnownCluster()
        self.distrust_seconds = DEFAULT_DISTRUST_SECONDS

    @property
    def is_new(self) -> bool:
        return self.known.new_hash is not None and runtime.time() - self.known.replaced_at < self.distrust_seconds

    @property
    def current_hash(self) -> str:
        return self.known.cluster_hash if self.known.new_hash is None else self.known.new_hash

    async def check(self) -> None:
        """Ask a server for its cluster if that may have changed. Raise `DiscoveryError`."""
        if self._fetch is None or not self._is_due():
            return
        if self._question is None or self._question.done():
            self._question = start_task(self._ask(self._fetch))
        if error := await asyncio.shield(self._question):
            raise DiscoveryError(f"cannot identify the servers' cluster: {error.text}")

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
        self._recheck_at = math.inf if is_settled else runtime.monotonic() + _RECHECK_SECONDS
        return None

    def _is_due(self) -> bool:
        return self._checked_connections != self._count_connections() or runtime.monotonic() >= self._recheck_at

    def _record(self, reply: RaftStatsReply) -> None:
        if reply.cluster_hash is None:
            return
        known = self.known
        is_restored = reply.is_restored or (reply.acl_hash != "" and reply.acl_hash == known.acl_hash)
        has_expired = reply.cluster_hash == known.new_hash and not self.is_new
        if known.cluster_hash in ("", reply.cluster_hash) or is_restored or has_expired:
            if known.new_hash:
                _log.info("servers no longer count as a new cluster, DNS accepts their empty replies again")
            self.known = KnownCluster(reply.cluster_hash, reply.acl_hash)
        elif reply.cluster_hash != known.new_hash:
            self.known = msgspec.structs.replace(known, new_hash=reply.cluster_hash, replaced_at=runtime.time())
            if reply.cluster_hash:
                _log.warning(
                    "servers are a new cluster without the previous data, so DNS does not trust their empty replies; "
                    'restore a backup with "discovery snapshot restore", which loses all writes since the backup, '
                    'or run "discovery doctor" if you rebuilt them on purpose'
                )
