"""Fake servers with scripted replies, for the tests of forwarding."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

from discovery.base.errors import DiscoveryError
from discovery.model.records import DirEntry
from discovery.model.rpc import requests as r
from discovery.transport import connection_types
from discovery.transport.dialer import Dialer
from discovery.transport.listener import Listener
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.datacenters import DatacenterForwarder
from discovery.transport.rpc.lookup_forwarder import LookupForwarder
from discovery.transport.rpc.server import RpcServer
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.tls import Tls
from tests.framework.schema import METHODS

WRITE = r.KVSRequest(op="set", dir_ent=DirEntry(key="a", value=b"1"))
REPLY = r.IndexedDirEntries(index=7, entries=[DirEntry(key="a", value=b"1")])
Handler = Callable[["Server", Any], Awaitable[Any]]


class Server:
    """Server that records the requests and executes them with `handler`."""

    def __init__(self, handler: Handler, tls: Tls | None = None) -> None:
        self.requests: list[tuple[str, Any]] = []
        self.arrivals: asyncio.Queue[str] = asyncio.Queue()
        self._handler = handler
        rpc = RpcServer(self._dispatch, METHODS, admit=None)
        self._listener = Listener({connection_types.RPC_MULTIPLEXED: rpc.accept_multiplexed}, tls, check_type=lambda _: None)
        self.address = ""

    async def start(self) -> None:
        host, port = await self._listener.start("127.0.24.9", 0)
        self.address = f"{host}:{port}"

    async def _dispatch(self, method: str, request: Any) -> Any:
        self.requests.append((method, request))
        self.arrivals.put_nowait(method)
        return await self._handler(self, request)

    async def stop(self) -> None:
        await self._listener.close()


async def return_entry(server: Server, request: Any) -> Any:
    return True if isinstance(request, r.KVSRequest) else REPLY


async def never_reply(server: Server, request: Any) -> Any:
    await asyncio.Event().wait()


async def stop_on_request(server: Server, request: Any) -> Any:
    asyncio.ensure_future(server.stop())  # noqa: RUF006  the task ends before the test
    await asyncio.Event().wait()


def raise_error(error: DiscoveryError) -> Handler:
    async def handler(server: Server, request: Any) -> Any:
        raise error

    return handler


class Cluster:
    """Creates servers and clients, and closes them at the end of the test."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack

    async def server(self, handler: Handler = return_entry, tls: Tls | None = None) -> Server:
        server = Server(handler, tls)
        await server.start()
        self._stack.push_async_callback(server.stop)
        return server

    def pool(self) -> RpcPool:
        pool = RpcPool(Dialer(None))
        self._stack.push_async_callback(pool.close)
        return pool

    def client(self, *servers: Server, hold_time: float = 1.0) -> LookupForwarder:
        """Return a client that tries the servers in this order."""
        known = ServerList(random.Random(1))
        known.update([server.address for server in servers])
        for server in reversed(servers):
            known.prefer(server.address)
        return LookupForwarder(self.pool(), known, random.Random(1), datacenter="dc1", hold_time=hold_time)

    def datacenter_forwarder(self, dialer: Dialer | None = None, **servers: list[Server]) -> DatacenterForwarder:
        forwarder = DatacenterForwarder(dialer or Dialer(None), random.Random(1))
        forwarder.update({name: [server.address for server in members] for name, members in servers.items()})
        self._stack.push_async_callback(forwarder.close)
        return forwarder
