"""Policies and roles that a token of the primary datacenter has, and that replication has not copied.

They are fetched together with the token, with its own secret, and are valid as long as it is. Otherwise they would count as
deleted, and the token would lack their permissions and their denials.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from discovery.acl.identity import is_refusal
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.bounded_map import BoundedMap
from discovery.model.errors import DiscoveryError
from discovery.model.methods import Method, Reply, Request
from discovery.state.store import StateStore

from .sources import NO_ORIGINALS, Originals

_CAPACITY: Final = 16_384


class MissingCopies:
    """Originals by the secrets of their tokens. `call_primary` executes a request in the primary datacenter."""

    def __init__(self, store: StateStore, call_primary: Callable[[Method[Any, Any], Any], Awaitable[Any]]) -> None:
        self._store = store
        self._call_primary = call_primary
        self._originals: BoundedMap[str, Originals] = BoundedMap(_CAPACITY)
        self._version = store.acl.version

    def get(self, secret: str) -> Originals:
        return self._originals.get(secret, NO_ORIGINALS)

    async def call(self, datacenter: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Execute a request of `RemoteTokens`. If it reads a token, also fetch what is missing for that."""
        reply: Reply = await self._call_primary(method, request)
        if isinstance(reply, a.TokenResponse) and reply.token is not None and not reply.token.local:
            await self._fetch_originals(a.build_token_row(reply.token))
        return reply

    def drop_copied(self) -> None:
        """Forget the originals that have a copy now, so that its deletion takes effect. Call it after each pass of apply."""
        acl = self._store.acl
        if acl.version is not self._version:
            self._version = acl.version
            for originals in self._originals.values():
                for fetched, copies in ((originals.policies, acl.policies.rows), (originals.roles, acl.roles.rows)):
                    for key in [key for key in fetched if key in copies]:
                        del fetched[key]

    async def _fetch_originals(self, token: a.TokenRow) -> None:
        async def read_roles(ids: list[str]) -> Iterable[a.AclRole]:
            request = a.RoleBatchRequest(token=token.secret, role_ids=ids)
            return (await self._call_primary(methods.ACL_ROLE_RESOLVE, request)).roles or ()

        async def read_policies(ids: list[str]) -> Iterable[a.AclPolicy]:
            request = a.PolicyBatchRequest(token=token.secret, policy_ids=ids)
            return (await self._call_primary(methods.ACL_POLICY_RESOLVE, request)).policies or ()

        roles = await _read_own(read_roles, [key for key in token.roles if key not in self._store.acl.roles.rows])
        acl = self._store.acl
        all_roles = [*roles.values(), *acl.linked(token.roles, acl.roles)]
        linked = {*token.policies, *(link.id for role in all_roles for link in role.policies or ())}
        policies = await _read_own(read_policies, sorted(key for key in linked if key not in acl.policies.rows))
        if roles or policies:
            self._originals.put(token.secret, Originals(policies, roles))
            # Copies may have arrived meanwhile.
            self._version = None
        else:
            self._originals.pop(token.secret)


async def _read_own(read: Callable[[list[str]], Awaitable[Iterable[Any]]], ids: list[str]) -> dict[str, Any]:
    """Return objects by id, except those that the token no longer has. An old copy of a role may still name them."""
    try:
        return {row.id: row for row in await read(ids)} if ids else {}
    except DiscoveryError as error:
        if not is_refusal(error):
            raise
    return {key: row for each in ids for key, row in (await _read_own(read, [each])).items()} if len(ids) > 1 else {}
