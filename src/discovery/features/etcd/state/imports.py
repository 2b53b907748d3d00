"""Operations with which a migration copies etcd into a store that no client uses yet. Each may be repeated."""

from collections.abc import Callable

import msgspec

from discovery.state.containers.tables import Steps

from . import errors
from . import operations as o
from .auth import AuthState, Role, User
from .errors import EtcdError
from .keyspace import Keyspace
from .leases import Lease
from .pairs import convert_version


class _Accounts(o.Record, frozen=True):
    is_enabled: bool
    revision: int
    token_key: bytes
    users: list[User]
    roles: list[Role]


def encode_auth(auth: AuthState, token_key: bytes) -> o.ImportAuth:
    users = list(auth.users.values())
    roles = list(auth.roles.values())
    return o.ImportAuth(o.encode(_Accounts(auth.is_enabled, auth.revision, token_key if auth.is_enabled else b"", users, roles)))


def import_auth(auth: AuthState, operation: o.ImportAuth) -> None:
    """Replace all users and roles. Raises `EtcdError`."""
    try:
        accounts = msgspec.msgpack.decode(operation.accounts, type=_Accounts)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise EtcdError(errors.MALFORMED_OPERATION) from None
    auth.is_enabled = accounts.is_enabled
    auth.token_key = accounts.token_key
    auth.revision = auth.enabled_revision = accounts.revision
    auth.users = {user.name: user for user in accounts.users}
    auth.roles = {role.name: role for role in accounts.roles}


def import_versions(keyspace: Keyspace, leases: dict[int, Lease], versions: list[o.Version]) -> Steps[None]:
    """Append versions with their own revisions. Their leases do not expire before `import_leases`."""
    if not versions or _contains(keyspace, versions[-1]):
        return
    for each in versions:
        if each.lease and each.lease not in leases:
            leases[each.lease] = Lease(each.lease, o.MAX_LEASE_TTL, granted_at=0)
        keyspace.add(convert_version(each))
        yield
    keyspace.revision = versions[-1].mod_revision


def _contains(keyspace: Keyspace, version: o.Version) -> bool:
    if version.mod_revision != keyspace.revision:
        return version.mod_revision < keyspace.revision
    # One transaction of etcd can delete all keys from some key on, and put one of them again.
    newest = keyspace.history.between(keyspace.revision, keyspace.revision)
    return any((pair.key, pair.version) == (version.key, version.version) for pair in newest)


def import_leases(
    leases: dict[int, Lease], operation: o.ImportLeases, index: int, on_change: Callable[[int], None]
) -> Steps[None]:
    """Give leases their times, which run from now on. The last operation removes those that have ended in etcd."""
    for lease_id, ttl, remaining in operation.leases:
        leases[lease_id] = Lease(lease_id, ttl, index, remaining, leases[lease_id].keys if lease_id in leases else {})
        on_change(lease_id)
        yield
    for lease in list(leases.values()) if operation.is_last else ():
        if not lease.granted_at:
            del leases[lease.id]
            on_change(lease.id)
        yield
