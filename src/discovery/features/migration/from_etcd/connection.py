"""Blocking gRPC client on one HTTP/2 connection. Source: the gRPC document "gRPC over HTTP2"."""

import socket
import ssl
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from discovery.base.identifiers import join_host_port
from discovery.features.etcd.urls import Url
from discovery.wire.grpc import MESSAGE_PREFIX, GrpcError, Status

_WINDOW_BYTES: Final = 16 << 20
_CONCURRENT_CALLS: Final = 64


class _Call:
    def __init__(self) -> None:
        self.headers: dict[bytes, bytes] = {}
        self.received = bytearray()
        self.has_ended = False

    def take_message(self) -> bytes | None:
        if len(self.received) < MESSAGE_PREFIX.size:
            return None
        end = MESSAGE_PREFIX.size + MESSAGE_PREFIX.unpack_from(self.received)[1]
        if len(self.received) < end:
            return None
        message = bytes(self.received[MESSAGE_PREFIX.size : end])
        del self.received[:end]
        return message

    def check_status(self) -> None:
        code = self.headers.get(b"grpc-status")
        if code is None:
            raise ConnectionError(f"got the HTTP status {self.headers.get(b':status', b'').decode()}, expected gRPC")
        if code != b"0":
            raise GrpcError(Status(int(code)), unquote(self.headers.get(b"grpc-message", b"")))


class Connection:
    """Connection for small requests. All methods raise `OSError` and `GrpcError`. Close it after an error."""

    def __init__(self, url: Url, tls: ssl.SSLContext, timeout_seconds: float) -> None:
        self._url = url
        self.socket = socket.create_connection((url.host, url.port), timeout_seconds)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if url.has_tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=url.host)
        self._calls: dict[int, _Call] = {}
        self._http2 = H2Connection(H2Configuration(client_side=True))
        self._http2.initiate_connection()
        self._http2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW_BYTES})
        self._http2.increment_flow_control_window(_WINDOW_BYTES)

    def call(self, path: str, requests: Iterable[bytes], token: str) -> Iterator[bytes]:
        """Make one call for each request, several at a time, and yield all responses in the order of the requests."""
        started: deque[int] = deque()
        try:
            for request in requests:
                while started and len(started) >= min(_CONCURRENT_CALLS, self._http2.remote_settings.max_concurrent_streams):
                    yield from self._read(started.popleft())
                started.append(self._start(path, request, token))
            while started:
                yield from self._read(started.popleft())
        except H2Error as error:
            raise ConnectionError(f"HTTP/2 failed ({error})") from None

    def _start(self, path: str, request: bytes, token: str) -> int:
        stream_id = self._http2.get_next_available_stream_id()
        headers = {
            ":method": "POST",
            ":scheme": "https" if self._url.has_tls else "http",
            ":authority": join_host_port(self._url.host, self._url.port),
            ":path": path,
            "content-type": "application/grpc",
            "te": "trailers",
            # A member that is cut off from its leader then fails, instead of sending no changes.
            "hasleader": "true",
        }
        self._http2.send_headers(stream_id, [*headers.items(), *([("token", token)] if token else [])])
        self._http2.send_data(stream_id, MESSAGE_PREFIX.pack(False, len(request)) + request, end_stream=True)
        self._calls[stream_id] = _Call()
        return stream_id

    def _read(self, stream_id: int) -> Iterator[bytes]:
        call = self._calls[stream_id]
        while True:
            while (message := call.take_message()) is not None:
                yield message
            if call.has_ended:
                break
            self._exchange()
        del self._calls[stream_id]
        call.check_status()

    def _exchange(self) -> None:
        self.socket.sendall(self._http2.data_to_send())
        data = self.socket.recv(1 << 20)
        if not data:
            raise ConnectionError("the server has closed the connection")
        for event in self._http2.receive_data(data):
            match event:
                case events.ResponseReceived() | events.TrailersReceived():
                    self._calls[event.stream_id].headers.update(event.headers)
                case events.DataReceived():
                    self._calls[event.stream_id].received += event.data
                    self._http2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                case events.StreamEnded():
                    self._calls[event.stream_id].has_ended = True
                case events.StreamReset() if event.stream_id in self._calls and not self._calls[event.stream_id].has_ended:
                    raise ConnectionError("the server has cancelled the call")
