"""Providers and an auth method for the tests of logins with OpenID Connect."""

import asyncio
import hashlib
import json
import shutil
import subprocess
import threading
import uuid
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote_plus, urlsplit

import httpx
import jwt
import pytest
from aiohttp import web

from discovery.api_client.tls_context import create_client_context
from tests.framework.agents import Agent
from tests.framework.certificates import Ca
from tests.framework.namespaces import package_registries

from .providers import OidcProvider, Signer, serve

ROOT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
ACL = f'-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT}" agent = "{ROOT}" }} }}'
SECRET_PART = "Zq8vLw3nXk5T"
SECRET = f"{SECRET_PART}+/:%~"
"""Client secret with characters that need escapes."""
REDIRECT = "http://localhost:8550/oidc/callback"


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = "") -> tuple[int, Any]:
    """Return the status, and the decoded body or the text of the error."""
    status, _, reply = agent.status_of(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)
    return status, json.loads(reply) if status == 200 else reply.decode()


def read_query(url: str) -> dict[str, str]:
    return dict(parse_qsl(urlsplit(url).query))


def build_method(issuer: str, ca: str, name: str = "sso", **config: Any) -> dict[str, Any]:
    settings = {
        "OIDCDiscoveryURL": issuer,
        "OIDCDiscoveryCACert": ca,
        "OIDCClientID": "discovery",
        "OIDCClientSecret": SECRET,
        "OIDCScopes": ["email", "groups"],
        "AllowedRedirectURIs": [REDIRECT],
        "ListClaimMappings": {"groups": "groups"},
        "VerboseOIDCLogging": True,
    }
    return {"Name": name, "Type": "oidc", "DisplayName": "Example", "MaxTokenTTL": "1h", "Config": settings | config}


def create_method(agent: Agent, method: dict[str, Any]) -> None:
    """Create an auth method whose group `ops` gets the role `ops`, which may write keys."""
    if call(agent, "GET", "acl/role/name/ops", token=ROOT)[0] != 200:
        agent.http("PUT", f"/v1/acl/policy?token={ROOT}", {"Name": "keys", "Rules": 'key_prefix "" { policy = "write" }'})
        agent.http("PUT", f"/v1/acl/role?token={ROOT}", {"Name": "ops", "Policies": [{"Name": "keys"}]})
    call(agent, "DELETE", f"acl/auth-method/{method['Name']}", token=ROOT)
    agent.http("PUT", f"/v1/acl/auth-method?token={ROOT}", method)
    rule = {"AuthMethod": method["Name"], "Selector": '"ops" in list.groups', "BindType": "role", "BindName": "ops"}
    agent.http("PUT", f"/v1/acl/binding-rule?token={ROOT}", rule)


class FakeProvider(OidcProvider):
    """Provider that can misbehave. A code may be used many times, so that only the agent can reject the second use."""

    def __init__(self) -> None:
        super().__init__(Signer())
        self.codes: dict[str, dict[str, str]] = {}
        """Parameters of the authorization request, by code."""
        self.reset()

    def reset(self) -> None:
        self.claims: dict[str, Any] = {}
        self.user: dict[str, Any] = {"sub": "1", "email": "ann@example.com", "groups": ["ops"]}
        self.forger: Signer | str | None = None
        """Other key for ID tokens, or an algorithm without a key pair."""
        self.status = 200
        self.hangs = False
        self.waiting = 0

    def authorize(self, url: str) -> dict[str, str]:
        """Return the fields of the callback for the URL of a login."""
        code = uuid.uuid4().hex
        self.codes[code] = read_query(url)
        return {"State": self.codes[code]["state"], "Code": code}

    def add_routes(self, router: web.UrlDispatcher) -> None:
        super().add_routes(router)
        router.add_post("/token", self.exchange)
        router.add_get("/userinfo", self.describe_user)

    async def exchange(self, request: web.Request) -> web.Response:
        form = {name: str(value) for name, value in (await request.post()).items()}
        self.waiting += 1
        while self.hangs:  # noqa: ASYNC110 (another thread ends it)
            await asyncio.sleep(0.02)
        if "token_endpoint_auth_methods_supported" in self.metadata:
            client = [form["client_id"], form["client_secret"]]
        else:
            client = list(map(unquote_plus, b64decode(request.headers["Authorization"].split()[1]).decode().split(":")))
        query = self.codes.get(form["code"], {})
        challenge = urlsafe_b64encode(hashlib.sha256(form["code_verifier"].encode()).digest()).decode().rstrip("=")
        expected = (["discovery", SECRET], query.get("code_challenge"), query.get("redirect_uri"))
        if (client, challenge, form["redirect_uri"]) != expected:
            return web.json_response({"error": "invalid_grant", "error_description": f"{client} {form}"}, status=400)
        claims = {"iss": f"{self.url}/tenant", "aud": "discovery", "sub": "1", "nonce": query["nonce"]} | self.claims
        if isinstance(self.forger, str):
            id_token = jwt.encode(
                claims | {"exp": 1 << 32}, None if self.forger == "none" else jwt.Key.load(SECRET * 2, self.forger), self.forger
            )
        else:
            id_token = (self.forger or self.signers[0]).sign(**claims)
        return web.json_response({"id_token": id_token, "access_token": f"access-{form['code']}"}, status=self.status)

    async def describe_user(self, request: web.Request) -> web.Response:
        is_known = request.headers["Authorization"].removeprefix("Bearer access-") in self.codes
        return web.json_response(self.user, status=200 if is_known and self.user else 401)


@contextmanager
def run_fake_provider(directory: Path) -> Iterator[FakeProvider]:
    provider, loop, stack = FakeProvider(), asyncio.new_event_loop(), AsyncExitStack()
    loop.run_until_complete(stack.enter_async_context(serve(provider, directory)))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield provider
    finally:
        provider.hangs = False
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(stack.aclose())
        loop.close()


class RealProvider(NamedTuple):
    issuer: str
    ca: str

    def log_in(self, url: str, person: str) -> str:
        """Log in like a browser, and return the URL to which the provider redirects at the end."""
        with httpx.Client(verify=create_client_context(ca_pem=self.ca), trust_env=False) as browser:
            while url.startswith(self.issuer):
                response = browser.get(f"{url}?person={person}" if "/interaction/" in url else url)
                assert response.next_request is not None, response.text
                url = str(response.next_request.url)
        return url


@contextmanager
def run_real_provider(directory: Path, *redirect_uris: str) -> Iterator[RealProvider]:
    """Install and run `oidc-provider`. Of its people, `ann` is in the group `ops`, and `bob` is not."""
    if not shutil.which("npm"):
        pytest.skip("needs npm")
    directory = Path(shutil.copytree(Path(__file__).with_name("npm_provider"), directory / "provider"))
    with package_registries():
        subprocess.run(
            ["npm", "ci", "--prefer-offline", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=directory, check=True
        )
    ca = Ca(directory)
    command = ["node", "provider.mjs", *ca.issue("provider"), SECRET, *redirect_uris]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as process:
        try:
            issuer = next(line for line in process.stdout or () if line.startswith("ready ")).split()[1]
            yield RealProvider(issuer, Path(ca.file).read_text())
        finally:
            process.kill()
