"""Errors instead of empty health results while the servers are a new cluster (`dns/cluster_tracker.py`).

A service is *lost* if the previous cluster has returned instances of it and the new cluster has not. After an error, `?cached`
and most applications keep their last instances. All other services get their usual results, including empty ones.
"""

from contextlib import suppress
from typing import Final

from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.dns.cluster_tracker import ClusterTracker, UnknownToNewCluster
from discovery.model.rpc.requests import IndexedCheckServiceNodes, ServiceSpecificRequest

_MAX_LOOKUPS: Final = 4096


class LostServices:
    def __init__(self, cluster: ClusterTracker, datacenter: str) -> None:
        self._cluster = cluster
        self._datacenter = datacenter
        self._found_in: BoundedMap[int, str] = BoundedMap(_MAX_LOOKUPS)
        """Hash of the cluster that has returned instances, for each lookup whose last result had any."""

    async def check(self, request: ServiceSpecificRequest, reply: IndexedCheckServiceNodes) -> None:
        """Raise `DiscoveryError` if the reply is empty because the servers may have lost the service."""
        if request.datacenter not in ("", self._datacenter) or (reply.nodes and not reply.is_confirmed):
            return
        # Without the token, the error would reveal a service's name to callers that may not read it.
        key = hash((request.token, request.service_name, request.peer_name, request.connect, *(request.service_tags or ())))
        if reply.nodes:
            with suppress(DiscoveryError):
                await self._cluster.check()
            self._found_in.put(key, self._cluster.current_hash)
        elif (source := self._found_in.get(key)) and not reply.results_filtered_by_acls:
            # A restore may happen between the reply and the check.
            was_new = self._cluster.is_new
            await self._cluster.check()
            if (was_new or self._cluster.is_new) and source != self._cluster.current_hash:
                raise UnknownToNewCluster
            self._found_in.pop(key)
