"""Gossip (memberlist and Serf) of thousands of simulated client agents in one process.

A simulated agent answers probes, refutes suspicions and exchanges its state, but relays nothing. A real agent thus gets the
traffic of a large pool at little cost.
"""

import asyncio
import contextlib
import functools
import random
import socket
import struct
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import msgpack
from tests.framework.agents import SERF_PORT, Agent, fresh_address

from discovery.gossip.codec import decompress_message
from discovery.gossip.messages import Compressed

PING, ACK, SUSPECT, ALIVE, DEAD, PUSH_PULL, COMPOUND, COMPRESSED, CHECKSUM = 0, 2, 3, 4, 5, 6, 7, 9, 12
VERSIONS = bytes([1, 5, 2, 2, 5, 4])
COORDINATE = {"Vec": [0.0001] * 8, "Error": 0.2, "Adjustment": 0.0, "Height": 0.00001}
NAME_PREFIX = "simulated-"
COPIES_OF_A_CHANGE = 16
"""Number of times that a member of a pool of thousands receives each change."""


def pack(value: object) -> bytes:
    """Encode msgpack as Go's older codec does, which writes bytes as strings."""
    return bytes(msgpack.packb(value, use_bin_type=False))


@functools.cache
def get_address(number: int) -> str:
    """Return the loopback address of a simulated agent."""
    return fresh_address()


def split_packet(packet: bytes) -> Iterator[tuple[int, dict[bytes, Any]]]:
    """Yield the type and the fields of each message in a packet that needs a reaction."""
    if packet[0] == CHECKSUM:
        yield from split_packet(packet[5:])
    elif packet[0] == COMPRESSED:
        yield from split_packet(decompress_message(Compressed(0, msgpack.unpackb(packet[1:], raw=True)[b"Buf"]), 1 << 20))
    elif packet[0] == COMPOUND:
        offset = 2 + 2 * packet[1]
        for length in struct.unpack_from(f">{packet[1]}H", packet, 2):
            yield from split_packet(packet[offset : offset + length])
            offset += length
    elif packet[0] in (PING, SUSPECT, DEAD):
        yield packet[0], msgpack.unpackb(packet[1:], raw=True)


class SimulatedPool:
    """Simulated members, which send their messages to `real_agents`. `get_tags` returns further tags by a member's number."""

    def __init__(self, get_tags: Callable[[int], dict[str, str]] = lambda number: {}) -> None:
        self._get_tags = get_tags
        self.real_agents: list[Agent] = []
        self._sockets: list[socket.socket] = []
        self._listeners: list[asyncio.Server] = []
        self._incarnations: list[int] = []
        self._builds: list[int] = []
        self._state = b""

    @property
    def size(self) -> int:
        return len(self._sockets)

    async def grow(self, size: int) -> None:
        for number in range(self.size, size):
            packets = socket.socket(type=socket.SOCK_DGRAM)
            packets.bind((get_address(number), SERF_PORT))
            packets.setblocking(False)
            asyncio.get_running_loop().add_reader(packets, self._receive, packets)
            self._sockets.append(packets)
            self._incarnations.append(1)
            self._builds.append(0)
            self._listeners.append(await asyncio.start_server(self._answer_stream, get_address(number), SERF_PORT))
        times = {f"{NAME_PREFIX}{number}": number + 1 for number in range(size)}
        serf = b"\x02" + pack(
            {"LTime": size, "StatusLTimes": times, "LeftMembers": [], "EventLTime": 1, "Events": [], "QueryLTime": 1}
        )
        members = b"".join(pack(self._describe(number) | {"Name": name, "State": 0}) for number, name in enumerate(times))
        self._state = bytes([PUSH_PULL]) + pack({"Nodes": size, "UserStateLen": len(serf), "Join": False}) + members + serf

    async def change_tags(self, count: int, per_second: float) -> None:
        for number in random.choices(range(self.size), k=count):
            self._builds[number] += 1
            self._announce(number, COPIES_OF_A_CHANGE)
            await asyncio.sleep(1 / per_second)

    async def probe(self) -> None:
        """Probe each real agent once a second, as in a real pool."""
        while True:
            await asyncio.sleep(1)
            for agent in self.real_agents:
                ping = bytes([PING]) + pack({"SeqNo": 1, "Node": agent.name})
                random.choice(self._sockets).sendto(ping, (agent.address, SERF_PORT))

    async def push_pull(self, agent: Agent) -> None:
        reader, writer = await asyncio.open_connection(agent.address, SERF_PORT, local_addr=(get_address(0), 0))
        with contextlib.closing(writer):
            writer.write(self._state)
            await reader.read()

    async def close(self) -> None:
        for packets, listener in zip(self._sockets, self._listeners, strict=False):
            asyncio.get_running_loop().remove_reader(packets)
            packets.close()
            listener.close()

    def _describe(self, number: int) -> dict[str, object]:
        tags = {"role": "node", "dc": "dc1", "segment": "", "id": str(uuid.UUID(int=number + 1)), "acls": "0"}
        tags |= {"vsn": "2", "vsn_min": "2", "vsn_max": "3", "build": f"1.8.7:{self._builds[number]}"} | self._get_tags(number)
        address, incarnation = socket.inet_aton(get_address(number)), self._incarnations[number]
        return {"Addr": address, "Port": SERF_PORT, "Meta": b"\xff" + pack(tags), "Incarnation": incarnation, "Vsn": VERSIONS}

    def _receive(self, packets: socket.socket) -> None:
        packet, sender = packets.recvfrom(65536)
        for kind, fields in split_packet(packet):
            if kind == PING:
                packets.sendto(bytes([ACK]) + pack({"SeqNo": fields[b"SeqNo"], "Payload": b"\x01" + pack(COORDINATE)}), sender)
            elif (name := fields[b"Node"].decode()).startswith(NAME_PREFIX):
                number = int(name.removeprefix(NAME_PREFIX))
                if fields[b"Incarnation"] >= self._incarnations[number]:
                    self._announce(number)

    def _announce(self, number: int, copies: int = 1) -> None:
        self._incarnations[number] += 1
        alive = bytes([ALIVE]) + pack(self._describe(number) | {"Node": f"{NAME_PREFIX}{number}"})
        for agent in self.real_agents * copies:
            self._sockets[number].sendto(alive, (agent.address, SERF_PORT))

    async def _answer_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            await reader.read(1 << 20)
            writer.write(self._state)
            while await reader.read(1 << 20):
                pass
