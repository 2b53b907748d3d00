"""Verification of the bearer tokens that clients send to `acl/login`.

Libraries for cryptography and HTTP are imported by the first login.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final, cast
from weakref import WeakValueDictionary

from discovery.acl.identity import PermissionDenied
from discovery.base.bounded_map import BoundedMap
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.model.acl import AuthMethod
from discovery.syntax.go_text import clean_text
from discovery.tasks import load_module, runtime
from discovery.tasks.filtering import load_parser

from .attributes import JWT, KUBERNETES, OIDC, Attributes, ServiceAccount, from_service_account
from .claims import InvalidClaim, check_claims, map_claims
from .config import ALGORITHMS, JwtConfig, check_method, read_jwt_config, read_kubernetes_config

if TYPE_CHECKING:
    from .signing_keys import PublicKey, RemoteKeys

_DEFAULT_ALGORITHMS: Final = (*ALGORITHMS, "EdDSA")
"""Consul documents RS256 as the default, but accepts whatever suits the key (`verifyVanillaJWT` in its source)."""
_MAX_KEY_SETS: Final = 64
_MAX_BEARER: Final = 64 * 1024
_MAX_REVIEWS: Final = 64
"""Logins that one auth method sends to Kubernetes at one time. Each needs a socket, and any client can start one."""
_SERVICE_NAME_ANNOTATION: Final = "consul.hashicorp.com/service-name"


class LoginVerifier:
    """Verifies bearer tokens, and caches the public keys of identity providers."""

    def __init__(self) -> None:
        self._remote_keys: BoundedMap[tuple[str, str], RemoteKeys] = BoundedMap(_MAX_KEY_SETS)
        self._reviews: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def verify(self, method: AuthMethod, bearer: str) -> Attributes:
        """Return the attributes of the login. Raises `PermissionDenied`, whose text names the check that failed.

        A failure of the provider says nothing about the bearer token, and raises a `DiscoveryError` with the status 503.
        """
        if method.type == OIDC:
            # An ID token alone does not prove that its holder has logged in.
            raise InvalidRequest(f'auth method "{method.name}" has the type oidc: use "discovery login -type=oidc"')
        await load_module("discovery.features.login.methods.json_client")
        from discovery.features.login.methods.json_client import ProviderFailed

        try:
            if len(bearer) > _MAX_BEARER:
                raise InvalidClaim(f"the bearer token is longer than {_MAX_BEARER} bytes")
            await check_method(method)
            # `bind` needs the parser next, and loading it would block the event loop.
            await load_parser()
            if method.type == JWT:
                config = read_jwt_config(method)
                return map_claims(config, await self.read_claims(config, bearer))
            assert method.type == KUBERNETES
            async with self._reviews.setdefault(method.name, asyncio.Semaphore(_MAX_REVIEWS)):
                return await _verify_kubernetes(method, bearer)
        except ProviderFailed as error:
            raise build_outage(method, error) from None
        except (InvalidClaim, DiscoveryError) as error:
            raise build_refusal(method, error) from None

    async def read_claims(self, config: JwtConfig, bearer: str) -> dict[str, Any]:
        """Return the claims of a valid JWT. Raises `InvalidClaim` and `ProviderFailed`."""
        header = _read_header(bearer)
        algorithm = header.get("alg")
        key_id = str(header.get("kid") or "")
        allowed = config.algorithms or _DEFAULT_ALGORITHMS
        if algorithm not in allowed or algorithm not in _DEFAULT_ALGORITHMS:
            raise InvalidClaim(
                f"the signature algorithm is {algorithm!r:.100}, expected {' or '.join(allowed)} (JWTSupportedAlgs)"
            )
        await load_module("discovery.features.login.methods.signing_keys")
        from discovery.features.login.methods.signing_keys import KeySet, load_public_key

        remote = None if config.public_keys else await self.find_remote_keys(config)
        keys = await remote.get() if remote else KeySet(tuple(("", load_public_key(pem.encode())) for pem in config.public_keys))
        claims = _check_signature(bearer, keys.find(key_id, algorithm), algorithm)
        # A provider may replace a key that has no ID, or reuse the ID (OpenID Connect Core 10.1.1 only covers new IDs).
        if claims is None and remote and (fetched := await remote.refresh()) is not keys:
            keys = fetched
            claims = _check_signature(bearer, keys.find(key_id, algorithm), algorithm)
        if claims is None:
            raise InvalidClaim("no known key successfully validated the token signature")
        check_claims(claims, config, runtime.time(), keys.issuer)
        return claims

    async def find_remote_keys(self, config: JwtConfig) -> RemoteKeys:
        """Return the cache for the keys at the URL of `config`."""
        await load_module("discovery.features.login.methods.signing_keys")
        from discovery.features.login.methods.signing_keys import RemoteKeys

        url, ca = (config.jwks_url, config.jwks_ca) if config.jwks_url else (config.discovery_url, config.discovery_ca)
        remote = self._remote_keys.get((url, ca))
        if remote is None:
            remote = RemoteKeys(url, ca, is_discovery=not config.jwks_url)
            self._remote_keys.put((url, ca), remote)
        return remote


def build_refusal(method: AuthMethod, reason: Exception) -> PermissionDenied:
    text = f'Permission denied: login with auth method "{method.name}": {reason}'
    return PermissionDenied(text, kind=ErrorKind.CREDENTIALS_REFUSED)


def build_outage(method: AuthMethod, reason: Exception) -> DiscoveryError:
    return DiscoveryError(f'the provider of auth method "{method.name}" is unavailable: {reason}', status=503)


def _read_header(bearer: str) -> dict[str, Any]:
    """Return the header of a JWT, which is not verified yet."""
    import jwt

    try:
        return jwt.get_unverified_header(bearer)
    except jwt.PyJWTError, ValueError, RecursionError:
        raise InvalidClaim("the bearer token is not a JWT") from None


def _check_signature(bearer: str, keys: list[PublicKey], algorithm: str) -> dict[str, Any] | None:
    """Return the claims of a JWT, or None if none of the keys has signed it."""
    import jwt

    # The claims have rules of their own here (`claims`), which differ from those of the library.
    options = {f"verify_{name}": False for name in ("exp", "nbf", "iat", "aud", "iss", "sub", "jti")}
    for key in keys:
        try:
            return jwt.decode(bearer, jwt.Key.load(key, algorithm), algorithms=[algorithm], options=cast(Any, options))
        except jwt.InvalidSignatureError:
            continue
        except (jwt.PyJWTError, ValueError, RecursionError) as error:
            raise InvalidClaim(f"the bearer token is not valid: {clean_text(str(error)[:200])}") from None
    return None


async def _verify_kubernetes(method: AuthMethod, bearer: str) -> Attributes:
    """Let the API server review the token, and read the service account that it belongs to.

    Source: Kubernetes API reference (TokenReview). The result is in the body, so an HTTP error is not about the reviewed token.
    """
    await load_module("discovery.features.login.methods.json_client")
    from discovery.features.login.methods.json_client import ProviderFailed, request_json

    config = read_kubernetes_config(method)
    reviewer = f"Bearer {config.token}"
    review = {"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "spec": {"token": bearer}}
    reply = await request_json(f"{config.url}/apis/authentication.k8s.io/v1/tokenreviews", config.ca, reviewer, review)
    status = _get_object(reply, "status")
    if status.get("error"):
        raise InvalidClaim(f"lookup failed: {status['error']}")
    if status.get("authenticated") is not True:
        raise InvalidClaim("lookup failed: service account jwt not valid")
    user = _get_object(status, "user")
    match str(user.get("username")).split(":"):
        case ["system", "serviceaccount", namespace, name] if _is_path_segment(namespace) and _is_path_segment(name):
            pass
        case _:
            raise InvalidClaim("lookup failed: username returned is not a service account")
    try:
        account = await request_json(f"{config.url}/api/v1/namespaces/{namespace}/serviceaccounts/{name}", config.ca, reviewer)
    except ProviderFailed as error:
        if error.provider_status == 404:
            raise InvalidClaim(f"lookup failed: service account {namespace}/{name} does not exist") from None
        raise
    service = _get_object(_get_object(account, "metadata"), "annotations").get(_SERVICE_NAME_ANNOTATION)
    return from_service_account(ServiceAccount(namespace, str(service or name), str(user.get("uid") or "")))


def _get_object(document: dict[str, Any], name: str) -> dict[str, Any]:
    value = document.get(name)
    return value if isinstance(value, dict) else {}


def _is_path_segment(name: str) -> bool:
    return name.replace("-", "").replace(".", "").isalnum()
