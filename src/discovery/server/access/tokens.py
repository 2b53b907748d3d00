"""Checks of new and changed tokens, roles and policies, before they are written to the log. The error texts are Consul's."""

import re
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import GLOBAL_MANAGEMENT, check_identities
from discovery.acl.rules import quote
from discovery.base.errors import InvalidRequest, NameTaken, RequestFailed
from discovery.model.acl import REVOCATION_PREFIX, AclLink, AclPolicy, AclRole, AclToken, ServiceIdentity, TokenRow
from discovery.state.acl import AccessControl
from discovery.state.lookup import is_uuid, require_uuid
from discovery.syntax.duration import Duration
from discovery.tasks import runtime

MIN_LIFETIME: Final = Duration.from_seconds(60)
MAX_LIFETIME: Final = Duration.from_seconds(100 * 365 * 24 * 3600)
"""Maximum lifetime of a token. It keeps the expiry time within 64 bits."""
_RESERVED: Final = "00000000-0000-0000-0000-0000000000"
_ROLE_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,256}")
_POLICY_NAME: Final = re.compile(r"(?=.{1,128}\Z)[A-Za-z0-9_-]+/?[A-Za-z0-9_-]*")


def check_name(noun: str, name: str) -> None:
    """Raise `InvalidRequest` if a new object cannot have this name. `noun` is `Policy` or `Role`."""
    if not name:
        raise InvalidRequest(f"Invalid {noun}: no Name is set")
    pattern, slash = (_POLICY_NAME, "a single '/', ") if noun == "Policy" else (_ROLE_NAME, "")
    if not pattern.fullmatch(name):
        raise InvalidRequest(f"Invalid {noun}: invalid Name. Only alphanumeric characters, {slash}'-' and '_' are allowed")
    if name.lower().startswith("builtin/"):
        raise InvalidRequest(f'Invalid {noun}: invalid Name. Names cannot be prefixed with "builtin/"')


# --- Tokens --------------------------------------------------------------------------------------------------------


def create_token(acl: AccessControl, token: AclToken, now: int, *, is_login: bool = False) -> TokenRow:
    """Validate a new token, and return its row for the store. Raises `InvalidRequest`.

    `now` is nanoseconds since 1970. `is_login` is True if the token is created by a login with an auth method.
    """
    if token.accessor_id:
        _require_accessor(token.accessor_id)
        _check_new_id(acl, "AccessorID", token.accessor_id)
    if token.secret_id:
        _check_new_id(acl, "SecretID", token.secret_id)
    if token.auth_method and not is_login:
        raise InvalidRequest("AuthMethod field is disallowed outside of Login")
    row = TokenRow(
        token.accessor_id or runtime.create_uuid(),
        token.secret_id or runtime.create_uuid(),
        local=token.local,
        auth_method=token.auth_method,
        expires=_find_expiry(token, now),
        created=now,
    )
    return _complete(acl, row, token)


def create_management_token(secret: str, description: str, now: int) -> TokenRow:
    """Return the row of a token that may do everything. The configuration can set any text as `secret`."""
    return TokenRow(runtime.create_uuid(), secret, description, policies=(GLOBAL_MANAGEMENT.id,), created=now)


def _check_new_id(acl: AccessControl, field: str, value: str) -> None:
    if not is_uuid(value):
        raise InvalidRequest(f"Invalid Token: {field} is not a valid UUID")
    # Accessors appear in lists and logs, so none of them may be the secret of another token.
    if value in acl.tokens.rows or acl.find_token(value) is not None:
        raise InvalidRequest(f"Invalid Token: {field} is already in use")
    if value.startswith(_RESERVED):
        raise InvalidRequest(f'Invalid Token: UUIDs with the prefix "{_RESERVED}" are reserved')


def _require_accessor(accessor: str) -> None:
    try:
        require_uuid(accessor, "acl token")
    except RequestFailed as error:
        raise InvalidRequest(f"Failed acl token lookup by accessor: {error.text}") from None


def _find_expiry(token: AclToken, now: int) -> int:
    """Return the time at which a new token expires, or 0 if it never expires."""
    ttl = token.expiration_ttl or Duration(0)
    time = int(token.expiration_time or 0)
    if ttl < 0:
        raise InvalidRequest(f"Token Expiration TTL '{ttl}' should be > 0")
    if ttl and time:
        raise InvalidRequest("Token Expiration TTL and Expiration Time cannot both be set")
    expires = now + ttl if ttl else time
    if not expires:
        return 0
    if expires < now:
        raise InvalidRequest("ExpirationTime cannot be before CreateTime")
    lifetime = Duration(expires - now)
    if lifetime > MAX_LIFETIME:
        raise InvalidRequest(f"ExpirationTime cannot be more than {MAX_LIFETIME} in the future (was {lifetime})")
    if lifetime < MIN_LIFETIME:
        raise InvalidRequest(f"ExpirationTime cannot be less than {MIN_LIFETIME} in the future (was {lifetime})")
    return expires


def update_token(acl: AccessControl, token: AclToken, now: int) -> TokenRow:
    """Return the updated row of an existing token. Raises `InvalidRequest`.

    The token's secret, its expiry time, its auth method and whether it is local cannot change.
    """
    accessor = token.accessor_id
    _require_accessor(accessor)
    row = acl.tokens.rows.get(accessor)
    if row is None or 0 < row.expires <= now:
        raise InvalidRequest(f"Cannot find token {quote(accessor)}")
    if token.secret_id not in ("", row.secret):
        raise InvalidRequest("Changing a tokens SecretID is not permitted")
    if token.local != row.local:
        raise InvalidRequest(f"cannot toggle local mode of {accessor}")
    if token.auth_method not in ("", row.auth_method):
        raise InvalidRequest(f"Cannot change AuthMethod of {accessor}")
    if token.expiration_ttl or int(token.expiration_time or 0) not in (0, row.expires):
        raise InvalidRequest(f"Cannot change expiration time of {accessor}")
    return _complete(acl, replace(row, legacy_type="", legacy_rules=""), token)


def _complete(acl: AccessControl, row: TokenRow, token: AclToken) -> TokenRow:
    """Return `row` with the fields that a client may set, such as the description and the policies, taken from `token`."""
    if token.rules:
        raise InvalidRequest("Rules cannot be specified for this token")
    check_identities(token, "token", is_local=token.local)
    return replace(
        row,
        name=token.name,
        description=token.description,
        policies=_resolve_links(acl, token.policies, "policy", lambda link: f"No such ACL policy with ID {quote(link)}"),
        roles=_resolve_links(acl, token.roles, "role", lambda link: f"No such ACL role with ID {quote(link)}"),
        service_identities=_merge_services(token.service_identities or ()),
        node_identities=tuple(dict.fromkeys(token.node_identities or ())),
        templated_policies=tuple(token.templated_policies or ()),
    )


def _resolve_links(
    acl: AccessControl, links: Iterable[AclLink] | None, noun: str, describe_unknown: Callable[[str], str]
) -> tuple[str, ...]:
    """Return the ids of linked policies or roles, each once. Links have an id or a name."""
    ids: dict[str, None] = {}
    for link in links or ():
        is_policy = noun == "policy"
        row: AclPolicy | AclRole | None
        if link.id:
            row = acl.policies.rows.get(link.id) if is_policy else acl.roles.rows.get(link.id)
        else:
            row = acl.find_policy(link.name) if is_policy else acl.find_role(link.name)
        if row is None:
            raise InvalidRequest(describe_unknown(link.id) if link.id else f"No such ACL {noun} with name {quote(link.name)}")
        ids[row.id] = None
    return tuple(ids)


def _merge_services(identities: Iterable[ServiceIdentity]) -> tuple[ServiceIdentity, ...]:
    """Merge the service identities that name the same service into one, which has the datacenters of all of them.

    The merged identity applies in all datacenters only if none of the originals names a datacenter.
    """
    merged: dict[str, set[str]] = {}
    for identity in identities:
        merged.setdefault(identity.service_name, set()).update(identity.datacenters or ())
    return tuple(ServiceIdentity(name, sorted(datacenters) if datacenters else None) for name, datacenters in merged.items())


# --- Policies and roles --------------------------------------------------------------------------------------------


def complete_policy(acl: AccessControl, policy: AclPolicy) -> AclPolicy:
    """Return a new or changed policy as it is to be stored. The caller checks its rules. Raises `InvalidRequest`."""
    existing = None
    if policy.id:
        if not is_uuid(policy.id):
            raise InvalidRequest("Policy ID invalid UUID")
        existing = acl.policies.rows.get(policy.id)
        if existing is None:
            raise InvalidRequest(f"cannot find policy {policy.id}")
    if existing is None or policy.name != existing.name or not policy.name:
        check_name("Policy", policy.name)
    same_name = acl.find_policy(policy.name)
    if same_name is not None and same_name.id != policy.id:
        article = "A Policy with Name" if existing is None else "A policy with name"
        raise NameTaken(f"Invalid Policy: {article} {quote(policy.name)} already exists")
    if policy.id.startswith(_RESERVED) and existing is not None:
        if policy.datacenters:
            raise InvalidRequest(f"Changing the Datacenters of the builtin {_builtin_name(existing)} policy is not permitted")
        if policy.rules != existing.rules:
            raise InvalidRequest(f"Changing the Rules for the builtin {_builtin_name(existing)} policy is not permitted")
    return replace(policy, id=policy.id or runtime.create_uuid(), datacenters=policy.datacenters or None)


def _builtin_name(policy: AclPolicy) -> str:
    return GLOBAL_MANAGEMENT.name if policy.id == GLOBAL_MANAGEMENT.id else policy.name


def check_policy_deletion(policy: AclPolicy) -> None:
    """Raise `InvalidRequest` for a built-in policy."""
    if policy.id.startswith(_RESERVED):
        raise InvalidRequest(f"Delete operation not permitted on the builtin {_builtin_name(policy)} policy")


def check_role_change(role: AclRole) -> None:
    """Raise `InvalidRequest` if the role is the record of a revoked management secret, which clients must not change.

    Without that record, the secret could become valid again (`leader/revocations.py`).
    """
    if role.name.startswith(REVOCATION_PREFIX):
        raise InvalidRequest(
            "This role records a revoked management secret, and cannot be changed or deleted. To use the secret again, create a"
            " token with it"
        )


def complete_role(acl: AccessControl, role: AclRole) -> AclRole:
    """Return a new or changed role as it is to be stored. Raises `InvalidRequest`."""
    if role.id:
        if role.id not in acl.roles.rows:
            raise InvalidRequest(f"cannot find role {role.id}")
        check_role_change(acl.roles.rows[role.id])
    check_name("Role", role.name)
    same_name = acl.find_role(role.name)
    if same_name is not None and same_name.id != role.id:
        raise NameTaken(f"Invalid Role: A Role with Name {quote(role.name)} already exists")
    check_identities(role, "role")
    links = _resolve_links(acl, role.policies, "policy", lambda link: f"No such policy with ID: {link}")
    return replace(
        role,
        id=role.id or runtime.create_uuid(),
        policies=[AclLink(link) for link in links] or None,
        service_identities=list(_merge_services(role.service_identities or ())) or None,
        node_identities=list(dict.fromkeys(role.node_identities or ())) or None,
    )
