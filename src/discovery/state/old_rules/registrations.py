"""The rules of release 0.4.0 for services in `Register`, `RegisterMany` and `Txn`. They depend only on the service."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import join_host_port
from discovery.model.records import NodeService, ServicePort, Upstream
from discovery.state.services import ServiceChecks

_GATEWAYS: Final = ("mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
_META_KEY: Final = re.compile(r"[a-zA-Z0-9_-]+")


def needs_transaction(service: NodeService | None) -> bool:
    """Return whether a service is an API gateway without a port, which 0.4.0 accepts only in a transaction."""
    return service is not None and service.kind == "api-gateway" and not service.port and not service.ports


def _check_registration(service: NodeService) -> None:
    _check_ports(service)
    if service.kind == "connect-proxy":
        _refuse(_check_proxy(service))
    elif service.kind in _GATEWAYS:
        _refuse(_check_gateway(service))
    _check_name_and_address(service)
    if needs_transaction(service):
        _refuse(["Port must be non-zero for a api-gateway"])


def _check_name_and_address(service: NodeService) -> None:
    if service.id and not service.service:
        raise InvalidRequest("Must provide service name (Service.Service) when service ID is provided")
    if service.address in ("0.0.0.0", "::", "[::]"):
        raise InvalidRequest("Invalid service address")


def _check_meta(node: str, service: NodeService) -> None:
    if service.meta and (problem := _find_meta_problem(service.meta)):
        raise InvalidRequest(f"Invalid Service Meta for node {node} and serviceID {service.id}: {problem}")


def _find_meta_problem(meta: dict[str, str]) -> str:
    if len(meta) > 64:
        return "Node metadata cannot contain more than 64 key/value pairs"
    for key, value in sorted(meta.items()):
        if not key:
            problem = "Key cannot be blank"
        elif not _META_KEY.fullmatch(key):
            problem = "Key contains invalid characters"
        elif len(key) > 128:
            problem = "Key is too long (limit: 128 characters)"
        elif key.startswith("consul-"):
            problem = "Key prefix 'consul-' is reserved for internal use"
        elif len(value) > 512:
            problem = "Value is too long (limit: 512 characters)"
        else:
            continue
        return f"Couldn't load metadata pair ('{key}', '{value}'): {problem}"
    return ""


def _check_ports(service: NodeService) -> None:
    if service.ports:
        _refuse(_check_named_ports(service.ports))
        port = next(each.port for each in service.ports if each.default)
        if service.port not in (0, port):
            raise InvalidRequest(
                f"Port {service.port} differs from the default port {port} in Ports. Set only one of the two fields."
            )


def _check_named_ports(ports: Sequence[ServicePort]) -> Iterator[str]:
    names = set()
    for port in ports:
        if not port.name.strip():
            yield "Ports.Name cannot be empty"
        elif port.name.lower() in names:
            yield f'Ports.Name "{port.name}" has to be unique'
        if not 0 < port.port <= 65535:
            yield f"Ports.Port must be non-zero, from 1 to 65535, but is {port.port}"
        names.add(port.name.lower())
    if (defaults := sum(port.default for port in ports)) != 1:
        yield "only one port can be marked as default" if defaults else "one of the Ports must be marked as Default"


def _check_proxy(service: NodeService) -> Iterator[str]:
    proxy = service.proxy
    if not proxy.destination_service_name.strip():
        yield "Proxy.DestinationServiceName must be non-empty for Connect proxy services"
    if not (service.port or service.ports or service.socket_path):
        yield "Port must be set for a Connect proxy"
    if service.connect.native:
        yield "A Proxy cannot also be Connect Native, only typical services"
    if proxy.mode not in ("", "direct", "transparent"):
        yield f'Invalid Proxy Mode: "{proxy.mode}", expected "direct" or "transparent"'
    if proxy.local_service_ports:
        yield from _check_named_ports(proxy.local_service_ports)
    yield from _check_upstreams(proxy.upstreams or ())
    names, ports = set(), set()
    for path in proxy.expose.paths or ():
        if not path.path:
            yield "expose.paths: empty path exposed"
        if path.path in names:
            yield "expose.paths: duplicate paths exposed"
        if path.listener_port in ports:
            yield "expose.paths: duplicate listener ports exposed"
        names.add(path.path)
        ports.add(path.listener_port)
        if not 0 < path.listener_port <= 65535:
            yield f"expose.paths: invalid listener port: {path.listener_port}"
        if (protocol := path.protocol.lower()) not in ("", "http", "http2"):
            yield f"protocol '{protocol}' not supported for path: {path.path}, must be in: [http http2]"


def _check_upstreams(upstreams: Sequence[Upstream]) -> Iterator[str]:
    destinations, listeners = set(), set()
    for each in upstreams:
        if each.destination_type not in ("", "service", "prepared_query"):
            yield f'unknown upstream destination type: "{each.destination_type}"'
        elif not each.destination_name:
            yield "upstream destination name cannot be empty"
        elif each.local_bind_port and each.local_bind_socket_path:
            yield "only one of upstream local bind port or local socket path can be defined and nonzero"
        elif not (each.local_bind_port or each.local_bind_socket_path or each.centrally_configured):
            yield "upstream local bind port cannot be zero"
        else:
            key = (
                f'[type="{each.destination_type}", name="{each.destination_name}", '
                f'namespace="{each.destination_namespace}", datacenter="{each.datacenter}"]'
            )
            destination = (key, each.destination_partition, each.destination_peer, each.destination_port)
            listener = each.local_bind_socket_path or join_host_port(each.local_bind_address or "127.0.0.1", each.local_bind_port)
            if destination in destinations:
                yield f"upstreams cannot contain duplicates of {key}"
            elif listener in listeners and not each.centrally_configured:
                yield f'upstreams cannot contain duplicates by local bind address and port; "{listener}" is specified twice'
            destinations.add(destination)
            listeners.add(listener)


def _check_gateway(service: NodeService) -> Iterator[str]:
    kind, proxy = service.kind, service.proxy
    if not (service.port or service.ports) and kind not in ("ingress-gateway", "api-gateway"):
        yield f"Port must be non-zero for a {kind}"
    if service.connect.sidecar_service is not None:
        yield f"A {kind} cannot have a sidecar service defined"
    settings = {
        "DestinationServiceName": proxy.destination_service_name,
        "DestinationServiceID": proxy.destination_service_id,
        "LocalServiceAddress": proxy.local_service_address,
        "LocalServicePort": proxy.local_service_port,
        "LocalServiceSocketPath": proxy.local_service_socket_path,
        "Upstreams": proxy.upstreams,
    }
    yield from (f"The Proxy.{name} configuration is invalid for a {kind}" for name, value in settings.items() if value)


def _refuse(problems: Iterable[str]) -> None:
    if lines := [f"\t* {problem}\n" for problem in problems]:
        raise InvalidRequest(f"{len(lines)} error{'s' if len(lines) > 1 else ''} occurred:\n{''.join(lines)}\n")


FOR_REGISTRATIONS: Final = ServiceChecks(_check_registration, _check_meta, lambda _service: None)
FOR_TRANSACTIONS: Final = ServiceChecks(_check_name_and_address, _check_meta, _check_ports)
