"""Names and defaults that follow from a service's fields."""

from msgspec.structs import replace

from discovery.base.identifiers import fold
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import NodeService
from discovery.validation.services import find_default_port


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


def with_defaults(service: NodeService) -> NodeService:
    """Return a service with its name as a missing id, and with the default among its `ports` as a missing `port`.

    Older clients read only `port`.
    """
    if service.id and (service.port or not service.ports):
        return service
    return replace(service, id=service.id or service.service, port=service.port or find_default_port(service.ports))
