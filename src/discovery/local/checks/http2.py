"""HTTP/2 client for health checks, and the ping check (RFC 9113 section 6.7). The library `h2` implements the protocol."""

import asyncio
import ssl as tls
from collections.abc import Sequence
from typing import Final

import h2.config
import h2.connection
import h2.errors
import h2.events
import h2.exceptions
import msgspec

from discovery.telemetry.logs import describe_error

from .open_connection import ConnectTimeout, DialError, connect
from .result import Result, critical, passing

MAX_RESPONSE_BYTES: Final = 4 << 20
"""Maximum size of a response's body, and also of its headers. gRPC has the same limit for messages."""
_READ_BYTES: Final = 64 * 1024
_HTTP1_PREFIX: Final = b"HTTP/1."

Headers = Sequence[tuple[str, str]]
_PING_PAYLOAD: Final = b"checking"


class ProtocolError(Exception):
    """Violation of HTTP/2 by the server, or an error that it reported."""


class Response(msgspec.Struct):
    """Response of a server. `headers` also contains the trailers."""

    headers: dict[str, str]
    body: bytearray


class _Stream(asyncio.StreamReaderProtocol):
    def __init__(self) -> None:
        self.reader = asyncio.StreamReader()
        super().__init__(self.reader)


class Connection:
    """Connection for one ping or one request. Its methods raise `ProtocolError`, `OSError` and `EOFError`."""

    def __init__(self, reader: asyncio.StreamReader, transport: asyncio.Transport) -> None:
        self._reader = reader
        self._transport = transport
        # Headers that the check does not use must not make it fail.
        options = h2.config.H2Configuration(client_side=True, header_encoding="latin-1", validate_inbound_headers=False)
        self._h2 = h2.connection.H2Connection(options)
        self._h2.decoder.max_header_list_size = MAX_RESPONSE_BYTES
        self._h2.initiate_connection()
        self._flush()

    @classmethod
    async def open(cls, address: str, timeout: float, context: tls.SSLContext | None, server_name: str) -> Connection:
        """Open a connection, over TLS if there is a `context`. The context must offer HTTP/2. Raises `DialError`."""
        transport, stream = await connect(_Stream, address, timeout, context, server_name)
        return cls(stream.reader, transport)

    async def ping(self, payload: bytes) -> None:
        """Send a PING frame with a payload of 8 bytes, and return when the server acknowledges it."""
        self._h2.ping(payload)
        while True:
            for event in await self._receive_events():
                if isinstance(event, h2.events.PingAckReceived) and event.ping_data == payload:
                    return

    async def request(self, headers: Headers, body: bytes) -> Response:
        """Send a request and return the whole response. Raises `ProtocolError` if it is too large or the stream is reset."""
        stream = self._h2.get_next_available_stream_id()
        self._h2.send_headers(stream, headers)
        self._h2.send_data(stream, body, end_stream=True)
        response = Response({}, bytearray())
        while True:
            for event in await self._receive_events():
                match event:
                    case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                        response.headers.update((str(name), str(value)) for name, value in event.headers or ())
                    case h2.events.DataReceived():
                        response.body += event.data or b""
                        self._h2.acknowledge_received_data(event.flow_controlled_length, stream)
                        if len(response.body) > MAX_RESPONSE_BYTES:
                            raise ProtocolError(f"response exceeds {MAX_RESPONSE_BYTES} bytes")
                    case h2.events.StreamReset():
                        raise ProtocolError(f"stream reset: {_error_name(event.error_code)}")
                    case h2.events.StreamEnded():
                        return response

    async def _receive_events(self) -> list[h2.events.Event]:
        self._flush()
        data = await self._reader.read(_READ_BYTES)
        if not data:
            raise EOFError("the connection was closed")
        if data.startswith(_HTTP1_PREFIX):
            # The library would read this as the header of a large frame and wait for the rest.
            raise ProtocolError("not HTTP/2: the server uses HTTP/1")
        try:
            events = self._h2.receive_data(data)
        except h2.exceptions.ProtocolError as error:
            raise ProtocolError(f"not HTTP/2: {error}") from None
        self._flush()
        for event in events:
            if isinstance(event, h2.events.ConnectionTerminated) and event.error_code:
                raise ProtocolError(f"connection closed by the server: {_error_name(event.error_code)}")
        return events

    def _flush(self) -> None:
        self._transport.write(self._h2.data_to_send())

    def close(self) -> None:
        self._transport.close()
        # The object refers to its own methods, which is a reference cycle.
        vars(self._h2).clear()


def _error_name(code: object) -> str:
    return code.name if isinstance(code, h2.errors.ErrorCodes) else f"code {code}"


class H2PingProbe:
    """Probe that sends an HTTP/2 ping, over TLS if there is a `context`. `timeout` is in seconds."""

    def __init__(self, address: str, timeout: float, context: tls.SSLContext | None, server_name: str = "") -> None:
        self._address = address
        self._timeout = timeout
        self._context = context
        self._server_name = server_name

    async def run(self) -> Result:
        try:
            await self._ping()
        except TimeoutError, ConnectTimeout:
            return critical("HTTP2 ping failed: context deadline exceeded")
        except (DialError, ProtocolError, OSError, EOFError) as error:
            return critical(f"HTTP2 ping failed: {describe_error(error)}")
        return passing("HTTP2 ping was successful")

    async def _ping(self) -> None:
        deadline = asyncio.get_running_loop().time() + self._timeout
        connection = await Connection.open(self._address, self._timeout, self._context, self._server_name)
        try:
            async with asyncio.timeout_at(deadline):
                await connection.ping(_PING_PAYLOAD)
        finally:
            connection.close()
