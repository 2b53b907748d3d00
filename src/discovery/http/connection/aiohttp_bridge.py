"""Use of aiohttp for requests whose body or response is sent in parts.

The connection hands such a request to a protocol of `aiohttp.web.Server`, which is a protocol factory for asyncio. The protocol
gets a transport of this module, so the connection stays in control of its socket. One protocol serves all such requests of a
connection.

aiohttp does not parse the client's headers. It gets a new head that only describes the connection and the body, so the two
parsers cannot disagree about where a request ends.
"""

import asyncio
from typing import TYPE_CHECKING, Any, Final, Protocol

from discovery.http.request.http_request import HttpRequest
from discovery.tasks import BackgroundTasks, load_module

if TYPE_CHECKING:
    from aiohttp.web import BaseRequest, Server


_LAST_CHUNK: Final = b"0\r\n\r\n"


class BridgedConnection(Protocol):
    """The methods of `Connection` that the bridge calls."""

    async def respond_through_aiohttp(self, aiohttp_request: BaseRequest) -> bool: ...

    def on_aiohttp_close(self) -> None: ...

    def write(self, data: bytes) -> None: ...

    def control_reading(self) -> None: ...


class LazyServer:
    """Holder of the `aiohttp.web.Server`, which is created on first use, because importing aiohttp would delay the start."""

    def __init__(self, idle_timeout: float, tasks: BackgroundTasks) -> None:
        self._idle_timeout = idle_timeout
        self.tasks = tasks
        self.loaded: Server | None = None

    async def load(self) -> Server:
        await load_module("discovery.http.connection.aiohttp_server")
        from discovery.http.connection.aiohttp_server import create_server

        if self.loaded is None:
            self.loaded = create_server(_respond, self._idle_timeout)
        return self.loaded

    async def shutdown(self, timeout: float) -> None:
        if self.loaded is not None:
            await self.loaded.shutdown(timeout)


class _WaitingProtocol(asyncio.Protocol):
    """Stand-in protocol that buffers events while aiohttp is being imported.

    It pauses reading, so that the buffer stays small.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._received = bytearray()
        self._writing_paused = False

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._transport.pause_reading()

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False

    def replay(self, protocol: asyncio.Protocol) -> None:
        """Pass the buffered data and any pause of writing on to `protocol`, which replaces this stand-in, and resume reading."""
        if self._writing_paused:
            protocol.pause_writing()
        if self._received and not self._transport.is_closing():
            self._transport.resume_reading()
            protocol.data_received(bytes(self._received))


class AiohttpBridge(asyncio.Transport):
    """Adapter between one of our connections and an aiohttp protocol object. To aiohttp, it looks like the socket's transport."""

    def __init__(self, server: LazyServer, connection: BridgedConnection, transport: asyncio.Transport) -> None:
        super().__init__()
        self.connection = connection
        self._transport = transport
        self._is_closing = False
        self.is_reading_paused = False
        self._protocol: asyncio.Protocol
        if server.loaded is not None:
            self._connect(server.loaded)
        else:
            self._protocol = waiting = _WaitingProtocol(self)
            server.tasks.spawn(self._connect_later(server, waiting))

    def _connect(self, server: Server) -> None:
        self._protocol = server()
        self._protocol.connection_made(self)

    async def _connect_later(self, server: LazyServer, waiting: _WaitingProtocol) -> None:
        try:
            loaded = await server.load()
        except BaseException:
            self.close()
            raise
        if not self.is_closing():
            self._connect(loaded)
            waiting.replay(self._protocol)

    # --- Called by the connection --------------------------------------------------------------------------------------

    def feed(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def release(self) -> None:
        """Tell aiohttp that its connection is lost, so that it cancels its request. The real socket may remain open."""
        self._is_closing = True
        asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)

    # --- Called by aiohttp ---------------------------------------------------------------------------------------------

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)

    def is_closing(self) -> bool:
        return self._is_closing or self._transport.is_closing()

    def close(self) -> None:
        if not self._is_closing:
            self.connection.on_aiohttp_close()

    def abort(self) -> None:
        self._transport.abort()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._is_closing:
            self.connection.write(bytes(data))

    def pause_reading(self) -> None:
        self.is_reading_paused = True
        self.connection.control_reading()

    def resume_reading(self) -> None:
        self.is_reading_paused = False
        self.connection.control_reading()


async def _respond(request: BaseRequest) -> bool:
    transport = request.transport
    if not isinstance(transport, AiohttpBridge):
        raise ConnectionResetError("the client has disconnected")
    return await transport.connection.respond_through_aiohttp(request)


def encode_start(request: HttpRequest, *, has_complete_body: bool) -> bytes:
    """Return the first bytes to feed to aiohttp for `request`: a minimal head, followed by the body as far as it has arrived.

    The head states only the method, the HTTP version, whether to keep the connection open, and the length or chunking of the
    body.
    """
    head = request.head
    connection = b"keep-alive" if head.keep_alive else b"close"
    if has_complete_body:
        framing = b"Content-Length: %d" % len(request.body)
        body = request.body
    else:
        framing = b"Transfer-Encoding: chunked" if head.is_chunked else b"Content-Length: %d" % head.content_length
        body = encode_part(request, request.body, is_last=False)
    line = b"%b / HTTP/1.%d\r\nHost: -\r\n" % (request.method.encode(), not head.is_http_1_0)
    return b"%bConnection: %b\r\n%b\r\n\r\n%b" % (line, connection, framing, body)


def encode_part(request: HttpRequest, part: bytes, *, is_last: bool) -> bytes:
    """Return the bytes to feed to aiohttp for the next `part` of the body: a chunk if the body is chunked, else `part` itself."""
    if not request.head.is_chunked:
        return part
    return (b"%x\r\n%b\r\n" % (len(part), part) if part else b"") + (_LAST_CHUNK if is_last else b"")
