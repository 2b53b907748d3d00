"""gRPC calls with one connection each. grpcio connects in threads of its own, which may be in another network namespace."""

import socket
from collections.abc import Iterator
from typing import Any

from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, TrailersReceived

from discovery.wire.grpc import MESSAGE_PREFIX, Status
from tests.framework.agents import Agent
from tests.framework.features.etcd.helpers import ETCD_PORT, find_method

_STREAM_ID = 1


def call(server: Agent, name: str, timeout: float, **fields: Any) -> Any:
    """Return the first response of `stream`."""
    return next(stream(server, name, timeout, **fields))


def stream(server: Agent, name: str, timeout: float, **fields: Any) -> Iterator[Any]:
    """Send one short request, and yield the responses.

    Raises `OSError` if the server is unavailable or silent for `timeout` seconds. Any other status fails the test.
    """
    method, buffer = find_method(name), b""
    with socket.create_connection((server.address, ETCD_PORT), timeout) as connection:
        for data in _exchange(connection, method.path, method.request(**fields).SerializeToString()):
            buffer += data
            while len(buffer) >= (end := MESSAGE_PREFIX.size + int.from_bytes(buffer[1 : MESSAGE_PREFIX.size])):
                yield method.response.FromString(buffer[MESSAGE_PREFIX.size : end])
                buffer = buffer[end:]


def _exchange(connection: socket.socket, path: str, request: bytes) -> Iterator[bytes]:
    http2 = H2Connection()
    http2.initiate_connection()
    headers = {":method": "POST", ":scheme": "http", ":authority": "etcd", ":path": path, "content-type": "application/grpc"}
    http2.send_headers(_STREAM_ID, list(headers.items()))
    http2.send_data(_STREAM_ID, MESSAGE_PREFIX.pack(False, len(request)) + request, end_stream=True)
    while True:
        connection.sendall(http2.data_to_send())
        if not (data := connection.recv(65536)):
            raise ConnectionResetError
        for event in http2.receive_data(data):
            if isinstance(event, DataReceived):
                http2.acknowledge_received_data(event.flow_controlled_length, _STREAM_ID)
                yield event.data
            elif isinstance(event, ResponseReceived | TrailersReceived):
                _check_status(dict(event.headers))
            elif isinstance(event, StreamEnded):
                return


def _check_status(headers: dict[Any, Any]) -> None:
    status = int(headers.get(b"grpc-status", Status.OK))
    if status == Status.UNAVAILABLE:
        raise OSError(headers[b"grpc-message"])
    assert status == Status.OK, headers
