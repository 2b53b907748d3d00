"""Addresses of nodes and services as another datacenter sees them (`translate_wan_addrs`), for HTTP and DNS.

Source: Consul documentation of `tagged_addresses` and `translate_wan_addrs`; observed from Consul 1.16.4.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from discovery.model.records import CheckServiceNode, Node, NodeService, ServiceAddress, ServiceNode


def rank_addresses(plain: str, tagged: Mapping[str, str], *, use_wan: bool) -> Iterator[tuple[str, int]]:
    """Yield the addresses of a node or service, best first.

    Each comes with the IP version in its tag (4 or 6), or 0 if it has none.
    """
    wan = tagged.get("wan") if use_wan else None
    if use_wan:
        for tag, version in (("wan_ipv6", 6), ("wan_ipv4", 4)):
            # Agents copy the plain address of a service to these tags. That copy must not hide the address under `wan`.
            if (address := tagged.get(tag)) and not (wan and address == plain):
                yield address, version
    if wan:
        yield wan, 0
    for tag, version in (("lan_ipv6", 6), ("lan_ipv4", 4)):
        if address := tagged.get(tag):
            yield address, version
    if not wan:
        yield plain, 0


def find_wan_address(plain: str, tagged: Mapping[str, str] | None) -> str:
    return next(rank_addresses(plain, tagged or {}, use_wan=True))[0]


def find_wan_port(port: int, tagged: Mapping[str, ServiceAddress] | None) -> int:
    wan = tagged.get("wan") if tagged else None
    return wan.port if wan is not None and wan.port else port


def remove_ports(tagged: Mapping[str, ServiceAddress] | None) -> dict[str, str]:
    """Return the tagged addresses of a service without their ports, which is the form that a node's tagged addresses have."""
    return {tag: each.address for tag, each in (tagged or {}).items()}


def translate_node(node: Node) -> Node:
    return replace(node, address=find_wan_address(node.address, node.tagged_addresses))


def translate_service(service: NodeService) -> NodeService:
    tagged = service.tagged_addresses
    address = find_wan_address(service.address, remove_ports(tagged))
    return replace(service, address=address, port=find_wan_port(service.port, tagged))


def translate_instance(instance: CheckServiceNode) -> CheckServiceNode:
    return replace(instance, node=translate_node(instance.node), service=translate_service(instance.service))


def translate_service_node(item: ServiceNode) -> ServiceNode:
    tagged = item.service_tagged_addresses
    return replace(
        item,
        address=find_wan_address(item.address, item.tagged_addresses),
        service_address=find_wan_address(item.service_address, remove_ports(tagged)),
        service_port=find_wan_port(item.service_port, tagged),
    )
