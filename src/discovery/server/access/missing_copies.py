"""Policies and roles that are fetched from the primary datacenter because replication has not copied them yet.

The primary datacenter owns all policies and roles, the *originals*. A secondary datacenter decides about requests with its
*copies* of them, which arrive with a delay. A token that is fetched from the primary datacenter can therefore link to a policy
that has no copy yet.

The rule: whenever a server fetches a token, it also fetches the token's policies and roles that have no copy. It uses the token's
own secret for that, so it does not depend on the replication token. An original is used until its copy arrives, or until the
token is fetched again. For example:

1. An operator creates the policy `deny-payments` and a token with that policy in the primary datacenter.
2. A client uses the token in a secondary datacenter at once. The server fetches the token, finds no copy of the policy, and
   fetches the original.
3. The server decides about the request with the rules of the original.
4. Replication copies the policy. The server forgets the original, so that later changes and a deletion of the copy take effect.

It would be wrong to treat a policy without a copy as deleted. The token would be missing the policy's permissions, and also its
denials, so it could get access that it must not have.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import msgspec

from discovery.acl.identity import is_refusal
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.model import acl as a
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.replication.store_reader import StoreReader
from discovery.state.catalog_state import CatalogState

from .sources import NO_ORIGINALS, Originals

_CAPACITY: Final = 16_384


class MissingCopies:
    """Policies and roles that were fetched from the primary datacenter because replication has not copied them yet.

    They are stored by the secret of the token that needs them. `call_primary` executes a request in the primary datacenter.
    """

    def __init__(self, reader: StoreReader, call_primary: Callable[[Method[Any, Any], Any], Awaitable[Any]]) -> None:
        self._reader = reader.catalog
        self._call_primary = call_primary
        self._originals: BoundedMap[str, Originals] = BoundedMap(_CAPACITY)
        self._version: object = None
        reader.follow(self._drop_copied)

    def get(self, secret: str) -> Originals:
        return self._originals.get(secret, NO_ORIGINALS)

    async def call[Request: msgspec.Struct, Reply](
        self, datacenter: str, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Execute a request in the primary datacenter.

        If it returns a global token, also fetch its uncopied policies and roles.
        """
        reply: Reply = await self._call_primary(method, request)
        if isinstance(reply, a.TokenResponse) and reply.token is not None and not reply.token.local:
            await self._fetch_originals(a.build_token_row(reply.token))
        return reply

    def _drop_copied(self, store: CatalogState) -> None:
        """Forget the fetched policies and roles that now have a copy, so that a deletion of the copy takes effect."""
        acl = store.acl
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

        def list_missing_policies(store: CatalogState) -> list[str]:
            all_roles = [*roles.values(), *store.acl.linked(token.roles, store.acl.roles)]
            linked = {*token.policies, *(link.id for role in all_roles for link in role.policies or ())}
            return sorted(key for key in linked if key not in store.acl.policies.rows)

        missing_roles = await self._reader.read(lambda store: [key for key in token.roles if key not in store.acl.roles.rows])
        roles = await _read_own(read_roles, missing_roles)
        policies = await _read_own(read_policies, await self._reader.read(list_missing_policies))
        if roles or policies:
            self._originals.put(token.secret, Originals(policies, roles))
            # Copies may have arrived meanwhile.
            self._version = None
        else:
            self._originals.pop(token.secret)


async def _read_own(read: Callable[[list[str]], Awaitable[Iterable[Any]]], ids: list[str]) -> dict[str, Any]:
    """Fetch a token's policies or roles by id, and leave out those that the primary datacenter refuses to return.

    It rejects ids that no longer belong to the token. An outdated copy of a role may still name such ids.
    """
    try:
        return {row.id: row for row in await read(ids)} if ids else {}
    except DiscoveryError as error:
        if not is_refusal(error):
            raise
    return {key: row for each in ids for key, row in (await _read_own(read, [each])).items()} if len(ids) > 1 else {}
