"""Binding rules: the permissions that a login receives for its attributes."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from discovery.acl.identities import GLOBAL_READ_ONLY, check_identities
from discovery.acl.identity import PermissionDenied
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.model.acl import (
    AclLink,
    AclToken,
    AuthMethod,
    BindingRule,
    NodeIdentity,
    ServiceIdentity,
    TemplatedPolicy,
    TemplateVariables,
)  # fmt: skip
from discovery.server.access.tokens import check_name
from discovery.syntax.filters.evaluation import Predicate, compile_filter
from discovery.syntax.filters.expressions import Comparison
from discovery.syntax.filters.syntax import FilterError
from discovery.tasks.filtering import load_parser

from .attributes import JWT, OIDC, Attributes, JwtFields, ServiceAccount, from_claims, from_service_account
from .config import read_jwt_config, read_oidc_config

_PLACEHOLDER: Final = re.compile(r"\$\{\s*([^}]*?)\s*\}")
_BIND_TYPES: Final = ("service", "node", "role", "policy", "templated-policy")
_SAMPLE: Final = "fake"
"""Value of all attributes when a rule is written, before there is a login."""


class Bindings(msgspec.Struct):
    """Permissions of a login. Roles and policies are linked by name, and have an effect only if they exist."""

    service_identities: list[ServiceIdentity]
    node_identities: list[NodeIdentity]
    roles: list[AclLink]
    policies: list[AclLink]
    templated_policies: list[TemplatedPolicy]

    @property
    def is_empty(self) -> bool:
        return not any(getattr(self, name) for name in self.__struct_fields__)


class _UnknownVariable(Exception):
    """Placeholder in a name that is not an attribute of the auth method."""


def bind(rules: Iterable[BindingRule], attributes: Attributes, datacenter: str) -> Bindings:
    """Return the permissions from all rules whose selectors match. Node identities apply to `datacenter`.

    Raises `PermissionDenied` if a rule cannot be evaluated: a login with a part of its permissions would hide the mistake.
    """
    bindings = Bindings([], [], [], [], [])
    for rule in rules:
        try:
            if not rule.selector or _is_selected(rule.selector, attributes):
                _add(bindings, rule, attributes.variables, datacenter)
        except (FilterError, RequestFailed, _UnknownVariable) as error:
            raise PermissionDenied(f"Permission denied: binding rule {rule.id}: {error}") from None
    return bindings


def _is_selected(selector: str, attributes: Attributes) -> bool:
    """Return whether a selector matches both as in Consul, and if its comparisons read missing claims as empty text.

    In Consul, a missing claim satisfies `value.team != ""` and every `matches`, although operators write these to require the
    claim. The second reading rejects such logins. In both readings, `"team" in value` tells whether the JWT has the claim.
    """
    fields = attributes.fields
    if not isinstance(fields, JwtFields):
        return compile_filter(selector, type(fields))(fields)
    filled = JwtFields(dict.fromkeys(attributes.missing, "") | fields.value, fields.list)

    def read_like_consul(comparison: Comparison, holds: Predicate) -> Predicate:
        if comparison.operator.endswith("Matches") and comparison.selector[-1] not in fields.value:
            return lambda _: True
        return holds

    def read_as_empty(comparison: Comparison, holds: Predicate) -> Predicate:
        return holds if comparison.selector == ("value",) else lambda _: holds(filled)

    return all(compile_filter(selector, JwtFields, reading)(fields) for reading in (read_like_consul, read_as_empty))


async def check_rule(rule: BindingRule, method: AuthMethod) -> None:
    """Raise `InvalidRequest` if a rule could never be evaluated for logins with `method`. The texts are Consul's."""
    await load_parser()
    attributes = _create_sample(method)
    if rule.selector:
        try:
            compile_filter(rule.selector, type(attributes.fields))
        except FilterError as error:
            raise InvalidRequest(f"invalid Binding Rule: Selector is invalid: {error.reason}") from None
    if not rule.bind_name:
        raise InvalidRequest("Invalid Binding Rule: no BindName is set")
    if rule.bind_type not in _BIND_TYPES:
        raise InvalidRequest(f'Invalid Binding Rule: unknown BindType "{rule.bind_type}"')
    try:
        _add(Bindings([], [], [], [], []), rule, attributes.variables, datacenter="dc1")
    except (_UnknownVariable, RequestFailed) as error:
        raise InvalidRequest(f"Invalid Binding Rule: invalid BindName: {error}") from None


def format_token_name(method: AuthMethod, attributes: Attributes) -> str:
    """Return the name of the token for a login. Raises `InvalidRequest` if the format has an unknown placeholder."""
    variables = {**attributes.variables, "auth_method_type": method.type, "auth_method_name": method.name}
    try:
        return clean_name(_interpolate(method.token_name_format, variables))
    except _UnknownVariable as error:
        raise InvalidRequest(f"Invalid Auth Method: invalid TokenNameFormat: {error}") from None


def clean_name(name: str) -> str:
    """Remove control characters. People can edit some of their claims, and an operator's terminal shows the name."""
    return "".join(filter(str.isprintable, name))


def check_token_name_format(method: AuthMethod) -> None:
    """Raise `InvalidRequest` if no login could get a name. The configuration of `method` must be valid."""
    format_token_name(method, _create_sample(method))


def _create_sample(method: AuthMethod) -> Attributes:
    if method.type not in (JWT, OIDC):
        return from_service_account(ServiceAccount(_SAMPLE, _SAMPLE, _SAMPLE))
    config = read_jwt_config(method) if method.type == JWT else read_oidc_config(method)
    return from_claims(
        dict.fromkeys(config.value_claims.values(), _SAMPLE), {name: [_SAMPLE] for name in config.list_claims.values()}
    )


def _add(bindings: Bindings, rule: BindingRule, variables: Mapping[str, str], datacenter: str) -> None:
    """Add the permissions of a matching rule. Raises `InvalidRequest` if the type or the resulting name is invalid."""
    # Names of identities are in lower case.
    variables = {key: value.lower() for key, value in variables.items()}
    name = _interpolate(rule.bind_name, variables)
    match rule.bind_type:
        case "service":
            service = ServiceIdentity(name)
            check_identities(AclToken(service_identities=[service]), "token")
            bindings.service_identities.append(service)
        case "node":
            node = NodeIdentity(name, datacenter)
            check_identities(AclToken(node_identities=[node]), "token")
            bindings.node_identities.append(node)
        case "role":
            check_name("Role", name)
            bindings.roles.append(AclLink(name=name))
        case "policy":
            if name != GLOBAL_READ_ONLY.name:
                check_name("Policy", name)
            bindings.policies.append(AclLink(name=name))
        case "templated-policy":
            given = rule.bind_vars.name if rule.bind_vars else ""
            value = _interpolate(given, variables)
            if given and not value:
                # A template may grant more without a name than with one.
                raise InvalidRequest(f'BindVars name "{given}" is empty for this login')
            policy = TemplatedPolicy(name, TemplateVariables(value) if value else None)
            check_identities(AclToken(templated_policies=[policy]), "token")
            bindings.templated_policies.append(policy)
        case unknown:
            raise InvalidRequest(f'unknown BindType "{unknown}"')


def _interpolate(text: str, variables: Mapping[str, str]) -> str:
    """Replace placeholders by attributes. Raises `_UnknownVariable`."""

    def replace(match: re.Match[str]) -> str:
        if match[1] not in variables:
            known = ", ".join(sorted(variables)) or "none"
            raise _UnknownVariable(f"unknown variable accessed: {match[1]} (known: {known})")
        return variables[match[1]]

    return _PLACEHOLDER.sub(replace, text)
