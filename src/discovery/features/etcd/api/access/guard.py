"""Authentication of every call before its handler starts.

If ACLs deny by default, the API is not open while etcd's authentication is off: a caller then needs a client certificate, or
access to a Unix socket. Other hosts cannot even connect without one. Local callers can, for health checks and for a clear error.
"""

import asyncio
import ipaddress
from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Final

from discovery.features.etcd.api.services.context import Context
from discovery.features.etcd.state import errors
from discovery.features.etcd.state.errors import EtcdError
from discovery.features.etcd.state.operations import Caller
from discovery.transport.grpc.calls import Call, DirectHandler, Router, has_credential

from .tokens import read_login_revision

_STATUS: Final = "/etcdserverpb.Maintenance/Status"
_MAX_WAITING_BYTES: Final = 64 << 20
"""Limit for the requests that wait until this server has caught up."""


class Rule(Enum):
    """Callers that may start a method while authentication is on. A method without a rule stops the start of the agent."""

    PUBLIC = auto()
    """Any client."""
    PER_REQUEST = auto()
    """Any client. The handler authenticates each request of the stream."""
    USER = auto()
    """Any user. The store checks the permissions for writes, and the handler those for reads."""
    ROOT = auto()
    """Users with the role root."""


_METHODS: Final = {
    Rule.PUBLIC: {"grpc.health.v1.Health": "Check Watch", "etcdserverpb.Auth": "Authenticate"},
    Rule.PER_REQUEST: {"etcdserverpb.Watch": "Watch"},
    Rule.USER: {
        "etcdserverpb.KV": "Range Put DeleteRange Txn",
        "etcdserverpb.Lease": "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
        "etcdserverpb.Cluster": "MemberList",
        "etcdserverpb.Maintenance": "Alarm",
        "etcdserverpb.Auth": "UserGet RoleGet",
        "v3lockpb.Lock": "Lock Unlock",
        "v3electionpb.Election": "Campaign Proclaim Leader Observe Resign",
    },
    Rule.ROOT: {
        "etcdserverpb.KV": "Compact",
        "etcdserverpb.Cluster": "MemberAdd MemberRemove MemberUpdate MemberPromote",
        "etcdserverpb.Maintenance": "Status Defragment Hash HashKV Snapshot Downgrade MoveLeader",
        "etcdserverpb.Auth": (
            "AuthEnable AuthDisable AuthStatus UserAdd UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole "
            "RoleAdd RoleList RoleDelete RoleGrantPermission RoleRevokePermission"
        ),
    },
}

RULES: Final = {
    f"/{service}/{name}": rule
    for rule, services in _METHODS.items()
    for service, names in services.items()
    for name in names.split()
}
"""Rules by the path in gRPC."""


class Guard:
    """Access control of one server. It calls `on_disabled` when callers need a credential because authentication is off."""

    def __init__(self, context: Context, on_disabled: Callable[[], None]) -> None:
        self._context = context
        self._backend = context.backend
        self._on_disabled = on_disabled
        self._requires_identity = context.options.requires_identity
        self._is_enabled = self._is_disabled = False
        """State of authentication. Both are false after a restart, until the log is replayed."""
        self._waiting_bytes = 0
        self._backend.subscribe(self._refresh)

    def protect(self, router: Router) -> None:
        """Put the check of its rule before each handler. The handlers find the result in `Call.caller`."""
        for path, route in router.routes.items():
            if RULES[path] is not Rule.PUBLIC:
                router.routes[path] = replace(route, start=self._wrap(route.start, needs_root=RULES[path] is Rule.ROOT))

    def find_refusal(self, transport: asyncio.Transport) -> str | None:
        """Return why a client may not be connected, or None if it may."""
        self._refresh()
        if not self._requires_identity or self._is_enabled or has_credential(transport):
            return None
        address = transport.get_extra_info("peername")
        if address and ipaddress.ip_address(address[0]).is_loopback:
            return None
        reason = 'ACLs deny by default, so other hosts need TLS with etcd.trusted_ca_file, or "etcdctl auth enable"'
        return reason if self._is_disabled else f"{reason}; the latter counts when this server has found a leader"

    def _refresh(self) -> None:
        if self._backend.has_caught_up:
            was_enabled = self._is_enabled
            self._is_enabled = self._backend.store.auth.is_enabled
            self._is_disabled = not self._is_enabled
            if was_enabled and self._is_disabled and self._requires_identity:
                self._on_disabled()

    def _wrap(self, handler: DirectHandler, *, needs_root: bool) -> DirectHandler:
        def start(request: bytes, call: Call) -> None:
            is_open = self._is_disabled and (call.has_credential or not self._requires_identity)
            if (is_open and call.metadata.is_anonymous) or self._try_accept(call, needs_root):
                handler(request, call)
            else:
                call.start_after(partial(self._decide, call, len(request), self._is_enabled), partial(handler, request, call))

        return start

    def _try_accept(self, call: Call, needs_root: bool) -> bool:
        """Return whether the state of this server is sufficient to accept the call."""
        store = self._backend.store
        metadata = call.metadata
        if not store.auth.is_enabled:
            if self._requires_identity and not call.has_credential:
                return False
            if metadata.token:
                return self._is_disabled and read_login_revision(metadata.token) < store.auth.revision
            # The leader may already have enabled authentication.
            call.caller = Caller(metadata.common_name) if metadata.common_name else None
            return self._is_disabled
        try:
            self._authenticate(call, needs_root)
        except EtcdError:
            return False
        return self._is_enabled

    def _authenticate(self, call: Call, needs_root: bool) -> None:
        store = self._backend.store
        call.caller = self._context.tokens.identify(store.auth, call.metadata)
        if needs_root:
            store.authorizer.require_root(call.caller)

    async def _decide(self, call: Call, size: int, was_enabled: bool) -> None:
        """Decide with the newest state, because this server may be missing a login or a grant. Raises `EtcdError`."""
        backend = self._backend
        rule = RULES[call.route.path]
        self._context.admit(call)
        # Operators need the status of a restarted server that finds no leader.
        if backend.has_leader or not (backend.has_caught_up or call.route.path == _STATUS):
            await self._catch_up(size)
        self._refresh()
        if not backend.store.auth.is_enabled:
            if was_enabled and self._requires_identity:
                # The call may come from one of the connections that are being closed.
                raise EtcdError(errors.AUTH_JUST_DISABLED)
            if self._requires_identity and not call.has_credential and call.route.path != _STATUS:
                raise EtcdError(errors.NO_CREDENTIAL)
        elif rule is not Rule.PER_REQUEST:
            self._authenticate(call, rule is Rule.ROOT)

    async def _catch_up(self, size: int) -> None:
        if self._waiting_bytes > _MAX_WAITING_BYTES:
            raise EtcdError(errors.TOO_MANY_REQUESTS)
        self._waiting_bytes += size
        try:
            await self._backend.barrier()
        finally:
            self._waiting_bytes -= size
