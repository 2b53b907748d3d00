"""Fake identity providers. They check paths, methods and credentials like the real ones, and reject all other requests."""

import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.framework.agents import time_of_day
from tests.framework.certificates import Ca

HOST = "127.0.0.1"


class Signer:
    """Identity provider's key pair."""

    def __init__(self, key_id: str = "first", algorithm: str = "RS256") -> None:
        self.key_id = key_id
        self.algorithm = algorithm
        self.key: Any
        if curve := {"ES256": ec.SECP256R1, "ES384": ec.SECP384R1, "ES512": ec.SECP521R1}.get(algorithm):
            self.key = ec.generate_private_key(curve())
        else:
            self.key = ed25519.Ed25519PrivateKey.generate() if algorithm == "EdDSA" else rsa.generate_private_key(65537, 2048)

    @property
    def pem(self) -> str:
        return self.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()

    @property
    def jwk(self) -> dict[str, Any]:
        algorithm = jwt.get_algorithm_by_name(self.algorithm)
        return {**json.loads(algorithm.to_jwk(self.key.public_key())), "kid": self.key_id, "use": "sig", "alg": self.algorithm}

    def sign(self, **claims: Any) -> str:
        """Return a token that is valid now. Claims that are None are omitted."""
        defaults = {"iat": int(time_of_day()), "exp": int(time_of_day()) + 600}
        payload = {name: value for name, value in {**defaults, **claims}.items() if value is not None}
        return jwt.encode(payload, jwt.Key.load(self.key, self.algorithm), self.algorithm, {"kid": self.key_id})


class OidcProvider:
    """Provider with a discovery document below `/tenant`, and a key set."""

    def __init__(self, *signers: Signer) -> None:
        self.signers = list(signers)
        self.url = ""
        self.issuer = ""
        self.ca = ""
        self.fetches = 0
        self.responses: list[web.Response] = []
        """What the next requests for the key set get instead of it."""
        self.metadata: dict[str, Any] = {}

    def add_routes(self, router: web.UrlDispatcher) -> None:
        router.add_get("/tenant/.well-known/openid-configuration", self.discovery)
        router.add_get("/keys", self.keys)

    async def discovery(self, _: web.Request) -> web.Response:
        document = {"issuer": self.issuer or f"{self.url}/tenant", "jwks_uri": f"{self.url}/keys"}
        endpoints = {f"{name}_endpoint": f"{self.url}/{name}" for name in ("authorization", "token", "userinfo")}
        return web.json_response(document | endpoints | self.metadata)

    async def keys(self, _: web.Request) -> web.Response:
        self.fetches += 1
        if self.responses:
            return self.responses.pop(0)
        return web.json_response({"keys": [signer.jwk for signer in self.signers]})


class KubernetesApi:
    """API server with service accounts. It accepts `reviewer` as the only token for its own requests."""

    def __init__(self, reviewer: str) -> None:
        self.reviewer = reviewer
        self.url = ""
        self.ca = ""
        self.tokens: dict[str, dict[str, Any]] = {}
        """Status of the review, by token."""
        self.accounts: dict[tuple[str, str], dict[str, str]] = {}
        """Annotations by namespace and name."""
        self.responses: list[web.Response] = []
        """What the next reviews get instead of their result."""

    def _check_reviewer(self, request: web.Request) -> None:
        if request.headers.get("Authorization") != f"Bearer {self.reviewer}":
            raise web.HTTPUnauthorized

    async def review(self, request: web.Request) -> web.Response:
        self._check_reviewer(request)
        if self.responses:
            return self.responses.pop(0)
        if request.content_type != "application/json":
            raise web.HTTPUnsupportedMediaType
        body = await request.json()
        if (body.get("kind"), body.get("apiVersion")) != ("TokenReview", "authentication.k8s.io/v1") or not body["spec"]["token"]:
            raise web.HTTPBadRequest
        status = self.tokens.get(body["spec"]["token"], {"user": {}, "error": "invalid bearer token"})
        return web.json_response({**body, "status": status}, status=201)

    async def service_account(self, request: web.Request) -> web.Response:
        self._check_reviewer(request)
        annotations = self.accounts.get((request.match_info["namespace"], request.match_info["name"]))
        if annotations is None:
            raise web.HTTPNotFound
        return web.json_response({"kind": "ServiceAccount", "metadata": {"annotations": annotations}})


@asynccontextmanager
async def serve(provider: OidcProvider | KubernetesApi, directory: Path) -> AsyncIterator[None]:
    """Serve a provider over TLS, with a certificate of its own CA. Set its URL and CA."""
    application = web.Application()
    if isinstance(provider, OidcProvider):
        provider.add_routes(application.router)
    else:
        application.router.add_post("/apis/authentication.k8s.io/v1/tokenreviews", provider.review)
        application.router.add_get("/api/v1/namespaces/{namespace}/serviceaccounts/{name}", provider.service_account)
    ca = Ca(directory)
    provider.ca = Path(ca.file).read_text()  # noqa: ASYNC240 (a small file of this test)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.issue("provider", "provider.test"))
    runner = web.AppRunner(application)
    await runner.setup()
    site = web.TCPSite(runner, HOST, 0, ssl_context=context)
    await site.start()
    provider.url = f"https://{HOST}:{runner.addresses[0][1]}"
    try:
        yield
    finally:
        await runner.cleanup()
