"""Event loop and transport without sockets, on which targets run the server's side of a connection."""

import asyncio
import socket
from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from discovery.tasks.request_budget import get_request_budget

_IDLE_ITERATIONS: Final = 3
"""Number of loop iterations without a callback after which all requests are finished. Timers run one iteration later."""
_SOCKET: Final = socket.socket()
"""Socket that the server can configure. Nothing is sent through it."""


class Loop(asyncio.SelectorEventLoop):
    """Event loop whose servers do not listen. `make_connection` creates a server's side of a new connection.

    Its clock advances only after the last packet of an exchange. Timers of up to `instant_seconds` run at once.
    """

    make_connection: Callable[[], asyncio.Protocol]

    def __init__(self, instant_seconds: float = 0) -> None:
        super().__init__()
        self._instant_seconds = instant_seconds
        self._now = 0.0
        self._callbacks = 0
        self._errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self._errors.append(context))

    def time(self) -> float:
        return self._now

    def call_soon(self, callback: Any, *arguments: Any, context: Any = None) -> asyncio.Handle:
        self._callbacks += 1
        return super().call_soon(callback, *arguments, context=context)

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:
        if when - self._now > self._instant_seconds:
            return super().call_at(when, callback, *arguments, context=context)
        return cast(asyncio.TimerHandle, self.call_soon(callback, *arguments, context=context))

    async def create_server(self, protocol_factory: Any, *arguments: object, **options: object) -> Any:
        self.make_connection = protocol_factory
        return asyncio.Server(self, [], protocol_factory, None, 1, None)

    def exchange(self, packets: Iterable[bytes], wait_seconds: float = 0) -> bytes:
        """Send the packets on a new connection, wait, and close it. Return the output.

        No callback may raise an exception, and nothing may stay in the budget for requests.
        """
        self._errors.clear()
        output = self.run_until_complete(self._exchange(packets, wait_seconds))
        if self._errors:
            raise self._errors[0].get("exception") or AssertionError(self._errors[0])
        return output

    async def _exchange(self, packets: Iterable[bytes], wait_seconds: float) -> bytes:
        connection, transport = self.make_connection(), _Transport()
        connection.connection_made(transport)
        try:
            for packet in packets:
                if packet and not transport.closed:
                    connection.data_received(packet)
                    await self._run_pending()
            if wait_seconds:
                self._now += wait_seconds
                await self._run_pending()
            output = bytes(transport.output)
        finally:
            transport.close()
            connection.connection_lost(None)
            await self._run_pending()
        budget = get_request_budget()
        assert (budget.used_bytes, budget.used_descriptors) == (0, 0)
        return output

    async def _run_pending(self) -> None:
        idle = 0
        while idle < _IDLE_ITERATIONS:
            before = self._callbacks
            await asyncio.sleep(0)
            # One callback continues this function.
            idle = idle + 1 if self._callbacks == before + 1 else 0


class _Transport(asyncio.Transport):
    """Transport that records the output. It stops reading when the server closes the connection."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 40_000), "socket": _SOCKET})
        self.output = bytearray()
        self.closed = False

    def write(self, data: Any) -> None:
        if not self.closed:
            self.output += data

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    abort = close

    def get_write_buffer_size(self) -> int:
        return 0

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    resume_reading = pause_reading
