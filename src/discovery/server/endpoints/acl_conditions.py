"""Check-and-set for ACL objects.

The leader checks the condition and logs an ordinary command, so that servers of older releases can apply it. That is safe because
all changes of an existing object pass through the leader's `AclService`, which also knows those that are not applied yet.
"""

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.model import acl as a
from discovery.model.commands import AclRow
from discovery.state.acl import AccessControl, content_hash

type Key = tuple[str, str]
"""Type of an ACL object, and its key in the table."""


class Conflict(DiscoveryError):
    status = 409

    def __init__(self, key: Key) -> None:
        super().__init__(f"Nothing was written, because another client has changed the {' '.join(key)}. Read it and try again.")


def identify(row: AclRow) -> Key:
    match row:
        case a.TokenRow():
            return "token", row.accessor
        case a.AclPolicy():
            return "policy", row.id
        case a.AclRole():
            return "role", row.id
        case a.AuthMethod():
            return "auth method", fold(row.name)
        case a.BindingRule():
            return "binding rule", row.id


def find_target(request: a.ConditionalRequest) -> Key:
    """Return the object of a write that the primary datacenter executes. Raises `TypeError` for other writes."""
    match request:
        case a.TokenSetRequest():
            return "token", request.acl_token.accessor_id
        case a.TokenDeleteRequest():
            return "token", request.token_id
        case a.PolicySetRequest():
            return identify(request.policy)
        case a.PolicyDeleteRequest():
            return "policy", request.policy_id
        case a.RoleSetRequest():
            return identify(request.role)
        case a.RoleDeleteRequest():
            return "role", request.role_id
    raise TypeError(f"{type(request).__name__} is not forwarded to the primary datacenter")


def check_condition(acl: AccessControl, key: Key, condition: a.Condition) -> None:
    """Raise `Conflict` unless the stored object is the expected version."""
    row = _find_row(acl, key)
    if condition.digest is None:
        is_expected = condition.index == (row.modify_index if row else 0)
    else:
        is_expected = row is not None and condition.digest == _digest(acl, row)
    if not is_expected:
        raise Conflict(key)


def pin_to_content(acl: AccessControl, key: Key, condition: a.Condition) -> a.Condition:
    """Check a condition against this datacenter's copy, and return the condition for the primary one. Raises `Conflict`."""
    check_condition(acl, key, condition)
    row = _find_row(acl, key)
    return a.Condition(digest=_digest(acl, row) if row else None)


def _find_row(acl: AccessControl, key: Key) -> AclRow | None:
    match key:
        case "token", accessor:
            return acl.tokens.rows.get(accessor)
        case "policy", policy:
            return acl.policies.rows.get(policy)
        case "role", role:
            return acl.roles.rows.get(role)
        case "auth method", name:
            return acl.auth_methods.rows.get(name)
    return acl.binding_rules.rows.get(key[1])


def _digest(acl: AccessControl, row: AclRow) -> bytes:
    """Return a hash that is equal for an object and its copies, which have no links to deleted objects."""
    if isinstance(row, a.TokenRow):
        row = a.build_token_row(acl.show_token(row))
    elif isinstance(row, a.AclRole):
        row = acl.show_role(row)
    return content_hash(row)
