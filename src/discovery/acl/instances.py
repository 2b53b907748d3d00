"""Rules for service queries that servers and client agents share: imported data, and `X-Consul-Results-Filtered-By-ACLs`."""

from functools import cache

from discovery.model.records import CheckServiceNode
from discovery.model.rpc.requests import ServiceSpecificRequest
from discovery.model.selection.narrowing import is_narrowed

from .authorizer import Authorizer
from .identity import EVERYONE, Identity
from .permissions import NODE, SERVICE, Access
from .rules import Match, Rule


def authorize_imports(authorizer: Authorizer) -> Authorizer:
    """Return the permissions of a token for the data that was imported from cluster peers.

    A peer chooses the names, so a rule for a local name says nothing about them. As in Consul, a token may read all imported
    nodes, or all imported services, if it may read all local ones or write any service.
    """
    actual = authorizer.actual
    is_service = actual.allows_any(Access.WRITE, (SERVICE,))

    def may_read(resource: str) -> bool:
        # In report mode, `allows` records the missing permission and returns True.
        is_allowed = is_service or actual.allows_all(resource, Access.READ)
        return is_allowed or (actual is not authorizer and authorizer.allows(resource, Access.READ, ""))

    return _create_reader(*filter(may_read, (NODE, SERVICE)))


@cache
def _create_reader(*resources: str) -> Authorizer:
    rules = [Rule(resource, "", Access.READ, Match.PREFIX) for resource in resources]
    return Authorizer(rules, allow_by_default=False, key=" ".join(("imported", *resources)))


def reads_all_instances(authorizer: Authorizer) -> bool:
    return authorizer.allows_all(NODE, Access.READ) and authorizer.allows_all(SERVICE, Access.READ)


def can_read_instances(identity: Identity) -> bool:
    return all(identity.authorizer.allows_any(Access.READ, [resource]) for resource in (SERVICE, NODE))


def may_read_instance(authorizer: Authorizer, instance: CheckServiceNode) -> bool:
    return authorizer.allows(NODE, Access.READ, instance.node.node) and authorizer.allows(
        SERVICE, Access.READ, instance.service.service
    )


def may_hide_instances(authorizer: Authorizer, request: ServiceSpecificRequest) -> bool | None:
    """Return the value of `X-Consul-Results-Filtered-By-ACLs` for a service query, if it must not depend on the data.

    A client could guess names, tags or addresses, and learn from the header whether hidden instances match. For such queries,
    return whether the token's rules could hide any instance. Return None for other queries, whose header may say whether
    instances were actually hidden.
    """
    if request.connect or request.ingress or request.service_address:
        return not reads_all_instances(authorizer)
    if not authorizer.allows(SERVICE, Access.READ, request.service_name):
        return True
    return not authorizer.allows_all(NODE, Access.READ) if request.tag_filter or request.node_meta_filters else None


def is_filtered_for(identity: Identity, request: ServiceSpecificRequest, is_whole_filtered: bool) -> bool:
    """Return `X-Consul-Results-Filtered-By-ACLs` for a reply that an agent has narrowed, given that for the whole service."""
    may_hide = may_hide_instances(identity.authorizer, request) if is_narrowed(request) and identity is not EVERYONE else None
    return is_whole_filtered if may_hide is None else may_hide and not identity.is_anonymous
