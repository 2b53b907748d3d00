"""Client of etcd's API for virtual time. As with real clients, all calls to one server share a connection of HTTP/2."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, cast
from urllib.parse import unquote

from h2 import events
from h2.connection import H2Connection
from h2.exceptions import H2Error

from discovery.wire.grpc import MESSAGE_PREFIX, GrpcError, Status
from tests.framework.features.etcd.helpers import ETCD_PORT, find_method


class Stream:
    def __init__(self, connection: _Connection, name: str) -> None:
        self._connection, self._method = connection, find_method(name)
        self.id = connection.http2.get_next_available_stream_id()
        self.received: asyncio.Queue[Any] = asyncio.Queue()
        """Responses, and then the exception that has ended the call."""
        self._input = b""
        headers = {":method": "POST", ":scheme": "http", ":authority": "etcd", ":path": self._method.path}
        connection.http2.send_headers(self.id, [*headers.items(), ("content-type", "application/grpc"), ("te", "trailers")])

    def send(self, request: Any) -> None:
        data = request.SerializeToString()
        message = MESSAGE_PREFIX.pack(False, len(data)) + data
        self._connection.http2.send_data(self.id, message, end_stream=not self._method.streams_requests)
        self._connection.flush()

    async def receive(self) -> Any:
        response = await self.received.get()
        if isinstance(response, Exception):
            raise response
        return response

    def add_data(self, data: bytes) -> None:
        self._input += data
        while len(self._input) >= (end := MESSAGE_PREFIX.size + int.from_bytes(self._input[1 : MESSAGE_PREFIX.size])):
            self.received.put_nowait(self._method.response.FromString(self._input[MESSAGE_PREFIX.size : end]))
            self._input = self._input[end:]


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.http2 = H2Connection()
        self.streams: dict[int, Stream] = {}

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.http2.initiate_connection()

    def connection_lost(self, error: Exception | None) -> None:
        for stream in self.streams.values():
            stream.received.put_nowait(ConnectionError("the connection has ended"))

    def flush(self) -> None:
        if not self.transport.is_closing():
            self.transport.write(self.http2.data_to_send())

    def data_received(self, data: bytes) -> None:
        try:
            for event in self.http2.receive_data(data):
                self._handle(event)
        except H2Error:
            # The library accepts no frame after GOAWAY.
            self.transport.abort()
        self.flush()

    def _handle(self, event: events.Event) -> None:
        stream = self.streams.get(getattr(event, "stream_id", 0))
        match event:
            case events.ConnectionTerminated():
                self.transport.abort()
            case events.DataReceived():
                self.http2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                if stream:
                    stream.add_data(event.data)
            case events.StreamReset() if stream:
                stream.received.put_nowait(ConnectionError("the server has cancelled the call"))
            case events.ResponseReceived() | events.TrailersReceived() if stream:
                headers = dict(event.headers)
                if code := headers.get(b"grpc-status"):
                    stream.received.put_nowait(GrpcError(Status(int(code)), unquote(headers.get(b"grpc-message", b""))))


class Channel:
    """Calls to one server. It connects when needed."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._connection: _Connection | None = None
        self._connecting = asyncio.Lock()

    def close(self) -> None:
        if self._connection:
            self._connection.transport.abort()

    @contextlib.asynccontextmanager
    async def open(self, name: str, request: Any) -> AsyncIterator[Stream]:
        """Start a call of the method `name`, and cancel it at the end. Raises `OSError` and `GrpcError`."""
        async with self._connecting:
            if self._connection is None or self._connection.transport.is_closing():
                _, self._connection = await asyncio.get_running_loop().create_connection(_Connection, self._address, ETCD_PORT)
        connection = self._connection
        stream = Stream(connection, name)
        connection.streams[stream.id] = stream
        try:
            stream.send(request)
            yield stream
        except H2Error as error:
            raise ConnectionError(f"the call has ended: {error!r}") from None
        finally:
            del connection.streams[stream.id]
            # The server may have ended the call already.
            with contextlib.suppress(H2Error):
                connection.http2.reset_stream(stream.id)
                connection.flush()
