"""`ACL.Token*`: tokens, and the permissions that client agents fetch."""

from contextlib import nullcontext
from typing import Final

from msgspec.structs import replace

from discovery.acl.identities import has_service_identity
from discovery.acl.identity import ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, Identity
from discovery.acl.permissions import ACL
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.identifiers import fold
from discovery.model import acl as a
from discovery.model.acl import TokenRow
from discovery.model.commands import AclDelete
from discovery.model.query_results import QueryResult
from discovery.model.rpc import methods
from discovery.server.access.call import READ, WRITE
from discovery.server.access.resolver import is_expired
from discovery.server.access.tokens import create_token, update_token
from discovery.state.acl import TOKENS, AccessControl
from discovery.state.containers.chunks import Chunks
from discovery.state.lookup import is_uuid, require_uuid
from discovery.tasks import join_in_steps, runtime

from .acl_base import AclService
from .acl_conditions import identify

HIDDEN: Final = "<hidden>"
"""Text that replaces a token's secret in replies to callers who may not see the secret."""


def install(service: AclService) -> None:
    service.add(methods.ACL_TOKEN_READ, _read, allow_stale=True)
    service.add(methods.ACL_TOKEN_LIST, _list, allow_stale=True)
    service.add(methods.ACL_TOKEN_BATCH_READ, _read_batch, allow_stale=True)
    service.add(methods.ACL_PERMISSIONS, _read_permissions, allow_stale=True, for_catalog=True)
    service.add(methods.ACL_TOKEN_SET, _set)
    service.add(methods.ACL_TOKEN_CLONE, _clone)
    service.add(methods.ACL_TOKEN_DELETE, _delete)


async def _read(service: AclService, request: a.TokenReadRequest) -> a.TokenResponse:
    # The owner of a secret may read its token.
    is_own = request.token_id_type != a.ACCESSOR
    if not service.has_local_tokens:
        reply = await service.forward_to_primary(methods.ACL_TOKEN_READ, request)
        return replace(reply, token=None) if is_own and reply.token is not None and reply.token.local else reply
    if is_own and not service.is_primary and await service.resolver.resolve_token(request.token_id) is None:
        return service.server.build_reply(a.TokenResponse, request, 1, source_datacenter=service.datacenter)

    def read(acl: AccessControl, identity: Identity | None) -> QueryResult[tuple[a.AclToken | None, bool]]:
        if not is_own:
            require_uuid(request.token_id, "acl token")
        row = acl.find_token(request.token_id) if is_own else acl.tokens.rows.get(request.token_id)
        return acl.read(_show(acl, row, identity), TOKENS)

    result = await service.query(request, read, None if is_own else READ)
    token, redacted = result.value
    if is_own and token is not None:
        service.resolver.uses.last_uses[token.accessor_id] = runtime.time()
    return service.server.build_reply(
        a.TokenResponse, request, result.index, token=token, redacted=redacted, source_datacenter=service.datacenter
    )


def _show(acl: AccessControl, row: TokenRow | None, identity: Identity | None) -> tuple[a.AclToken | None, bool]:
    """Return a token as the caller may see it, and whether its secret was hidden. A missing or expired token gives None.

    `identity` is None if the caller has looked the token up by its secret, which then need not be hidden.
    """
    if row is None or is_expired(row, runtime.time()):
        return None, False
    token = acl.show_token(row)
    if identity is None or identity.authorizer.allows(ACL, WRITE):
        return token, False
    return replace(token, secret_id=HIDDEN), True


async def _read_batch(service: AclService, request: a.TokenBatchReadRequest) -> a.TokenBatchResponse:

    def read(acl: AccessControl, identity: Identity | None) -> QueryResult[list[tuple[a.AclToken | None, bool]]]:
        rows = acl.tokens.rows
        return acl.read([_show(acl, rows.get(accessor), identity) for accessor in request.accessor_ids or ()], TOKENS)

    result = await service.query(request, read)
    found = [token for token, _ in result.value if token is not None]
    return service.server.build_reply(
        a.TokenBatchResponse,
        request,
        result.index,
        tokens=found,
        redacted=any(redacted for _, redacted in result.value),
        removed=len(found) != len(request.accessor_ids or ()),
    )


async def _list(service: AclService, request: a.TokenListRequest) -> a.TokenListResponse:
    if not service.has_local_tokens:
        return await service.forward_to_primary(
            methods.ACL_TOKEN_LIST, replace(request, include_local=False, include_global=True)
        )
    # Older callers do not say which tokens they want.
    every = request.include_local == request.include_global
    method = fold(request.auth_method)
    service_name = request.service_name
    now = runtime.time()

    def matches(row: TokenRow) -> bool:
        return (
            (every or row.local is request.include_local)
            and (not request.policy or request.policy in row.policies)
            and (not request.role or request.role in row.roles)
            and (not method or fold(row.auth_method) == method)
            and (not service_name or has_service_identity(row, service_name))
            and not is_expired(row, now)
        )

    def read(acl: AccessControl, identity: Identity | None) -> QueryResult[Chunks[a.AclTokenStub]]:
        if sum(map(bool, (request.policy, request.role, method, service_name))) > 1:
            # Consul 1.8 has no filter for services, and does not name it.
            names = "policy, role, serviceName," if service_name else "policy, role,"
            raise InvalidRequest(f"can only filter by one of {names} or methodName at a time")
        if not request.include_secrets:
            return acl.list_tokens(matches)
        can_see_secrets = identity is not None and identity.authorizer.allows(ACL, WRITE)
        return acl.list_tokens(matches, None if can_see_secrets else HIDDEN)

    result = await service.query(request, read)
    tokens = await join_in_steps(result.value)
    return service.server.build_reply(a.TokenListResponse, request, result.index, tokens=tokens)


async def _read_permissions(service: AclService, request: a.PermissionsRequest) -> a.Permissions:
    """Return the rules of the token with the request's secret, so that a client agent can check requests itself.

    Knowing the secret is the only permission needed.
    """

    secret = request.token or ANONYMOUS_SECRET

    def read(acl: AccessControl, _: Identity | None) -> QueryResult[None]:
        row = acl.find_token(secret)
        return QueryResult(acl.permissions_index(row), None, acl.permissions_topics(row))

    watched = await service.read(AccessControl.find_token, secret) if request.min_query_index else None
    with service.resolver.uses.record_watch(watched.accessor) if watched else nullcontext():
        result = await service.query(request, read, None)
    row = await service.resolver.resolve_token(secret)
    if row is None and secret == ANONYMOUS_SECRET:
        row = TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET)
    if row is None or is_expired(row, runtime.time()):
        return service.server.build_reply(a.Permissions, request, result.index)
    service.resolver.uses.last_uses[row.accessor] = runtime.time()
    sources = await service.read(service.resolver.list_sources, row)
    return service.server.build_reply(
        a.Permissions,
        request,
        result.index,
        found=True,
        accessor_id=row.accessor,
        description=row.description,
        expiration_time=row.expires,
        policies=[a.PolicyText(source.policy, source.rules) for source in sources],
        changed_index=await service.read(AccessControl.find_last_change, row),
        is_watchable=service.is_primary and not row.expires,
    )


async def _set(service: AclService, request: a.TokenSetRequest) -> a.AclToken:
    token = request.acl_token
    if not service.has_local_tokens or not (service.is_primary or token.local):
        return await service.forward_to_primary(methods.ACL_TOKEN_SET, request)
    await service.authorize(request, WRITE)
    return await _write(service, token, is_new=request.create or not token.accessor_id, condition=request.condition)


async def _write(service: AclService, token: a.AclToken, *, is_new: bool, condition: a.Condition | None = None) -> a.AclToken:
    now = int(runtime.time() * 1e9)
    row = await service.read(create_token if is_new else update_token, token, now)
    old = await service.read(lambda acl: acl.tokens.rows.get(row.accessor))
    if old is not None:
        await service.check(identify(old), condition)
        await service.server.access_task.revocations.record_if_demoted(old, row)
        # The token may have been deleted meanwhile, and must not return.
        row = await service.read(update_token, token, now)
    stored = await service.write(row, condition)
    await service.server.access_task.revocations.allow(row)
    return await service.show_written(AccessControl.show_token, stored)


async def _clone(service: AclService, request: a.TokenSetRequest) -> a.AclToken:
    """Create a token with the permissions of another one. The request can set its description."""
    given = request.acl_token
    if not service.has_local_tokens:
        return await service.forward_to_primary(methods.ACL_TOKEN_CLONE, request)
    await service.authorize(request, WRITE)
    row = await service.read(lambda acl: acl.tokens.rows.get(given.accessor_id))
    if row is None or is_expired(row, runtime.time()):
        if service.is_primary:
            raise DiscoveryError("token does not exist: ACL not found", status=403, kind=ErrorKind.ACL_OBJECT_MISSING)
        return await service.forward_to_primary(methods.ACL_TOKEN_CLONE, request)
    if row.auth_method:
        raise InvalidRequest("Cannot clone a token created from an auth method")
    if not (row.local or service.is_primary):
        return await service.forward_to_primary(methods.ACL_TOKEN_CLONE, request)
    token = await service.read(AccessControl.show_token, row)
    description = given.description or row.description
    copy = replace(token, accessor_id="", secret_id="", name=given.name or row.name, description=description)
    return await _write(service, copy, is_new=True)


async def _delete(service: AclService, request: a.TokenDeleteRequest) -> str:
    """Delete a token, and return its accessor, or an empty text if it did not exist."""
    # A local token from a time with token replication would be valid again after a promotion.
    own = await service.read(lambda acl: acl.tokens.rows.get(request.token_id))
    if not service.has_local_tokens and not (own and own.local):
        return await service.forward_to_primary(methods.ACL_TOKEN_DELETE, request)
    identity = await service.authorize(request, WRITE)
    if not is_uuid(request.token_id):
        raise InvalidRequest("Accessor ID is missing or an invalid UUID")
    if request.token_id == ANONYMOUS_ACCESSOR:
        raise InvalidRequest("Delete operation not permitted on the anonymous token")
    row = await service.read(lambda acl: acl.tokens.rows.get(request.token_id))
    if identity.accessor_id == request.token_id:
        raise InvalidRequest("Deletion of the request's authorization token is not permitted")
    if not service.is_primary and (row is None or not row.local):
        return await service.forward_to_primary(methods.ACL_TOKEN_DELETE, request)
    if row is None:
        return ""
    await service.check(identify(row), request.condition)
    await service.server.access_task.revocations.record(row)
    await service.delete(AclDelete(tokens=[row.accessor]), request.condition)
    return row.accessor
