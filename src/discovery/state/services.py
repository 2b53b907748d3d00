"""Validation of services before they enter the catalog, with Consul's errors."""

from collections.abc import Mapping

from msgspec.structs import replace

from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.records import NodeService
from discovery.model.service_rules import (
    API_GATEWAY,
    CONNECT_PROXY,
    find_default_port,
    format_errors,
    validate_mesh_service,
    validate_metadata,
    validate_ports,
)


def connect_name(service: NodeService) -> str | None:
    """Return the service name, in lower case, for which this instance accepts mesh connections.

    For a proxy this is its destination, and for a native instance its own name. Return None for all other instances.
    """
    if service.kind == CONNECT_PROXY:
        return fold(service.proxy.destination_service_name)
    return fold(service.service) if service.connect.native else None


def destination_id(service: NodeService) -> str | None:
    """Return the ID, in lower case, of the instance on the same node that a proxy serves.

    Return None if `service` is not a proxy. A proxy without `DestinationServiceID` serves the instance whose ID is the name of
    the destination service.
    """
    if service.kind != CONNECT_PROXY:
        return None
    return fold(service.proxy.destination_service_id or service.proxy.destination_service_name)


def validate_service(service: NodeService) -> NodeService:
    """Validate a service, and return it with its defaults: a missing id becomes the service's name. Raises `InvalidRequest`."""
    service = fill_default_port(service)
    problems = list(validate_mesh_service(service.kind, service.port, service.proxy, service.connect, service.socket_path))
    if problems:
        raise InvalidRequest(format_errors(problems))
    require_name(service)
    require_address(service)
    return service if service.id else replace(service, id=service.service)


def needs_transaction(service: NodeService | None) -> bool:
    """Return whether a service must be registered by a `Txn` command instead of a `Register` command.

    This is true for an API gateway without a port, which release 0.3.0 accepts only in a transaction.
    """
    return service is not None and service.kind == API_GATEWAY and not service.port


def fill_default_port(service: NodeService) -> NodeService:
    """Validate the named `ports` of a service, and return the service with `port` set to the default port among them.

    Older clients read only `port`. Raises `InvalidRequest`.
    """
    if not service.ports:
        return service
    if problems := list(validate_ports(service.ports)):
        raise InvalidRequest(format_errors(problems))
    port = find_default_port(service.ports)
    if service.port not in (0, port):
        raise InvalidRequest(
            f"Port {service.port} differs from the default port {port} in Ports. Set only one of the two fields."
        )
    return replace(service, port=port)


def require_name(service: NodeService) -> None:
    """Refuse a service without a name. Raises `InvalidRequest`."""
    if service.id and not service.service:
        raise InvalidRequest("Must provide service name (Service.Service) when service ID is provided")


def require_address(service: NodeService) -> None:
    """Refuse a wildcard address: a service can listen on it, but clients cannot connect to it. Raises `InvalidRequest`."""
    if service.address in ("0.0.0.0", "::", "[::]"):
        raise InvalidRequest("Invalid service address")


def validate_meta(meta: Mapping[str, str] | None) -> None:
    """Refuse invalid metadata. Raises `InvalidRequest` with the text about the first invalid pair."""
    for problem in validate_metadata(meta):
        raise InvalidRequest(problem)
