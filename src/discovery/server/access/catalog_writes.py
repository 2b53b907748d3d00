"""Permissions to change nodes, services and checks.

Names of nodes and services are case-insensitive in the catalog, but a rule grants only its own spelling. Writes therefore also
need the permission for the spelling that is stored.
"""

from typing import Final

from discovery.acl.identity import PermissionDenied
from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.model import requests as r
from discovery.model.errors import InvalidRequest
from discovery.model.identifiers import fold
from discovery.model.records import HealthCheck, NodeService
from discovery.model.service_rules import CONNECT_PROXY
from discovery.state.tables import Steps
from discovery.tasks import Pauses, run_in_steps

from .call import Call

WRITE: Final = Access.WRITE

Pending = dict[tuple[str, str], str]
"""Names of the services that earlier operations of the same request register, by folded node and service id."""


def require_on_node(call: Call, resource: str, access: Access, name: str) -> None:
    """Require a permission for a node, or for the sessions on it."""
    call.require(resource, access, name)
    stored = call.store.catalog.find_node(name)
    if stored is not None and stored.node != name:
        call.require(resource, access, stored.node)


def require_service_write(call: Call, name: str) -> None:
    call.require(SERVICE, WRITE, name)
    stored = call.store.catalog.services.any_instance(fold(name))
    if stored is not None and stored.service != name:
        call.require(SERVICE, WRITE, stored.service)


# --- Registration -----------------------------------------------------------------------------------------------------


async def check_registration(call: Call) -> None:
    """Require the permissions for a registration, which may have thousands of checks."""
    await run_in_steps(require_registration(call, call.request, {}))


async def find_refused_registrations(call: Call) -> r.RegisterManyResponse | None:
    """Return an error for each registration of a bulk request that the token may not make, or None."""
    pending: Pending = {}
    errors: list[r.TxnError] = []
    pauses = Pauses()
    for number, registration in enumerate(call.request.registrations):
        try:
            for _ in require_registration(call, registration, pending):
                await pauses.pause_if_due()
        except PermissionDenied as error:
            errors.append(r.TxnError(op_index=number, what=error.text))
    return r.RegisterManyResponse(errors=errors) if errors else None


def require_registration(call: Call, request: r.RegisterRequest, pending: Pending) -> Steps[None]:
    """Require the permissions for a registration. A node that does not change needs none. Yields so that the caller can pause."""
    if call.store.catalog.changes_node(request):
        require_node_change(call, request.node, request.id)
    if request.service is not None:
        require_service_change(call, request.node, request.service, pending)
    yield
    for check in (*(request.checks or ()), *((request.check,) if request.check is not None else ())):
        require_check_change(call, request.node, check, pending)
        yield


def require_node_change(call: Call, name: str, node_id: str) -> None:
    """Require write access to a node, and to the one that has its id at present, because it would be removed."""
    require_on_node(call, NODE, WRITE, name)
    present = call.store.catalog.nodes.find_by_id(node_id) if node_id else None
    if present is not None:
        call.require(NODE, WRITE, present.node)


def require_service_change(call: Call, node: str, service: NodeService, pending: Pending) -> None:
    """Require write access to a service, to the one that has its id at present, and to the service that it is a proxy of."""
    require_service_write(call, service.service)
    if service.kind == CONNECT_PROXY:
        require_service_write(call, service.proxy.destination_service_name)
    service_id = service.id or service.service
    owner = _find_service_name(call, node, service_id, pending)
    if owner is not None:
        call.require(SERVICE, WRITE, owner)
    pending[fold(node), fold(service_id)] = service.service


def require_check_change(call: Call, node: str, check: HealthCheck, pending: Pending) -> None:
    """Require write access to the service or node of a check, and to that of the check which has its id at present."""
    _require_service_or_node(call, node, _find_service_name(call, node, check.service_id, pending))
    present = call.store.catalog.find_check(node, check.check_id or check.name)
    if present is not None:
        _require_service_or_node(call, node, _find_service_name(call, node, present.service_id, {}))


def _find_service_name(call: Call, node: str, service_id: str, pending: Pending) -> str | None:
    """Return the name of the service with an id, or None."""
    name = pending.get((fold(node), fold(service_id)))
    if name is not None:
        return name
    service = call.store.catalog.find_service(node, service_id) if service_id else None
    return service.service if service is not None else None


def _require_service_or_node(call: Call, node: str, service: str | None) -> None:
    if service is None:
        require_on_node(call, NODE, WRITE, node)
    else:
        call.require(SERVICE, WRITE, service)


# --- Deregistration ---------------------------------------------------------------------------------------------------


def check_deregistration(call: Call) -> None:
    """Require the permissions for a deregistration.

    Without permission for the node, an unknown service or check is an error, which agents expect after they have removed one.
    """
    request: r.DeregisterRequest = call.request
    if not call.allows(NODE, WRITE, request.node):
        if request.service_id:
            if call.store.catalog.find_service(request.node, request.service_id) is None:
                raise InvalidRequest(f"Unknown service '{request.service_id}'")
        elif request.check_id and call.store.catalog.find_check(request.node, request.check_id) is None:
            raise InvalidRequest(f"Unknown check '{request.check_id}'")
    require_deregistration(call, request.node, request.service_id, request.check_id)


def require_deregistration(call: Call, node: str, service_id: str, check_id: str = "") -> None:
    """Require write access to the node, or to the service that is removed or whose check is removed."""
    check = call.store.catalog.find_check(node, check_id) if check_id and not service_id else None
    service = _find_service_name(call, node, check.service_id if check is not None else service_id, {})
    if service is None or not call.allows(SERVICE, WRITE, service):
        require_on_node(call, NODE, WRITE, node)
