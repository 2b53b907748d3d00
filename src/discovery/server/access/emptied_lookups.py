"""Denials for lookups of one service that ACLs have emptied. The caller gets no error, so only `acl denials` shows the cause."""

from typing import Final

from discovery.acl.permissions import NODE, SERVICE, Permission
from discovery.base.identifiers import fold
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.state.catalog_state import CatalogState

from .call import READ, Call

_MAX_CHECKED_NODES: Final = 1000
"""Number of hidden nodes after which a lookup counts as emptied. The search cannot pause, so it must stay short."""


def record_if_emptied(store: CatalogState, call: Call[ServiceSpecificRequest]) -> None:
    """Record a missing permission if the requested service has instances, and the token may see none of them."""
    request = call.request
    log = call.identity.log
    if log is None or request.peer_name or request.connect or request.ingress or call.sees_all((NODE, SERVICE)):
        return
    catalog = store.catalog
    missing = None
    for number, key in enumerate(catalog.services.by_name[fold(request.service_name)]):
        service = catalog.services.rows[key].service
        node = catalog.nodes.rows[key[0]].node
        if not call.allows(SERVICE, READ, service):
            missing = Permission(SERVICE, READ, service)
            break
        if call.allows(NODE, READ, node):
            return
        missing = missing or Permission(NODE, READ, node)
        if number == _MAX_CHECKED_NODES:
            break
    if missing is not None:
        log.add_refusal(call.identity.accessor_id, missing)
