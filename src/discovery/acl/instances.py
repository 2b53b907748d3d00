"""Rule for the header `X-Consul-Results-Filtered-By-ACLs` of a query for a service, at servers and in the views of clients."""

from discovery.model.requests import ServiceSpecificRequest

from .authorizer import Authorizer
from .permissions import NODE, SERVICE, Access


def may_hide_instances(authorizer: Authorizer, request: ServiceSpecificRequest) -> bool | None:
    """Return whether the rules could hide a result. None: the query is no guess, so it may learn whether they did."""
    if request.connect or request.ingress or request.service_address:
        return not (authorizer.allows_all(NODE, Access.READ) and authorizer.allows_all(SERVICE, Access.READ))
    if not authorizer.allows(SERVICE, Access.READ, request.service_name):
        return True
    return not authorizer.allows_all(NODE, Access.READ) if request.tag_filter or request.node_meta_filters else None
