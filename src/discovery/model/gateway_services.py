"""Services that a gateway exposes, from the gateway's configuration entry."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import msgspec

from .identifiers import fold
from .naming import always
from .records import CONSUL_SERVICE, CheckServiceNode, NodeService, Record
from .service_rules import CONNECT_PROXY

INGRESS: Final = "ingress-gateway"
TERMINATING: Final = "terminating-gateway"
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
    create_index: int = always(int)
    modify_index: int = always(int)


def select_without_sidecar(instances: Sequence[CheckServiceNode], proxies: Sequence[CheckServiceNode]) -> list[CheckServiceNode]:
    """Return the instances that a terminating gateway connects to, from the results of `health/service` and `health/connect`."""
    neighbors: dict[str, list[NodeService]] = {}
    for proxy in proxies:
        neighbors.setdefault(fold(proxy.node.node), []).append(proxy.service)
    return [each for each in instances if is_outside_mesh(each.service, neighbors.get(fold(each.node.node), ()))]


def is_outside_mesh(instance: NodeService, neighbors: Iterable[NodeService]) -> bool:
    """Return whether an instance is plain, is not native, and has no sidecar among `neighbors`, the services of its node."""
    return not instance.kind and not instance.connect.native and not any(_is_sidecar(each, instance) for each in neighbors)


def _is_sidecar(service: NodeService, instance: NodeService) -> bool:
    proxy = service.proxy
    return (
        service.kind == CONNECT_PROXY
        and fold(proxy.destination_service_name) == fold(instance.service)
        and fold(proxy.destination_service_id) in ("", fold(instance.id))
    )


def has_wildcard(entry: dict[str, Any]) -> bool:
    return any(service.service.name == _WILDCARD for service in _parse_services(entry))


def list_gateway_services(entry: dict[str, Any], names: Iterable[str]) -> list[GatewayService]:
    """Return the services of an entry, sorted by name and port. A wildcard matches `names`, except for the servers."""
    services = _expand_wildcards(list(_parse_services(entry)), set(names) - {CONSUL_SERVICE})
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
    """Replace each wildcard by the services in `names` that the gateway does not list explicitly."""
    explicit_names = {service.service.name for service in services}
    for service in services:
        if service.service.name != _WILDCARD:
            yield service
            continue
        for name in names:
            if name not in explicit_names:
                yield msgspec.structs.replace(service, service=Named(name), from_wildcard=True)
