"""Decisions about what a caller may do. The store decides about writes when it applies them, and the services about reads."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from discovery.state.containers.tables import Steps

from . import errors
from . import operations as o
from .auth import ROOT, AuthState, User
from .errors import EtcdError
from .leases import Lease
from .ranges import find_stop

_KEYS_PER_STEP: Final = 512
_MAX_CACHED_LEASES: Final = 10_000


class KeyRanges:
    """Union of the ranges of some permissions."""

    def __init__(self, permissions: Iterable[o.Permission]) -> None:
        self._starts: list[bytes] = []
        self._stops: list[bytes | None] = []
        for permission in sorted(permissions, key=lambda each: each.key):
            stop = find_stop(permission.key, permission.range_end)
            previous = self._stops[-1] if self._stops else b""
            if previous is None:
                break
            if permission.key > previous or not self._stops:
                self._starts.append(permission.key)
                self._stops.append(stop)
            elif stop is None or stop > previous:
                self._stops[-1] = stop

    def require(self, key: bytes, range_end: bytes = b"") -> None:
        """Raise `EtcdError` unless the union contains the whole range of a request."""
        if position := bisect_right(self._starts, key):
            stop = self._stops[position - 1]
            if stop is None or (key < stop and range_end <= stop and range_end != o.NO_END):
                return
        raise EtcdError(errors.PERMISSION_DENIED)


class Permissions(NamedTuple):
    readable: KeyRanges
    writable: KeyRanges


_ALL_KEYS: Final = KeyRanges([o.Permission(o.READ_WRITE, b"", o.NO_END)])
_ROOT_PERMISSIONS: Final = Permissions(_ALL_KEYS, _ALL_KEYS)
_NO_PERMISSIONS: Final = Permissions(KeyRanges(()), KeyRanges(()))


class Authorizer:
    """Checks that raise `EtcdError`, unless authentication is off. The caller None is a client without credentials."""

    def __init__(self, auth: AuthState, leases: Mapping[int, Lease]) -> None:
        self._auth = auth
        self._leases = leases
        self._permissions: dict[str, Permissions] = {}
        self._lease_writers: dict[int, Permissions] = {}
        """For some leases, permissions that allow writing all their keys.

        Without it, each put would check all keys of its lease.
        """

    def clear_caches(self) -> None:
        """Take notice of a change of users or roles."""
        self._permissions.clear()
        self._lease_writers.clear()

    def find_permissions(self, caller: o.Caller | None) -> Permissions:
        """Return the current permissions of a caller. Raises `EtcdError` if it has no credentials, or outdated ones."""
        auth = self._auth
        if not auth.is_enabled:
            return _ROOT_PERMISSIONS
        if caller is None:
            raise EtcdError(errors.USER_EMPTY)
        user = auth.users.get(caller.user)
        login = caller.login_revision
        if login and (user is None or login < user.password_revision or login < auth.enabled_revision):
            raise EtcdError(errors.INVALID_AUTH_TOKEN)
        if user is None:
            return _NO_PERMISSIONS
        return self._permissions.get(user.name) or self._permissions.setdefault(user.name, self._merge_roles(user))

    def _merge_roles(self, user: User) -> Permissions:
        if ROOT in user.roles:
            return _ROOT_PERMISSIONS
        permissions = [each for role in user.roles for each in self._auth.require_role(role).permissions]
        return Permissions(
            KeyRanges(each for each in permissions if each.kind in (o.READ, o.READ_WRITE)),
            KeyRanges(each for each in permissions if each.kind in (o.WRITE, o.READ_WRITE)),
        )

    def require_root(self, caller: o.Caller | None) -> None:
        permissions = self.find_permissions(caller)
        if permissions is not _ROOT_PERMISSIONS:
            raise EtcdError(errors.USER_NOT_FOUND if permissions is _NO_PERMISSIONS else errors.PERMISSION_DENIED)

    def check_read(self, caller: o.Caller | None, operation: o.Range | o.Txn) -> None:
        if self._auth.is_enabled:
            _check_keys(self.find_permissions(caller), operation, [])

    def check_write(self, caller: o.Caller | None, operation: o.Operation) -> Steps[None] | None:
        """Check a valid operation of the log. Return the steps that remain to check the keys of its leases, if any."""
        permissions = self.find_permissions(caller)
        lease_ids: list[int] = []
        if isinstance(operation, o.KeyOperation):
            _check_keys(permissions, operation, lease_ids)
        elif isinstance(operation, o.LeaseRevoke):
            lease_ids.append(operation.id)
        elif not isinstance(operation, o.LeaseGrant):
            self.require_root(caller)
        for lease_id in lease_ids:
            if self._lease_writers.get(lease_id) is not permissions:
                return self._check_written_leases(permissions, set(lease_ids))
        return None

    def count_unchecked_keys(self, caller: o.Caller | None, lease_ids: Iterable[int]) -> int:
        """Return how many keys `check_write` may have to check for puts with these leases."""
        try:
            permissions = self.find_permissions(caller)
        except EtcdError:
            return 0
        if permissions is _ROOT_PERMISSIONS:
            return 0
        unchecked = {each for each in lease_ids if each in self._leases and self._lease_writers.get(each) is not permissions}
        return sum(len(self._leases[each].keys) for each in unchecked)

    def _check_written_leases(self, permissions: Permissions, lease_ids: set[int]) -> Steps[None]:
        if len(self._lease_writers) > _MAX_CACHED_LEASES:
            self._lease_writers.clear()
        for lease_id in lease_ids:
            yield from self.check_lease(permissions.writable, lease_id)
            # This stays true until a caller with other permissions attaches a key, and that caller passes here first.
            self._lease_writers[lease_id] = permissions
            yield

    def check_lease(self, allowed: KeyRanges, lease_id: int) -> Steps[None]:
        """Check that `allowed` contains all keys of a lease."""
        lease = self._leases.get(lease_id)
        writer = self._lease_writers.get(lease_id)
        if lease is None or allowed is _ALL_KEYS or (writer and writer.writable is allowed):
            return
        for position, key in enumerate(list(lease.keys)):
            allowed.require(key)
            if (position + 1) % _KEYS_PER_STEP == 0:
                yield


def _check_keys(permissions: Permissions, operation: o.KeyOperation, lease_ids: list[int]) -> None:
    """Check an operation with all its branches. Add the leases to which it attaches keys to `lease_ids`."""
    if isinstance(operation, o.Range):
        permissions.readable.require(operation.key, operation.range_end)
    elif isinstance(operation, o.Put):
        permissions.writable.require(operation.key)
        if operation.prev_kv:
            permissions.readable.require(operation.key)
        if operation.lease:
            lease_ids.append(operation.lease)
    elif isinstance(operation, o.DeleteRange):
        permissions.writable.require(operation.key, operation.range_end)
        if operation.prev_kv:
            permissions.readable.require(operation.key, operation.range_end)
    else:
        for compare in operation.compare:
            permissions.readable.require(compare.key, compare.range_end)
        for nested in operation.success + operation.failure:
            _check_keys(permissions, nested, lease_ids)
