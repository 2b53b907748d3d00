"""Rules for commands to agents. A command needs the same permission as the request to the agent itself."""

from msgspec.structs import replace

from discovery.acl.permissions import NODE, SERVICE, Access
from discovery.server.access.call import Call
from discovery.server.access.catalog_writes import require_on_node

from .schema import SendRequest


def check_node(call: Call) -> None:
    require_on_node(call, NODE, Access.WRITE, call.request.node)


def check_send(call: Call) -> None:
    if owner := _find_owner(call):
        call.require_stored(SERVICE, Access.WRITE, owner, call.request.command.service_id)
    else:
        check_node(call)


def add_owner(call: Call) -> SendRequest:
    """Tell the agent what `check_send` has permitted, because the catalog may differ from the agent's own services."""
    request: SendRequest = call.request
    return replace(request, owner=_find_owner(call))


def _find_owner(call: Call) -> str:
    """Return the name of the service that the command applies to. Empty: the catalog has none."""
    request: SendRequest = call.request
    check = call.store.catalog.find_check(request.node, request.command.check_id)
    service = call.store.catalog.find_service(request.node, (check or request.command).service_id)
    return service.service if service is not None else ""
