"""Built-in policies, and the rules that service identities, node identities and templated policies grant.

All rules are produced as text, because servers send the text of policies to client agents, which must reach the same decisions.

Source: Consul's documentation of ACL policies, identities and templated policies.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple, Protocol

from discovery.base.errors import InvalidRequest
from discovery.model.acl import AclPolicy, NodeIdentity, ServiceIdentity, TemplatedPolicy

from .permissions import ACL, AGENT, EVENT, KEY, MESH, NODE, QUERY, SERVICE, SESSION, UNNAMED, Access
from .rules import Match, Rule, quote

_VALID_NAME: Final = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,254}[a-z0-9])?")
_INVALID_NAME: Final = "has an invalid name. Only lowercase alphanumeric characters, '-' and '_' are allowed"
_SERVICE_TEMPLATE: Final = "builtin/service"
_NODE_TEMPLATE: Final = "builtin/node"


class IdentityHolder(Protocol):
    """Token or role, with the identities that it grants."""

    @property
    def service_identities(self) -> Sequence[ServiceIdentity] | None: ...

    @property
    def node_identities(self) -> Sequence[NodeIdentity] | None: ...

    @property
    def templated_policies(self) -> Sequence[TemplatedPolicy] | None: ...


def check_identities(holder: IdentityHolder, kind: str, *, is_local: bool = False) -> None:
    """Raise `InvalidRequest` with Consul's text if an identity is invalid. `kind` is `token` or `role`."""
    for service in holder.service_identities or ():
        if not service.service_name:
            raise InvalidRequest(f"Service identity is missing the service name field on this {kind}")
        if is_local and service.datacenters:
            name = quote(service.service_name)
            raise InvalidRequest(f"Service identity {name} cannot specify a list of datacenters on a local token")
        if not _VALID_NAME.fullmatch(service.service_name):
            raise InvalidRequest(f"Service identity {quote(service.service_name)} {_INVALID_NAME}")
    for node in holder.node_identities or ():
        if not node.node_name:
            raise InvalidRequest(f"Node identity is missing the node name field on this {kind}")
        if not node.datacenter:
            raise InvalidRequest(f"Node identity is missing the datacenter field on this {kind}")
        if not _VALID_NAME.fullmatch(node.node_name):
            raise InvalidRequest(f"Node identity {_INVALID_NAME}")
    for policy in holder.templated_policies or ():
        check_templated_policy(policy)


def check_templated_policy(policy: TemplatedPolicy) -> None:
    """Raise `InvalidRequest` if the template is unknown, or if the variable `name` that it needs is missing or invalid."""
    template = TEMPLATES.get(policy.template_name)
    name = _get_variable(policy)
    if template is None:
        known = ", ".join(TEMPLATES)
        raise InvalidRequest(f"no such ACL templated policy with Name {quote(policy.template_name)}; expected one of: {known}")
    invalid = f"validation error for templated policy {quote(policy.template_name)}"
    if template.needs_name and not name:
        raise InvalidRequest(f"{invalid}: name is required; set it in the variables of the template")
    if policy.template_name in (_SERVICE_TEMPLATE, _NODE_TEMPLATE) and not _VALID_NAME.fullmatch(name):
        raise InvalidRequest(f"{invalid}: identity {quote(name)} {_INVALID_NAME}")


def has_service_identity(holder: IdentityHolder, service: str) -> bool:
    """Return whether a token or role has the service identity `service`, or the equivalent templated policy `builtin/service`."""
    return any(identity.service_name == service for identity in holder.service_identities or ()) or any(
        policy.template_name == _SERVICE_TEMPLATE and _get_variable(policy) == service
        for policy in holder.templated_policies or ()
    )


def create_synthetic_policy(origin: str, rules: str, datacenters: list[str] | None = None) -> AclPolicy:
    """Return the rules of an identity or a template as a policy. It is only shown, and never stored."""
    digest = blake2b(rules.encode(), digest_size=16).hexdigest()
    description = f"synthetic policy generated from {origin}"
    return AclPolicy(id=digest, name=f"synthetic-policy-{digest}", description=description, rules=rules, datacenters=datacenters)


def _get_variable(policy: TemplatedPolicy) -> str:
    return "" if policy.template_variables is None else policy.template_variables.name


def _write(*rules: Rule) -> str:
    return "\n".join(map(str, rules))


def _write_all(access: Access) -> str:
    """Return the rules that grant `access` to everything."""
    named = (AGENT, EVENT, KEY, NODE, QUERY, SERVICE, SESSION)
    intentions = {SERVICE: access}
    return _write(*(Rule(name, "", access, Match.PREFIX, intentions.get(name)) for name in (*sorted(UNNAMED), *named)))


GLOBAL_MANAGEMENT: Final = AclPolicy(
    id="00000000-0000-0000-0000-000000000001",
    name="global-management",
    description="A built-in policy that grants read and write access to all Consul features",
    rules=_write_all(Access.WRITE),
)
GLOBAL_READ_ONLY: Final = AclPolicy(
    id="00000000-0000-0000-0000-000000000002",
    name="builtin/global-read-only",
    description="A built-in policy that grants read-only access to all Consul features",
    rules=_write_all(Access.READ),
)
BUILTIN_POLICIES: Final = (GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY)


class InitialPolicy(NamedTuple):
    """Policy for one of the standard tokens that a cluster with ACLs needs, such as the token of the agents."""

    name: str
    description: str
    rules: str


INITIAL_POLICIES: Final = {
    "agent": InitialPolicy(
        "agents",
        "Own requests of all agents",
        "# Every agent registers its own node, and reads services to synchronize its own.\n"
        'node_prefix "" { policy = "write" }\nservice_prefix "" { policy = "read" }\nagent_prefix "" { policy = "read" }\n',
    ),
    "dns": InitialPolicy(
        "dns",
        "DNS lookups of all agents",
        "# DNS lookups read nodes, services and prepared queries.\n"
        'node_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\nquery_prefix "" { policy = "read" }\n',
    ),
    "metrics": InitialPolicy(
        "metrics",
        "Metrics of all agents",
        "# Prometheus reads the metrics of agents, and the instances of services as its targets.\n"
        'agent_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\nservice_prefix "" { policy = "read" }\n',
    ),
}
"""Policies that the command `acl init` and the option `acl.initial_tokens` create. The keys are those of that option."""
REPLICATION_POLICY: Final = InitialPolicy(
    "replication",
    "Replication to secondary datacenters",
    "# Secondary datacenters read the secrets of tokens, all intentions and entries, and have their intermediates signed.\n"
    'acl = "write"\noperator = "write"\n',
)


def agent_recovery_rules(node: str) -> str:
    """Return the rules of the recovery token of an agent, which works without any server."""
    return _write(Rule(AGENT, node, Access.WRITE), _READ_NODES)


def identity_rules(holder: IdentityHolder, datacenter: str) -> Iterator[tuple[str, str]]:
    """Yield a label and the text of the rules for each identity and templated policy of a token or role.

    Only those that apply in `datacenter` are included. An example of a label is `service identity "web"`.
    """
    return ((label, rules) for label, rules, _ in list_identities(holder, datacenter))


def list_identities(holder: IdentityHolder, datacenter: str) -> Iterator[tuple[str, str, list[str] | None]]:
    """Yield the items of `identity_rules`, each with the datacenters to which it is limited."""
    for service in holder.service_identities or ():
        if _applies(service, datacenter):
            yield f"service identity {quote(service.service_name)}", _service_rules(service.service_name), service.datacenters
    for node in holder.node_identities or ():
        if node.datacenter == datacenter:
            yield f"node identity {quote(node.node_name)}", _node_rules(node.node_name), [datacenter]
    for policy in holder.templated_policies or ():
        if _applies(policy, datacenter) and policy.template_name in TEMPLATES:
            name = _get_variable(policy)
            rules = TEMPLATES[policy.template_name].write_rules(name)
            yield f"templated policy {policy.template_name} {quote(name)}", rules, policy.datacenters


def _applies(identity: ServiceIdentity | TemplatedPolicy, datacenter: str) -> bool:
    return not identity.datacenters or datacenter in identity.datacenters


_READ_NODES: Final = Rule(NODE, "", Access.READ, Match.PREFIX)
_READ_SERVICES: Final = Rule(SERVICE, "", Access.READ, Match.PREFIX)


def _service_rules(name: str) -> str:
    proxy = f"{name}-sidecar-proxy"
    return _write(Rule(SERVICE, name, Access.WRITE), Rule(SERVICE, proxy, Access.WRITE), _READ_SERVICES, _READ_NODES)


def _node_rules(name: str) -> str:
    return _write(Rule(NODE, name, Access.WRITE), _READ_SERVICES)


def _dns_rules(_: str) -> str:
    return _write(_READ_NODES, _READ_SERVICES, Rule(QUERY, "", Access.READ, Match.PREFIX))


def _nomad_server_rules(_: str) -> str:
    read_agents = Rule(AGENT, "", Access.READ, Match.PREFIX)
    return _write(Rule(ACL, "", Access.WRITE), read_agents, _READ_NODES, Rule(SERVICE, "", Access.WRITE, Match.PREFIX))


def _nomad_client_rules(name: str) -> str:
    """Return the rules for the Nomad client on the node `name`.

    If `name` is empty, return rules for a Nomad client on any node. These rules also allow reading all keys.
    """
    write_services = Rule(SERVICE, "", Access.WRITE, Match.PREFIX)
    if not name:
        return _write(*(Rule(resource, "", Access.READ, Match.PREFIX) for resource in (AGENT, NODE, KEY)), write_services)
    return _write(Rule(AGENT, name, Access.READ), Rule(NODE, name, Access.WRITE), write_services)


def _gateway_rules(name: str) -> str:
    return _write(Rule(MESH, "", Access.READ), _READ_NODES, _READ_SERVICES, Rule(SERVICE, name, Access.WRITE))


def _workload_rules(name: str) -> str:
    return f'identity {quote(name)} {{ policy = "write" }}'


class Template(NamedTuple):
    """Built-in template of a policy. `write_rules` returns the rules for a name."""

    write_rules: Callable[[str], str]
    description: str
    needs_name: bool = True


TEMPLATES: Final = {
    "builtin/api-gateway": Template(_gateway_rules, "Permissions of an API gateway."),
    "builtin/dns": Template(_dns_rules, "Permissions to answer DNS queries.", needs_name=False),
    _NODE_TEMPLATE: Template(_node_rules, "Permissions to register a node and to discover services."),
    "builtin/nomad-client": Template(_nomad_client_rules, "Permissions of a Nomad client.", needs_name=False),
    "builtin/nomad-server": Template(_nomad_server_rules, "Permissions of a Nomad server.", needs_name=False),
    _SERVICE_TEMPLATE: Template(_service_rules, "Permissions to register a service with its proxy, and to discover others."),
    "builtin/workload-identity": Template(_workload_rules, "Permissions of a workload identity, which have no effect."),
}
