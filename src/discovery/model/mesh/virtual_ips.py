"""Types for the virtual IPs of services, which catalog reads and DNS return. The mesh feature assigns the addresses."""

from typing import Final

import msgspec
from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.records import NodeService, Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, ServiceSpecificRequest
from discovery.syntax.field_names import always, new_list

VIRTUAL_TAG: Final = "consul-virtual"
"""Name of the tagged address that has the virtual IP of a sidecar or a native instance.

A terminating gateway has one tagged address `consul-virtual:SERVICE` for each of its services.
"""


def virtual_ip_key(name: str, peer: str = "") -> str:
    """Return the key of a service's row. That of an imported service has a capital letter, which no folded name has."""
    return f"{fold(name)}/Peer/{peer}" if peer else fold(name)


class VirtualIp(msgspec.Struct, frozen=True, omit_defaults=True):
    """Virtual IP addresses of the service `name`, which is local unless it is imported from the cluster peer `peer`.

    `gateways` has the lower-case names of the terminating gateways that expose the service.
    """

    name: str
    address: str
    manual: tuple[str, ...] = ()
    gateways: tuple[str, ...] = ()
    peer: str = ""

    @property
    def key(self) -> str:
        return virtual_ip_key(self.name, self.peer)


class ServiceVirtualIps(Record, frozen=True, kw_only=True):
    """Virtual IP of a service, and the further addresses that an operator has given it."""

    name: str = always(str)
    address: str = always(str)
    manual: list[str] = always(new_list)


class IndexedVirtualIps(QueryMeta, frozen=True, kw_only=True):
    services: list[ServiceVirtualIps] = always(new_list)


INTERNAL_VIRTUAL_IP: Final = Method("Internal.VirtualIP", ServiceSpecificRequest, IndexedVirtualIps)
"""RPC method that returns the virtual IPs of one service, for DNS. The mesh feature declares it and adds its endpoint."""


def without_virtual_ips(service: NodeService) -> NodeService:
    """Return `service` without the tagged addresses that only the servers may set."""
    tagged = service.tagged_addresses
    if not tagged or not any(tag.startswith(VIRTUAL_TAG) for tag in tagged):
        return service
    others = {tag: address for tag, address in tagged.items() if tag.partition(":")[0] != VIRTUAL_TAG}
    return replace(service, tagged_addresses=others or None)
