"""Merging of central settings into the proxies and gateways that a catalog read returns (`?merge-central-config`).

The central settings are the config entries `proxy-defaults` and `service-defaults`. As in Consul, a token that may read an
instance also gets its central settings, and needs no permission for these entries.
"""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.model.mesh.central_merge import (
    Entry,
    EntryName,
    add_wildcard_upstream,
    list_entry_names,
    list_overrides,
    merge_defaults,
)
from discovery.model.query_results import QueryResult
from discovery.model.records import CheckServiceNode, NodeService, Proxy, ServiceNode
from discovery.model.rpc.requests import NodeServiceList
from discovery.state.config_entries import ConfigEntries
from discovery.validation.sizes import MAX_REPEATED_BYTES, measure_bytes

_INSTANCE_FIELDS: Final = {"destination_service_id": "", "local_service_address": "", "local_service_port": 0}
_FREE_BYTES: Final = 4096
"""Bytes of merged settings per instance that do not count towards `MAX_REPEATED_BYTES`.

Settings of a usual size can therefore be read for any number of instances.
"""
_OVERRIDE_BYTES: Final = 16
"""Bytes that are charged against the limit `MAX_REPEATED_BYTES` for each upstream override in service-defaults.

An override is charged even if it does not apply to the proxy, because searching through the overrides takes time.
"""


class CentralSettings:
    """Helper that merges `proxy-defaults` and `service-defaults` into the proxies and gateways that one read returns.

    The merged result gets the topics of these config entries too, and the highest of all their indexes. So a blocking query also
    returns when one of the config entries changes.
    """

    def __init__(self, entries: ConfigEntries) -> None:
        self._entries = entries
        self._reads: dict[EntryName, QueryResult[Any]] = {}
        self._merged: dict[tuple[str, str], tuple[Proxy, int]] = {}
        """Cache of merged proxy settings, each with the number of bytes that the config entries have added."""
        self._repeated_bytes = 0

    def merge_health(self, result: QueryResult[list[CheckServiceNode]]) -> QueryResult[list[CheckServiceNode]]:
        return self._convert(result, lambda rows: [replace(row, service=self.merge(row.service)) for row in rows])

    def merge_instances(self, result: QueryResult[list[ServiceNode]]) -> QueryResult[list[ServiceNode]]:
        def merge(row: ServiceNode) -> ServiceNode:
            service = NodeService(kind=row.service_kind, service=row.service_name, proxy=row.service_proxy)
            return replace(row, service_proxy=self.merge(service).proxy)

        return self._convert(result, lambda rows: list(map(merge, rows)))

    def merge_node(self, result: QueryResult[NodeServiceList]) -> QueryResult[NodeServiceList]:
        return self._convert(result, lambda node: replace(node, services=list(map(self.merge, node.services or ())) or None))

    def _convert[T](self, result: QueryResult[T], convert: Callable[[T], T]) -> QueryResult[T]:
        value = convert(result.value)
        reads = (result, *self._reads.values())
        return QueryResult(max(read.index for read in reads), value, tuple(topic for read in reads for topic in read.topics))

    def merge(self, service: NodeService) -> NodeService:
        """Return a proxy or gateway with `proxy-defaults` and `service-defaults` merged in. Return other instances unchanged.

        Raises `InvalidRequest` if the copies of these settings in the whole result exceed `MAX_REPEATED_BYTES`.
        """
        if not service.kind:
            return service
        # The merge is slow, and the thousands of sidecars of a service usually differ only in fields that it does not read.
        own = {name: getattr(service.proxy, name) for name in _INSTANCE_FIELDS}
        common = replace(service.proxy, **_INSTANCE_FIELDS)
        key = (service.service, repr(common))
        if key not in self._merged:
            entries = {name: self._read(name) for name in sorted(list_entry_names(service))}
            merged = add_wildcard_upstream(merge_defaults(replace(service, proxy=common), entries), service, entries)
            self._merged[key] = merged, _measure_proxy(merged) - measure_bytes(common)
            self._repeated_bytes += _OVERRIDE_BYTES * len(list_overrides(service, entries))
        merged, added_bytes = self._merged[key]
        self._repeated_bytes += max(0, added_bytes - _FREE_BYTES)
        if self._repeated_bytes > MAX_REPEATED_BYTES:
            raise InvalidRequest(
                f"the instances repeat more than {MAX_REPEATED_BYTES} bytes of proxy-defaults and service-defaults; "
                "shrink these entries, or read the instances without merge-central-config"
            )
        return replace(service, proxy=replace(merged, **own))

    def _read(self, name: EntryName) -> Entry:
        read = self._reads[name] = self._entries.get(*name)
        return read.value or {}


def _measure_proxy(proxy: Proxy) -> int:
    """Return the encoded size of a proxy in bytes. It encodes the upstreams one by one, which needs less memory."""
    return measure_bytes(replace(proxy, upstreams=None)) + sum(map(measure_bytes, proxy.upstreams or ()))
