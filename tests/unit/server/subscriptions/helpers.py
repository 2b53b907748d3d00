"""Subscribers and random writes for the tests of subscriptions."""

import asyncio
import random
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from discovery.base.errors import RequestFailed
from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY
from discovery.model.records import Connect, HealthCheck, NodeService, Proxy
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.tasks import BackgroundTasks
from tests.framework.server_rig import PORT, Node


@asynccontextmanager
async def connect(node: Node, context: ssl.SSLContext | None = None) -> AsyncIterator[Any]:
    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)
        finally:
            writer.close()

    async def relay(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        try:
            reader, writer = await asyncio.open_connection(node.host, PORT)
            if context is not None:
                writer.write(b"\x03")
                await writer.start_tls(context)
            writer.write(b"\x08")
            await asyncio.gather(copy(reader, client_writer), copy(client_reader, writer))
        finally:
            client_writer.close()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.spawn(relay(reader, writer), expected=(OSError,))

    tasks = BackgroundTasks()
    listener = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        async with grpc.aio.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel:
            yield channel
    finally:
        listener.close()
        await tasks.cancel_all()


async def write_randomly(server: Node, rng: random.Random) -> None:
    node, service_id, check_id = rng.choice("aAbcde"), rng.choice("sStuvw"), rng.choice("xXyz")
    name = rng.choice(["web", "web", "Web", "db"])
    service = rng.choice([
        NodeService(id=service_id, service=name, port=rng.randint(1, 3), connect=Connect(native=rng.random() < 0.5)),
        NodeService(id=service_id, service=name),
        NodeService(id=service_id, service="proxy", port=1, kind="connect-proxy", proxy=Proxy(destination_service_name=name)),
        NodeService(id=service_id, service="gateway", port=1, kind="terminating-gateway"),
    ])  # fmt: skip
    check = HealthCheck(check_id=check_id, service_id=rng.choice(["", service_id]), status=rng.choice(["passing", "critical"]))
    entry = {"Kind": "terminating-gateway", "Name": "gateway", "Services": [{"Name": rng.choice([name, "*"])}]}
    writes: list[tuple[Any, Any]] = [
        (methods.CATALOG_REGISTER, r.RegisterRequest(node=node, address=f"10.0.0.{rng.randint(1, 2)}", service=service)),
        (methods.CATALOG_REGISTER, r.RegisterRequest(node=node, address="10.0.0.1", skip_node_update=True, check=check)),
        (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=node, service_id=service_id)),
        (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=node, check_id=check_id)),
        (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node=node)),
        (CONFIG_ENTRY_APPLY, r.ConfigEntryRequest(op="upsert", kind="terminating-gateway", name="gateway", entry=entry)),
    ]
    # The instance of a check may be missing.
    with suppress(RequestFailed):
        await server.call(*rng.choices(writes, [12, 10, 2, 2, 0.5, 1])[0])
