"""Server of aiohttp. `aiohttp_bridge.py` loads this module with the first request that needs it."""

from collections.abc import Awaitable, Callable

from aiohttp.web import BaseRequest, Server, StreamResponse


class SentResponse(StreamResponse):
    """Placeholder response for aiohttp that writes nothing, because our connection has already sent the real response."""

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._keeps_alive = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._keeps_alive

    async def prepare(self, request: BaseRequest) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


def create_server(respond: Callable[[BaseRequest], Awaitable[bool]], idle_timeout: float) -> Server:
    """Return the protocol factory. `respond` sends the response, and returns whether the connection remains open."""

    async def handle(request: BaseRequest) -> StreamResponse:
        return SentResponse(keep_alive=await respond(request))

    return Server(handle, handler_cancellation=True, access_log=None, auto_decompress=False, keepalive_timeout=idle_timeout)
