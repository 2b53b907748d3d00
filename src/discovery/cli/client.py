"""HTTP client for the agent's API, over TCP, TLS or a Unix socket, with one connection per request.

It uses the standard library's client, because commands must start quickly. Errors are worded like those of Go's client, because
scripts match them.
"""

import base64
import contextlib
import http.client
import json
import os
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import IO, Any, Final, NamedTuple, TypeAlias, cast
from urllib.parse import quote, urlencode

from discovery.model.identifiers import join_host_port
from discovery.model.redaction import hide_credentials

from .endpoint import Endpoint, TlsFiles, resolve_endpoint
from .errors import CommandError
from .flags import Arguments

Params: TypeAlias = Mapping[str, str | bool | int | Sequence[str] | None]
"""Query parameters. True becomes a name without a value. False, None and empty text are omitted."""

_CONNECT_SECONDS: Final = 30.0
_CHUNK_BYTES: Final = 64 * 1024
_PATH_SAFE: Final = "/$&+,:;=@"
_SCOPE: Final = {"datacenter": "dc", "namespace": "ns", "partition": "partition"}


class RequestError(Exception):
    """Failed request: no response, or a response with an unexpected status."""


class StatusError(RequestError):
    def __init__(self, status: int, body: bytes) -> None:
        self.status = status
        self.text = body.decode(errors="replace")
        super().__init__(f"Unexpected response code: {status} ({self.text})")


class Response:
    def __init__(self, status: int, index: int, body: bytes, date: str) -> None:
        self.status = status
        self.index = index
        """`X-Consul-Index`, or 0 if the header is missing."""
        self.body = body
        self.date = date
        """Text of the header `Date`. Empty if it is missing."""

    def json(self) -> Any:
        """Decode the body. Raise `RequestError` if it is not JSON: the other side may not be an agent."""
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise RequestError(f"unexpected response, not JSON: {error}") from None


class Client(NamedTuple):
    endpoint: Endpoint
    scope: Params = MappingProxyType({})
    """Parameters of every request: datacenter, namespace and partition."""
    stale: bool = False
    count_bytes: Callable[[int], None] | None = None

    def with_progress(self, count_bytes: Callable[[int], None]) -> "Client":
        """Return a client that reports the size of each chunk of the files that it sends and the responses that it receives."""
        return self._replace(count_bytes=count_bytes)

    timeout_seconds: float | None = None
    """Time to wait for the connection, and for each part of the response."""

    def with_token(self, token: str) -> "Client":
        return self._replace(endpoint=self.endpoint._replace(token=token))

    def get(self, path: str, params: Params | None = None, *, accept: Sequence[int] = (200,)) -> Response:
        """Send a GET request. `path` must not be escaped. Other statuses than those in `accept` raise `StatusError`."""
        return self._request("GET", path, {"stale": self.stale, **(params or {})}, None, accept)

    def put(self, path: str, body: object = None, params: Params | None = None) -> Response:
        """Send a PUT request. `body` is bytes, an open file, or a value that is encoded as JSON."""
        return self._request("PUT", path, params or {}, body, (200,))

    def post(self, path: str, body: object = None, params: Params | None = None) -> Response:
        return self._request("POST", path, params or {}, body, (200,))

    def delete(self, path: str, body: object = None, params: Params | None = None) -> Response:
        return self._request("DELETE", path, params or {}, body, (200,))

    @contextlib.contextmanager
    def stream(self, path: str, params: Params | None = None) -> Iterator[http.client.HTTPResponse]:
        """Yield a response whose body is still arriving. Reading it can raise the exceptions of `http.client`."""
        connection = _connect(self.endpoint)
        try:
            target = self._build_target(path, {"stale": self.stale, **(params or {})})
            response = self._send(connection, "GET", target, None)
            if response.status != 200:
                raise StatusError(response.status, response.read())
            yield response
        finally:
            connection.close()

    def _request(self, method: str, path: str, params: Params, body: object, accept: Sequence[int]) -> Response:
        connection = _connect(self.endpoint)
        target = self._build_target(path, params)
        try:
            response = self._send(connection, method, target, body)
            with self._translate_errors(method, target):
                data = b"".join(self._read_chunks(response))
                if response.length:
                    raise http.client.IncompleteRead(data, response.length)
        finally:
            connection.close()
        if response.status not in accept:
            raise StatusError(response.status, data)
        index = response.headers.get("X-Consul-Index", "0")
        return Response(response.status, int(index) if index.isdecimal() else 0, data, response.headers.get("Date", ""))

    def _read_chunks(self, source: IO[bytes]) -> Iterator[bytes]:
        while chunk := source.read(_CHUNK_BYTES):
            yield chunk
            if self.count_bytes is not None:
                self.count_bytes(len(chunk))

    def _build_target(self, path: str, params: Params) -> str:
        query = urlencode(sorted(_flatten_params({**self.scope, **params})))
        return quote(path, safe=_PATH_SAFE, errors="surrogateescape") + (f"?{query}" if query else "")

    def _send(self, connection: http.client.HTTPConnection, method: str, target: str, body: object) -> http.client.HTTPResponse:
        with self._translate_errors(method, target):
            connection.timeout = self.timeout_seconds or _CONNECT_SECONDS
            connection.connect()
            # By default, only connecting has a timeout, because the agent decides how long a blocking query takes.
            connection.sock.settimeout(self.timeout_seconds)
            encoded = _encode_body(body)
            headers = self._headers()
            if encoded is not None and not isinstance(encoded, bytes):
                headers["Content-Length"] = str(os.fstat(encoded.fileno()).st_size)
                connection.request(method, target, body=self._read_chunks(encoded), headers=headers)
            else:
                connection.request(method, target, body=encoded, headers=headers)
            return connection.getresponse()

    @contextlib.contextmanager
    def _translate_errors(self, method: str, target: str) -> Iterator[None]:
        try:
            yield
        except (OSError, http.client.HTTPException) as error:
            url = hide_credentials(f"{self.endpoint.url}{target}")
            raise RequestError(f'{method.capitalize()} "{url}": {self._describe_error(error)}') from None

    def _describe_error(self, error: Exception) -> str:
        if isinstance(error, http.client.RemoteDisconnected | http.client.IncompleteRead):
            return "EOF"
        if isinstance(error, ssl.SSLError):
            return f"tls: {getattr(error, 'verify_message', '') or (error.reason or str(error)).lower().replace('_', ' ')}"
        if isinstance(error, http.client.HTTPException):
            return f"malformed HTTP response: {error}"
        if self.endpoint.socket_path:
            address = f"unix {self.endpoint.socket_path}"
        else:
            address = f"tcp {join_host_port(self.endpoint.host, self.endpoint.port)}"
        if isinstance(error, socket.gaierror):
            return f"dial tcp: lookup {self.endpoint.host}: no such host"
        if isinstance(error, TimeoutError):
            return f"dial {address}: i/o timeout"
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        return f"dial {address}: connect: {reason[0].lower()}{reason[1:]}"

    def _headers(self) -> dict[str, str]:
        headers = {"User-Agent": "discovery"}
        if self.endpoint.token:
            headers["X-Consul-Token"] = self.endpoint.token
        if self.endpoint.user is not None:
            name, _, password = self.endpoint.user.partition(":")
            headers["Authorization"] = "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()
        return headers


def create_client(args: Arguments) -> Client:
    """Return a client for the flags of `endpoint` and the environment. Raise `CommandError`."""
    scope = {name: args.text(flag) for flag, name in _SCOPE.items() if flag in args.values}
    return Client(resolve_endpoint(args), scope, stale="stale" in args.values and args.flag("stale"))


@contextlib.contextmanager
def error_context(text: str, code: int = 1) -> Iterator[None]:
    """Convert a `RequestError` to a `CommandError` whose text starts with `text`."""
    try:
        yield
    except RequestError as error:
        raise CommandError(f"{text}: {error}", code) from None


def _flatten_params(params: Params) -> Iterator[tuple[str, str]]:
    for name, value in params.items():
        if value is True:
            yield name, ""
        elif isinstance(value, str | int):
            if value is not False and value != "":
                yield name, str(value)
        elif value is not None:
            yield from ((name, item) for item in value)


def _encode_body(body: object) -> bytes | IO[bytes] | None:
    if body is None or isinstance(body, bytes):
        return body
    if hasattr(body, "read"):
        return cast(IO[bytes], body)
    return json.dumps(body).encode()


# --- Connections ----------------------------------------------------------------------------------------------------


def _connect(endpoint: Endpoint) -> http.client.HTTPConnection:
    if endpoint.socket_path:
        return _UnixConnection(endpoint.socket_path)
    if endpoint.tls is not None:
        return _TlsConnection(endpoint.host, endpoint.port, endpoint.tls)
    return http.client.HTTPConnection(endpoint.host, endpoint.port, timeout=_CONNECT_SECONDS)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=_CONNECT_SECONDS)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(_CONNECT_SECONDS)
        self.sock.connect(self._path)


class _TlsConnection(http.client.HTTPSConnection):
    def __init__(self, host: str, port: int, files: TlsFiles) -> None:
        self._tls = _create_tls_context(files)
        self._server_name = files.server_name or host
        super().__init__(host, port, timeout=_CONNECT_SECONDS, context=self._tls)

    def connect(self) -> None:
        http.client.HTTPConnection.connect(self)
        self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._server_name)


def _create_tls_context(files: TlsFiles) -> ssl.SSLContext:
    try:
        if files.ca_file or files.ca_path:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            for certificates in (*([files.ca_file] if files.ca_file else ()), *list_certificates(files.ca_path)):
                context.load_verify_locations(certificates)
        else:
            context = ssl.create_default_context()
        if files.cert:
            context.load_cert_chain(files.cert, files.key or None)
    except (OSError, ssl.SSLError) as error:
        raise CommandError(f"Error connecting to Consul agent: TLS files cannot be used: {error}") from None
    if not files.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def list_certificates(directory: str) -> list[str]:
    """Return all files of a CA directory. OpenSSL alone reads only those whose names are hashes."""
    if not directory:
        return []
    return [str(path) for path in sorted(Path(directory).iterdir()) if path.is_file()]
