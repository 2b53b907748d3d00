"""Fast bulk writes to agents over HTTP."""

import asyncio
import base64
import json
from collections.abc import Awaitable, Callable, Iterator

from tests.framework.agents import HTTP_PORT

OPERATIONS = 64
"""Operations in one transaction: Consul's limit."""
REGISTRATIONS = 2000
"""Instances in one bulk registration."""

SendRequest = Callable[[str, str, bytes], Awaitable[int]]
"""Function that sends a method, path and body, and returns the size of the response. Raises `RuntimeError` after an error."""


async def connect(address: str) -> SendRequest:
    """Open a connection, and return the function that sends requests on it."""
    reader, writer = await asyncio.open_connection(address, HTTP_PORT, limit=1 << 20)

    async def send_request(method: str, path: str, body: bytes) -> int:
        writer.write(f"{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
        head = await reader.readuntil(b"\r\n\r\n")
        length = remaining = int(head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0])
        if b" 200 " not in head.partition(b"\r\n")[0]:
            raise RuntimeError(f"{method} {path}: {head.decode()}{(await reader.readexactly(remaining)).decode()}")
        while remaining:
            chunk = await reader.read(min(remaining, 1 << 20))
            if not chunk:
                raise ConnectionResetError(f"connection closed during the response to {method} {path}")
            remaining -= len(chunk)
        return length

    return send_request


async def write_many(address: str, keys: int) -> None:
    """Write `keys` keys, named `many/0000000` and so on, in transactions."""
    value = base64.b64encode(b"a small value").decode()

    def bodies() -> Iterator[bytes]:
        for start in range(0, keys, OPERATIONS):
            rows = range(start, min(start + OPERATIONS, keys))
            yield json.dumps([{"KV": {"Verb": "set", "Key": f"many/{row:07d}", "Value": value}} for row in rows]).encode()

    await _send_all(address, "/v1/txn", bodies())


async def register_many(address: str, instances: int) -> None:
    """Register `instances` service instances with a check each: 10 on each node, and 100 of each service."""

    def registration(number: int) -> dict[str, object]:
        node, service = f"node-{number // 10}", f"service-{number // 100}"
        check = {"CheckID": f"check-{number}", "Name": "alive", "Status": "passing", "ServiceID": f"instance-{number}"}
        instance = {"ID": f"instance-{number}", "Service": service, "Port": 8000 + number % 1000}
        return {"Node": node, "Address": "10.0.0.1", "Service": instance, "Check": check}

    def bodies() -> Iterator[bytes]:
        for start in range(0, instances, REGISTRATIONS):
            yield json.dumps([registration(number) for number in range(start, min(start + REGISTRATIONS, instances))]).encode()

    await _send_all(address, "/v1/catalog/register/bulk", bodies(), connections=2)


async def _send_all(address: str, path: str, bodies: Iterator[bytes], *, connections: int = 32) -> None:
    async def send() -> None:
        send_request = await connect(address)
        for body in bodies:
            await send_request("PUT", path, body)

    await asyncio.gather(*(send() for _ in range(connections)))
