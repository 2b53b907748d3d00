"""Placeholder for a protocol whose library is still being imported."""

import asyncio
from typing import cast


class WaitingProtocol(asyncio.Protocol):
    """Buffer for the events of a connection. It pauses reading after the first data, which limits its size."""

    def __init__(self) -> None:
        self._received = bytearray()
        self._writing_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._transport.pause_reading()

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False

    def replay(self, protocol: asyncio.Protocol) -> None:
        """Pass the events to the protocol that has taken over the transport, and continue reading."""
        if self._writing_paused:
            protocol.pause_writing()
        if self._received and not self._transport.is_closing():
            self._transport.resume_reading()
            protocol.data_received(bytes(self._received))
