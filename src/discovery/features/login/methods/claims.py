"""Checks of the claims of a JWT whose signature is valid, and their conversion to attributes.

Source: RFC 7519, OpenID Connect Core 3.1.3.7, and Consul's documentation of the auth method `jwt`.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from discovery.syntax.duration import Duration
from discovery.syntax.go_text import clean_text

from .attributes import Attributes, from_claims
from .config import JwtConfig

_DEFAULT_LEEWAY: Final = 150.0
"""Distance in seconds between a missing time claim and the one that is present."""
_DEFAULT_CLOCK_SKEW: Final = 60.0
_PROVIDER_CLOCK_SKEW: Final = 300.0
"""Tolerance for `nbf` in tokens of an OIDC provider."""
_MAX_SECONDS: Final = 2**63


class InvalidClaim(Exception):
    """Claim that does not satisfy the settings of the auth method."""


def check_claims(claims: Mapping[str, Any], config: JwtConfig, now: float, issuer: str = "") -> None:
    """Raise `InvalidClaim` for the first claim that is not acceptable at the time `now`.

    `issuer` is the OIDC provider, if it supplied the keys. Its tokens need `exp`. Without a configured audience, any is valid.
    """
    for expected, source in ((issuer, "OIDCDiscoveryURL"), (config.issuer, "BoundIssuer")):
        if expected and claims.get("iss") != expected:
            raise InvalidClaim(f'claim "iss" is {claims.get("iss")!r}, expected {expected!r} ({source})')
    if issuer:
        _check_provider_times(claims, now)
    else:
        _check_times(claims, config, now)
    _check_audience(_read_audience(claims), config.audiences, is_strict=not issuer)


def check_id_token(claims: Mapping[str, Any], client_id: str, nonce: str) -> None:
    """Raise `InvalidClaim` unless an ID token that has passed `check_claims` belongs to this client and this login."""
    if client_id not in _read_audience(claims):
        raise InvalidClaim(f'claim "aud" is {claims.get("aud")!r}, expected {client_id!r} (OIDCClientID)')
    if claims.get("azp", client_id) != client_id:
        raise InvalidClaim(f'claim "azp" is {claims["azp"]!r}, expected {client_id!r} (OIDCClientID)')
    if claims.get("nonce") != nonce:
        raise InvalidClaim('claim "nonce" is not that of this login')
    if not (claims.get("sub") and isinstance(claims["sub"], str)):
        raise InvalidClaim('claim "sub" is missing')


def _read_time(claims: Mapping[str, Any], name: str) -> float:
    """Return a time claim, or 0 if it is missing."""
    value = claims.get(name)
    if value is None:
        return 0
    # Python reads NaN and Infinity in JSON. A token with such a time would never expire.
    if isinstance(value, bool) or not isinstance(value, int | float) or not abs(value) < _MAX_SECONDS:
        raise InvalidClaim(f'claim "{name}" is not a number of seconds')
    return value


def _check_provider_times(claims: Mapping[str, Any], now: float) -> None:
    expires = _read_time(claims, "exp")
    if not expires:
        raise InvalidClaim('claim "exp" is missing')
    if now > expires:
        raise InvalidClaim(f'claim "exp": the token expired {now - expires:.0f} seconds ago')
    _check_start(_read_time(claims, "nbf"), now + _PROVIDER_CLOCK_SKEW, "nbf")


def _check_times(claims: Mapping[str, Any], config: JwtConfig, now: float) -> None:
    issued, starts, expires = (_read_time(claims, name) for name in ("iat", "nbf", "exp"))
    if not (issued or starts or expires):
        raise InvalidClaim('one of the claims "exp", "nbf" and "iat" is required')
    implied = ""
    if not expires:
        expires = max(issued, starts) + _leeway(config.expiration_leeway, _DEFAULT_LEEWAY)
        implied = " (implied by the start, because the token has none)"
    skew = _leeway(config.clock_skew_leeway, _DEFAULT_CLOCK_SKEW)
    if now - skew > expires:
        raise InvalidClaim(f'claim "exp"{implied}: the token expired {now - expires:.0f} seconds ago')
    if starts or issued:
        _check_start(starts or issued, now + skew, "nbf" if starts else "iat")
    else:
        implied_start = expires - _leeway(config.not_before_leeway, _DEFAULT_LEEWAY)
        _check_start(implied_start, now + skew, 'nbf" (implied by "exp", because the token has neither "nbf" nor "iat')
    _check_start(issued, now + skew, "iat")


def _check_start(start: float, latest: float, name: str) -> None:
    if start > latest:
        raise InvalidClaim(f'claim "{name}": the token is not valid yet')


def _leeway(configured: Duration, default: float) -> float:
    return max(configured.seconds, 0) if configured else default


def _read_audience(claims: Mapping[str, Any]) -> list[Any]:
    audience = claims.get("aud")
    if isinstance(audience, list):
        return audience
    return [] if audience is None else [audience]


def _check_audience(audience: Sequence[Any], allowed: Sequence[str], *, is_strict: bool) -> None:
    if allowed and not set(allowed) & {name for name in audience if isinstance(name, str)}:
        raise InvalidClaim(f'claim "aud" is {list(audience)!r}, expected one of {list(allowed)!r} (BoundAudiences)')
    if not allowed and audience and is_strict:
        raise InvalidClaim(f'claim "aud" is {list(audience)!r}, but the auth method has no BoundAudiences')


def find_missing(config: JwtConfig, *documents: Mapping[str, Any]) -> list[str]:
    """Return the mapped claims that none of the documents has."""
    return [source for source in (*config.value_claims, *config.list_claims) if _find(documents, source) is None]


def _check_no_references(config: JwtConfig, documents: Sequence[Mapping[str, Any]]) -> None:
    """Raise `InvalidClaim` if a mapped claim exists, but only in another place (OpenID Connect Core 5.6.2).

    Entra ID does this with long lists of groups, or sends only `hasgroups`. As an empty list, they would satisfy a selector
    with `not in`.
    """
    for source in (*config.value_claims, *config.list_claims):
        name = source.split("/")[1] if source.startswith("/") else source.replace("~", "~0").replace("/", "~1")
        has_reference = _find(documents, f"/_claim_names/{name}") is not None
        has_reference |= name == "groups" and _find(documents, "hasgroups") in (True, "true")
        if has_reference and _find(documents, source) in (None, "", []):
            raise InvalidClaim(f'the provider has sent claim "{source}" only as a reference: it may have too many values')


def map_claims(config: JwtConfig, *documents: Mapping[str, Any]) -> Attributes:
    """Return the attributes that the mappings select, each from the first document that has its claim.

    A claim that is null counts as missing. Raises `InvalidClaim`.
    """
    _check_no_references(config, documents)
    values = {
        target: _to_text(value, source)
        for source, target in config.value_claims.items()
        if (value := _find(documents, source)) is not None
    }
    lists = {
        target: [text for item in (value if isinstance(value, list) else [value]) if (text := _to_text(item, source))]
        for source, target in config.list_claims.items()
        if (value := _find(documents, source)) is not None
    }
    return from_claims(values, lists, [name for name in config.value_claims.values() if name not in values])


def _find(documents: Sequence[Mapping[str, Any]], source: str) -> Any:
    return next((value for claims in documents if (value := _select(claims, source)) is not None), None)


def _select(claims: Any, source: str) -> Any:
    """Return the claim with this name, or the nested one that a JSON pointer such as `/org/team` selects."""
    if not source.startswith("/"):
        return claims.get(source)
    for part in source[1:].split("/"):
        key = part.replace("~1", "/").replace("~0", "~")
        if isinstance(claims, list) and key.isdecimal() and int(key) < len(claims):
            claims = claims[int(key)]
        elif isinstance(claims, dict):
            claims = claims.get(key)
        else:
            return None
    return claims


def _to_text(value: Any, source: str) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return str(int(value))
    if isinstance(value, str) and clean_text(value) == value:
        return value
    raise InvalidClaim(f'claim "{source}" is neither text, a finite number nor a boolean, so it cannot be mapped')
