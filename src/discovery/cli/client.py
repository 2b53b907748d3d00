"""HTTP client for the agent's API, over TCP, TLS or a Unix socket, with one connection per request.

Commands must start quickly, so TLS and the wording of errors are imported when they are needed. Errors are worded like those of
Go's client, because scripts match them.
"""

import base64
import contextlib
import io
import json
import os
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import IO, Any, Final, NamedTuple, TypeAlias, cast
from urllib.parse import quote, urlencode

from discovery.model.identifiers import join_host_port

from .endpoint import Endpoint, resolve_endpoint
from .errors import CommandError
from .flags import Arguments
from .http_exchange import ProtocolError, ResponseReader, send_request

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
    def stream(self, path: str, params: Params | None = None) -> Iterator[IO[bytes]]:
        """Yield the body of a response while it is still arriving. Reading it can raise `OSError`."""
        target = self._build_target(path, {"stale": self.stale, **(params or {})})
        with contextlib.ExitStack() as cleanup:
            with self._translate_errors("GET", target):
                response = cleanup.enter_context(self._send("GET", target, None))
                if response.status != 200:
                    raise StatusError(response.status, response.readall())
            yield io.BufferedReader(response)

    def download(self, path: str, params: Params | None = None, *, accept: Sequence[int] = (200,)) -> Iterator[bytes]:
        """Yield the body of the response to a GET request in chunks. Raise `RequestError`, also if it is incomplete."""
        target = self._build_target(path, {"stale": self.stale, **(params or {})})
        with self._translate_errors("GET", target), self._send("GET", target, None) as response:
            if response.status not in accept:
                raise StatusError(response.status, response.readall())
            if response.status == 200:
                yield from self._read_chunks(io.BufferedReader(response))

    def _request(self, method: str, path: str, params: Params, body: object, accept: Sequence[int]) -> Response:
        target = self._build_target(path, params)
        with self._translate_errors(method, target), self._send(method, target, body) as response:
            data = b"".join(self._read_chunks(io.BufferedReader(response)))
        if response.status not in accept:
            raise StatusError(response.status, data)
        index = response.headers.get("x-consul-index", "0")
        return Response(response.status, int(index) if index.isdecimal() else 0, data, response.headers.get("date", ""))

    def _read_chunks(self, source: IO[bytes]) -> Iterator[bytes]:
        while chunk := source.read(_CHUNK_BYTES):
            yield chunk
            if self.count_bytes is not None:
                self.count_bytes(len(chunk))

    def _build_target(self, path: str, params: Params) -> str:
        query = urlencode(sorted(_flatten_params({**self.scope, **params})))
        return quote(path, safe=_PATH_SAFE, errors="surrogateescape") + (f"?{query}" if query else "")

    @contextlib.contextmanager
    def _send(self, method: str, target: str, body: object) -> Iterator[ResponseReader]:
        """Send a request over a new connection, and yield the response. Raise `OSError`."""
        encoded = _encode_body(body)
        length = len(encoded) if isinstance(encoded, bytes) else os.fstat(encoded.fileno()).st_size
        headers = self._headers()
        if length or method in ("PUT", "POST"):
            headers["Content-Length"] = str(length)
        chunks = [encoded] if isinstance(encoded, bytes) else self._read_chunks(encoded)
        with _connect(self.endpoint, self.timeout_seconds or _CONNECT_SECONDS) as connection:
            # By default, only connecting has a timeout, because the agent decides how long a blocking query takes.
            connection.settimeout(self.timeout_seconds)
            yield ResponseReader(connection, send_request(connection, method, target, headers, chunks if length else ()))

    @contextlib.contextmanager
    def _translate_errors(self, method: str, target: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            from discovery.model.redaction import hide_credentials

            url = hide_credentials(f"{self.endpoint.url}{target}")
            raise RequestError(f'{method.capitalize()} "{url}": {self._describe_error(error)}') from None

    def _describe_error(self, error: OSError) -> str:
        from .client_tls import describe_tls_error

        if isinstance(error, ProtocolError):
            return str(error)
        if text := describe_tls_error(error):
            return text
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
        headers = {"Host": _format_host(self.endpoint), "Accept-Encoding": "identity", "User-Agent": "discovery"}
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


def _encode_body(body: object) -> bytes | IO[bytes]:
    if body is None or isinstance(body, bytes):
        return body or b""
    if hasattr(body, "read"):
        return cast(IO[bytes], body)
    return json.dumps(body).encode()


# --- Connections ----------------------------------------------------------------------------------------------------


def _connect(endpoint: Endpoint, timeout_seconds: float) -> socket.socket:
    if endpoint.socket_path:
        return _connect_unix(endpoint.socket_path)
    if endpoint.tls is None:
        return _connect_tcp(endpoint, timeout_seconds)
    from .client_tls import create_tls_context

    context = create_tls_context(endpoint.tls)
    return context.wrap_socket(_connect_tcp(endpoint, timeout_seconds), server_hostname=endpoint.tls.server_name or endpoint.host)


def _connect_tcp(endpoint: Endpoint, timeout_seconds: float) -> socket.socket:
    connection = socket.create_connection((endpoint.host, endpoint.port), timeout_seconds)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _connect_unix(path: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(_CONNECT_SECONDS)
    try:
        connection.connect(path)
    except OSError:
        connection.close()
        raise
    return connection


def _format_host(endpoint: Endpoint) -> str:
    """Return the value of the header `Host`, which has neither a default port nor the zone of an IPv6 address."""
    if endpoint.socket_path:
        return "localhost"
    host = endpoint.host.partition("%")[0].encode("idna").decode()
    return join_host_port(host, endpoint.port).removesuffix(":80" if endpoint.tls is None else ":443")
