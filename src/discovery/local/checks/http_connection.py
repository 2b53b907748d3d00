"""Connection for one request of an HTTP check.

A check often talks to a server that misbehaves: the server may send an endless body, or respond and reset the connection at once.
The check must still report the status that Consul would report, and must not block the agent's event loop.

The *head* of a response is its status line and headers. A *step* is the parsing of at most `_STEP_BYTES` of received data.

The rules: data that has arrived is always parsed, even if the connection has failed since. Once the head is complete, its status
decides the result, and the body only provides the check's output. Other tasks run between the steps. Reading pauses while too
much data waits, and stops at `_MAX_BODY_BYTES`.

Example: a server responds before it has read the whole request, and closes its socket, which resets the connection.

1. `open_connection.connect` connects, and `send` writes the request.
2. `data_received` adds "HTTP/1.1 200 OK", the headers and half of the body to the buffer.
3. `connection_lost` reports the reset. It records the reason, and keeps the buffer.
4. `send` parses the head from the buffer and returns it. `read_body` adds the half of the body.
5. The check passes. Only if the head had been incomplete would the reset be the check's error.

asyncio's streams would not work here. After step 3, they raise the error instead of returning the buffered response, so the check
would fail or pass depending on timing.
"""

import asyncio
import ssl as tls
from contextlib import suppress
from typing import Final, cast

from discovery.base.identifiers import join_host_port
from discovery.validation.check_targets import HttpError, Url

from .http_response import BodyReader, Head, HeadReader
from .open_connection import convert_error, normalize_server_name
from .result import Tail

_MAX_BODY_BYTES: Final = 16 << 20
"""Maximum number of body bytes that are read, so that an endless body does not occupy the agent until the timeout."""
_STEP_BYTES: Final = 64 * 1024
"""Maximum number of bytes that are parsed in one iteration of the event loop."""
_MAX_BUFFERED_BYTES: Final = 4 * _STEP_BYTES
_OK: Final = 200


class HttpConnection(asyncio.Protocol):
    """Connection for one HTTP request.

    Always call `close`. The methods raise `HttpError` and `ValueError`.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._is_paused = False
        self._paused_session: tls.SSLObject | None = None
        """TLS session of this connection, set once reading has been paused.

        `connection_lost` reads the remaining data from it.
        """
        self._end = ""
        """Reason why the connection has ended, such as "EOF". Empty while more data may arrive."""
        self._waiter: asyncio.Future[None] | None = None
        self._abort: asyncio.TimerHandle | None = None

    async def open_tunnel(self, request: bytes, url: Url, context: tls.SSLContext, server_name: str) -> None:
        """Send a CONNECT request to the proxy, and begin TLS with the host of `url`."""
        head = await self.send(request)
        if head.status != _OK:
            raise HttpError(f"the proxy refused the connection: {head.status} {head.reason}")
        if self._transport is None or self._end:
            raise HttpError(self._end)
        # Anyone on the way can have written this data, so it must not become a part of the response.
        self._received.clear()
        # If the handshake fails, the event loop closes the transport.
        plain = self._transport
        self._transport = None
        self._is_paused = False
        self._paused_session = None
        name = normalize_server_name(server_name or url.host)
        try:
            self._transport = await self._loop.start_tls(plain, self, context, server_hostname=name)
        except OSError as error:
            # The event loop stores the error in variables of the frames that raise it, which is a reference cycle.
            error.__traceback__ = None
            raise HttpError(str(convert_error(join_host_port(url.host, url.port), error))) from None

    async def send(self, request: bytes) -> Head:
        """Send a request, and return the head of its response."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.write(request)
        reader = HeadReader()
        while data := await self._read():
            if (parts := reader.feed(data)) is not None:
                self._received[:0] = parts[1]
                return parts[0]
        raise HttpError(self._end)

    async def read_body(self, head: Head, body: Tail) -> None:
        """Add as much of the body to `body` as can be read and decoded."""
        reader = BodyReader(head)
        size = 0
        data = self._take()
        while True:
            size += len(data)
            for number, part in enumerate(reader.feed(data)):
                body.add(part)
                if body.total >= _MAX_BODY_BYTES:
                    return
                if number:
                    await asyncio.sleep(0)
            # Trailers and compressed data can be endless without any content.
            if reader.is_complete or size >= 2 * _MAX_BODY_BYTES or not (data := await self._read()):
                return

    def close(self, deadline: float) -> None:
        """Close the connection. If a part of the request is still unsent, keep sending it until `deadline` (event loop time)."""
        if self._transport is not None:
            if self._transport.get_write_buffer_size():
                self._abort = self._loop.call_at(deadline, self._transport.abort)
            self._transport.close()
            self._transport = None

    async def _read(self) -> bytes:
        """Return the next received bytes, or empty bytes if the connection has ended. Always let other tasks run first."""
        if self._received or self._end:
            await asyncio.sleep(0)
        else:
            self._waiter = self._loop.create_future()
            await self._waiter
        return self._take()

    def _take(self) -> bytes:
        data = bytes(self._received[:_STEP_BYTES])
        del self._received[:_STEP_BYTES]
        if self._is_paused and len(self._received) < _STEP_BYTES and self._transport is not None:
            self._is_paused = False
            self._transport.resume_reading()
        return data

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports implement the interface, but do not inherit from the class.
        self._transport = cast("asyncio.Transport", transport)
        self._end = ""

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > _MAX_BUFFERED_BYTES and not self._is_paused and self._transport is not None:
            self._is_paused = True
            self._paused_session = self._transport.get_extra_info("ssl_object")
            self._transport.pause_reading()
        self._wake()

    def eof_received(self) -> None:
        self._end = "EOF"
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        if self._paused_session is not None:
            # uvloop does not deliver the data that arrived during a pause if the connection ends before it is decrypted.
            with suppress(tls.SSLError):
                while data := self._paused_session.read(_STEP_BYTES):
                    self._received += data
        self._end = self._end or ("EOF" if exc is None else str(exc) or type(exc).__name__)
        if self._abort is not None:
            self._abort.cancel()
        self._wake()
