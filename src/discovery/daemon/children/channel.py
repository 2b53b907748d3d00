"""Messages between the agent and a child process. Both are the same release, so the format may change freely."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any, Final

import msgspec

_LENGTH_BYTES: Final = 4


class LogLine(msgspec.Struct, frozen=True):
    """Record of a child's log, which is one line of JSON on its stderr."""

    logger: str
    level: int
    event: str
    fields: dict[str, str]


class Channel:
    """One end of a socket pair. Messages are Structs with a tag."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Channel:
        return cls(*await asyncio.open_unix_connection(sock=end))

    def send(self, message: msgspec.Struct) -> None:
        """Send a message without waiting. It is dropped if the other process has ended."""
        if not self._writer.is_closing():
            data = msgspec.msgpack.encode(message)
            self._writer.write(len(data).to_bytes(_LENGTH_BYTES) + data)

    async def receive(self, types: Any) -> AsyncIterator[Any]:
        """Yield messages of a union of Structs, until the other process closes its end."""
        decoder = msgspec.msgpack.Decoder(types)
        while True:
            try:
                data = await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES)))
            except asyncio.IncompleteReadError, ConnectionError:
                return
            yield decoder.decode(data)

    def close(self) -> None:
        self._writer.transport.abort()
