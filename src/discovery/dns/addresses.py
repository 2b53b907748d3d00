"""Selection of the address that a DNS response contains for a node or a service.

Nodes and services have a plain address, which may be a host name, and tagged addresses for each address family, for use inside
and outside their datacenter. Source: Consul documentation of `tagged_addresses` and `translate_wan_addrs`; observed from Consul
1.8.7.
"""

import socket
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.model.selection.wan_addresses import find_wan_port, rank_addresses, remove_ports

from .wire import AAAA, ANY, A

_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"

Families = tuple[int, ...]
"""Address families, each given by the size of its addresses in bytes. An `enum.Flag` would be several times slower."""
_V4: Final = 4
_V6: Final = 16
BOTH: Final = (_V4, _V6)


def selectable_families(query_type: int) -> Families:
    """Return the address families (IPv4, IPv6) among which a node's or service's address is chosen for this query type."""
    if query_type == A:
        return (_V4,)
    return (_V6,) if query_type == AAAA else BOTH


def returned_families(query_type: int) -> Families:
    """Return the address families (IPv4, IPv6) that may appear as answers to a query of this type."""
    return selectable_families(query_type) if query_type in (A, AAAA, ANY) else ()


def pack_address(text: str) -> bytes:
    """Return an IP address as 4 or 16 bytes, or empty bytes if `text` is not an IP address."""
    try:
        if ":" not in text:
            return socket.inet_pton(socket.AF_INET, text)
        address = socket.inet_pton(socket.AF_INET6, text)
    except OSError, ValueError:
        return b""
    return address[12:] if address.startswith(_IPV4_MAPPED_PREFIX) else address


def format_address(address: bytes) -> str:
    """Return the text form of an address of 4 or 16 bytes."""
    return socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)


def select_node_address(node: Node, families: Families, *, use_wan: bool) -> tuple[str, bytes]:
    """Return the node's address in one of `families`, as text and as bytes. Prefer its WAN address if `use_wan` is set.

    If the address is a host name, the bytes are empty. If the node has no suitable address, both values are empty.
    """
    return _select_address(node.address, node.tagged_addresses, families, use_wan=use_wan)


def select_service_address(service: NodeService, families: Families, *, use_wan: bool) -> tuple[str, bytes]:
    """Return the service's own address in one of `families`, as text and as bytes. Both are empty if it has none."""
    if not service.address and not service.tagged_addresses:
        return "", b""
    return _select_address(service.address, remove_ports(service.tagged_addresses), families, use_wan=use_wan)


def service_port(service: NodeService, *, use_wan: bool) -> int:
    return find_wan_port(service.port, service.tagged_addresses) if use_wan else service.port


def select_named_port(instances: Iterable[CheckServiceNode], name: str) -> Iterator[CheckServiceNode]:
    """Yield the instances that have a port with the lowercase `name`, with that port as their `port`.

    Before Consul 1.22 the same DNS name meant the tag `<name>.port`, so instances with that tag match too.
    """
    for instance in instances:
        service = instance.service
        port = next((port for port in service.ports or () if port.name.lower() == name), None)
        if port is not None and not port.default:
            # The ports of tagged addresses are translations of the default port only.
            tagged = {tag: replace(address, port=port.port) for tag, address in (service.tagged_addresses or {}).items()}
            yield replace(instance, service=replace(service, port=port.port, tagged_addresses=tagged))
        elif port is not None or f"{name}.port" in map(str.lower, service.tags):
            yield instance


def _select_address(plain: str, tagged: Mapping[str, str] | None, families: Families, *, use_wan: bool) -> tuple[str, bytes]:
    for text, version in rank_addresses(plain, tagged, use_wan=use_wan) if tagged else ((plain, 0),):
        if not version or (_V4 if version == 4 else _V6) in families:
            address = pack_address(text)
            # The catalog accepts any text under a tag, including an address of the other family.
            if not address or len(address) in families:
                return text, address
    return "", b""
