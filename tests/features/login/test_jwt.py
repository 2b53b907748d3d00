"""Logins with JWTs: signatures, key sets and claims."""

import asyncio
import math
import random
import subprocess
import sys
import time
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import jwt
import pytest
from aiohttp import web

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.features.login.methods.attributes import Attributes
from discovery.features.login.methods.config import ALGORITHMS, check_method
from discovery.features.login.methods.verification import LoginVerifier
from discovery.model.acl import AuthMethod
from discovery.tasks import runtime

from .providers import HOST, OidcProvider, Signer, serve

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


def create_remote_method(provider: OidcProvider) -> AuthMethod:
    return AuthMethod(name="ci", type="jwt", config={"JWKSURL": f"{provider.url}/keys", "JWKSCACert": provider.ca})


async def try_login(verifier: LoginVerifier, method: AuthMethod, signer: Signer) -> int:
    try:
        await verifier.verify(method, signer.sign(iat=int(runtime.time()), exp=None))
    except DiscoveryError as error:
        return error.status
    return 200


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


async def test_each_algorithm_that_suits_a_key_is_accepted_unless_some_are_listed(provider: OidcProvider) -> None:
    provider.signers = [Signer("", algorithm) for algorithm in ("ES256", "ES384", "ES512", "EdDSA", "RS256")]
    keys = [signer.pem for signer in provider.signers]
    rsa_key = provider.signers[-1].key
    tokens = [signer.sign() for signer in provider.signers]
    tokens += [jwt.encode({"iat": int(time.time())}, jwt.Key.load(rsa_key, name), name) for name in ALGORITHMS if name[0] != "E"]
    for token in tokens:
        await login(token, JWTValidationPubKeys=keys)
        await LoginVerifier().verify(create_remote_method(provider), token)
    with pytest.raises(PermissionDenied, match="JWTSupportedAlgs"):
        await login(tokens[0], JWTValidationPubKeys=keys, JWTSupportedAlgs=["RS256"])


@pytest.mark.parametrize(("use", "status"), [("sig", 200), ("jwt-svid", 200), (None, 200), ("enc", 403)])
async def test_only_keys_for_encryption_are_skipped(provider: OidcProvider, use: str | None, status: int) -> None:
    provider.responses = [web.json_response({"keys": [7, {"kty": "new"}, SIGNER.jwk | {"use": use}]})]
    assert await try_login(LoginVerifier(), create_remote_method(provider), SIGNER) == status


async def test_redirect_is_followed_unless_it_leaves_https(provider: OidcProvider) -> None:
    method = create_remote_method(provider)
    provider.responses = [web.Response(status=status, headers={"Location": "keys?moved"}) for status in (301, 302, 303, 307, 308)]
    await LoginVerifier().verify(method, SIGNER.sign())
    for target, reason in ((f"{provider.url.replace('https', 'http')}/keys", "expected a URL with https"), ("/keys", "302")):
        provider.responses = [web.Response(status=302, headers={"Location": target}) for _ in range(20)]
        with pytest.raises(DiscoveryError, match=reason):
            await LoginVerifier().verify(method, SIGNER.sign())


async def test_provider_is_reached_through_the_proxy(provider: OidcProvider, monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        if not (head.startswith(b"CONNECT provider.test:443 ") and b64encode(b"user:right") in head):
            writer.write(b"HTTP/1.1 407 Denied\r\nContent-Length: 0\r\n\r\n")
            writer.close()
            return
        replies, requests = await asyncio.open_connection(HOST, provider.url.rpartition(":")[2])
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, requests), copy(replies, writer))

    method = AuthMethod(name="ci", type="jwt", config={"JWKSURL": "https://provider.test/keys", "JWKSCACert": provider.ca})
    monkeypatch.setenv("NO_PROXY", "other.test")
    async with await asyncio.start_server(tunnel, HOST) as proxy:
        address = f"{HOST}:{proxy.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("HTTPS_PROXY", f"user:right@{address}")
        await LoginVerifier().verify(method, SIGNER.sign())
        monkeypatch.setenv("HTTPS_PROXY", f"http://user:wrong@{address}")
        with pytest.raises(DiscoveryError, match="407") as error:
            await LoginVerifier().verify(method, SIGNER.sign())
        assert "wrong" not in error.value.text
        proxy.abort_clients()


@pytest.mark.parametrize("seed", range(3))
async def test_logins_follow_generated_rotations_and_outages(provider: OidcProvider, manual_clock: Any, seed: int) -> None:
    rng = random.Random(seed)
    signers = [Signer(key_id, "ES256") for key_id in ("", "", "a", "a", "b")]
    verifier, method = LoginVerifier(), create_remote_method(provider)
    known: list[Signer] = []
    fetched_at = -math.inf
    for _ in range(60):
        manual_clock.seconds += rng.choice([3, 3, 100, 301, 3601])
        if rng.random() < 0.3:
            provider.signers = rng.sample(signers, rng.randrange(3))
        failures = [web.Response(status=503), web.Response(status=404), web.Response(text="<html>"), web.json_response({})]
        is_down = rng.random() < 0.4
        provider.responses = [rng.choice(failures)] if is_down else []
        signer, age, fetches = rng.choice([*signers, *known, *known]), runtime.monotonic() - fetched_at, provider.fetches
        if signer in known and age <= (3600 if is_down else 300):
            expected = 200
        else:
            expected = 503 if is_down else 200 if signer in provider.signers else 403
        assert [await try_login(verifier, method, signer) for _ in range(2)] == [expected] * 2
        assert provider.fetches - fetches <= 1
        if provider.fetches > fetches and not is_down:
            known, fetched_at = provider.signers, runtime.monotonic()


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
    with pytest.raises(DiscoveryError, match="expected the value of OIDCDiscoveryURL"):
        await LoginVerifier().verify(method, SIGNER.sign(iss="https://evil"))


async def test_unreachable_or_untrusted_provider_is_an_outage(provider: OidcProvider) -> None:
    for url, ca in ((f"{provider.url}/keys", ""), (f"{provider.url}/none", provider.ca), ("https://127.0.0.1:1/", provider.ca)):
        method = AuthMethod(name="ci", type="jwt", config={"JWKSURL": url, "JWKSCACert": ca})
        with pytest.raises(DiscoveryError, match=url) as error:
            await LoginVerifier().verify(method, SIGNER.sign())
        assert error.value.status == 503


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
