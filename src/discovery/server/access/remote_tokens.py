"""Tokens as the primary datacenter knows them, for the servers of the other datacenters.

While the primary datacenter cannot be reached, known tokens stay valid, unless `acl.down_policy` is `deny`.
"""

import time
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.acl.identity import ANONYMOUS_ACCESSOR, PermissionDenied, is_refusal
from discovery.acl.settings import AccessOptions
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.acl import TokenRow
from discovery.model.errors import DiscoveryError
from discovery.model.methods import Method, Reply, Request
from discovery.state.acl import ANONYMOUS_SECRET

_CAPACITY: Final = 16_384


class CallDatacenter(Protocol):
    async def __call__(self, datacenter: str, method: Method[Request, Reply], request: Request) -> Reply:
        """Call `method` in another datacenter. Raises `DiscoveryError`."""


class _Known(msgspec.Struct, frozen=True, gc=False):
    """Token, or None if the secret is unknown. `fetched` is seconds since 1970."""

    token: TokenRow | None
    fetched: float


class RemoteTokens:
    """Finds tokens in the primary datacenter by their secrets. `clock` returns seconds since 1970."""

    def __init__(self, options: AccessOptions, call: CallDatacenter, clock: Callable[[], float] = time.time) -> None:
        self._options = options
        self._call = call
        self._clock = clock
        self._known: dict[str, _Known] = {}

    def is_confirmed(self, secret: str) -> bool:
        """Return whether the primary datacenter has had this token within `acl.token_ttl`."""
        known = self._known.get(secret)
        return known is not None and known.token is not None and self._is_fresh(known)

    async def find(self, secret: str) -> TokenRow | None:
        """Return the global token of a secret, or None if there is none. It may have expired. Raises `DiscoveryError`."""
        known = self._known.get(secret)
        if known is None or not self._is_fresh(known):
            known = await self._fetch(secret)
        return known.token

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
        if len(self._known) >= _CAPACITY:
            del self._known[next(iter(self._known))]
        self._known[secret] = found
        return found

    def _decide_in_outage(self, secret: str, error: DiscoveryError) -> _Known:
        if self._options.denies_in_outage:
            raise PermissionDenied(
                f"Permission denied: the token cannot be checked, because the primary datacenter does not respond ({error.text}),"
                ' and acl.down_policy is "deny". Until it does, agents accept only their recovery token'
            )
        if secret in self._known:
            return self._known[secret]
        if secret == ANONYMOUS_SECRET:
            return _Known(TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET), self._clock())
        raise error
