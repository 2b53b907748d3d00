"""Transfer of bytes between a client that has logged in and its session."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from ..protocol.backend import Backend, Executor
from ..protocol.messages import BackendKey

_log = logging.getLogger(__name__)

MAX_WAITING_NOTIFICATIONS: Final = 50_000
"""Limit while the client is in a transaction, or has a statement running."""
MAX_UNREAD_BYTES: Final = 4 << 20
"""Limit on the notifications that did not fit into the buffers of the socket."""
_READ_BYTES: Final = 64 << 10


async def serve_session(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    session: Executor,
    run: Callable[[Callable[[], bytes]], Awaitable[bytes]],
    key: BackendKey,
) -> None:
    """Serve a client from `AuthenticationOk` until it leaves or breaks the protocol. The caller closes session and writer.

    `run` calls a function in a worker thread. Raise `OSError` if the connection fails.
    """
    backend = Backend(session)
    loop = asyncio.get_running_loop()
    is_reading = False

    def send_notifications() -> None:
        if writer.is_closing():
            return
        # At other times, a worker thread may be using the backend.
        if is_reading and (data := backend.take_notifications()):
            writer.write(data)
            is_behind = writer.transport.get_write_buffer_size() > MAX_UNREAD_BYTES
        else:
            is_behind = len(session.notifications) > MAX_WAITING_NOTIFICATIONS
        if is_behind:
            _log.warning("disconnected an SQL client that does not read its notifications, or stays in a transaction")
            writer.transport.abort()

    def schedule_notifications() -> None:
        loop.call_soon_threadsafe(send_notifications)

    session.on_notification = schedule_notifications
    writer.write(backend.start(key))
    while not backend.is_closed and not writer.is_closing():
        if backend.has_work:
            output = await run(backend.respond)
            if not writer.is_closing():
                writer.write(output)
                # Neither rows are encoded nor messages read while the client is behind.
                await writer.drain()
        else:
            is_reading = True
            send_notifications()
            data = await reader.read(_READ_BYTES)
            is_reading = False
            if not data:
                return
            backend.receive(data)
