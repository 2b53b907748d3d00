"""HTTP client of the simulation. Only requests with HTTP/1.1 reach the fast paths and the response cache of an agent."""

import asyncio
import enum
import gzip
import json
import select
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from tests.framework.agents import HTTP_PORT

REFUSED: Final = -1
"""Status of a request that has certainly not arrived."""
NO_RESPONSE: Final = 0
"""Status of a request with an unknown outcome."""
_MAX_IDLE_CONNECTIONS: Final = 8


class Style(enum.Enum):
    OLD = "HTTP/1.0"
    SINGLE = "HTTP/1.1, with a new connection for each request"
    REUSING = "HTTP/1.1, with reused connections and compression, like the client of Go"


@dataclass(frozen=True)
class Response:
    status: int
    body: bytes = b""
    state_index: int = 0
    headers: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    """Values by names in lower case."""

    def json(self) -> Any:
        return json.loads(self.body or "null")


class Connections:
    """Connections to the HTTP port of one agent."""

    def __init__(self, address: str, style: Style) -> None:
        self._address, self._style = address, style
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def send(self, method: str, path: str, data: bytes, token: str, timeout: float) -> Response:
        lines = [f"{method} {path} HTTP/1.{int(self._style is not Style.OLD)}", "Host: agent", f"X-Consul-Token: {token}"]
        lines += [f"Content-Length: {len(data)}"] * (method != "GET" or bool(data))
        lines += ["Accept-Encoding: gzip"] * (self._style is Style.REUSING)
        writer, is_reusable = None, False
        try:
            async with asyncio.timeout(timeout):
                reader, writer = await self._connect()
                writer.write("\r\n".join([*lines, "", ""]).encode() + data)
                response = await _read_response(reader)
                is_reusable = self._style is Style.REUSING and response.headers.get("connection") != "close"
                return response
        except (OSError, asyncio.IncompleteReadError) as error:
            return Response(REFUSED if isinstance(error, ConnectionRefusedError) else NO_RESPONSE)
        finally:
            if writer and is_reusable and len(self._idle) < _MAX_IDLE_CONNECTIONS:
                self._idle.append((reader, writer))
            elif writer:
                writer.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self._idle:
            reader, writer = self._idle.pop()
            if not writer.is_closing():
                # The agent may have closed the connection since the last turn of this loop.
                poll = select.poll()
                poll.register(writer.get_extra_info("socket"), select.POLLIN)
                if not poll.poll(0):
                    return reader, writer
            writer.close()
        return await asyncio.open_connection(self._address, HTTP_PORT)

    def close(self) -> None:
        while self._idle:
            self._idle.pop()[1].close()


async def _read_response(reader: asyncio.StreamReader) -> Response:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    status, body = int(first.split()[1]), b""
    if "content-length" in headers:
        body = await reader.readexactly(int(headers["content-length"]))
    elif "transfer-encoding" in headers:
        while chunk := (await reader.readexactly(int(await reader.readuntil(b"\r\n"), 16) + 2))[:-2]:
            body += chunk
    elif status not in (204, 304):
        body = await reader.read()
    body = gzip.decompress(body) if headers.get("content-encoding") == "gzip" else body
    return Response(status, body, int(headers.get("x-consul-index", 0)), headers)
