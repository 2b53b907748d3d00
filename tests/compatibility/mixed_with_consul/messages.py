"""Hand-built RPC messages that do not use our encoder."""

import asyncio
from typing import Any, Final

import msgpack

from discovery.transport.connection_types import RPC
from discovery.wire import msgpack_rpc
from tests.framework.agents import Agent
from tests.unit.transport.rpc.helpers import RawConnection

ROOT: Final = "5f1c0000-0000-4000-8000-000000000001"
COMMON: Final = {"Datacenter": "dc1", "Token": ROOT}
READ: Final = {**COMMON, "MustRevalidate": False, "AllowNotModifiedResponse": False}


def pack(*values: object) -> bytes:
    """Encode values as Go does: text and bytes alike."""
    return b"".join(msgpack.packb(value, use_bin_type=False) for value in values)


def unpack(data: bytes) -> list[Any]:
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    return list(unpacker)


async def exchange(address: str, method: str, request: object) -> Any:
    """Return the reply, or the text of the error."""
    async with RawConnection.open(address, bytes([RPC])) as connection:
        connection.write(msgpack_rpc.encode_request(1, method, pack(request)))
        header, body = await connection.receive_reply()
        return header.error or unpack(body)[0]


def call(server: Agent, method: str, request: object) -> Any:
    return asyncio.run(exchange(f"{server.address}:8300", method, request))


def change(server: Agent, kind: str, entry: object, operation: str = "upsert") -> Any:
    method = "ConfigEntry.Delete" if operation.startswith("delete") else "ConfigEntry.Apply"
    return call(server, method, pack(kind, {**COMMON, "Op": operation, "Entry": entry}))
