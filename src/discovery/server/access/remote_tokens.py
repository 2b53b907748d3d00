"""Tokens of the primary datacenter, for the servers of a datacenter that does not replicate them.

Their policies and roles are replicated. While the primary datacenter cannot be reached, known tokens stay valid.
"""

import time
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity, TokenUnknown
from discovery.acl.settings import AccessOptions
from discovery.model import acl as a
from discovery.model import methods
from discovery.model.acl import TokenRow
from discovery.model.errors import DiscoveryError
from discovery.model.methods import Method, Reply, Request
from discovery.state.acl import ANONYMOUS_SECRET

from .resolver import ServerIdentityResolver, is_expired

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

    def __init__(
        self,
        resolver: ServerIdentityResolver,
        options: AccessOptions,
        call: CallDatacenter,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._resolver = resolver
        self._options = options
        self._call = call
        self._clock = clock
        self._known: dict[str, _Known] = {}

    async def resolve(self, secret: str) -> Identity:
        """Return the identity of a secret. Raises `TokenUnknown`."""
        token = await self.find(secret)
        if token is None:
            raise TokenUnknown
        return self._resolver.identify(token)

    async def find(self, secret: str) -> TokenRow | None:
        """Return the token of a secret, or None if there is none."""
        secret = secret or ANONYMOUS_SECRET
        known = self._known.get(secret)
        if known is None or self._clock() >= known.fetched + self._options.cache_ttl:
            known = await self._fetch(secret, known)
        token = known.token
        return None if token is None or is_expired(token, self._clock()) else token

    async def _fetch(self, secret: str, known: _Known | None) -> _Known:
        primary = self._options.primary_datacenter
        request = a.TokenReadRequest(datacenter=primary, token_id=secret, token_id_type=a.SECRET, token=secret)
        try:
            reply = await self._call(primary, methods.ACL_TOKEN_READ, request)
        except DiscoveryError:
            if known is not None:
                return known
            if secret == ANONYMOUS_SECRET:
                return _Known(TokenRow(ANONYMOUS_ACCESSOR, ANONYMOUS_SECRET), self._clock())
            raise
        found = _Known(None if reply.token is None else a.build_token_row(reply.token), self._clock())
        if len(self._known) >= _CAPACITY:
            del self._known[next(iter(self._known))]
        self._known[secret] = found
        return found
