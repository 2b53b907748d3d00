"""Authorization code flow of OpenID Connect (Core 3.1) with PKCE (RFC 7636). It is imported by the first such login only.

oauthlib builds the messages, and PyJWT verifies the ID token.
"""

import hmac
import logging
import re
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import quote_plus

from oauthlib.oauth2 import WebApplicationClient

from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.features.login.schema import AuthUrlParams, CallbackParams
from discovery.model.acl import AuthMethod
from discovery.tasks import runtime
from discovery.telemetry import fields

from .attributes import Attributes
from .claims import InvalidClaim, check_id_token, find_missing, map_claims
from .config import OidcConfig, is_https, read_oidc_config
from .json_client import ProviderFailed, ProviderUnavailable, request_json
from .pending_logins import PendingLogin, PendingLogins
from .verification import LoginVerifier, build_outage, build_refusal

_MAX_CLIENT_LENGTH: Final = 1024
_MAX_EXCHANGES: Final = 256
_MAX_EXCHANGES_OF_CLIENT: Final = 32
"""Limits for the codes that are at the provider at one time. Each needs a socket, and any client can send one."""
_LOOPBACK_PORT: Final = re.compile(r"\A(https?://(?:localhost|127(?:\.\d{1,3}){3}|\[::1])):\d{1,5}(?=/|\Z)", re.ASCII)
_NAME_CLAIMS: Final = ("email", "preferred_username", "name", "sub")


class CodeFlow:
    """Logins of one server. The callers have checked the settings of the auth method."""

    def __init__(self, verifier: LoginVerifier, log: logging.Logger) -> None:
        self._verifier = verifier
        self._log = log
        self._pending = PendingLogins()
        self._exchanges: Counter[str] = Counter()

    async def begin(self, method: AuthMethod, params: AuthUrlParams, meta: str, client: str) -> str:
        """Return the URL at which the person logs in. Raises `DiscoveryError`."""
        config = read_oidc_config(method)
        if _remove_loopback_port(params.redirect_uri) not in map(_remove_loopback_port, config.redirect_uris):
            raise InvalidRequest(f'RedirectURI is not in AllowedRedirectURIs of auth method "{method.name}"')
        with _explain_failure(method):
            endpoint = _get_endpoint(await self._load_metadata(config), "authorization_endpoint")
        state, nonce, code_verifier = (runtime.create_secret(32).hex() for _ in range(3))
        login = PendingLogin(
            method=method,
            client=client[:_MAX_CLIENT_LENGTH],
            redirect_uri=params.redirect_uri,
            client_nonce=params.client_nonce,
            meta=meta,
            state=state,
            nonce=nonce,
            code_verifier=code_verifier,
            started_at=runtime.monotonic(),
        )
        self._pending.add(login)
        oauth = WebApplicationClient(config.client_id)
        url: str = oauth.prepare_request_uri(
            endpoint,
            redirect_uri=params.redirect_uri,
            scope=list(dict.fromkeys(["openid", *config.scopes])),
            state=state,
            nonce=nonce,
            code_challenge=oauth.create_code_challenge(code_verifier, "S256"),
            code_challenge_method="S256",
            acr_values=" ".join(config.acr_values),
        )
        return url

    async def finish(self, method: AuthMethod, params: CallbackParams) -> tuple[Attributes, str, str]:
        """Return the attributes of a login, the name of the person, and the metadata. Raises `DiscoveryError`."""
        config = read_oidc_config(method)
        login = self._pending.take(params.state, runtime.monotonic())
        with _explain_failure(method):
            if login is None:
                raise InvalidClaim("the state is unknown, used or expired, or the leader has changed: log in again")
            if login.method != method:
                raise InvalidClaim("the login began with another auth method, or the method has changed: log in again")
            if not hmac.compare_digest(login.client_nonce.encode(), params.client_nonce.encode()):
                raise InvalidClaim("ClientNonce is not the one with which the login began")
            # Otherwise the provider of one method could obtain the codes of another (RFC 9207).
            if params.issuer not in ("", config.discovery_url):
                raise InvalidClaim("the code is from another issuer than OIDCDiscoveryURL")
        with self._count_exchange(login.client), _explain_failure(method):
            id_token, user = await self._fetch_claims(config, login, params.code)
            claims = user | id_token
            if config.is_verbose:
                self._log.debug("claims of a login", extra=fields(auth_method=method.name, claims=claims))
            name = next(claims[claim] for claim in _NAME_CLAIMS if claims.get(claim) and isinstance(claims[claim], str))
            return map_claims(config, id_token, user), name, login.meta

    @contextmanager
    def _count_exchange(self, client: str) -> Iterator[None]:
        if self._exchanges[client] >= _MAX_EXCHANGES_OF_CLIENT or self._exchanges.total() >= _MAX_EXCHANGES:
            raise DiscoveryError("too many logins wait for the identity provider: log in again later", status=429)
        self._exchanges[client] += 1
        try:
            yield
        finally:
            self._exchanges -= Counter([client])

    async def _load_metadata(self, config: OidcConfig) -> dict[str, Any]:
        metadata = (await (await self._verifier.find_remote_keys(config)).get()).metadata
        _get_endpoint(metadata, "jwks_uri")
        return metadata

    async def _fetch_claims(self, config: OidcConfig, login: PendingLogin, code: str) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the claims of the ID token, and those of the UserInfo endpoint."""
        metadata = await self._load_metadata(config)
        tokens = await _exchange_code(config, metadata, login, code)
        id_token = tokens.get("id_token")
        if not isinstance(id_token, str):
            raise InvalidClaim("the provider has returned no ID token")
        try:
            claims = await self._verifier.read_claims(config, id_token)
        except InvalidClaim:
            # The provider may have replaced its key a moment ago, even under the same ID.
            (await self._verifier.find_remote_keys(config)).allow_refresh()
            claims = await self._verifier.read_claims(config, id_token)
        check_id_token(claims, config.client_id, login.nonce)
        if not metadata.get("userinfo_endpoint"):
            return claims, {}
        try:
            url = _get_endpoint(metadata, "userinfo_endpoint")
            user = await request_json(url, config.discovery_ca, f"Bearer {tokens.get('access_token')}")
        except ProviderFailed:
            # A selector may depend on the absence of a group.
            if find_missing(config, claims):
                raise
            # AD FS and Entra ID reject access tokens that are meant for another API.
            return claims, {}
        if user.get("sub") != claims["sub"]:
            raise InvalidClaim('claim "sub" of the UserInfo endpoint is not that of the ID token')
        return claims, user


async def _exchange_code(config: OidcConfig, metadata: dict[str, Any], login: PendingLogin, code: str) -> dict[str, Any]:
    """Return the provider's tokens. The secret is in the header, unless the provider accepts it only in the body."""
    supported = metadata.get("token_endpoint_auth_methods_supported")
    is_in_body = isinstance(supported, list) and "client_secret_post" in supported and "client_secret_basic" not in supported
    form: str = WebApplicationClient(config.client_id).prepare_request_body(
        code=code,
        redirect_uri=login.redirect_uri,
        code_verifier=login.code_verifier,
        include_client_id=is_in_body,
        client_secret=config.client_secret if is_in_body else None,
    )
    # RFC 6749, 2.3.1 requires the escapes.
    credentials = b64encode(f"{quote_plus(config.client_id)}:{quote_plus(config.client_secret)}".encode()).decode()
    authorization = "" if is_in_body else f"Basic {credentials}"
    return await request_json(_get_endpoint(metadata, "token_endpoint"), config.discovery_ca, authorization, form=form)


@contextmanager
def _explain_failure(method: AuthMethod) -> Iterator[None]:
    try:
        yield
    except ProviderUnavailable as error:
        raise build_outage(method, error) from None
    except (InvalidClaim, ProviderFailed) as error:
        raise build_refusal(method, error) from None


def _get_endpoint(metadata: dict[str, Any], name: str) -> str:
    url = metadata.get(name)
    if not (isinstance(url, str) and is_https(url)):
        raise ProviderFailed(metadata["issuer"], f"{name} is {url!r}, expected a URL with https")
    return url


def _remove_loopback_port(uri: str) -> str:
    """Return the form in which redirect URIs are compared. A command may listen on any port (RFC 8252, 7.3)."""
    return _LOOPBACK_PORT.sub(r"\1", uri)
