"""Responses about another datacenter, with the WAN addresses of its nodes and services (`translate_wan_addrs`)."""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from discovery.model.records import CheckServiceNode, Node, NodeService, ServiceNode
from discovery.model.rpc.requests import NodeInfo, NodeServiceList, NodeServices
from discovery.model.selection import wan_addresses
from discovery.tasks import Pauses

_TRANSLATORS: Final[dict[type, Callable[[Any], Any]]] = {
    Node: wan_addresses.translate_node,
    NodeService: wan_addresses.translate_service,
    CheckServiceNode: wan_addresses.translate_instance,
    ServiceNode: wan_addresses.translate_service_node,
}


async def translate_addresses(value: Any, pauses: Pauses) -> Any:
    """Return `value` with WAN addresses. Records, lists and maps are copied, because caches and other requests share them."""
    await pauses.pause_if_due()
    if translate := _TRANSLATORS.get(type(value)):
        return translate(value)
    if isinstance(value, list):
        return [await translate_addresses(item, pauses) for item in value]
    if isinstance(value, dict):
        return {key: await translate_addresses(item, pauses) for key, item in value.items()}
    if isinstance(value, NodeServices | NodeServiceList):
        services = await translate_addresses(value.services, pauses)
        return replace(value, node=await translate_addresses(value.node, pauses), services=services)
    if isinstance(value, NodeInfo):
        address = wan_addresses.find_wan_address(value.address, value.tagged_addresses)
        return replace(value, address=address, services=await translate_addresses(value.services, pauses))
    return value
