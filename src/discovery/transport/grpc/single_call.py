"""One gRPC call to the server port of a Consul server, on a separate connection.

Import this module only when it is needed, because the library `h2` is slow to import.
"""

from typing import Final
from urllib.parse import unquote

import h2.config
import h2.connection
import h2.events
import h2.exceptions

from discovery.transport.connection import Connection
from discovery.transport.connection_types import GRPC
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError
from discovery.wire.grpc import MESSAGE_PREFIX

_MAX_REQUEST_BYTES: Final = 8192
"""Maximum size of the request message and of the token, so that each fits into one HTTP/2 frame."""


class _Call(Connection):
    """Connection for one gRPC call. It never extends the flow control window, so the window limits the response's size."""

    def __init__(self) -> None:
        super().__init__()
        self._h2 = h2.connection.H2Connection(h2.config.H2Configuration(header_encoding="latin-1"))
        self.headers: dict[str, str] = {}
        """Headers and trailers of the response."""
        self.body = b""
        self.has_received = False

    def start(self, address: str, path: str, token: str, message: bytes) -> None:
        headers = {":method": "POST", ":scheme": "http", ":path": path, ":authority": address, "te": "trailers"}
        self._h2.initiate_connection()
        self._h2.send_headers(1, [*headers.items(), ("content-type", "application/grpc"), ("x-consul-token", token)])
        self._h2.send_data(1, MESSAGE_PREFIX.pack(False, len(message)) + message, end_stream=True)
        self.transport.write(self._h2.data_to_send())

    def data_received(self, data: bytes) -> None:
        self.has_received = True
        try:
            events = self._h2.receive_data(data)
        except h2.exceptions.ProtocolError:
            self.transport.abort()
            return
        self.transport.write(self._h2.data_to_send())
        for event in events:
            match event:
                case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                    self.headers.update((str(name), str(value)) for name, value in event.headers or ())
                case h2.events.DataReceived():
                    self.body += event.data or b""
                case h2.events.StreamEnded() | h2.events.StreamReset():
                    self.transport.abort()


async def call_once(dialer: Dialer, address: str, path: str, token: str, message: bytes) -> bytes:
    """Send an encoded request, and return the encoded response. Raises `RpcError` and `NoReply`."""
    if len(message) + len(token.encode()) > _MAX_REQUEST_BYTES:
        raise RpcError(f"the request is too large, expected at most {_MAX_REQUEST_BYTES} bytes with its token", 400)
    try:
        call = await dialer.dial(address, GRPC, _Call())
    except OSError as error:
        raise NoReply(address, sent=False, reason=str(error) or "dial timed out") from error
    try:
        call.start(address, path, token, message)
        await call.closed.wait()
    finally:
        call.transport.abort()
    status = call.headers.get("grpc-status")
    if not call.has_received:
        raise RpcError(f"the server {address} closed the gRPC connection: {path} needs a newer release of Consul")
    if status is None:
        raise NoReply(address, sent=True, reason="the gRPC call ended without a status")
    if status != "0":
        raise RpcError(unquote(call.headers.get("grpc-message", "")) or f"gRPC status {status}")
    return call.body[MESSAGE_PREFIX.size :]
