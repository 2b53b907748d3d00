"""Tests of the connection with a yamux session, without a socket."""

import asyncio

from discovery.transport.rpc.multiplex import MultiplexedConnection
from discovery.wire import yamux
from tests.framework.waiting import wait_until


class RecordingTransport(asyncio.Transport):
    """Counts the written bytes, and records whether the connection reads."""

    def __init__(self) -> None:
        super().__init__()
        self.written_bytes = 0
        self.paused = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written_bytes += len(data)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False


async def test_tiny_frames_are_processed_in_portions() -> None:
    """Otherwise a few megabytes of them would occupy the event loop for seconds."""
    session = yamux.Session(client=True)
    for _ in range(100_000):
        session.ping()
    data = session.data_to_send()
    transport = RecordingTransport()
    connection = MultiplexedConnection(yamux.Session(client=False))
    connection.connection_made(transport)
    connection.data_received(data)
    assert transport.paused
    await wait_until(lambda: not transport.paused, "reading to resume", pause_seconds=0)
    await asyncio.sleep(0)
    assert transport.written_bytes == len(data)
    connection.connection_lost(None)
