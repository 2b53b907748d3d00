"""Public keys that verify the signatures of JWTs: fixed keys, a key set at a URL, or the one that an OIDC provider names."""

import asyncio
from typing import Any, Final

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from cryptography.x509 import load_pem_x509_certificate

from discovery.tasks import runtime

from .json_client import ProviderFailed, request_json

type PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey

_MAX_AGE_SECONDS: Final = 300.0
"""Time after which keys are fetched again, so that a key which the provider has revoked becomes invalid."""
_MIN_AGE_SECONDS: Final = 2.0
"""Minimum time between fetches because of unknown keys or after a failure, which any client can cause."""


def load_public_key(data: bytes) -> PublicKey:
    """Return the key from a PEM public key or certificate. Raises `ValueError`."""
    key = load_pem_x509_certificate(data).public_key() if b"BEGIN CERTIFICATE" in data else load_pem_public_key(data)
    if not isinstance(key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey):
        raise ValueError("data does not contain any valid RSA or ECDSA public keys")
    return key


def is_suitable(key: PublicKey, algorithm: str) -> bool:
    """Return whether a key can verify signatures of this algorithm."""
    return isinstance(key, ec.EllipticCurvePublicKey) is algorithm.startswith("ES")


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
        self._failure: ProviderFailed | None = None
        self._failed_at = float("-inf")
        self._lock = asyncio.Lock()

    def expire(self) -> None:
        self._fetched_at = float("-inf")

    async def get(self, key_id: str = "", algorithm: str = "") -> KeySet:
        """Return the key set. Fetch it again if it is old, or does not contain a key for this header. Raises `ProviderFailed`."""
        async with self._lock:
            age = runtime.monotonic() - self._fetched_at
            is_unknown = algorithm and not self._keys.find(key_id, algorithm)
            if age > _MAX_AGE_SECONDS or (is_unknown and age > _MIN_AGE_SECONDS):
                # If the provider hangs, each waiting login would otherwise wait for the timeouts of all earlier ones.
                if self._failure is not None and runtime.monotonic() - self._failed_at <= _MIN_AGE_SECONDS:
                    raise self._failure.with_traceback(None)
                try:
                    self._keys = await self._fetch()
                except ProviderFailed as error:
                    self._failure = error
                    self._failed_at = runtime.monotonic()
                    raise
                self._fetched_at = runtime.monotonic()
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
    """Return the keys for signatures in a JWKS document. Other keys and unknown types are ignored, as RFC 7517 requires."""
    try:
        parsed = jwt.PyJWKSet.from_dict(document).keys
    except (jwt.PyJWTError, AttributeError, TypeError, ValueError) as error:
        raise ProviderFailed(url, f"the response is not a JWKS document: {error}") from None
    return tuple(
        (str(key.key_id or ""), key.key)
        for key in parsed
        if key.public_key_use in (None, "sig") and isinstance(key.key, rsa.RSAPublicKey | ec.EllipticCurvePublicKey)
    )
