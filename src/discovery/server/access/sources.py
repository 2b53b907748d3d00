"""Rules of a token, each with the policy, role or identity that it comes from."""

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from discovery.acl.explain import Source
from discovery.acl.identities import GLOBAL_MANAGEMENT, identity_rules
from discovery.acl.legacy import translate
from discovery.model.acl import AclPolicy, AclRole, TokenRow
from discovery.state.acl import AccessControl
from discovery.state.containers.tables import Table


class Originals(NamedTuple):
    """Policies and roles fetched from the primary datacenter, by id. They are used until replication has copied them."""

    policies: dict[str, AclPolicy]
    roles: dict[str, AclRole]


NO_ORIGINALS: Final = Originals({}, {})


def list_sources(acl: AccessControl, token: TokenRow, datacenter: str, originals: Originals = NO_ORIGINALS) -> Iterator[Source]:
    """Yield the text of all rules of a token in a datacenter: those of its policies, its roles and its identities."""
    for policy in _find_linked(token.policies, acl.policies, originals.policies):
        yield from _read_policy(policy, datacenter)
    if GLOBAL_MANAGEMENT.id in token.policies and GLOBAL_MANAGEMENT.id not in acl.policies.rows:
        # A new secondary datacenter has no copy yet. This policy cannot be deleted, and its rules never change.
        yield from _read_policy(GLOBAL_MANAGEMENT, datacenter)
    if token.legacy_rules:
        yield Source("legacy rules", translate(token.legacy_rules))
    for name, rules in identity_rules(token, datacenter):
        yield Source(name, rules)
    for role in _find_linked(token.roles, acl.roles, originals.roles):
        for policy in _find_linked([link.id for link in role.policies or ()], acl.policies, originals.policies):
            yield from _read_policy(policy, datacenter, role.name)
        for name, rules in identity_rules(role, datacenter):
            yield Source(name, rules, role.name)


def _find_linked[Linked](ids: Iterable[str], table: Table[str, Linked], originals: dict[str, Linked]) -> list[Linked]:
    return [row for key in ids if (row := table.rows.get(key) or originals.get(key)) is not None]


def _read_policy(policy: AclPolicy, datacenter: str, role: str = "") -> Iterator[Source]:
    if not policy.datacenters or datacenter in policy.datacenters:
        yield Source(policy.name, policy.rules, role)
