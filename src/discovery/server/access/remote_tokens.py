"""Lookup of tokens in the primary datacenter, for the servers of the other datacenters.

The primary datacenter owns the *global* tokens, which are valid in all datacenters. A server that has no replicated copies of
them must ask the primary datacenter. Asking for every request would be slow, and would stop this datacenter during an *outage*,
that is, while the primary datacenter cannot be reached.

The rule: a fetched token is cached for `acl.token_ttl`. After that time the server fetches it again. If that fails,
`acl.down_policy` decides: with `deny` the request fails, and otherwise the cached token stays valid. For example, with
`extend-cache` and a TTL of 30 seconds:

1. A request has a token that is not cached. The server fetches the token and caches it.
2. The link to the primary datacenter fails. Requests within the 30 seconds use the cached token.
3. A later request starts a refresh, waits for at most a second, and then uses the cached token. A request with a token that is
   not cached fails.
4. The link returns. The next refresh finds that the token was deleted in the meantime, and the server rejects it from then on.

With `async-cache`, the request of step 3 does not wait at all.

With `deny`, it would not be enough to trust replicated copies, because replication may have stopped unnoticed. So the copies of a
token, its policies and its roles are compared with the originals once in each TTL (`require_current_copies`).
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.acl.identity import ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET, PermissionDenied, TokenUnchecked, is_refusal
from discovery.acl.settings import AccessOptions
from discovery.base.bounded_map import BoundedMap
from discovery.base.errors import DiscoveryError
from discovery.model import acl as a
from discovery.model.acl import TokenRow
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.replication.store_reader import Reader
from discovery.state.acl import GLOBAL_MANAGEMENT_ID
from discovery.state.catalog_state import CatalogState
from discovery.tasks import runtime, start_task

from .sources import list_sources

_CAPACITY: Final = 16_384
_REFRESH_WAIT_SECONDS: Final = 1.0
"""Maximum time that a request waits for the primary datacenter to refresh a token before it uses the cached token."""


class CallDatacenter(Protocol):
    async def __call__[Request: msgspec.Struct, Reply](
        self, datacenter: str, method: Method[Request, Reply], request: Request
    ) -> Reply:
        """Call `method` in another datacenter. Raises `DiscoveryError`."""


class _Known(msgspec.Struct, frozen=True, gc=False):
    """Cached answer of the primary datacenter for one secret. `fetched` is its time in seconds since 1970.

    `token` is None if the secret was unknown. Such an answer is reused only while the primary datacenter cannot be reached.
    """

    token: TokenRow | None
    fetched: float


class RemoteTokens:
    """Finds tokens in the primary datacenter by their secrets. `clock` returns seconds since 1970."""

    def __init__(
        self, options: AccessOptions, datacenter: str, call: CallDatacenter, clock: Callable[[], float] = runtime.time
    ) -> None:
        self._datacenter = datacenter
        self._options = options
        self._call = call
        self._clock = clock
        self._known: BoundedMap[str, _Known] = BoundedMap(_CAPACITY)
        self._compared: BoundedMap[str, _Known] = BoundedMap(_CAPACITY)
        """Tokens whose replicated data was found equal to that of the primary datacenter, by secret, with the time of the check.

        A later change of a copy needs no new check, because it comes from the primary datacenter.
        """
        self._refreshes: dict[str, tuple[float, asyncio.Task[None]]] = {}
        """Running refreshes of cached tokens by secret, each with its monotonic start time. The oldest comes first."""

    async def find(self, secret: str) -> TokenRow | None:
        """Return the global token of a secret, or None if there is none. It may have expired. Raises `DiscoveryError`."""
        known = self._known.get(secret)
        # A secret may become valid at any moment: the primary datacenter may not have created its first tokens yet.
        if known is None or known.token is None:
            return (await self._fetch(secret)).token
        if self._is_fresh(known):
            return known.token
        if self._options.denies_in_outage:
            return (await self._fetch(secret)).token
        if secret not in self._refreshes:
            self._refreshes[secret] = runtime.monotonic(), start_task(self._refresh(secret), expected=(DiscoveryError,))
        # The wait counts from the oldest running refresh, so that an outage costs one wait for all tokens together.
        seconds = next(iter(self._refreshes.values()))[0] + _REFRESH_WAIT_SECONDS - runtime.monotonic()
        if seconds > 0 and self._options.down_policy != "async-cache":
            await asyncio.wait([self._refreshes[secret][1]], timeout=seconds)
        return (self._known.get(secret) or await self._fetch(secret)).token

    async def _refresh(self, secret: str) -> None:
        try:
            await self._fetch(secret)
        finally:
            del self._refreshes[secret]

    def has_current_copies(self, secret: str) -> bool:
        """Return whether a token's copy was found equal to the primary datacenter's within the last `acl.token_ttl`."""
        known = self._compared.get(secret)
        return known is not None and self._is_fresh(known)

    async def require_current_copies(self, token: TokenRow, reader: Reader[CatalogState]) -> None:
        """Raise `PermissionDenied` unless a token, its roles and its stored policies equal those of the primary datacenter."""
        if self.has_current_copies(token.secret):
            return
        started = self._clock()
        try:
            problem = "" if await self._compare(token, reader) else "they differ"
        except DiscoveryError as error:
            problem = error.text
        if problem:
            raise PermissionDenied(
                "Permission denied: the primary datacenter does not confirm the copies of the token, its policies and its roles"
                f' ({problem}), and acl.down_policy is "deny". Check /v1/acl/replication and acl.tokens.replication'
            )
        self._compared.put(token.secret, _Known(token, started))

    async def _compare(self, token: TokenRow, reader: Reader[CatalogState]) -> bool:
        primary = self._options.primary_datacenter
        secret = self._options.tokens.replication
        original = (await self._fetch(token.secret)).token if self._options.replicate_tokens and not token.local else token
        if original is None:
            return False
        if await reader.read(lambda store: self._list_grants(store, original) != self._list_grants(store, token)):
            return False
        policy_ids = {*token.policies, *original.policies}
        if role_ids := sorted({*token.roles, *original.roles}):
            roles_request = a.RoleBatchRequest(datacenter=primary, token=secret, role_ids=role_ids)
            roles = (await self._call(primary, methods.ACL_ROLE_BATCH_READ, roles_request)).roles or ()
            role_copies = await reader.read(lambda store: store.acl.linked(role_ids, store.acl.roles))
            if {role.id: role.hash for role in roles} != {role.id: role.hash for role in role_copies}:
                return False
            policy_ids.update(link.id for role in roles for link in role.policies or ())
        # The global management policy is not compared: its rules never change, and operators need it to repair the replication.
        wanted = sorted(policy_ids - {GLOBAL_MANAGEMENT_ID})
        if not wanted:
            return True
        request = a.PolicyBatchRequest(datacenter=primary, token=secret, policy_ids=wanted)
        policies = (await self._call(primary, methods.ACL_POLICY_BATCH_READ, request)).policies or ()
        copies = await reader.read(lambda store: store.acl.linked(wanted, store.acl.policies))
        return {each.id: each.hash for each in policies} == {each.id: each.hash for each in copies}

    def _is_fresh(self, known: _Known) -> bool:
        return 0 <= self._clock() - known.fetched < self._options.cache_ttl

    async def _fetch(self, secret: str) -> _Known:
        primary = self._options.primary_datacenter
        request = a.TokenReadRequest(datacenter=primary, token_id=secret, token_id_type=a.SECRET, token=secret)
        try:
            token = (await self._call(primary, methods.ACL_TOKEN_READ, request)).token
        except DiscoveryError as error:
            if not is_refusal(error):
                return self._decide_in_outage(secret, error)
            token = None
        found = _Known(None if token is None or token.local else a.build_token_row(token), self._clock())
        self._known.put(secret, found)
        return found

    def _decide_in_outage(self, secret: str, error: DiscoveryError) -> _Known:
        if self._options.denies_in_outage:
            raise TokenUnchecked(
                f"the primary datacenter does not respond ({error.text}),"
                ' and acl.down_policy is "deny". Until it does, agents accept only their recovery token'
            )
        if (known := self._known.get(secret)) is not None:
            return known
        if secret == ANONYMOUS_SECRET:
            return _Known(TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET), self._clock())
        raise error

    def _list_grants(self, store: CatalogState, token: TokenRow) -> set[str]:
        """Return the texts of all rules that a token has, so that a replicated token can be compared with its original.

        Comparing their links would not work, because a copy keeps its links to deleted policies and roles.
        """
        return {source.rules for source in list_sources(store.acl, token, self._datacenter)}
