"""Rule for the header `X-Consul-Results-Filtered-By-ACLs` in service queries, shared by servers and client agents."""

from discovery.model.requests import ServiceSpecificRequest

from .authorizer import Authorizer
from .permissions import NODE, SERVICE, Access


def may_hide_instances(authorizer: Authorizer, request: ServiceSpecificRequest) -> bool | None:
    """Return the value of `X-Consul-Results-Filtered-By-ACLs` for a service query, if it must not depend on the data.

    A client could guess names, tags or addresses, and learn from the header whether hidden instances match. For such queries,
    return whether the token's rules could hide any instance. Return None for other queries, whose header may say whether
    instances were actually hidden.
    """
    if request.connect or request.ingress or request.service_address:
        return not (authorizer.allows_all(NODE, Access.READ) and authorizer.allows_all(SERVICE, Access.READ))
    if not authorizer.allows(SERVICE, Access.READ, request.service_name):
        return True
    return not authorizer.allows_all(NODE, Access.READ) if request.tag_filter or request.node_meta_filters else None
