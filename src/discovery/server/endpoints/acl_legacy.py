"""`ACL.Apply`, `ACL.Get` and `ACL.List`: tokens with rules of their own, as in Consul before version 1.4."""

import time
import uuid
from typing import Final

from discovery.acl.identities import GLOBAL_MANAGEMENT
from discovery.acl.identity import Identity
from discovery.acl.legacy import translate
from discovery.acl.rules import check_length
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.acl import LegacyToken, TokenRow
from discovery.model.commands import AclDelete, AclSet
from discovery.model.errors import InvalidRequest
from discovery.model.query import QueryResult
from discovery.server.access.resolver import is_expired
from discovery.state.acl import TOKENS
from discovery.tasks import in_batches

from .acl_base import WRITE, AclService
from .dispatch import Dispatcher
from .replies import build_reply

CLIENT: Final = "client"
MANAGEMENT: Final = "management"


def _show(row: TokenRow) -> LegacyToken | None:
    """Return a token as the old endpoints show it, or None if they cannot."""
    kind = row.legacy_type or (MANAGEMENT if GLOBAL_MANAGEMENT.id in row.policies else "")
    if not kind:
        return None
    return LegacyToken(
        id=row.secret,
        name=row.description,
        type=kind,
        rules=row.legacy_rules,
        create_index=row.create_index,
        modify_index=row.modify_index,
    )


class LegacyEndpoints:
    def __init__(self, service: AclService) -> None:
        self._service = service

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.ACL_LEGACY_APPLY, self._apply)
        dispatcher.add_endpoint(methods.ACL_LEGACY_GET, self._get, allow_stale=True)
        dispatcher.add_endpoint(methods.ACL_LEGACY_LIST, self._list)

    async def _apply(self, request: a.LegacyApplyRequest) -> str:
        """Create, change or delete a token, and return its secret."""
        service, given = self._service, request.acl
        service.require_enabled()
        if not service.is_primary:
            return await service.forward_to_primary(methods.ACL_LEGACY_APPLY, request)
        await service.authorize(request, WRITE)
        existing = service.acl.find_token(given.id) if given.id else None
        if request.op == "delete":
            if existing is not None:
                await service.write(AclDelete(tokens=[existing.accessor]))
            return given.id
        if given.type not in (CLIENT, MANAGEMENT):
            raise InvalidRequest("Invalid ACL Type")
        check_length(given.rules)
        translate(given.rules)
        row = TokenRow(
            existing.accessor if existing is not None else str(uuid.uuid4()),
            given.id or str(uuid.uuid4()),
            given.name,
            policies=(GLOBAL_MANAGEMENT.id,) if given.type == MANAGEMENT else (),
            created=existing.created if existing is not None else time.time_ns(),
            legacy_type=given.type,
            legacy_rules=given.rules if given.type == CLIENT else "",
        )
        await service.write(AclSet(tokens=[row]))
        return row.secret

    async def _get(self, request: a.LegacyReadRequest) -> a.LegacyResponse:
        """Return the token with a secret, which needs no permission: the caller knows it."""

        def read(_: Identity | None) -> QueryResult[list[LegacyToken]]:
            row = self._service.acl.find_token(request.acl)
            shown = None if row is None or is_expired(row, time.time()) else _show(row)
            return self._service.acl.read([] if shown is None else [shown], TOKENS)

        return await self._service.reply(a.LegacyResponse, request, "acls", read, None)

    async def _list(self, request: a.LegacyReadRequest) -> a.LegacyResponse:
        service = self._service
        result = await service.query(request, lambda _: service.acl.read(list(service.acl.tokens.rows.values()), TOKENS), WRITE)
        now = time.time()
        shown = [_show(row) async for batch in in_batches(result.value) for row in batch if not is_expired(row, now)]
        tokens = sorted((token for token in shown if token is not None), key=lambda token: token.id)
        return build_reply(service.replica, a.LegacyResponse, request, result.index, acls=tokens)
