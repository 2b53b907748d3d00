"""Public keys that verify the signatures of JWTs: fixed keys, a key set at a URL, or the one that an OIDC provider names."""

import asyncio
import logging
from contextlib import suppress
from typing import Any, Final

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from discovery.syntax.pem import extract_blocks, load_certificate
from discovery.tasks import runtime
from discovery.telemetry.rate_limited_log import RateLimitedLog

from .json_client import ProviderFailed, ProviderUnavailable, request_json

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey

_limited_log = RateLimitedLog(logging.getLogger(__name__))
_CURVES: Final = {"ES256": "secp256r1", "ES384": "secp384r1", "ES512": "secp521r1"}
_MAX_AGE_SECONDS: Final = 300.0
"""Time after which keys are fetched again, so that a key which the provider has revoked becomes invalid."""
_MAX_OUTAGE_AGE_SECONDS: Final = 3600.0
"""Age up to which the last keys stay in use while fetches fail."""
_MIN_AGE_SECONDS: Final = 2.0
"""Minimum time between fetches because of unknown keys or after a failure, which any client can cause."""


def load_public_key(data: bytes) -> PublicKey:
    """Return the key from a PEM public key or certificate. Raises `ValueError`."""
    key = load_certificate(data).public_key() if b"BEGIN CERTIFICATE" in data else load_pem_public_key(extract_blocks(data))
    if not isinstance(key, PublicKey):
        raise ValueError("data does not contain any valid RSA or ECDSA public keys")
    return key


def is_suitable(key: PublicKey, algorithm: str) -> bool:
    """Return whether a key can verify signatures of this algorithm (RFC 7518, section 3.1; RFC 8037, section 3.1)."""
    if isinstance(key, ec.EllipticCurvePublicKey):
        return key.curve.name == _CURVES.get(algorithm)
    return algorithm.startswith(("RS", "PS")) if isinstance(key, rsa.RSAPublicKey) else algorithm == "EdDSA"


class KeySet(msgspec.Struct, frozen=True):
    """Keys by their ID, which may be empty. `issuer` and `metadata` describe the OIDC provider, if the keys come from one."""

    keys: tuple[tuple[str, PublicKey], ...]
    issuer: str = ""
    metadata: dict[str, Any] = {}

    def find(self, key_id: str, algorithm: str) -> list[PublicKey]:
        """Return the keys that may have signed a token with this header."""
        return [key for name, key in self.keys if is_suitable(key, algorithm) and (not name or not key_id or name == key_id)]


class RemoteKeys:
    """Cached key set of a URL. With `is_discovery`, it is the base URL of an OIDC provider."""

    def __init__(self, url: str, ca_pem: str, *, is_discovery: bool) -> None:
        self._url = url
        self._ca = ca_pem
        self._is_discovery = is_discovery
        self._fetched_at = float("-inf")
        self._keys = KeySet(())
        self._failure: ProviderUnavailable | None = None
        self._tried_at = float("-inf")
        self._lock = asyncio.Lock()

    def allow_refresh(self) -> None:
        """Let the next `refresh` fetch the keys, however recent they are."""
        self._tried_at = float("-inf")

    async def get(self) -> KeySet:
        """Return the key set, and fetch it again if it is old. Raises `ProviderUnavailable`."""
        age = runtime.monotonic() - self._fetched_at
        # During an outage, only one login waits for the next attempt.
        if age <= (_MAX_OUTAGE_AGE_SECONDS if self._failure and self._lock.locked() else _MAX_AGE_SECONDS):
            return self._keys
        try:
            return await self.refresh()
        except ProviderUnavailable as error:
            if age > _MAX_OUTAGE_AGE_SECONDS:
                raise
            _limited_log.warning("keys of an identity provider not fetched, logins use the last ones", error=error)
            return self._keys

    async def refresh(self) -> KeySet:
        """Return the result of a new fetch, or of one that has just ended. Raises `ProviderUnavailable`."""
        async with self._lock:
            # If the provider hangs, each waiting login would otherwise wait for the timeouts of all earlier ones.
            if runtime.monotonic() - self._tried_at > _MIN_AGE_SECONDS:
                try:
                    self._keys = await self._fetch()
                except ProviderFailed as error:
                    # The request has no credentials, so no failure says anything about those of the login.
                    self._failure = ProviderUnavailable(error.url, error.reason)
                else:
                    self._failure = None
                    self._fetched_at = runtime.monotonic()
                self._tried_at = runtime.monotonic()
            if self._failure is not None:
                raise self._failure.with_traceback(None)
            return self._keys

    async def _fetch(self) -> KeySet:
        if not self._is_discovery:
            return KeySet(_read_keys(self._url, await request_json(self._url, self._ca)))
        document = await request_json(f"{self._url.rstrip('/')}/.well-known/openid-configuration", self._ca)
        issuer = document.get("issuer")
        jwks_url = document.get("jwks_uri")
        if issuer != self._url:
            raise ProviderFailed(self._url, f"the issuer is {issuer!r}, expected the value of OIDCDiscoveryURL")
        if not isinstance(jwks_url, str):
            raise ProviderFailed(self._url, "jwks_uri is missing")
        return KeySet(_read_keys(jwks_url, await request_json(jwks_url, self._ca)), issuer, document)


def _read_keys(url: str, document: dict[str, Any]) -> tuple[tuple[str, PublicKey], ...]:
    """Return the keys for signatures in a JWKS document, which has none if the provider has withdrawn them all.

    Unusable keys are ignored (RFC 7517, section 5). `use` may have other values than `sig` and `enc` (section 4.2), such as
    `jwt-svid` in a SPIFFE bundle.
    """
    members = document.get("keys")
    if not isinstance(members, list):
        raise ProviderFailed(url, 'the response is not a JWKS document: it has no list "keys"')
    keys = []
    for member in members:
        with suppress(jwt.PyJWTError, AttributeError, TypeError, ValueError):
            key = jwt.PyJWK(member)
            if key.public_key_use != "enc" and isinstance(key.key, PublicKey):
                keys.append((str(key.key_id or ""), key.key))
    return tuple(keys)
