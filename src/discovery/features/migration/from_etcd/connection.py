"""Blocking gRPC client on one HTTP/2 connection. Source: the gRPC document "gRPC over HTTP2"."""

import socket
import ssl
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import H2Error
from h2.settings import SettingCodes

from discovery.base.identifiers import join_host_port
from discovery.features.etcd.urls import Url
from discovery.wire.grpc import GrpcError, Status, build_request_headers, frame_message, read_status, take_message

_WINDOW_BYTES: Final = 16 << 20
_CONCURRENT_CALLS: Final = 64


class _Call:
    def __init__(self) -> None:
        self.headers: dict[str, str] = {}
        self.received = bytearray()
        self.has_ended = False


class Connection:
    """Connection for small requests. All methods raise `OSError` and `GrpcError`. Close it after an error."""

    def __init__(self, url: Url, tls: ssl.SSLContext, timeout_seconds: float) -> None:
        self._url = url
        self.socket = socket.create_connection((url.host, url.port), timeout_seconds)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if url.has_tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=url.host)
        self._calls: dict[int, _Call] = {}
        self._http2 = H2Connection(H2Configuration(header_encoding="latin-1"))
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
        headers = build_request_headers(join_host_port(self._url.host, self._url.port), path, has_tls=self._url.has_tls)
        # A member that is cut off from its leader then fails, instead of sending no changes.
        headers["hasleader"] = "true"
        self._http2.send_headers(stream_id, [*headers.items(), *([("token", token)] if token else [])])
        self._http2.send_data(stream_id, frame_message(request), end_stream=True)
        self._calls[stream_id] = _Call()
        return stream_id

    def _read(self, stream_id: int) -> Iterator[bytes]:
        call = self._calls[stream_id]
        while True:
            while call.headers.get(":status") == "200" and (message := take_message(call.received)) is not None:
                yield message
            if call.has_ended:
                break
            self._exchange()
        del self._calls[stream_id]
        status, text = read_status(call.headers)
        if status is None:
            raise ConnectionError(f"got the HTTP status {call.headers.get(':status', '')}, expected gRPC")
        if status is not Status.OK:
            raise GrpcError(status, text)

    def _exchange(self) -> None:
        self.socket.sendall(self._http2.data_to_send())
        data = self.socket.recv(1 << 20)
        if not data:
            raise ConnectionError("the server has closed the connection")
        for event in self._http2.receive_data(data):
            match event:
                case events.ResponseReceived() | events.TrailersReceived():
                    self._calls[event.stream_id].headers.update((str(name), str(value)) for name, value in event.headers)
                case events.DataReceived():
                    self._calls[event.stream_id].received += event.data
                    self._http2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                case events.StreamEnded():
                    self._calls[event.stream_id].has_ended = True
                case events.StreamReset() if event.stream_id in self._calls and not self._calls[event.stream_id].has_ended:
                    raise ConnectionError("the server has cancelled the call")
