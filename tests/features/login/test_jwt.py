"""Logins with JWTs: signatures, key sets and claims."""

import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import jwt
import pytest

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import RequestFailed
from discovery.features.login.methods.attributes import Attributes
from discovery.features.login.methods.config import check_method
from discovery.features.login.methods.verification import LoginVerifier
from discovery.model.acl import AuthMethod

from .providers import OidcProvider, Signer, serve

SIGNER = Signer()
OTHER = Signer("second")


@pytest.fixture
async def provider(tmp_path: Path) -> AsyncIterator[OidcProvider]:
    provider = OidcProvider(SIGNER)
    async with serve(provider, tmp_path):
        yield provider


def create_method(**config: Any) -> AuthMethod:
    return AuthMethod(name="ci", type="jwt", config={"JWTValidationPubKeys": [SIGNER.pem], **config})


async def login(bearer: str, **config: Any) -> Attributes:
    return await LoginVerifier().verify(create_method(**config), bearer)


async def test_claims_become_attributes() -> None:
    token = SIGNER.sign(user="Ann", org={"team": "db/x", "ids": [1, 2]}, admin=True, groups=["a", "", 3])
    attributes = await login(
        token,
        ClaimMappings={"user": "user", "/org/team": "team", "admin": "admin", "missing": "missing", "/org/ids/1": "second"},
        ListClaimMappings={"groups": "groups", "user": "users", "missing": "none"},
    )
    expected = {"user": "Ann", "team": "db/x", "admin": "true", "missing": "", "second": "2"}
    assert attributes.variables == {f"value.{name}": value for name, value in expected.items()}
    assert attributes.fields.list == {"groups": ["a", "3"], "users": ["Ann"]}


@pytest.mark.parametrize(
    ("claims", "config", "reason"),
    [
        ({"exp": 1000}, {}, 'claim "exp": the token expired'),
        ({"exp": None, "iat": int(time.time()) - 300}, {}, 'claim "exp" (implied by the start'),
        ({"nbf": int(time.time()) + 100_000}, {}, 'claim "nbf": the token is not valid yet'),
        ({"iat": int(time.time()) + 100_000}, {}, 'claim "iat": the token is not valid yet'),
        ({"iat": None, "exp": int(time.time()) + 100_000}, {}, 'claim "nbf" (implied by "exp"'),
        ({"iat": None, "exp": None}, {}, 'one of the claims "exp", "nbf" and "iat" is required'),
        ({"exp": "tomorrow"}, {}, 'claim "exp" is not a number'),
        ({"iss": "https://evil"}, {"BoundIssuer": "https://good"}, "claim \"iss\" is 'https://evil', expected 'https://good'"),
        ({"aud": "x"}, {}, "claim \"aud\" is ['x'], but the auth method has no BoundAudiences"),
        ({"aud": ["x"]}, {"BoundAudiences": ["y"]}, "claim \"aud\" is ['x'], expected one of ['y']"),
        ({}, {"BoundAudiences": ["y"]}, 'claim "aud" is []'),
        ({"team": {"a": 1}}, {"ClaimMappings": {"team": "team"}}, 'claim "team" is neither text'),
    ],
)
async def test_unacceptable_claim_is_named(claims: dict[str, Any], config: dict[str, Any], reason: str) -> None:
    with pytest.raises(PermissionDenied) as refused:
        await login(SIGNER.sign(**claims), **config)
    assert refused.value.text.startswith('Permission denied: login with auth method "ci": ')
    assert reason in refused.value.text


async def test_leeway_settings_apply() -> None:
    token = SIGNER.sign(exp=int(time.time()) - 90)
    await login(token, ClockSkewLeeway="2m")
    await login(token, ClockSkewLeeway=120_000_000_000)
    with pytest.raises(PermissionDenied, match="expired"):
        await login(SIGNER.sign(exp=int(time.time()) - 30), ClockSkewLeeway=-1)


def forge_with_public_key() -> str:
    """Return a token with a symmetric signature, whose secret is the public key."""
    header, payload = (jwt.utils.base64url_encode(text).decode() for text in (b'{"alg":"HS256"}', b'{"exp":9999999999}'))
    signature = jwt.get_algorithm_by_name("HS256").sign(f"{header}.{payload}".encode(), SIGNER.pem.encode())
    return f"{header}.{payload}.{jwt.utils.base64url_encode(signature).decode()}"


@pytest.mark.parametrize(
    ("token", "reason"),
    [
        (OTHER.sign(), "no known key successfully validated the token signature"),
        (jwt.encode({"exp": 9999999999}, None, "none"), "the signature algorithm is 'none', expected RS256"),
        (forge_with_public_key(), "the signature algorithm is 'HS256', expected RS256"),
        (SIGNER.sign()[:-9] + "AAAAAAAAA", "no known key successfully"),
        ("not.a.jwt", "the bearer token is not a JWT"),
        ("", "the bearer token is not a JWT"),
        ("x" * 100_000, "longer than"),
    ],
    ids=["other key", "no signature", "public key as secret", "changed signature", "no JWT", "empty", "too long"],
)
async def test_invalid_signature_is_refused(token: str, reason: str) -> None:
    with pytest.raises(PermissionDenied, match=reason):
        await login(token)


async def test_other_algorithms_must_be_enabled() -> None:
    signer = Signer(algorithm="ES256")
    with pytest.raises(PermissionDenied, match="JWTSupportedAlgs"):
        await login(signer.sign(), JWTValidationPubKeys=[signer.pem])
    await login(signer.sign(), JWTValidationPubKeys=[SIGNER.pem, signer.pem], JWTSupportedAlgs=["RS256", "ES256"])


async def test_key_set_is_cached_and_fetched_again_for_new_keys(provider: OidcProvider, monkeypatch: Any) -> None:
    method = AuthMethod(name="ci", type="jwt", config={"JWKSURL": f"{provider.url}/keys", "JWKSCACert": provider.ca})
    verifier = LoginVerifier()
    await verifier.verify(method, SIGNER.sign())
    await verifier.verify(method, SIGNER.sign())
    with pytest.raises(PermissionDenied, match="no known key"):
        await verifier.verify(method, OTHER.sign())
    assert provider.fetches == 1
    monkeypatch.setattr("discovery.features.login.methods.signing_keys._MIN_AGE_SECONDS", 0)
    provider.signers = [OTHER]
    await verifier.verify(method, OTHER.sign())
    assert provider.fetches == 2
    with pytest.raises(PermissionDenied, match="no known key"):
        await verifier.verify(method, SIGNER.sign())


async def test_discovery_url_leads_to_keys(provider: OidcProvider) -> None:
    config = {"OIDCDiscoveryURL": f"{provider.url}/tenant", "OIDCDiscoveryCACert": provider.ca}
    method = AuthMethod(name="sso", type="jwt", config=config)
    await LoginVerifier().verify(method, SIGNER.sign(iss=f"{provider.url}/tenant", aud="any"))
    with pytest.raises(PermissionDenied, match='claim "iss" is None'):
        await LoginVerifier().verify(method, SIGNER.sign())
    with pytest.raises(PermissionDenied, match='claim "exp" is missing'):
        await LoginVerifier().verify(method, SIGNER.sign(iss=f"{provider.url}/tenant", exp=None))
    provider.issuer = "https://evil"
    with pytest.raises(PermissionDenied, match="expected the value of OIDCDiscoveryURL"):
        await LoginVerifier().verify(method, SIGNER.sign(iss="https://evil"))


async def test_unreachable_or_untrusted_provider_refuses_login(provider: OidcProvider) -> None:
    for url, ca in ((f"{provider.url}/keys", ""), (f"{provider.url}/none", provider.ca), ("https://127.0.0.1:1/", provider.ca)):
        method = AuthMethod(name="ci", type="jwt", config={"JWKSURL": url, "JWKSCACert": ca})
        with pytest.raises(PermissionDenied, match=url):
            await LoginVerifier().verify(method, SIGNER.sign())


@pytest.mark.parametrize(
    ("method_type", "config", "reason"),
    [
        ("zap", {}, "Invalid Auth Method: Type should be one of: \\[jwt kubernetes oidc]"),
        ("jwt", {}, "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL' must be set"),
        ("jwt", {"JWTValidationPubKeys": ["x"]}, "error parsing public key JWTValidationPubKeys\\[0]"),
        ("jwt", {"JWTValidationPubKeys": [SIGNER.pem], "JWTSupportedAlgs": ["HS256"]}, "Invalid supported algorithm: HS256"),
        ("jwt", {"JWTValidationPubKeys": [SIGNER.pem], "BoundIsuer": "x"}, "BoundIsuer"),
        ("jwt", {"JWTValidationPubKeys": [SIGNER.pem], "ClaimMappings": {"a": "x", "b": "x"}}, "multiple mappings for key"),
        ("kubernetes", {}, "Config.Host is required"),
        ("kubernetes", {"Host": "h"}, "Config.CACert is required"),
        ("kubernetes", {"Host": "h", "CACert": SIGNER.pem}, "error parsing kubernetes ca cert"),
    ],
)
async def test_invalid_settings_are_refused(method_type: str, config: dict[str, Any], reason: str) -> None:
    with pytest.raises(RequestFailed, match=reason):
        await check_method(AuthMethod(name="m", type=method_type, config=config))


def test_libraries_are_imported_only_by_logins() -> None:
    script = "import sys, discovery.daemon.run, discovery.server.server; print({'jwt', 'lark'} & sys.modules.keys())"
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "set()\n"
