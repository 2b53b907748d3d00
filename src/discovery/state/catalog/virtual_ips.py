"""Table of the virtual IPs. The core reads it, and only the mesh changes it.

Instances do not store their virtual IPs, because that table is disposable, and instances must be equal on all servers.
Reads add them.
"""

from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.mesh.service_kinds import TERMINATING_GATEWAY
from discovery.model.mesh.virtual_ips import VIRTUAL_TAG, VirtualIp, virtual_ip_key, without_virtual_ips
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import NodeService, ServiceAddress
from discovery.state.containers.tables import Changes, Index, Table, Topics

from .services import connect_name

VIRTUAL_IPS: Final = ("virtual-ips",)
"""Topic of the addresses of all services."""
VIRTUAL_TAGS: Final = ("virtual-tags",)
"""Topic of the virtual IPs that reads add to instances as tagged addresses. The change feed does not report their changes."""


def virtual_ip_topic(name: str) -> Topic:
    return ("virtual-ip", name)


def may_have_virtual_ips(service: NodeService) -> bool:
    return bool(service.kind) or service.connect.native


class VirtualIpTable(Table[str, VirtualIp]):
    """Table of virtual IPs. The key is that of `virtual_ip_key`."""

    def __init__(self, changes: Changes, topics: Topics) -> None:
        self.by_address: Index[str, str, VirtualIp] = Index(lambda _name, row: (row.address, *row.manual))
        self._by_gateway: Index[str, str, VirtualIp] = Index(lambda _name, row: row.gateways)
        self._topics = topics
        super().__init__(changes, self.by_address, self._by_gateway)

    def get(self, name: str, peer: str = "") -> QueryResult[VirtualIp | None]:
        key = virtual_ip_key(name, peer)
        if peer and key not in self.rows:
            return QueryResult(self._topics.latest_index(VIRTUAL_IPS), None, (virtual_ip_topic(key),))
        return self._topics.read(self.rows.get(key), virtual_ip_topic(key))

    def has_changed_tags(self, index: int) -> bool:
        """Return whether the virtual IPs that reads add to instances may have changed after the state index `index`."""
        return self._topics.indexes.get(VIRTUAL_TAGS, 0) > index

    def show(self, service: NodeService) -> NodeService:
        """Return an instance with its virtual IPs added as tagged addresses.

        An instance that was migrated from Consul may already have virtual IPs among its tagged addresses. These are replaced.
        """
        if not may_have_virtual_ips(service):
            return service
        service = without_virtual_ips(service)
        if service.kind == TERMINATING_GATEWAY:
            rows = (self.rows[name] for name in sorted(self._by_gateway[fold(service.service)]))
            added = {f"{VIRTUAL_TAG}:{row.name}": ServiceAddress(row.address, 0) for row in rows}
        else:
            row = self.rows.get(connect_name(service) or "")
            added = {} if row is None else {VIRTUAL_TAG: ServiceAddress(row.address, service.port)}
        return replace(service, tagged_addresses={**(service.tagged_addresses or {}), **added}) if added else service
