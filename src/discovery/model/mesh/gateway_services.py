"""Services that a gateway exposes, from the gateway's config entry."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from discovery.base.identifiers import fold
from discovery.model.records import CheckServiceNode, NodeService, Record
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import QueryMeta, ServiceSpecificRequest
from discovery.syntax.field_names import always, new_list

from .service_kinds import CONNECT_PROXY

INGRESS: Final = "ingress-gateway"
TERMINATING: Final = "terminating-gateway"
SERVICE_KIND: Final = "service"
DESTINATION_KIND: Final = "destination"
"""Kind of a target outside the catalog, which a `service-defaults` entry with `Destination` describes."""
_WILDCARD: Final = "*"


class Named(Record, frozen=True):
    """Name of a gateway or service."""

    name: str


class GatewayService(Record, frozen=True, kw_only=True):
    """Service that a gateway exposes, with the fields in Consul's order."""

    gateway: Named
    service: Named
    gateway_kind: str
    port: int = 0
    protocol: str = ""
    hosts: list[str] | None = None
    ca_file: str = msgspec.field(name="CAFile", default="")
    cert_file: str = ""
    key_file: str = ""
    sni: str = msgspec.field(name="SNI", default="")
    from_wildcard: bool = False
    service_kind: str = ""
    create_index: int = always(int)
    modify_index: int = always(int)


class IndexedGatewayServices(QueryMeta, frozen=True, kw_only=True):
    services: list[GatewayService] = always(new_list)


CATALOG_GATEWAY_SERVICES: Final = Method("Catalog.GatewayServices", ServiceSpecificRequest, IndexedGatewayServices)
"""The mesh declares and serves this method. It is defined here because endpoints of the catalog call it."""


def select_without_sidecar(instances: Sequence[CheckServiceNode], proxies: Sequence[CheckServiceNode]) -> list[CheckServiceNode]:
    """Return the instances that are outside the mesh, which are those that a terminating gateway connects to.

    `instances` is the result of `health/service`, and `proxies` is the result of `health/connect` for the same service.
    """
    sidecars = index_sidecars((proxy.node.node, proxy.service) for proxy in proxies)
    return [each for each in instances if is_outside_mesh(each.node.node, each.service, sidecars)]


def index_sidecars(services: Iterable[tuple[str, NodeService]]) -> set[tuple[str, str]]:
    """Return the node name and `DestinationServiceID` of each proxy in `services`, in lower case.

    `services` has pairs of node name and instance, all for the same destination service.
    """
    return {(fold(node), fold(each.proxy.destination_service_id)) for node, each in services if each.kind == CONNECT_PROXY}


def is_outside_mesh(node: str, instance: NodeService, sidecars: set[tuple[str, str]]) -> bool:
    """Return whether an instance is outside the mesh: it is not a proxy or gateway, is not native, and has no sidecar.

    `sidecars` comes from `index_sidecars`. A proxy without a destination ID counts as the sidecar of all instances on its node.
    """
    node = fold(node)
    return not (instance.kind or instance.connect.native or (node, "") in sidecars or (node, fold(instance.id)) in sidecars)


def has_wildcard(entry: dict[str, Any]) -> bool:
    return any(service.service.name == _WILDCARD for service in _parse_services(entry))


def list_gateway_services(entry: dict[str, Any], names: Iterable[str]) -> list[GatewayService]:
    """Return the services of a gateway's config entry, sorted by name and port.

    A wildcard is replaced by the services in `names`.
    """
    services = _expand_wildcards(list(_parse_services(entry)), set(names))
    return sorted(services, key=lambda service: (service.service.name, service.port))


def _parse_services(entry: dict[str, Any]) -> Iterator[GatewayService]:
    indexes = {"create_index": entry["CreateIndex"], "modify_index": entry["ModifyIndex"]}
    gateway = Named(entry["Name"])
    if entry["Kind"] == TERMINATING:
        for linked in entry.get("Services") or ():
            yield GatewayService(
                gateway=gateway,
                service=Named(linked["Name"]),
                gateway_kind=TERMINATING,
                ca_file=linked.get("CAFile", ""),
                cert_file=linked.get("CertFile", ""),
                key_file=linked.get("KeyFile", ""),
                sni=linked.get("SNI", ""),
                **indexes,
            )
        return
    for listener in entry.get("Listeners") or ():
        for service in listener.get("Services") or ():
            yield GatewayService(
                gateway=gateway,
                service=Named(service["Name"]),
                gateway_kind=INGRESS,
                port=listener["Port"],
                protocol=listener["Protocol"],
                hosts=service.get("Hosts") or None,
                **indexes,
            )


def _expand_wildcards(services: Sequence[GatewayService], names: Iterable[str]) -> Iterator[GatewayService]:
    """Replace each wildcard by the services in `names` that its listener or terminating gateway does not list explicitly."""
    explicit = {(service.port, fold(service.service.name)) for service in services}
    for service in services:
        if service.service.name != _WILDCARD:
            yield service
            continue
        for name in names:
            if (service.port, fold(name)) not in explicit:
                yield msgspec.structs.replace(service, service=Named(name), from_wildcard=True)
