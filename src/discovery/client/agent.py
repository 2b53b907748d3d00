"""Connection to the HTTP API of an agent."""

import os
import ssl
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from json import loads
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import quote

import aiohttp
from yarl import URL

DEFAULT_TIMEOUT_SECONDS: Final = 10.0

Params = Mapping[str, str | int] | Sequence[tuple[str, str | int]]


class AgentError(Exception):
    """Failure of a request to the agent."""


class AgentUnavailable(AgentError):
    """Request without a response: the connection failed, or the time ran out. A write may have taken effect."""


class ApiError(AgentError):
    """Response with an error status."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(status, text)
        self.status = status
        self.text = text

    def __str__(self) -> str:
        return f"the agent responded with status {self.status}: {self.text}"


class PermissionDenied(ApiError):
    """Response with status 403: the token is unknown or lacks a permission."""


@dataclass(frozen=True)
class Response:
    """Response of the agent. `index` is `X-Consul-Index`, or 0. `body` is the decoded JSON, or the bytes of any other content."""

    status: int
    index: int
    body: Any
    headers: Mapping[str, str]


class Agent:
    """Address and credentials of an agent, and the connections to it. These belong to the event loop of the first request.

    Each argument defaults to Consul's environment variables. `address` is `HOST:PORT`, or a URL with the scheme `http`, `https`
    or `unix`. `token_file` is read for each request, so that the token can be replaced. Raises `ValueError` for an invalid
    address, and `OSError` for unusable certificates.
    """

    def __init__(
        self,
        address: str | None = None,
        *,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        tls: ssl.SSLContext | None = None,
        tls_server_name: str | None = None,
    ) -> None:
        address = address or os.environ.get("CONSUL_HTTP_ADDR") or "127.0.0.1:8500"
        if "://" not in address:
            address = f"{'https' if tls or _read_flag('CONSUL_HTTP_SSL', default=False) else 'http'}://{address}"
        self.address: Final = address
        self._socket_path = address.removeprefix("unix://") if address.startswith("unix://") else None
        self._url = URL("http://localhost" if self._socket_path else address)
        if self._url.scheme not in ("http", "https") or not self._url.host:
            raise ValueError(f"invalid agent address {address!r}: expected HOST:PORT, or a URL with http, https or unix")
        has_tls = self._url.scheme == "https"
        if tls and not has_tls:
            raise ValueError(f"the agent address {address!r} does not use TLS: pass https://HOST:PORT, or leave out `tls`")
        self._tls = (tls or _create_tls_context()) if has_tls else None
        self._tls_server_name = (tls_server_name or os.environ.get("CONSUL_TLS_SERVER_NAME") or None) if has_tls else None
        if token is None and token_file is None:
            token, token_file = os.environ.get("CONSUL_HTTP_TOKEN"), os.environ.get("CONSUL_HTTP_TOKEN_FILE")
        # A secret that was made from a file often ends with a line break, which no header may contain.
        self._token = token and token.strip()
        self._token_file = token_file
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def copy(self) -> Self:
        """Return an agent with the same settings and its own connections, for another event loop."""
        other = copy(self)
        other._session = None
        return other

    async def close(self) -> None:
        """Close the connections. A later request opens new ones."""
        session, self._session = self._session, None
        if session:
            await session.close()

    async def request(
        self,
        method: str,
        path: str,
        *,
        params: Params | None = None,
        json: object = None,
        data: bytes | str | None = None,
        timeout: float | None = DEFAULT_TIMEOUT_SECONDS,
    ) -> Response:
        """Send one request. `path` is not URL-encoded, such as `/v1/kv/a b`. `timeout` is in seconds.

        A `GET` returns status 404 as a response, because a missing key has an index too. Raises `ApiError` for other error
        statuses, and `AgentUnavailable`.
        """
        # The path is encoded here, because yarl would remove the segments `.` and `..` from keys.
        url = self._url.with_path(quote(path), encoded=True)
        headers = {"X-Consul-Token": token} if (token := self._read_token()) else {}
        try:
            async with self._open_session().request(
                method,
                url,
                params=params,
                json=json,
                data=data,
                headers=headers,
                allow_redirects=False,
                server_hostname=self._tls_server_name,
                timeout=aiohttp.ClientTimeout(total=timeout),
            ) as response:
                content = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            reason = str(error) or (f"no response within {timeout} s" if isinstance(error, TimeoutError) else repr(error))
            raise AgentUnavailable(f"the agent at {self.address} is unavailable: {reason}") from error
        if response.status >= 300 and (method, response.status) != ("GET", 404):
            kind = PermissionDenied if response.status == 403 else ApiError
            raise kind(response.status, content.decode(errors="replace").strip())
        try:
            body = loads(content) if content and response.content_type == "application/json" else content
            return Response(response.status, int(response.headers.get("X-Consul-Index", 0)), body, response.headers)
        except ValueError as error:
            raise ApiError(response.status, f"invalid response: {error}") from error

    def _read_token(self) -> str | None:
        try:
            return Path(self._token_file).read_text().strip() if self._token_file else self._token
        except OSError as error:
            raise AgentError(f"cannot read the token file: {error}") from error

    def _open_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            # Each watch occupies a connection, so a limit would let watches delay other requests.
            connector = (
                aiohttp.UnixConnector(self._socket_path, limit=0)
                if self._socket_path
                else aiohttp.TCPConnector(ssl=self._tls or True, limit=0)
            )
            self._session = aiohttp.ClientSession(connector=connector)
        return self._session


def _read_flag(variable: str, *, default: bool) -> bool:
    text = os.environ.get(variable, "").lower()
    if text not in ("", "1", "t", "true", "0", "f", "false"):
        raise ValueError(f"{variable} is {text!r}: expected true or false")
    return text in ("1", "t", "true") if text else default


def _create_tls_context() -> ssl.SSLContext:
    get = os.environ.get
    context = ssl.create_default_context(cafile=get("CONSUL_CACERT") or None, capath=get("CONSUL_CAPATH") or None)
    # OpenSSL finds only files that are named after a hash. Consul reads all files.
    for file in Path(directory).iterdir() if (directory := get("CONSUL_CAPATH")) else ():
        if file.is_file():
            context.load_verify_locations(file)
    # Python 3.13 sets this flag, which refuses certificates that Consul's own clients accept.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if certificate := get("CONSUL_CLIENT_CERT"):
        context.load_cert_chain(certificate, get("CONSUL_CLIENT_KEY") or None)
    if not _read_flag("CONSUL_HTTP_SSL_VERIFY", default=True):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
