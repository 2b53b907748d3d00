"""HTTP client for the agent's API, over TCP, TLS or a Unix socket, with one connection per request.

Errors are worded like those of Go's client, because scripts match them.

If an endpoint has several servers, a request goes to the first one that accepts a connection. With TLS, that includes the
handshake, which a silent server fails. A request that has been sent is repeated only after a redirect.
"""

import base64
import contextlib
import io
import json
import os
import re
import socket
import ssl
import string
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http.client import BadStatusLine, HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypedDict, cast
from urllib.parse import quote, urlencode, urljoin

from discovery.base.error_texts import find_kind
from discovery.base.identifiers import join_host_port
from discovery.base.redaction import hide_credentials
from discovery.model.read_purposes import INSPECT, PURPOSE_HEADER

from .endpoint import Endpoint, TlsFiles
from .errors import EndpointError, ProtocolError
from .forward_proxy import connect_to_proxy, create_proxy_headers, select_proxy
lazy from .tls_context import create_client_context

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer


type Params = Mapping[str, str | bool | int | Sequence[str] | None]
"""Query parameters. True becomes a name without a value. False, None and empty text are omitted."""
_CONNECT_SECONDS: Final = 30.0
_NEXT_SERVER_SECONDS: Final = 3.0
"""Timeout for connecting to a server while there is still another server to try."""
_CHANGES_AGENT: Final = re.compile(r"/v1/agent/(?!force-leave/)")
"""Paths whose writes change the agent that receives them. Such a request must not go to another server instead."""
_API_TARGET: Final = re.compile(r"/v1/[!-~]*")
_FORWARDED: Final = re.compile(r"\A(rpc error making call: )+")
_API_URL: Final = re.compile(r"(https?)://([!-~]+?)(/v1/[!-~]*)")
_MAX_REDIRECTS: Final = 10
_CHUNK_BYTES: Final = 64 * 1024
_PATH_SAFE: Final = "/$&+,:;=@"


class RequestError(Exception):
    """Failed request: no response, or a response with an unexpected status. `advice` is the next step, if it is known."""

    def __init__(self, problem: str, advice: str = "") -> None:
        super().__init__(f"{problem.removesuffix('.')}. {advice}" if advice else problem)
        self.problem = problem
        self.advice = advice


class StatusError(RequestError):
    def __init__(self, status: int, body: bytes, advice: str = "") -> None:
        self.status = status
        self.is_html = body.lstrip()[:20].lower().startswith((b"<!doctype", b"<html", b"<head", b"<body", b"<h1", b"<?xml"))
        self.text = "a web page, probably not from an agent" if self.is_html else body.decode(errors="replace")
        self.kind = find_kind(self.text, status)
        # Each agent that forwards a request adds a prefix. For a rejection, the path of the request does not matter at all.
        text = _FORWARDED.sub("" if status == 403 else r"\1", self.text)
        super().__init__(f"Unexpected response code: {status} ({text})", advice)


class Response:
    def __init__(self, status: int, index: int, body: bytes, date: str, headers: Iterable[str] = ()) -> None:
        self.status = status
        self.index = index
        """`X-Consul-Index`, or 0 if the header is missing."""
        self.body = body
        self.date = date
        """Text of the header `Date`. Empty if it is missing."""
        self.headers = frozenset(map(str.lower, headers))
        """Names of the headers, in lower case."""

    def json(self, object_hook: Callable[[dict[str, Any]], object] | None = None) -> Any:
        """Decode the body. Raise `RequestError` if it is not JSON: the other side may not be an agent."""
        try:
            return json.loads(self.body, object_hook=object_hook)
        except ValueError as error:
            raise RequestError(f"unexpected response, not JSON: {error}") from None


class Advisor:
    """Source of advice for failed requests. This base class gives none, because only the caller knows how it is configured."""

    connection_refused = ""
    """Advice if no agent listens at the address."""
    no_failover = ""
    """Advice if a write to one agent has failed, and must not go to another server instead."""

    def explain_status(self, _client: Client, _path: str, _error: StatusError, /) -> str:
        """Return advice for a response with an unexpected status, or an empty string."""
        return ""

    def explain_tls_error(self, _endpoint: Endpoint, _reason: str, /) -> str:
        """Return advice for an OpenSSL error message, or an empty string."""
        return ""


class ResultObserver(Protocol):
    """Observer that finds out whether ACLs may be the reason for an empty result."""

    def record(self, body: bytes, get_header: Callable[[str], str | None], token_source: str) -> None:
        """Record the response to a read that ACLs can filter."""

    def record_content(self) -> None:
        """Record any other successful response."""


class AgentConfig(TypedDict):
    Datacenter: str
    NodeName: str
    NodeID: str
    Server: bool
    Version: str


class AgentDescription(TypedDict, total=False):
    """Response of `/v1/agent/self`, as far as commands read it."""

    Config: AgentConfig
    DebugConfig: dict[str, Any]
    Member: dict[str, Any]
    Stats: dict[str, dict[str, Any]]


class Client(NamedTuple):
    endpoint: Endpoint
    scope: Params = frozendict()
    """Parameters of every request: datacenter, namespace and partition."""
    stale: bool = False
    count_bytes: Callable[[int], None] | None = None
    timeout_seconds: float | None = None
    """Time to wait for the connection, and for each part of the response."""
    empty_results: ResultObserver | None = None
    purpose: str = INSPECT
    """Value of `PURPOSE_HEADER`.

    A command through which applications find services must change it, so that they count as callers.
    """
    advisor: Advisor = Advisor()

    def with_progress(self, count_bytes: Callable[[int], None]) -> Client:
        """Return a client that reports the size of each chunk of the files that it sends and the responses that it receives."""
        return self._replace(count_bytes=count_bytes)

    def with_token(self, token: str) -> Client:
        return self._replace(endpoint=self.endpoint._replace(token=token, token_source=None))

    def get(self, path: str, params: Params | None = None, *, accept: Sequence[int] = (200,)) -> Response:
        """Send a GET request. `path` must not be escaped. Other statuses than those in `accept` raise `StatusError`."""
        return self._request("GET", path, {"stale": self.stale, **(params or {})}, None, accept)

    def describe_agent(self) -> AgentDescription:
        description: AgentDescription = self.get("/v1/agent/self").json()
        return description

    def read_certificate(self) -> bytes:
        """Return the agent's TLS certificate in DER format, without sending a request. Raises `RequestError`."""
        with self._translate_errors("GET", "/"), self._open("GET", "/")[1] as connection:
            assert isinstance(connection, ssl.SSLSocket)
            return connection.getpeercert(binary_form=True) or b""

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
                    raise self._create_status_error(path, response.status, response.readall())
            yield io.BufferedReader(response)

    def download(self, path: str, params: Params | None = None, *, accept: Sequence[int] = (200,)) -> Iterator[bytes]:
        """Yield the body of the response to a GET request in chunks. Raises `RequestError`, including when it is incomplete."""
        target = self._build_target(path, {"stale": self.stale, **(params or {})})
        with self._translate_errors("GET", target), self._send("GET", target, None) as response:
            if response.status not in accept:
                raise self._create_status_error(path, response.status, response.readall())
            chunks = self._read_chunks(io.BufferedReader(response)) if response.status == 200 else iter(())
            first = next(chunks, b"")
            self._record("GET", params or {}, response, first)
            if first:
                yield first
                yield from chunks

    def _request(self, method: str, path: str, params: Params, body: object, accept: Sequence[int]) -> Response:
        target = self._build_target(path, params)
        with self._translate_errors(method, target), self._send(method, target, body) as response:
            data = b"".join(self._read_chunks(io.BufferedReader(response)))
        for warning in response.headers.get_all("x-discovery-warning", ()):
            print(f"Warning: {warning}", file=sys.stderr)
        if response.status not in accept:
            raise self._create_status_error(path, response.status, data)
        self._record(method, params, response, data)
        index = response.headers.get("x-consul-index", "0")
        date = response.headers.get("date", "")
        return Response(
            response.status, int(index) if index.isdecimal() else 0, data, date, list(map(str.lower, response.headers))
        )

    def _record(self, method: str, params: Params, response: ResponseReader, body: bytes) -> None:
        if self.empty_results is None or self.endpoint.token_source is None:
            return
        # Status 404 is an empty list of keys. A single key is rejected instead of being hidden.
        if method == "GET" and (response.status == 200 or params.get("recurse") or params.get("keys")):
            self.empty_results.record(body, response.headers.get, self.endpoint.token_source)
        else:
            self.empty_results.record_content()

    def _create_status_error(self, path: str, status: int, body: bytes) -> StatusError:
        return StatusError(status, body, self.advisor.explain_status(self, path, StatusError(status, body)))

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
        """Send a request, and yield the response after all redirects. Raise `OSError` and `RequestError`."""
        encoded = _encode_body(body)
        client = self
        for _ in range(_MAX_REDIRECTS):
            with contextlib.nullcontext() if client is self else client._translate_errors(method, target):
                endpoint, connection = client._open(method, target)
            with connection, self._send_once(endpoint, connection, method, target, encoded) as response:
                redirect = _follow_redirect(endpoint, method, target, response)
                if redirect is None:
                    yield response
                    return
            endpoint, target = redirect
            client = self._replace(endpoint=endpoint)
            if not isinstance(encoded, bytes):
                encoded.seek(0)
        raise ProtocolError(f"stopped after {_MAX_REDIRECTS} redirects")

    def _send_once(
        self, endpoint: Endpoint, connection: socket.socket, method: str, target: str, body: bytes | IO[bytes]
    ) -> ResponseReader:
        length = len(body) if isinstance(body, bytes) else os.fstat(body.fileno()).st_size
        headers = {"Host": _format_host(endpoint), **self._headers()}
        if length or method in ("PUT", "POST"):
            headers["Content-Length"] = str(length)
        target = quote("".join(endpoint.authority.partition("/")[1:]), safe=f"{_PATH_SAFE}%", errors="surrogateescape") + target
        if not endpoint.tls and (proxy := select_proxy(endpoint)):
            headers |= create_proxy_headers(proxy)
            target = f"http://{headers['Host']}{target}"
        chunks = [body] if isinstance(body, bytes) else self._read_chunks(body)
        # By default, only connecting has a timeout, because the agent decides how long a blocking query takes.
        connection.settimeout(self.timeout_seconds)
        return send_request(connection, method, target, headers, chunks if length else ())

    def _open(self, method: str, target: str) -> tuple[Endpoint, socket.socket]:
        """Connect to the first server that responds. If none does, raise the `OSError` of the first server."""
        timeout = self.timeout_seconds or _CONNECT_SECONDS
        servers = self.endpoint.servers
        if not servers or _changes_agent(method, target):
            return self.endpoint, _connect(self.endpoint, timeout)
        order = list(servers)
        errors: list[OSError] = []
        for authority in order:
            endpoint = self.endpoint.move_to(authority)
            try:
                connection = _connect(endpoint, timeout if authority == order[-1] else min(timeout, _NEXT_SERVER_SECONDS))
            except OSError as error:
                errors.append(error)
                continue
            if errors and servers[0] != authority:
                servers[:] = [authority, *(other for other in order if other != authority)]
                print(f"Warning: no connection to {', '.join(order[: len(errors)])}, using {authority}", file=sys.stderr)
            return endpoint, connection
        raise errors[0]

    @contextlib.contextmanager
    def _translate_errors(self, method: str, target: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            endpoint = self.endpoint
            servers = self.endpoint.servers or []
            if servers and not _changes_agent(method, target):
                endpoint = endpoint.move_to(servers[0])
            url = hide_credentials(f"{endpoint.url}{target}")
            reason = self._replace(endpoint=endpoint)._describe_error(error)
            advice = ""
            if isinstance(error, ssl.SSLError):
                advice = self.advisor.explain_tls_error(endpoint, reason)
            if others := ", ".join(endpoint.move_to(one).url for one in servers if one != endpoint.authority):
                reason += f". The other servers are {others}"
                if _changes_agent(method, target):
                    advice = advice or self.advisor.no_failover
            raise RequestError(f'{method.capitalize()} "{url}": {reason}', advice) from None

    def _describe_error(self, error: OSError) -> str:
        if isinstance(error, ProtocolError):
            return str(error)
        if isinstance(error, ssl.SSLError):
            return f"tls: {getattr(error, 'verify_message', '') or (error.reason or str(error)).lower().replace('_', ' ')}"
        if self.endpoint.socket_path:
            address = f"unix {self.endpoint.socket_path}"
        else:
            address = f"tcp {join_host_port(self.endpoint.host, self.endpoint.port)}"
        if isinstance(error, socket.gaierror):
            return f"dial tcp: lookup {self.endpoint.host}: no such host"
        if isinstance(error, TimeoutError):
            return f"dial {address}: i/o timeout"
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        if isinstance(error, ConnectionRefusedError) and self.advisor.connection_refused:
            reason += f". {self.advisor.connection_refused}"
        return f"dial {address}: connect: {reason[0].lower()}{reason[1:]}"

    def _headers(self) -> dict[str, str]:
        headers = {"User-Agent": "discovery"}
        if self.purpose:
            headers[PURPOSE_HEADER] = self.purpose
        if self.endpoint.token:
            headers["X-Consul-Token"] = self.endpoint.token
        if self.endpoint.user is not None:
            name, _, password = self.endpoint.user.partition(":")
            headers["Authorization"] = "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()
        return headers


def _changes_agent(method: str, target: str) -> bool:
    return method != "GET" and _CHANGES_AGENT.match(target) is not None


def _follow_redirect(endpoint: Endpoint, method: str, target: str, response: ResponseReader) -> tuple[Endpoint, str] | None:
    """Return the endpoint and the target to which a request must go instead, or None if `response` is final.

    Raise `StatusError` for a redirect that would turn a write into a read, or send the token to another host or without TLS.
    """
    location = response.headers.get("location", "")
    if response.status not in (301, 302, 303, 307, 308) or not location:
        return None
    if response.status == 301 and _API_TARGET.fullmatch(location):
        # The agent itself redirects the key `a//b` to `a/b`, and does not know the path of a reverse proxy.
        return (endpoint, location) if method == "GET" else None
    with contextlib.suppress(ValueError, EndpointError):
        url = _API_URL.fullmatch(urljoin(endpoint.url + target, location))
        if url and (method == "GET" or response.status >= 307) and url[1] in (endpoint.scheme, "https"):
            moved = endpoint._replace(tls=endpoint.tls or endpoint.resolve_tls() if url[1] == "https" else None).move_to(url[2])
            if moved.host.lower() == endpoint.host.lower():
                return moved, url[3]
    shown = quote(hide_credentials(location), safe=string.punctuation)
    raise StatusError(response.status, f"redirect to {shown}".encode(), "If the agent is there, use that address instead.")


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


class _LineReader(io.BufferedReader):
    def readline(self, size: int | None = -1, /) -> bytes:
        """Read a line. Raise `ProtocolError` at the end of the stream, which `http.client` would mistake for the headers' end."""
        if line := super().readline(size):
            return line
        raise ProtocolError("EOF")


class ResponseReader(io.RawIOBase):
    """Response whose body is read like a file, as it arrives. Reads raise `OSError`, including when the body is incomplete."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._response = HTTPResponse(connection)
        self._response.fp = _LineReader(self._response.fp.detach())

    def has_started(self) -> bool:
        """Return whether the first bytes have arrived, without waiting."""
        timeout = self._connection.gettimeout()
        self._connection.setblocking(False)
        try:
            return bool(self._response.fp.peek())
        except OSError:
            # Usually nothing has arrived. The next write reports a broken connection.
            return False
        finally:
            self._connection.settimeout(timeout)

    def read_head(self) -> None:
        """Wait for `status` and `headers`. Raises `OSError`."""
        try:
            self._response.begin()
        except HTTPException as error:
            reason = ascii(error.args[0][:100].strip()) if isinstance(error, BadStatusLine) else error
            raise ProtocolError(f"malformed HTTP response: {reason}") from None
        self.status = self._response.status
        self.headers = self._response.headers

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: WriteableBuffer) -> int:
        view = memoryview(buffer)
        try:
            data = self._response.read1(len(view))
        except HTTPException as error:
            raise ProtocolError("EOF" if isinstance(error, IncompleteRead) else f"malformed HTTP response: {error}") from None
        if not data and self._response.length:
            raise ProtocolError("EOF")
        view[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._response.close()
        super().close()


def send_request(
    connection: socket.socket, method: str, target: str, headers: Mapping[str, str], body: Iterable[bytes]
) -> ResponseReader:
    """Send a request, and wait for the head of the response. Stop sending if the agent responds early. Raises `OSError`.

    `target` must be escaped, and `headers` must contain the host and the length of a body.
    """
    request = HTTPConnection("")
    request.sock = connection
    request.putrequest(method, target, skip_host=True)
    for name, value in headers.items():
        # The error of `http.client` would show the value, which may be a secret.
        if any(character in value for character in "\r\n\0"):
            raise ProtocolError(f'invalid header field value for "{name}"')
        request.putheader(name, value.encode(errors="surrogateescape"))
    request.endheaders()
    with contextlib.ExitStack() as on_error:
        # `enter_context` would import `inspect`, which slows down every command.
        response = ResponseReader(connection)
        on_error.callback(response.close)
        for number, chunk in enumerate(body):
            if number and response.has_started():
                break
            request.send(chunk)
        response.read_head()
        on_error.pop_all()
    return response


def _connect(endpoint: Endpoint, timeout_seconds: float) -> socket.socket:
    if endpoint.connect is not None:
        return endpoint.connect()
    if endpoint.socket_path:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(_CONNECT_SECONDS)
        try:
            connection.connect(endpoint.socket_path)
        except OSError:
            connection.close()
            raise
        return connection
    context = endpoint.tls and _create_tls_context(endpoint.tls)
    if proxy := select_proxy(endpoint):
        connection = connect_to_proxy(proxy, endpoint, timeout_seconds)
    else:
        connection = socket.create_connection((endpoint.host, endpoint.port), timeout_seconds)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not endpoint.tls or not context:
        return connection
    return context.wrap_socket(connection, server_hostname=endpoint.tls.server_name or endpoint.host)


def _create_tls_context(files: TlsFiles) -> ssl.SSLContext:
    try:
        return create_client_context(
            ca_file=files.ca_file, ca_path=files.ca_path, cert_file=files.cert, key_file=files.key, verify=files.verify
        )
    except OSError as error:
        raise EndpointError(f"TLS files cannot be used: {error.filename}: {error.strerror}") from None


def _format_host(endpoint: Endpoint) -> str:
    """Return the value of the header `Host`, which has neither a default port nor the zone of an IPv6 address."""
    if endpoint.socket_path:
        return "localhost"
    host = endpoint.host.partition("%")[0].encode("idna").decode()
    return join_host_port(host, endpoint.port).removesuffix(":80" if endpoint.tls is None else ":443")
