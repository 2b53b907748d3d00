"""Requests to the HTTP API of an agent.

The token in a file can be replaced at any time, even during a blocking query. So a read or a rejection counts only if its token
is still the current one. Otherwise the request is repeated. All requests of the library pass through this rule.
"""

import logging
import math
import os
import posixpath
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from json import dumps, loads
from pathlib import Path
from types import EllipsisType
from typing import Any, Final, TypedDict
from urllib.parse import quote, urlencode, urlsplit

import httpcore

from .errors import AgentError, AgentUnavailable, ApiError, PermissionDenied, TokenInTransition
from .runtime import Runtime, ThreadRuntime

log: Final = logging.getLogger("discovery_client")

_DEFAULT_TIMEOUT_SECONDS: Final = 10.0
_IDLE_SECONDS: Final = 30.0
_MAX_ATTEMPTS: Final = 3
_START_SECONDS: Final = 15.0
"""Time after an outage in which Consul may reject a valid token, because it has not loaded its tokens yet."""
_REPLACEMENT_SECONDS: Final = 15.0
"""Time for which waits retry with an unknown token from a file. The file may follow late, or be ahead of a server."""
_NO_RESPONSE: Final = (httpcore.NetworkError, httpcore.TimeoutException, httpcore.RemoteProtocolError, OSError)

Params = Mapping[str, str | int] | Sequence[tuple[str, str | int]]


def clean_path(path: str) -> str:
    """Return `path` without doubled slashes and dot segments, which is where the agent redirects a read."""
    return posixpath.normpath(path) + "/" * path.endswith("/")


@dataclass(frozen=True)
class Response:
    """Response of the agent. `index` is `X-Consul-Index`, or 0. `body` is the decoded JSON, or the bytes of any other content.

    The names in `headers` are in lower case.
    """

    status: int
    index: int
    body: Any
    headers: Mapping[str, str]


class Options(TypedDict, total=False):
    """Keyword arguments of a client. All but `timeout` default to Consul's environment variables."""

    token: str | None
    token_file: str | os.PathLike[str] | None
    """File that is read for each request, so that the token can be replaced."""
    tls: ssl.SSLContext | None
    tls_server_name: str | None
    timeout: float
    """Seconds to wait for the agent in each request. Default: 10."""


class Connection:
    """Address and credentials of an agent. Raises `ValueError` for an invalid address, `OSError` for unusable certificates."""

    def __init__(self, runtime: type[Runtime], address: str | None, options: Options) -> None:
        if unknown := options.keys() - Options.__optional_keys__:
            raise TypeError(f"unknown argument {min(unknown)!r}: expected one of {sorted(Options.__optional_keys__)}")
        self.timeout: Final = options.get("timeout", _DEFAULT_TIMEOUT_SECONDS)
        if not isinstance(self.timeout, int | float) or not 0 < self.timeout < math.inf:
            raise ValueError(f"invalid timeout {self.timeout!r}: expected a number of seconds above 0")
        self._options = options
        tls = options.get("tls")
        token = options.get("token")
        token_file = options.get("token_file")
        address = address or os.environ.get("CONSUL_HTTP_ADDR") or "127.0.0.1:8500"
        if "://" not in address:
            address = f"{'https' if tls or read_flag('CONSUL_HTTP_SSL', default=False) else 'http'}://{address}"
        self.address: Final = address
        socket_path = address.removeprefix("unix://") if address.startswith("unix://") else None
        self._url = urlsplit("http://localhost" if socket_path else address)
        if self._url.scheme not in ("http", "https") or not self._url.hostname:
            raise ValueError(f"invalid agent address {address!r}: expected HOST:PORT, or a URL with http, https or unix")
        self._port = self._url.port
        has_tls = self._url.scheme == "https"
        if tls and not has_tls:
            raise ValueError(f"the agent address {address!r} does not use TLS: pass https://HOST:PORT, or leave out `tls`")
        self._tls_server_name = options.get("tls_server_name") or os.environ.get("CONSUL_TLS_SERVER_NAME") or None
        if token is None and token_file is None:
            token = os.environ.get("CONSUL_HTTP_TOKEN")
            token_file = os.environ.get("CONSUL_HTTP_TOKEN_FILE")
        # A secret that was made from a file often ends with a line break, which no header may contain.
        self._token = token and token.strip()
        self._token_file = token_file
        self._token_from_file = ""
        self._has_succeeded = False
        self._unknown_since: dict[str | None, float] = {}
        """Time at which the agent first called a token unknown."""
        self._failed_at = -math.inf
        self._incomplete_paths: set[str] = set()
        tls = (tls or _create_tls_context()) if has_tls else None
        origin = self._create_url("/").origin
        self.runtime: Final = runtime(
            {"origin": origin, "ssl_context": tls, "uds": socket_path, "keepalive_expiry": _IDLE_SECONDS}
        )

    def _create_url(self, target: str) -> httpcore.URL:
        return httpcore.URL(scheme=self._url.scheme, host=self._url.hostname or "", port=self._port, target=target)

    def copy_for_threads(self) -> Connection:
        """Return a connection to the same agent that needs no event loop."""
        return Connection(ThreadRuntime, self.address, self._options)

    async def request(
        self,
        method: str,
        path: str,
        *,
        params: Params | None = None,
        json: object = None,
        data: bytes | str | None = None,
        timeout: float | EllipsisType | None = ...,
    ) -> Response:
        """Send one request. `path` is not URL-encoded, such as `/v1/kv/a b`. `timeout` replaces that of the client.

        A `GET` returns status 404 as a response, because a missing key has an index too. Raises `ApiError` for other error
        statuses, `AgentUnavailable`, and `ClientClosed`.
        """
        timeout = self.timeout if isinstance(timeout, EllipsisType) else timeout
        query = list(params.items() if isinstance(params, Mapping) else params or ())
        headers = {"Host": self._url.netloc.rpartition("@")[2]}
        if json is not None:
            data = dumps(json)
            headers["Content-Type"] = "application/json"
        token = self.read_token()
        for repeats_left in reversed(range(_MAX_ATTEMPTS)):
            target = self._url.path.rstrip("/") + quote(path) + (f"?{urlencode(query)}" if query else "")
            response = await self._send(method, target, headers | ({"X-Consul-Token": token} if token else {}), data, timeout)
            # A list is not rejected: it leaves out what the former token may no longer read.
            may_repeat = repeats_left and (method == "GET" or response.status == 403)
            if not may_repeat or (current := self.read_token()) == token:
                break
            token = current
            if method == "GET":
                # A blocking query has already waited.
                query = [(name, value) for name, value in query if name not in ("index", "wait")]
        content = response.content
        fields = {name.decode().lower(): value.decode("latin-1") for name, value in response.headers}
        if (method, response.status) == ("GET", 301) and (cleaned := clean_path(path)) != path:
            return await self.request(method, cleaned, params=query, timeout=timeout)
        if response.status >= 300 and (method, response.status) != ("GET", 404):
            raise self._create_error(response.status, content.decode(errors="replace").strip(), token)
        self._has_succeeded = True
        if fields.get("x-consul-results-filtered-by-acls") == "true":
            self.warn_once(path, "is incomplete, because the token may not read all of it")
        try:
            body = loads(content) if content and fields.get("content-type", "").startswith("application/json") else content
            return Response(response.status, int(fields.get("x-consul-index", 0)), body, fields)
        except ValueError as error:
            raise ApiError(response.status, f"invalid response: {error}") from error

    def warn_once(self, path: str, text: str) -> None:
        """Log that a token hides a part of the result of `path`."""
        if path not in self._incomplete_paths:
            self._incomplete_paths.add(path)
            log.warning("the result of %s %s", path, text)

    async def _send(
        self, method: str, target: str, headers: dict[str, str], data: bytes | str | None, timeout: float | None
    ) -> httpcore.Response:
        request = {
            "method": method,
            "url": self._create_url(target),
            "headers": headers,
            "content": data.encode() if isinstance(data, str) else data,
            "extensions": {"sni_hostname": self._tls_server_name},
        }
        try:
            async with self.runtime.limit(self.runtime.closings) if method == "GET" else nullcontext():
                return await self.runtime.send(request, timeout)
        except _NO_RESPONSE as error:
            self._failed_at = time.monotonic()
            is_late = isinstance(error, TimeoutError | httpcore.TimeoutException)
            reason = f"no response within {timeout or 0:.3g} s" if is_late else str(error) or repr(error)
            raise AgentUnavailable(f"the agent at {self.address} is unavailable: {reason}") from error

    def _create_error(self, status: int, text: str, token: str | None) -> AgentError:
        if status == 500:
            self._failed_at = time.monotonic()
        if status != 403:
            return ApiError(status, text)
        if "ACL not found" not in text:
            return PermissionDenied(status, text)
        now = time.monotonic()
        if now < self._failed_at + _START_SECONDS:
            return AgentUnavailable(f"the agent at {self.address} is starting, or the token is unknown: {text}")
        if self._token_file and self._has_succeeded and now < self._unknown_since.setdefault(token, now) + _REPLACEMENT_SECONDS:
            return TokenInTransition(status, text)
        return PermissionDenied(status, text)

    def read_token(self) -> str | None:
        """Return the current token. Raises `AgentError`."""
        token = self._token
        if self._token_file:
            # While it is being replaced, the file can be empty or missing. Its last token then stays in use.
            try:
                token = self._token_from_file = Path(self._token_file).read_text("utf-8-sig").strip() or self._token_from_file
            except UnicodeDecodeError as error:
                # Its cause would contain the token.
                raise AgentError(f"cannot decode byte {error.start} of {self._token_file}: save the file as UTF-8") from None
            except OSError as error:
                if not (self._token_from_file and isinstance(error, FileNotFoundError)):
                    raise AgentError(f"cannot read the token file: {error}") from error
                token = self._token_from_file
        # The error of the HTTP library would contain the token.
        if token and not (token.isascii() and token.isprintable()):
            raise AgentError("the token is invalid: expected one line of ASCII characters")
        return token


def read_flag(variable: str, *, default: bool) -> bool:
    """Return the value of an environment variable. Raises `ValueError`."""
    text = os.environ.get(variable, "").lower()
    if text not in ("", "1", "t", "true", "0", "f", "false"):
        raise ValueError(f"{variable} is {text!r}: expected true or false")
    return text in ("1", "t", "true") if text else default


def _create_tls_context() -> ssl.SSLContext:
    get = os.environ.get
    # As in Consul, the path counts only without the file, and may be a file too.
    source = get("CONSUL_CACERT") or get("CONSUL_CAPATH")
    if source and Path(source).is_dir():
        context = ssl.create_default_context(capath=source)
        # OpenSSL finds only files that are named after a hash. Consul reads all files.
        for file in filter(Path.is_file, Path(source).rglob("*")):
            context.load_verify_locations(file)
    else:
        context = ssl.create_default_context(cafile=source or None)
    # This flag rejects certificates that Consul's own clients accept.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if certificate := get("CONSUL_CLIENT_CERT"):
        context.load_cert_chain(certificate, get("CONSUL_CLIENT_KEY") or None)
    if not read_flag("CONSUL_HTTP_SSL_VERIFY", default=True):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
