"""Protection against incomplete answers right after a client agent has regained its servers.

Servers that were cut off from the clients have marked them as failed, and each node stays so until its agent has synced. For a
short time, a lookup therefore fails if its service has an instance on a node that was marked as failed during the cut. DNS and
`?cached` then keep their last answers, as they did during the cut. All other lookups succeed at once.

An agent that restarts during a cut continues with the index that it has saved. Any other agent that finds its servers late has no
such index. It waits for the failed nodes that its own gossip lists as alive, now or at the end of its previous run.
"""

import math
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.model.records import CRITICAL, SERF_CHECK_ID, CheckServiceNode
from discovery.model.rpc.requests import (
    IndexedCheckServiceNodes,
    PreparedQueryExecuteRequest,
    PreparedQueryExecuteResponse,
    ServiceSpecificRequest,
)
from discovery.tasks import runtime
from discovery.transport.rpc.subscriptions import SILENCE_SECONDS

from .cluster_tracker import ClusterTracker

RECOVERY_SECONDS: Final = 15.0
"""Time for the other clients to reconnect and sync. It covers the timeout of a connection attempt from before the repair."""

_Lookup = ServiceSpecificRequest | PreparedQueryExecuteRequest
_Reply = IndexedCheckServiceNodes | PreparedQueryExecuteResponse


class Recovery:
    """Check of the replies to service lookups and prepared queries. `read` executes `Health.ServiceNodes` at a server."""

    def __init__(
        self,
        datacenter: str,
        read: Callable[[ServiceSpecificRequest], Awaitable[IndexedCheckServiceNodes]],
        cluster: ClusterTracker,
        may_be_alive: Callable[[str], bool],
    ) -> None:
        self._datacenter = datacenter
        self._read = read
        self._cluster = cluster
        self._may_be_alive = may_be_alive
        self._is_cut_off = False
        self._changed_at = -math.inf
        self._until = -math.inf
        self._trusted_index: int | None = None
        """Highest index in a reply from before the cut. Failures up to this index have another cause. None after a start."""

    def set_cut_off(self, is_cut_off: bool) -> None:
        """Record whether the agent is cut off. Call this regularly."""
        now = runtime.monotonic()
        if is_cut_off != self._is_cut_off:
            self._is_cut_off = is_cut_off
            self._changed_at = now
            self._until = math.inf if is_cut_off else now + RECOVERY_SECONDS
        known = self._cluster.known
        if self._trusted_index is None:
            self._trusted_index = known.index_before_cut if now < self._until else 0
        if (index := self._trusted_index if now < self._until else None) != known.index_before_cut:
            self._cluster.update(replace(known, index_before_cut=index))

    async def check(self, request: _Lookup, reply: _Reply) -> None:
        """Raise `RequestFailed` if the reply `is_incomplete`."""
        if await self.is_incomplete(request, reply):
            raise RequestFailed(
                "this agent was cut off from the servers, and nodes of this service have not synced yet; retry in a few seconds"
            )

    async def is_incomplete(self, request: _Lookup, reply: _Reply) -> bool:
        """Return whether the reply may omit live instances, or list them as failed."""
        if request.datacenter not in ("", self._datacenter) or getattr(request, "peer_name", None):
            return False
        now = runtime.monotonic()
        if now >= self._until:
            self._trusted_index = max(self._trusted_index or 0, reply.index)
            return False
        if not reply.known_leader:
            # No node can return without a leader, and stale reads must keep working.
            return False
        # A reply can be the first sign of the repair, unless it is from a view that has not noticed the cut yet.
        if now > self._changed_at + SILENCE_SECONDS:
            self._until = min(self._until, now + RECOVERY_SECONDS)
        if isinstance(reply, PreparedQueryExecuteResponse) or request.filter:
            # The server has already removed the failed instances from this reply.
            name = getattr(reply, "service", None) or getattr(request, "service_name", "")
            local = await self._read(ServiceSpecificRequest(service_name=name, token=request.token, connect=request.connect))
            if not local.nodes:
                # A prepared query may have its own token, which sees more. So trust only instances from another cluster.
                is_remote = isinstance(reply, PreparedQueryExecuteResponse) and reply.datacenter != self._datacenter
                return not (is_remote and reply.nodes)
            # Passing checks count too, because a node may have returned between the two reads.
            return any(self._has_failed_in_cut(instance, or_returned=True) for instance in local.nodes)
        return any(self._has_failed_in_cut(instance, or_returned=False) for instance in reply.nodes or ())

    def _has_failed_in_cut(self, instance: CheckServiceNode, *, or_returned: bool) -> bool:
        check = next((each for each in instance.checks or () if each.check_id == SERF_CHECK_ID), None)
        if check is None:
            return False
        if self._trusted_index is None:
            return check.status == CRITICAL and self._may_be_alive(instance.node.node)
        has_failed = check.status == CRITICAL or (or_returned and check.modify_index > check.create_index)
        return has_failed and check.modify_index > self._trusted_index
