"""`ACL.Apply`, `ACL.Get` and `ACL.List`: tokens with rules of their own, as in Consul before version 1.4."""

import asyncio
from typing import Final

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.legacy import translate
from discovery.acl.rules import check_length
from discovery.base.errors import InvalidRequest
from discovery.model import acl as a
from discovery.model.acl import LegacyToken, TokenRow
from discovery.model.commands import AclDelete
from discovery.model.query_results import QueryResult
from discovery.model.rpc import methods
from discovery.server.access.call import WRITE
from discovery.server.access.resolver import is_expired
from discovery.state.acl import TOKENS, AccessControl
from discovery.tasks import in_batches, runtime

from .acl_base import AclService

CLIENT: Final = "client"
MANAGEMENT: Final = "management"


def install(service: AclService) -> None:
    service.add_write(methods.ACL_LEGACY_APPLY, _apply, in_primary=True)
    if service.has_local_tokens:
        service.add_read(methods.ACL_LEGACY_GET, lambda reply: reply.acls, _get, None)
        service.add(methods.ACL_LEGACY_LIST, _list)
    else:
        service.add(methods.ACL_LEGACY_GET, lambda _, request: service.forward_to_primary(methods.ACL_LEGACY_GET, request))
        service.add(methods.ACL_LEGACY_LIST, lambda _, request: service.forward_to_primary(methods.ACL_LEGACY_LIST, request))


def _show(row: TokenRow) -> LegacyToken | None:
    """Return a token in the form of the ACL API before Consul 1.4, or None if that form cannot represent the token."""
    # The copy in a secondary datacenter has no type.
    if row.legacy_type:
        kind = row.legacy_type
    elif GLOBAL_MANAGEMENT.id in row.policies:
        kind = MANAGEMENT
    elif row.legacy_rules:
        kind = CLIENT
    else:
        return None
    return LegacyToken(
        id=row.secret,
        name=row.description,
        type=kind,
        rules=row.legacy_rules,
        create_index=row.create_index,
        modify_index=row.modify_index,
    )


async def _apply(service: AclService, request: a.LegacyApplyRequest) -> str:
    """Create, change or delete a token, and return its secret."""
    given = request.acl
    if request.op != "delete":
        if given.type not in (CLIENT, MANAGEMENT):
            raise InvalidRequest("Invalid ACL Type")
        check_length(given.rules)
        await asyncio.to_thread(translate, given.rules)
    existing = await service.read(AccessControl.find_token, given.id) if given.id else None
    if existing is not None and (request.op == "delete" or given.type == CLIENT):
        await service.server.access_task.revocations.record(existing, is_deleted=request.op == "delete")
    if request.op == "delete":
        if existing is not None:
            await service.delete(AclDelete(tokens=[existing.accessor]))
        return given.id
    row = TokenRow(
        existing.accessor if existing is not None else runtime.create_uuid(),
        given.id or runtime.create_uuid(),
        given.name,
        policies=(GLOBAL_MANAGEMENT.id,) if given.type == MANAGEMENT else (),
        created=existing.created if existing is not None else runtime.time_ns(),
        legacy_type=given.type,
        legacy_rules=given.rules if given.type == CLIENT else "",
    )
    await service.write(row)
    await service.server.access_task.revocations.allow(row)
    return row.secret


def _get(acl: AccessControl, request: a.LegacyReadRequest) -> QueryResult[list[LegacyToken]]:
    """Return the token that has the requested secret. This needs no permission, because the caller already knows the secret."""
    row = acl.find_token(request.acl)
    shown = None if row is None or is_expired(row, runtime.time()) else _show(row)
    return acl.read([] if shown is None else [shown], TOKENS)


async def _list(service: AclService, request: a.LegacyReadRequest) -> a.LegacyResponse:
    result = await service.query(request, lambda acl, _: acl.read(list(acl.tokens.rows.values()), TOKENS), WRITE)
    now = runtime.time()
    shown = [_show(row) async for batch in in_batches(result.value) for row in batch if not is_expired(row, now)]
    tokens = sorted((token for token in shown if token is not None), key=lambda token: token.id)
    return service.server.build_reply(a.LegacyResponse, request, result.index, acls=tokens)
