"""Part of the server that `migrate etcd` starts. It takes the copy at a private socket, and serves etcd's API only on request."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from aiohttp import web

from discovery.config.addresses import UNIX_PREFIX
from discovery.daemon.errors import StartFailed
from discovery.daemon.features import AgentContext
from discovery.features.etcd import agent as etcd_agent
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.errors import EtcdError

SOCKET_NAME: Final = "import"
"""Name of the socket, next to that of the HTTP API. Only the user of the command may enter their directory."""


def prepare(agent: AgentContext) -> None:
    etcd_agent.prepare(agent)


@asynccontextmanager
async def run(agent: AgentContext) -> AsyncIterator[None]:
    backend = await etcd_agent.start_member(agent)

    async def write(request: web.Request) -> web.Response:
        try:
            return web.Response(body=o.encode(await backend.write([await request.read()])))
        except EtcdError as error:
            return web.Response(status=503, text=error.failure.text)

    async def read_size(_request: web.Request) -> web.Response:
        return web.json_response(backend.store.size)

    async def serve_clients(_request: web.Request) -> web.Response:
        try:
            await cleanup.enter_async_context(etcd_agent.serve(agent, backend))
        except StartFailed as error:
            return web.Response(status=503, text=str(error))
        return web.Response()

    application = web.Application(client_max_size=0)
    application.add_routes([web.put("/write", write), web.get("/size", read_size), web.put("/serve", serve_clients)])
    runner = web.AppRunner(application, access_log=None)
    async with AsyncExitStack() as cleanup:
        await runner.setup()
        cleanup.push_async_callback(runner.cleanup)
        http_socket = Path(agent.options.addresses.http[-1].removeprefix(UNIX_PREFIX))
        await web.UnixSite(runner, http_socket.with_name(SOCKET_NAME)).start()
        yield
