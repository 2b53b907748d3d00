"""gRPC client for one call, unary or streaming, on a connection of its own. Source: the gRPC document "gRPC over HTTP2".

The server need not be trusted. It may send more only while the caller waits for a message, so the client keeps at most one
message and one flow control window. Everything else that the server sends is read at a limited rate.

Import this module only when it is needed, because the library `h2` is slow to import.
"""

import asyncio
from contextlib import suppress
from typing import Final, Self

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from discovery.tasks import cancel_task, start_task
from discovery.transport.connection import Connection
from discovery.transport.connection_types import GRPC
from discovery.transport.dialer import Dialer
from discovery.transport.network_errors import describe_network_error
from discovery.transport.rpc.client import NoReply, RpcError
from discovery.wire.grpc import GrpcError, Status, build_request_headers, frame_message, read_status, take_message

MAX_MESSAGE_BYTES: Final = 8 * 2**20
WINDOW_BYTES: Final = 2**20
MAX_UNSENT_BYTES: Final = 32 * 2**20
OVERHEAD_BYTES_PER_SECOND: Final = 16 * 1024
"""Maximum rate of the bytes that are not part of a message, such as pings and the headers of frames. Above it, reading pauses."""
_OVERHEAD_BURST_BYTES: Final = 64 * 1024
_MAX_SETTINGS: Final = 1000
"""Maximum number of settings that a server may send in total, because `h2` remembers them."""
_READ_BYTES: Final = 8 * 1024
_FRAME_BYTES: Final = 16 * 1024
_WRITABLE_BYTES: Final = 64 * 1024
_WRITE_TIMEOUT_SECONDS: Final = 60.0
_FINISH_SECONDS: Final = 1.0
_MAX_TEXT_LENGTH: Final = 500
_MAX_REQUEST_BYTES: Final = 8192
"""Maximum size of the message and the token of `call_once`."""
_STREAM: Final = 1


class NoStatus(GrpcError):
    """End of a call without a status from the server. The server may or may not have executed the request."""

    def __init__(self, text: str) -> None:
        super().__init__(Status.UNAVAILABLE, text)


class ClientCall(Connection):
    """Connection for one gRPC call, which begins with either `call` or `open_stream`. `authority` names the server.

    `send`, `drain`, `receive`, `is_writable` and `has_ended` work like those of the server's `Call`. The connection closes when
    the call ends. The owner of a stream must call `close` in any case.
    """

    def __init__(self, authority: str) -> None:
        super().__init__(_WRITE_TIMEOUT_SECONDS)
        self.authority = authority
        self.has_ended = False
        self.received_bytes = 0
        """Number of bytes that the server has sent, also those outside of messages."""
        self._h2 = H2Connection(H2Configuration(header_encoding="latin-1"))
        self._reader = asyncio.StreamReader()
        self._task: asyncio.Task[None] | None = None
        """Task that reads from the server. It exists from the beginning of the call to its end."""
        self._changed = asyncio.Event()
        self._headers: dict[str, str] = {}
        self._error: GrpcError | None = None
        self._received = bytearray()
        self._unacknowledged_bytes = 0
        self._settings = 0
        self._unsent = bytearray()
        self._has_all_requests = False
        self._has_sent_end = False

    async def call(self, path: str, message: bytes, *, timeout: float | None = None, token: str | None = None) -> bytes:
        """Send one request, and return the response. `timeout` is in seconds. Raises `GrpcError`."""
        try:
            async with asyncio.timeout(timeout):
                self.open_stream(path, timeout=timeout, token=token).send(message)
                self.end_requests()
                response = await self.receive()
                if response is None or await self.receive() is not None:
                    raise GrpcError(Status.INTERNAL, "the server has sent no response or several, expected one")
                return response
        except TimeoutError:
            raise GrpcError(Status.DEADLINE_EXCEEDED, f"the server has not responded within {timeout:g} s") from None
        finally:
            self.close()

    def open_stream(self, path: str, *, timeout: float | None = None, token: str | None = None) -> Self:
        """Begin the call, and return this object. `timeout` is in seconds, and is only passed on to the server."""
        if self.has_ended:
            return self
        headers = build_request_headers(self.authority, path, has_tls=bool(self.transport.get_extra_info("ssl_object")))
        if token is not None:
            headers["x-consul-token"] = token
        if timeout is not None:
            headers["grpc-timeout"] = f"{round(timeout * 1000)}m"
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_BYTES, SettingCodes.ENABLE_PUSH: 0})
        self._h2.increment_flow_control_window(WINDOW_BYTES)
        self._h2.send_headers(_STREAM, list(headers.items()))
        self._task = start_task(self._read())
        self._flush()
        return self

    def close(self) -> None:
        """End the call at once. The server may not receive the latest requests."""
        self._end(GrpcError(Status.CANCELLED, "the call was cancelled"))

    async def finish(self) -> None:
        """End the call after the server has had a moment to read the remaining requests."""
        self.end_requests()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_FINISH_SECONDS):
                    await self.closed.wait()
        finally:
            self.close()

    def _end(self, error: GrpcError | None) -> None:
        if not self.has_ended:
            self.has_ended = True
            self._error = error
            self._unsent.clear()
            self._changed.set()
            self.transport.abort()
            cancel_task(self._task)
            self._task = None
            # The object refers to its own methods, which is a reference cycle.
            vars(self._h2).clear()

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    # --- Requests -----------------------------------------------------------------------------------------------------

    def send(self, message: bytes) -> None:
        """Queue a request, unless the call has ended. To bound the queue, await `drain` between messages."""
        if len(self._unsent) > MAX_UNSENT_BYTES:
            self._end(GrpcError(Status.RESOURCE_EXHAUSTED, "the server does not read the requests"))
        if not (self.has_ended or self._has_all_requests):
            self._unsent += frame_message(message)
            self._flush()

    def end_requests(self) -> None:
        """Tell the server that no request follows those in the queue."""
        self._has_all_requests = True
        self._flush()

    @property
    def is_writable(self) -> bool:
        return len(self._unsent) < _WRITABLE_BYTES

    async def drain(self) -> None:
        """Wait until the call is writable or has ended."""
        while not self.is_writable:
            await self._wait()

    def resume_writing(self) -> None:
        super().resume_writing()
        asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        while self._task is not None and not self.closing:
            size = 0
            if self._unsent and not self.congested:
                size = max(0, min(len(self._unsent), self._h2.local_flow_control_window(_STREAM), _FRAME_BYTES))
            if size:
                self._h2.send_data(_STREAM, bytes(self._unsent[:size]))
                del self._unsent[:size]
            if self._has_all_requests and not (self._unsent or self._has_sent_end):
                self._has_sent_end = True
                self._h2.end_stream(_STREAM)
            if output := self._h2.data_to_send():
                self.transport.write(output)
            if not size:
                break
            self._changed.set()

    # --- Responses ----------------------------------------------------------------------------------------------------

    async def receive(self) -> bytes | None:
        """Return the next response, or None if the call has ended with the status OK. Raises `GrpcError` for any other end."""
        while (message := self._take_message()) is None:
            if self._error is not None:
                raise self._error
            if self.has_ended:
                if self._received:
                    raise GrpcError(Status.INTERNAL, "the response ends in the middle of a message")
                return None
            if self._unacknowledged_bytes:
                self._h2.acknowledge_received_data(self._unacknowledged_bytes, _STREAM)
                self._unacknowledged_bytes = 0
                self._flush()
            await self._wait()
        return message

    def _take_message(self) -> bytes | None:
        try:
            return take_message(self._received, MAX_MESSAGE_BYTES)
        except GrpcError:
            self.close()
            raise

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._reader.set_transport(self.transport)

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        self._reader.feed_data(data)

    def connection_lost(self, exc: Exception | None) -> None:
        # The base class would blame the agent's TLS settings for an error. The data that has arrived may contain the status.
        super().connection_lost(None)
        self._reader.feed_eof()

    async def _read(self) -> None:
        loop = asyncio.get_running_loop()
        overhead = 0.0
        counted_at = loop.time()
        reason = "the server has closed the connection"
        try:
            while not self.has_ended and (data := await self._reader.read(_READ_BYTES)):
                before = len(self._received)
                now = loop.time()
                for event in self._h2.receive_data(data):
                    self._handle(event)
                overhead = max(0.0, overhead - (now - counted_at) * OVERHEAD_BYTES_PER_SECOND)
                overhead = overhead + len(data) - (len(self._received) - before)
                counted_at = now
                self._flush()
                await asyncio.sleep(max(0.0, overhead - _OVERHEAD_BURST_BYTES) / OVERHEAD_BYTES_PER_SECOND)
        except H2Error as error:
            reason = f"the server violates HTTP/2 ({type(error).__name__})"
        finally:
            self._end(NoStatus(reason))

    def _handle(self, event: events.Event) -> None:
        match event:
            case events.DataReceived() if self._headers.get(":status") == "200":
                self._received += event.data
                self._unacknowledged_bytes += event.flow_controlled_length
                self._changed.set()
            case events.ResponseReceived() | events.TrailersReceived():
                self._headers.update((str(name), str(value)) for name, value in event.headers)
            case events.StreamEnded() | events.DataReceived():
                self._end(self._find_error())
            case events.StreamReset() | events.InformationalResponseReceived() | events.PushedStreamReceived():
                self._end(NoStatus("the server has ended the call without a status"))
            case events.ConnectionTerminated():
                self._end(NoStatus("the server has closed the connection"))
            case events.RemoteSettingsChanged():
                self._settings += len(event.changed_settings)
                if self._settings > _MAX_SETTINGS:
                    self._end(NoStatus("the server has sent too many settings of HTTP/2"))

    def _find_error(self) -> GrpcError | None:
        status, text = read_status(self._headers)
        if status is None:
            return NoStatus(f"the response has the HTTP status {self._headers.get(':status')!r:.20} and no status of gRPC")
        if status is Status.OK:
            return None
        # The text appears in logs and on terminals.
        text = "".join(filter(str.isprintable, text[:_MAX_TEXT_LENGTH]))
        return GrpcError(status, text or f"gRPC status {status.value}")


async def call_once(dialer: Dialer, address: str, path: str, token: str, message: bytes) -> bytes:
    """Send an encoded request to the server port of a Consul server, and return the response. Raises `RpcError` and `NoReply`."""
    if len(message) + len(token.encode()) > _MAX_REQUEST_BYTES:
        raise RpcError(f"the request is too large, expected at most {_MAX_REQUEST_BYTES} bytes with its token", 400)
    try:
        call = await dialer.dial(address, GRPC, ClientCall(address))
    except OSError as error:
        raise NoReply(address, sent=False, reason=describe_network_error(error) or "dial timed out") from error
    try:
        return await call.call(path, message, token=token)
    except NoStatus as error:
        if call.received_bytes:
            raise NoReply(address, sent=True, reason=str(error)) from None
        raise RpcError(f"the server {address} closed the gRPC connection: {path} needs a newer release of Consul") from None
    except GrpcError as error:
        raise RpcError(str(error)) from None
