"""Users and roles, with the rules of etcd 3.5 for their changes. `authorization.py` decides what they may do."""

from typing import Final

from msgspec.structs import replace

from . import errors
from . import operations as o
from .errors import EtcdError

ROOT: Final = "root"
"""Name of the first user, and of the role that allows everything. That role needs no record."""


class User(o.Record, tag=11, frozen=True):
    name: str
    password_hash: bytes
    """Text in bcrypt's format. Empty: the user cannot log in."""
    no_password: bool
    password_revision: int
    """Auth revision that created the user or set the password. Older tokens are invalid."""
    roles: tuple[str, ...] = ()


class Role(o.Record, tag=12, frozen=True):
    name: str
    permissions: tuple[o.Permission, ...] = ()


class AuthState:
    """Replicated users and roles, each in the order of their creation. Methods raise `EtcdError`."""

    def __init__(self) -> None:
        self.is_enabled = False
        self.revision = 1
        """The auth revision. As in etcd, every change except `AuthEnable` raises it."""
        self.enabled_revision = 0
        """Auth revision of the last `AuthEnable` or restore. Older logins are invalid."""
        self.token_key = b""
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}

    def require_user(self, name: str) -> User:
        if name not in self.users:
            raise EtcdError(errors.USER_NOT_FOUND)
        return self.users[name]

    def require_role(self, name: str) -> Role:
        if name not in self.roles:
            raise EtcdError(errors.ROLE_NOT_FOUND)
        return self.roles[name]

    def apply(self, change: o.AuthChange) -> None:
        if self.is_enabled and change in (o.UserDelete(ROOT), o.RoleDelete(ROOT), o.UserRevokeRole(ROOT, ROOT)):
            raise EtcdError(errors.INVALID_AUTH_MANAGEMENT)
        if self._is_redundant(change):
            return
        if isinstance(change, o.AuthEnable):
            self._enable(change.token_key)
            return
        if isinstance(change, o.AuthDisable):
            self.is_enabled = False
            self.token_key = b""
        elif isinstance(change, o.UserChange):
            self._change_user(change)
        else:
            self._change_role(change)
        self.revision += 1

    def _is_redundant(self, change: o.AuthChange) -> bool:
        if isinstance(change, o.UserGrantRole):
            return change.role in self.require_user(change.name).roles
        return isinstance(change, o.AuthEnable if self.is_enabled else o.AuthDisable)

    def _enable(self, token_key: bytes) -> None:
        if ROOT not in self.users:
            raise EtcdError(errors.ROOT_USER_MISSING)
        if ROOT not in self.users[ROOT].roles:
            raise EtcdError(errors.ROOT_ROLE_MISSING)
        self.is_enabled = True
        self.enabled_revision = self.revision
        self.token_key = token_key

    # --- Users ---

    def _change_user(self, change: o.UserChange) -> None:
        if isinstance(change, o.UserAdd):
            self._add_user(change)
            return
        user = self.require_user(change.name)
        match change:
            case o.UserDelete():
                del self.users[user.name]
            case o.UserChangePassword():
                password_hash = b"" if user.no_password else change.password_hash
                self.users[user.name] = replace(user, password_hash=password_hash, password_revision=self.revision + 1)
            case o.UserGrantRole():
                if change.role != ROOT:
                    self.require_role(change.role)
                self.users[user.name] = replace(user, roles=tuple(sorted((*user.roles, change.role))))
            case o.UserRevokeRole():
                self._revoke_role(user, change.role)

    def _add_user(self, change: o.UserAdd) -> None:
        if not change.name:
            raise EtcdError(errors.USER_EMPTY)
        if change.name in self.users:
            raise EtcdError(errors.USER_EXISTS)
        self.users[change.name] = User(change.name, change.password_hash, change.no_password, self.revision + 1)

    def _revoke_role(self, user: User, role: str) -> None:
        if role not in user.roles:
            raise EtcdError(errors.ROLE_NOT_GRANTED)
        self.users[user.name] = replace(user, roles=tuple(each for each in user.roles if each != role))

    # --- Roles ---

    def _change_role(self, change: o.RoleChange) -> None:
        match change:
            case o.RoleAdd():
                self._add_role(change.name)
            case o.RoleDelete():
                del self.roles[self.require_role(change.name).name]
                for user in [each for each in self.users.values() if change.name in each.roles]:
                    self._revoke_role(user, change.name)
            case o.RoleGrantPermission():
                self._grant_permission(change.name, change.permission)
            case o.RoleRevokePermission():
                self._revoke_permission(change)

    def _add_role(self, name: str) -> None:
        if not name:
            raise EtcdError(errors.ROLE_EMPTY)
        if name in self.roles:
            raise EtcdError(errors.ROLE_EXISTS)
        self.roles[name] = Role(name)

    def _grant_permission(self, name: str, granted: o.Permission) -> None:
        if not granted.key or (granted.range_end not in (b"", o.NO_END) and granted.range_end <= granted.key):
            raise EtcdError(errors.INVALID_AUTH_MANAGEMENT)
        by_range = {(each.key, each.range_end): each for each in (*self.require_role(name).permissions, granted)}
        self.roles[name] = Role(name, tuple(sorted(by_range.values(), key=lambda each: each.key)))

    def _revoke_permission(self, change: o.RoleRevokePermission) -> None:
        role = self.require_role(change.name)
        remaining = tuple(each for each in role.permissions if (each.key, each.range_end) != (change.key, change.range_end))
        if len(remaining) == len(role.permissions):
            raise EtcdError(errors.PERMISSION_NOT_GRANTED)
        self.roles[role.name] = Role(role.name, remaining)
