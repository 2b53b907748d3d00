"""The Auth service. The log gets only hashes of passwords, and a login writes nothing."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from discovery.features.etcd.api import messages as m
from discovery.features.etcd.api.access.passwords import Passwords, decode_hash
from discovery.features.etcd.api.methods import METHODS
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.auth import AuthState, User
from discovery.features.etcd.state.errors import EtcdError
from discovery.tasks import runtime
from discovery.telemetry import fields
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.transport.grpc.calls import Call, Router
from discovery.wire.grpc import GrpcError, Status

from .context import Context, parse

_log = logging.getLogger(__name__)
_login_log = RateLimitedLog(_log)

_MAX_LOGIN_BYTES: Final = 8192
"""Limit for a name and a password. Requests of unknown clients wait in memory, and a token must fit into a header."""


def _to_grant(request: m.AuthRoleGrantPermissionRequest) -> o.RoleGrantPermission:
    if not request.HasField("perm"):
        raise EtcdError(errors.PERMISSION_NOT_GIVEN)
    return o.RoleGrantPermission(request.name, o.Permission(request.perm.permType, request.perm.key, request.perm.range_end))


_CHANGES: Final[dict[str, Callable[[Any], o.AuthChange]]] = {
    "AuthEnable": lambda _: o.AuthEnable(runtime.create_secret(32)),
    "AuthDisable": lambda _: o.AuthDisable(),
    "UserDelete": lambda request: o.UserDelete(request.name),
    "UserGrantRole": lambda request: o.UserGrantRole(request.user, request.role),
    "UserRevokeRole": lambda request: o.UserRevokeRole(request.name, request.role),
    "RoleAdd": lambda request: o.RoleAdd(request.name),
    "RoleDelete": lambda request: o.RoleDelete(request.role),
    "RoleGrantPermission": _to_grant,
    "RoleRevokePermission": lambda request: o.RoleRevokePermission(request.role, request.key, request.range_end),
}
"""Methods that only convert their request into an operation."""


class AuthService:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._backend = context.backend
        self._passwords = Passwords(context.options.bcrypt_cost)

    def add_to(self, router: Router) -> None:
        router.add_unary("/etcdserverpb.Auth/Authenticate", self._authenticate)
        router.add_unary("/etcdserverpb.Auth/AuthStatus", self._status)
        router.add_unary("/etcdserverpb.Auth/UserAdd", self._add_user)
        router.add_unary("/etcdserverpb.Auth/UserChangePassword", self._change_password)
        router.add_unary("/etcdserverpb.Auth/UserGet", self._get_user)
        router.add_unary("/etcdserverpb.Auth/UserList", self._list_users)
        router.add_unary("/etcdserverpb.Auth/RoleGet", self._get_role)
        router.add_unary("/etcdserverpb.Auth/RoleList", self._list_roles)
        for name, convert in _CHANGES.items():
            router.add_unary(f"/etcdserverpb.Auth/{name}", partial(self._change, convert))

    # --- Login ---

    async def _authenticate(self, data: bytes, call: Call) -> bytes:
        self._context.admit(call)
        if len(data) > _MAX_LOGIN_BYTES:
            raise EtcdError(errors.REQUEST_TOO_LARGE)
        request = parse(m.AuthenticateRequest, data)
        await self._backend.barrier()
        checked_hash = self._find_password_hash(request.name)
        is_correct = await self._passwords.is_correct(request.password, checked_hash)
        if not is_correct or checked_hash != self._find_password_hash(request.name):
            # An unknown name may be a password that was typed into the wrong field.
            _login_log.warning("etcd login failed", user=request.name if checked_hash else "(unknown)")
            raise EtcdError(errors.AUTH_FAILED)
        auth = self._backend.store.auth
        return self._context.encode(m.AuthenticateResponse(token=self._context.tokens.issue(auth, auth.users[request.name])))

    def _find_password_hash(self, name: str) -> bytes:
        auth = self._backend.store.auth
        if not auth.is_enabled:
            raise EtcdError(errors.AUTH_NOT_ENABLED)
        user = auth.users.get(name)
        if user and user.no_password:
            raise GrpcError(Status.UNKNOWN, "auth: authentication failed, password was given for no password user")
        return user.password_hash if user else b""

    # --- Changes ---

    async def _change(self, convert: Callable[[Any], o.AuthChange], data: bytes, call: Call) -> bytes:
        return await self._write(convert(parse(METHODS[call.route.path].request, data)), call)

    async def _add_user(self, data: bytes, call: Call) -> bytes:
        request = parse(m.AuthUserAddRequest, data)
        no_password = request.options.no_password
        return await self._write(o.UserAdd(request.name, b"" if no_password else await self._hash(request), no_password), call)

    async def _change_password(self, data: bytes, call: Call) -> bytes:
        """Set a password. As in etcd, an empty one makes logins impossible."""
        request = parse(m.AuthUserChangePasswordRequest, data)
        password_hash = await self._hash(request) if request.password or request.hashedPassword else b""
        return await self._write(o.UserChangePassword(request.name, password_hash), call)

    async def _hash(self, request: m.AuthUserAddRequest | m.AuthUserChangePasswordRequest) -> bytes:
        if request.hashedPassword and not request.password:
            return decode_hash(request.hashedPassword)
        return await self._passwords.hash(request.password)

    async def _write(self, change: o.AuthChange, call: Call) -> bytes:
        self._context.admit(call)
        result = await self._context.write(change, call.caller, o.Done)
        target = getattr(change, "name", "")
        caller = call.caller.user if call.caller else ""
        _log.info("changed etcd's authentication", extra=fields(change=type(change).__name__, target=target, caller=caller))
        return self._context.header(result.revision)

    # --- Reads ---

    async def _read(self, call: Call, is_own: Callable[[User], bool] = lambda _: False) -> AuthState:
        """Return the newest state if the caller has the role root, or `is_own` holds for it. Raises `EtcdError`."""
        self._context.admit(call)
        await self._backend.barrier()
        store = self._backend.store
        store.authorizer.find_permissions(call.caller)
        user = store.auth.users.get(call.caller.user) if call.caller else None
        if not (user and is_own(user)):
            store.authorizer.require_root(call.caller)
        return store.auth

    async def _status(self, _data: bytes, call: Call) -> bytes:
        auth = await self._read(call)
        return self._context.encode(m.AuthStatusResponse(enabled=auth.is_enabled, authRevision=auth.revision))

    async def _get_user(self, data: bytes, call: Call) -> bytes:
        name = parse(m.AuthUserGetRequest, data).name
        auth = await self._read(call, lambda user: user.name == name)
        return self._context.encode(m.AuthUserGetResponse(roles=list(auth.require_user(name).roles)))

    async def _list_users(self, _data: bytes, call: Call) -> bytes:
        return self._context.encode(m.AuthUserListResponse(users=sorted((await self._read(call)).users)))

    async def _get_role(self, data: bytes, call: Call) -> bytes:
        name = parse(m.AuthRoleGetRequest, data).role
        role = (await self._read(call, lambda user: name in user.roles)).require_role(name)
        listed = [m.Permission(permType=each.kind, key=each.key, range_end=each.range_end) for each in role.permissions]
        return self._context.encode(m.AuthRoleGetResponse(perm=listed))

    async def _list_roles(self, _data: bytes, call: Call) -> bytes:
        return self._context.encode(m.AuthRoleListResponse(roles=sorted((await self._read(call)).roles)))
