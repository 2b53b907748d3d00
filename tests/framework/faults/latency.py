"""Distance between the agents of a test: a proxy that delays their TCP connections and gossip packets.

Each agent advertises an address of the proxy. Requests of the test go to the agent's own address, and are not delayed. Unlike a
real network, the proxy does not limit the bytes in flight, and it closes a connection to a closed port instead of rejecting it.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from tests.framework.agents import SERF_PORT, SERVER_PORT, Agent, fresh_address


class DelayingProxy:
    """Network with `round_trip` seconds between any two zones, and no delay within a zone. `round_trip` may be changed.

    Connections from a source that is not an agent's address count as distant. Client agents and gossip open such connections.
    """

    def __init__(self, round_trip: float) -> None:
        self.round_trip = round_trip
        self.on_delivery: Callable[[tuple[str, int], int], None] = lambda receiver, size: None
        """Function that gets the receiver's address and port, and the number of bytes, of all delivered TCP data."""
        self._advertised: dict[str, str] = {}
        self._zones: dict[str, int] = {}
        self._packet_sockets: dict[str, socket.socket] = {}
        self._listeners: list[asyncio.Server] = []
        self._transports: set[asyncio.WriteTransport] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def add(self, agent: Agent, zone: int) -> None:
        """Place an agent in a zone, before its first start."""
        agent.advertised = self._advertised[agent.address] = fresh_address()
        self._zones[agent.address] = zone
        agent.flags += (f"-advertise={agent.advertised}",)
        self._run(self._listen(agent.address))

    def is_distant(self, one: Agent, other: Agent) -> bool:
        return self._zones[one.address] != self._zones[other.address]

    def break_connections(self) -> None:
        """Close all TCP connections, and drop the data that is in flight."""
        self._run(self._abort_all())

    def close(self) -> None:
        self._run(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _get_delay(self, source: str, target: str) -> float:
        return 0.0 if self._zones.get(source) == self._zones[target] else self.round_trip / 2

    async def _listen(self, target: str) -> None:
        packets = self._packet_sockets[target] = socket.socket(type=socket.SOCK_DGRAM)
        packets.bind((self._advertised[target], SERF_PORT))
        self._loop.add_reader(packets, self._relay_packet, target)
        for port in (SERVER_PORT, SERF_PORT):
            relay = partial(self._relay_connection, target, port)
            self._listeners.append(await asyncio.start_server(relay, self._advertised[target], port))

    def _relay_packet(self, target: str) -> None:
        data, (source, _) = self._packet_sockets[target].recvfrom(65536)
        sender = self._packet_sockets.get(source, self._packet_sockets[target])
        self._loop.call_later(self._get_delay(source, target), sender.sendto, data, (target, SERF_PORT))

    async def _relay_connection(self, target: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        source = writer.get_extra_info("peername")[0]
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            self._track(stack, writer)
            # TCP's handshake takes a round trip before the first byte can be sent.
            await asyncio.sleep(2 * self._get_delay(source, target))
            far_reader, far_writer = await asyncio.open_connection(
                target, port, local_addr=(self._advertised.get(source, source), 0)
            )
            self._track(stack, far_writer)
            await asyncio.gather(self._copy(reader, far_writer, source, target), self._copy(far_reader, writer, source, target))

    def _track(self, stack: contextlib.ExitStack, writer: asyncio.StreamWriter) -> None:
        self._transports.add(writer.transport)
        stack.callback(self._transports.remove, writer.transport)
        stack.callback(writer.close)

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str, target: str) -> None:
        """Copy one direction of a connection. Its end is delayed like the data."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def receive() -> None:
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 20):
                    in_flight.put_nowait((self._loop.time() + self._get_delay(source, target), data))
            in_flight.put_nowait((self._loop.time() + self._get_delay(source, target), b""))

        async def deliver() -> None:
            while True:
                due, data = await in_flight.get()
                await asyncio.sleep(due - self._loop.time())
                if not data or writer.is_closing():
                    writer.close()
                    return
                writer.write(data)
                self.on_delivery(writer.get_extra_info("peername"), len(data))

        await asyncio.gather(receive(), deliver())

    async def _abort_all(self) -> None:
        for transport in self._transports:
            transport.abort()

    async def _close(self) -> None:
        for listener in self._listeners:
            listener.close()
        for packets in self._packet_sockets.values():
            self._loop.remove_reader(packets)
        await self._abort_all()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        # Delayed packets still need their sockets.
        await asyncio.sleep(self.round_trip / 2)
        for packets in self._packet_sockets.values():
            packets.close()
