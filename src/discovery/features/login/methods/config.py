"""Settings of auth methods, and the checks when one is written. The names and error texts are Consul's."""

import re
from collections.abc import Callable
from typing import Final
from urllib.parse import urlsplit

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.model.acl import AuthMethod
from discovery.syntax.duration import Duration, InvalidDuration, decode_duration
from discovery.syntax.field_names import match_fields
from discovery.syntax.pem import load_certificates
from discovery.tasks import load_module

from .attributes import JWT, KUBERNETES, OIDC

ALGORITHMS: Final = ("RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512")
_JWT_FORMAT: Final = re.compile(r"[\w-]+\.[\w-]+\.[\w-]*")
_JWT_NAMES: Final = {
    "public_keys": "JWTValidationPubKeys",
    "jwks_url": "JWKSURL",
    "jwks_ca": "JWKSCACert",
    "discovery_url": "OIDCDiscoveryURL",
    "discovery_ca": "OIDCDiscoveryCACert",
    "algorithms": "JWTSupportedAlgs",
    "issuer": "BoundIssuer",
    "audiences": "BoundAudiences",
    "value_claims": "ClaimMappings",
    "list_claims": "ListClaimMappings",
    "expiration_leeway": "ExpirationLeeway",
    "not_before_leeway": "NotBeforeLeeway",
    "clock_skew_leeway": "ClockSkewLeeway",
}
_OIDC_NAMES: Final = {
    "client_id": "OIDCClientID",
    "client_secret": "OIDCClientSecret",
    "redirect_uris": "AllowedRedirectURIs",
    "scopes": "OIDCScopes",
    "acr_values": "OIDCACRValues",
    "uses_pkce": "OIDCClientUsePKCE",
    "is_verbose": "VerboseOIDCLogging",
}
_HIDDEN: Final = "<hidden>"
_SECRETS: Final = ("serviceaccountjwt", "oidcclientsecret", "oidcclientassertion")
"""The last one has a private key. Only a method from a snapshot of Consul can contain it."""


class JwtConfig(msgspec.Struct, frozen=True, rename=_JWT_NAMES, forbid_unknown_fields=True):
    """Settings of the type `jwt`. The mappings lead from claims to the names of attributes.

    A leeway of zero stands for the default, and a negative one disables it.
    """

    public_keys: list[str] = []
    jwks_url: str = ""
    jwks_ca: str = ""
    discovery_url: str = ""
    discovery_ca: str = ""
    algorithms: list[str] = []
    issuer: str = ""
    audiences: list[str] = []
    value_claims: dict[str, str] = {}
    list_claims: dict[str, str] = {}
    expiration_leeway: Duration = Duration(0)
    not_before_leeway: Duration = Duration(0)
    clock_skew_leeway: Duration = Duration(0)


class OidcConfig(JwtConfig, frozen=True, rename=_JWT_NAMES | _OIDC_NAMES):
    """Settings of the type `oidc`."""

    client_id: str = ""
    client_secret: str = ""
    redirect_uris: list[str] = []
    scopes: list[str] = []
    acr_values: list[str] = []
    uses_pkce: bool = True
    is_verbose: bool = False


class KubernetesConfig(
    msgspec.Struct,
    frozen=True,
    rename={"host": "Host", "ca": "CACert", "token": "ServiceAccountJWT"},
    forbid_unknown_fields=True,
):
    """Settings of the type `kubernetes`: the address of the API server, its CA, and the token for requests to it."""

    host: str = ""
    ca: str = ""
    token: str = ""

    @property
    def url(self) -> str:
        return (self.host if "://" in self.host else f"https://{self.host}").rstrip("/")


async def check_method(method: AuthMethod) -> None:
    """Raise `InvalidRequest` if the type or the settings of an auth method are invalid. No other system is contacted."""
    for name, value in (method.config or {}).items():
        if name.lower() in _SECRETS and value == _HIDDEN:
            raise _invalid(f"'{name}' is {_HIDDEN}: set the secret, or read the method with a token that has acl:write")
    await load_module("discovery.features.login.methods.signing_keys")
    from discovery.features.login.methods.signing_keys import load_public_key

    if method.type == JWT:
        _check_jwt(read_jwt_config(method), load_public_key)
    elif method.type == KUBERNETES:
        _check_kubernetes(read_kubernetes_config(method))
    elif method.type == OIDC:
        config = read_oidc_config(method)
        _check_oidc(method, config)
        _check_jwt(config, load_public_key)
    else:
        raise _invalid(f"Type should be one of: [{JWT} {KUBERNETES} {OIDC}]")


def read_jwt_config(method: AuthMethod) -> JwtConfig:
    return _convert(method, JwtConfig)


def read_oidc_config(method: AuthMethod) -> OidcConfig:
    return _convert(method, OidcConfig)


def hide_secrets(method: AuthMethod) -> AuthMethod:
    """Return a method for a token without `acl:write`. The names of settings may have any letter case."""
    config = method.config and {name: _HIDDEN if name.lower() in _SECRETS else value for name, value in method.config.items()}
    return msgspec.structs.replace(method, config=config)


def is_https(url: str) -> bool:
    try:
        return url.startswith("https://") and bool(urlsplit(url).hostname)
    except ValueError:
        return False


def read_kubernetes_config(method: AuthMethod) -> KubernetesConfig:
    return _convert(method, KubernetesConfig)


def _convert[T: msgspec.Struct](method: AuthMethod, config_type: type[T]) -> T:
    # The Go client sends all settings that it knows, including those of later releases. Unset ones are null or empty.
    given = {name: value for name, value in (method.config or {}).items() if value not in (None, "", [], {})}
    try:
        return msgspec.convert(match_fields(given, config_type), config_type, dec_hook=decode_duration, strict=False)
    except (msgspec.ValidationError, InvalidDuration) as error:
        raise _invalid(f"error decoding config: {error}") from None


def _invalid(reason: str) -> InvalidRequest:
    return InvalidRequest(f"Invalid Auth Method: {reason}")


def _check_jwt(config: JwtConfig, load_public_key: Callable[[bytes], object]) -> None:
    if sum(map(bool, (config.public_keys, config.jwks_url, config.discovery_url))) != 1:
        raise _invalid("exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set for type \"jwt\"")
    for ca, url, names in (
        (config.jwks_ca, config.jwks_url, ("JWKSCACert", "JWKSURL")),
        (config.discovery_ca, config.discovery_url, ("OIDCDiscoveryCACert", "OIDCDiscoveryURL")),
    ):
        if ca and not url:
            raise _invalid(f"'{names[0]}' should not be set unless '{names[1]}' is set")
    for algorithm in config.algorithms:
        if algorithm not in ALGORITHMS:
            raise _invalid(f"Invalid supported algorithm: {algorithm}")
    for name, mappings in (("ClaimMappings", config.value_claims), ("ListClaimMappings", config.list_claims)):
        targets = list(mappings.values())
        for target in targets:
            if targets.count(target) > 1:
                raise _invalid(f'{name} contains multiple mappings for key "{target}"')
    for number, pem in enumerate(config.public_keys):
        _check_pem(f"error parsing public key JWTValidationPubKeys[{number}]", load_public_key, pem)
    for name, pem in (("JWKSCACert", config.jwks_ca), ("OIDCDiscoveryCACert", config.discovery_ca)):
        if pem:
            _check_pem(f"error checking {name}", load_certificates, pem)


def _check_oidc(method: AuthMethod, config: OidcConfig) -> None:
    names = _JWT_NAMES | _OIDC_NAMES
    for field in ("discovery_url", "client_id", "client_secret", "redirect_uris"):
        if not getattr(config, field):
            raise _invalid(f"'{names[field]}' must be set for type \"oidc\"")
    for field in ("jwks_url", "public_keys"):
        if getattr(config, field):
            raise _invalid(f"'{names[field]}' must not be set for type \"oidc\"")
    if not is_https(config.discovery_url):
        raise _invalid("'OIDCDiscoveryURL' must be a URL with https")
    if not config.uses_pkce:
        raise _invalid("'OIDCClientUsePKCE' cannot be false, because all logins use PKCE")
    if not method.max_token_ttl:
        raise _invalid('MaxTokenTTL must be set for type "oidc", so that a person whom the provider has removed loses access')


def _check_kubernetes(config: KubernetesConfig) -> None:
    if not config.host:
        raise _invalid("Config.Host is required")
    if not config.ca:
        raise _invalid("Config.CACert is required")
    _check_pem("error parsing kubernetes ca cert", load_certificates, config.ca)
    if not config.token:
        raise _invalid("Config.ServiceAccountJWT is required")
    if not _JWT_FORMAT.fullmatch(config.token):
        raise _invalid("Config.ServiceAccountJWT is not a valid JWT")


def _check_pem(context: str, load: Callable[[bytes], object], pem: str) -> None:
    try:
        load(pem.encode())
    except ValueError as error:
        raise _invalid(f"{context}: {error}") from None
