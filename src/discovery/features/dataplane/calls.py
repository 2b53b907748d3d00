"""Steps that all methods share: limits, the check of the token, the audit log, and the conversion of errors."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from discovery.acl.identity import Identity, TokenUnknown
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, NoLeader
from discovery.http.audit import AuditLog
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Empty
from discovery.server.context import ServerContext
from discovery.server.request_limits import PortLimits
from discovery.tasks import client_address
from discovery.transport.grpc.calls import Call, Kind, Route, Router
from discovery.wire.grpc import GrpcError, Status
from discovery.wire.protobuf import InvalidMessage

Handler = Callable[[bytes, Call], Awaitable[bytes | None]]

MAX_REQUEST_BYTES: Final = 128 * 1024
"""Limit for a request. The longest valid ones have a bearer token or a DNS message of 64 KiB."""
MAX_FIELDS: Final = 768
"""Limit for the fields of a request. A login's metadata has at most 1,024 characters, and needs three fields per entry."""
_TASK_BYTES: Final = 4096
"""Estimated memory of the task of a call."""

_STATUSES: Final = {
    ErrorKind.ACL_DISABLED: Status.FAILED_PRECONDITION,
    ErrorKind.ACL_OBJECT_MISSING: Status.INVALID_ARGUMENT,
    ErrorKind.CREDENTIALS_REFUSED: Status.UNAUTHENTICATED,
    ErrorKind.NEEDS_BOOTSTRAP: Status.UNAUTHENTICATED,
    ErrorKind.TOKEN_UNKNOWN: Status.UNAUTHENTICATED,
    ErrorKind.PERMISSION_DENIED: Status.PERMISSION_DENIED,
    # Only this status makes a client move to another server.
    ErrorKind.REQUEST_LIMIT: Status.RESOURCE_EXHAUSTED,
}


def add_method(
    router: Router,
    name: str,
    handler: Handler,
    limits: PortLimits | None,
    *,
    kind: Kind = "unary",
    is_write: bool = False,
    audit: AuditLog | None = None,
) -> None:
    """Serve the method `hashicorp.consul.NAME`. The handler may raise `GrpcError`, `DiscoveryError` and `InvalidMessage`.

    With `audit`, each call is recorded before it ends. The handler may set `call.caller` to the record's field `auth`.
    """
    path = f"/hashicorp.consul.{name}"
    counted_as = Method(path, Empty, Empty, write=is_write)

    async def serve(request: bytes, call: Call) -> bytes | None:
        client_address.set(call.client)
        try:
            if limits is not None:
                await limits.admit(counted_as, is_leader=False)
            return await handler(request, call)
        except InvalidMessage as error:
            raise GrpcError(Status.INVALID_ARGUMENT, f"the request is not valid: {error}") from None
        except DiscoveryError as error:
            other = Status.INVALID_ARGUMENT if error.status in (400, 413) else Status.UNAVAILABLE
            raise GrpcError(_STATUSES.get(error.kind, other), error.text) from None

    def start(request: bytes, call: Call) -> None:
        work: Callable[[], Awaitable[bytes | None]]
        if len(request) > MAX_REQUEST_BYTES:
            call.hold(_TASK_BYTES)
            work = partial(_reject_size, len(request))
        else:
            # The port counts the request itself, but not its decoded fields and their texts.
            call.hold(_TASK_BYTES + 2 * len(request) + 64 * min(len(request) // 2, MAX_FIELDS))
            work = partial(serve, request, call)
        call.respond_with(work if audit is None else partial(_run_audited, audit, call, work))

    router.routes[path] = Route(path, kind, start)


async def _reject_size(size_bytes: int) -> None:
    raise GrpcError(Status.INVALID_ARGUMENT, f"the request has {size_bytes} bytes, expected at most {MAX_REQUEST_BYTES}")


async def _run_audited(audit: AuditLog, call: Call, work: Callable[[], Awaitable[bytes | None]]) -> bytes | None:
    """Run `work`, and record its outcome. A cancelled call is recorded too, because its write may still be committed."""
    status = Status.INTERNAL
    try:
        response = await work()
        status = Status.OK
    except GrpcError as error:
        status = error.status
        raise
    except asyncio.CancelledError:
        status = Status.CANCELLED
        raise
    finally:
        request = {"operation": "POST", "endpoint": call.route.path, "remote_addr": call.client}
        record = audit.record("GRPCEvent", call.caller, request, status.name)
        if record is not None and status is not Status.CANCELLED:
            await record
    return response


async def identify(server: ServerContext, secret: str) -> Identity:
    """Return the identity of a token, even if a login at the leader has only just created it. Raises `DiscoveryError`."""
    try:
        return await server.identities.resolve(secret)
    except TokenUnknown:
        if not await server.dispatcher.confirm_consistency():
            raise NoLeader("this server does not know the token, and may be missing recent changes") from None
    return await server.identities.resolve(secret)


async def require_token(server: ServerContext, call: Call) -> None:
    """Reject a call without a valid token, if ACLs are enforced. Raises `DiscoveryError` and `GrpcError`."""
    if (await identify(server, call.metadata.token)).is_anonymous and not server.access.report_only:
        raise GrpcError(Status.UNAUTHENTICATED, "this method needs an ACL token, send one in the metadata x-consul-token")


def require_default_tenancy(*, namespace: str, partition: str) -> None:
    """Reject a request for another namespace or partition than the only one. Raises `GrpcError`."""
    for name, value in (("namespace", namespace), ("partition", partition)):
        if value.lower() not in ("", "default"):
            text = f'the {name} is {value!r:.100}, expected "default": {name}s are a Consul Enterprise feature'
            raise GrpcError(Status.INVALID_ARGUMENT, text)
