"""One HTTP/1.1 request and its response on a blocking socket.

httptools parses the response. The import of `http.client`, with `email` and `ssl`, would take a quarter of a short command.
"""

import io
import socket
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import httptools

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_RECEIVE_BYTES: Final = 64 * 1024
_MAX_HEAD_BYTES: Final = 1024 * 1024
_QUOTED_BYTES: Final = 100


class ProtocolError(OSError):
    """Failure above TCP. The text is complete, and worded like that of Go's client."""


def send_request(connection: socket.socket, method: str, target: str, headers: Mapping[str, str], body: Iterable[bytes]) -> bytes:
    """Send a request. `target` must be escaped, and `headers` must state the length of a body. Raise `OSError`.

    If the agent responds before the end of the body, stop and return the start of its response.
    """
    lines = [f"{method} {target} HTTP/1.1"]
    for name, value in headers.items():
        if any(character in value for character in "\r\n\0"):
            raise ProtocolError(f'invalid header field value for "{name}"')
        lines.append(f"{name}: {value}")
    connection.sendall("\r\n".join([*lines, "", ""]).encode(errors="surrogateescape"))
    for number, chunk in enumerate(body):
        if number and (start := _receive_now(connection)):
            return start
        connection.sendall(chunk)
    return b""


def _receive_now(connection: socket.socket) -> bytes:
    timeout = connection.gettimeout()
    connection.setblocking(False)
    try:
        return connection.recv(_RECEIVE_BYTES)
    except OSError:
        # Usually nothing has arrived. The next write reports a broken connection.
        return b""
    finally:
        connection.settimeout(timeout)


class ResponseReader(io.RawIOBase):
    """Response whose body is read like a file. Reads raise `OSError`, also if the body is incomplete."""

    def __init__(self, connection: socket.socket, start: bytes = b"") -> None:
        """Wait for the status and the headers. `start` has been received already. Raise `OSError`."""
        self.status = 0
        self.headers: dict[str, str] = {}
        """Values by lower-case name."""
        self._connection = connection
        self._parser = httptools.HttpResponseParser(self)
        self._body = bytearray()
        self._is_complete = False
        received = self._parse(start)
        while not self.status:
            if received > _MAX_HEAD_BYTES:
                raise ProtocolError(f"malformed HTTP response: headers are longer than {_MAX_HEAD_BYTES} bytes")
            received += self._receive()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: "WriteableBuffer") -> int:
        while not self._body and not self._is_complete:
            self._receive()
        view = memoryview(buffer)
        size = min(len(view), len(self._body))
        view[:size] = self._body[:size]
        del self._body[:size]
        return size

    def _receive(self) -> int:
        """Parse the next bytes that arrive, and return their number."""
        data = self._connection.recv(_RECEIVE_BYTES)
        if not data:
            if not self.status or "content-length" in self.headers or "transfer-encoding" in self.headers:
                raise ProtocolError("EOF")
            self._is_complete = True
        return self._parse(data)

    def _parse(self, data: bytes) -> int:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            # Bytes that follow a complete response do not affect it.
            if not self._is_complete:
                is_http = self.status or self.headers or data.startswith(b"HTTP/")
                reason = error if is_http else ascii(data[:_QUOTED_BYTES].splitlines()[0].decode("latin-1"))
                raise ProtocolError(f"malformed HTTP response: {reason}") from None
        return len(data)

    # --- Callbacks of the parser ---

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.setdefault(name.decode("latin-1").lower(), value.decode("latin-1"))

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        # A status below 200 is followed by the final response.
        if status >= 200 and not self.status:
            self.status = status

    def on_body(self, body: bytes) -> None:
        if not self._is_complete:
            self._body += body

    def on_message_complete(self) -> None:
        self._is_complete = self.status != 0
