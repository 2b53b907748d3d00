"""Claims of JWTs, and the auth methods and binding rules that read them."""

import random
from typing import Any, Final

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from .bodies import Choice

# The key is the same in each run, because a recording contains its public part.
_KEY: Final = ec.derive_private_key(7, ec.SECP256R1())
_PUBLIC_KEY: Final = _KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
JWT_SETTINGS: Final = {"JWTValidationPubKeys": [_PUBLIC_KEY], "JWTSupportedAlgs": ["ES256"], "BoundAudiences": ["a"]}
_TEXTS: Final = Choice(("web", "web", "db", "p1", "", "Web", 1, True, None), (1.5, 10**10, "a b", ["web"], {"k": "web"}))
_LISTS: Final = Choice((["web"], ["web", "db"], ["db"], [], "web", None), ([1, True], [""], [None], [["web"]], 1, {"k": "web"}))
_SELECTORS: Final = (
    *("{value} == {text}", "{value} != {text}", "{value} is empty", "{value} is not empty", "{value} matches {pattern}"),
    *("{value} not matches {pattern}", "{text} in {value}", "{text} not in {value}"),
    *("{name} in value", "{name} not in value", "{list_name} in list", "{list_name} not in list"),
    *("{text} in {list}", "{text} not in {list}", "{list} is empty", "{list} is not empty", "{list} contains {text}"),
)
_BOUND_NAMES: Final = Choice(
    ("web", "db", "p1", "p1", "${value.team}", "x-${value.app}"), ("${value.team}${value.app}", "${list.groups}")
)


def sign(claims: dict[str, Any]) -> str:
    """Return a JWT that the methods of `create_settings` accept, unless `claims` replaces its audience."""
    return jwt.encode({"aud": "a", "iat": 1, "exp": 2**32} | claims, jwt.Key.load(_KEY, "ES256"), "ES256")


def create_settings() -> dict[str, Any]:
    """Return the `Config` of an auth method. It maps two claims to `value`, of which one is nested, and one to `list`."""
    return JWT_SETTINGS | {"ClaimMappings": {"team": "team", "/pod/app": "app"}, "ListClaimMappings": {"groups": "groups"}}


def create_claims(rng: random.Random) -> dict[str, Any]:
    """Return claims, each of which can be missing, empty, or of another type than its mapping expects."""
    claims = {
        "team": _TEXTS.draw(rng),
        "pod": Choice(({"app": _TEXTS.draw(rng)},), ({}, "web")).draw(rng),
        "groups": _LISTS.draw(rng),
    }
    audience = Choice(("a", ["a", "b"]), ("b", [])).draw(rng)
    return {name: value for name, value in claims.items() if rng.random() < 0.65} | {"aud": audience}


def create_rule(rng: random.Random, method: str) -> dict[str, Any]:
    """Return a binding rule."""
    forms = ("{0}", "{0}", "{0}", "{0}", "not {0}", "{0} and {1}", "{0} or {1}", "not ({0} or {1})", "")
    selector = rng.choice(forms).format(_create_condition(rng), _create_condition(rng))
    bind_type = rng.choice(("service", "service", "role", "node"))
    return {"AuthMethod": method, "Selector": selector, "BindType": bind_type, "BindName": _BOUND_NAMES.draw(rng)}


def _create_condition(rng: random.Random) -> str:
    name = Choice(("team", "team", "app"), ("other",)).draw(rng)
    text, pattern = rng.choice(("web", "web", "db", "", "1", "true")), rng.choice(("^w", ".*", "^$"))
    return rng.choice(_SELECTORS).format(
        value=f"value.{name}",
        list="list.groups",
        name=f"`{name}`",
        list_name="`groups`",
        text=f"`{text}`",
        pattern=f"`{pattern}`",
    )
