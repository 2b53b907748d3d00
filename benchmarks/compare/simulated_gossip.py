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
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import msgpack
from tests.framework.agents import SERF_PORT, Agent, fresh_address

from discovery.gossip.codec import decompress_message
from discovery.gossip.messages import Compressed, Kind, NodeState
from discovery.model import server_members
from discovery.tasks import BackgroundTasks

PING, ACK, SUSPECT, ALIVE, DEAD, PUSH_PULL, COMPOUND, USER, COMPRESSED, CHECKSUM = 0, 2, 3, 4, 5, 6, 7, 8, 9, 12
USER_EVENT = bytes([USER, 3])
VERSIONS = bytes([1, 5, 2, 2, 5, 4])
COORDINATE = {"Vec": [0.0001] * 8, "Error": 0.2, "Adjustment": 0.0, "Height": 0.00001}
NAME_PREFIX = "simulated-"
COPIES_OF_A_CHANGE = 16
"""Number of times that a member of a pool of thousands receives each change."""
SPREAD_SECONDS = 2
"""Time in which a pool of thousands notices that a member is silent, or learns other news."""
SUSPICION_SECONDS = 15
"""Time after which a pool of 5,000 declares a suspect member failed."""
JOIN_TIMEOUT_SECONDS = 10
_SHORT_REPLY_BYTES = 4096


def pack(value: object) -> bytes:
    """Encode msgpack as Go's older codec does, which writes bytes as strings."""
    return bytes(msgpack.packb(value, use_bin_type=False))


@functools.cache
def get_address(number: int) -> str:
    """Return the loopback address of a simulated agent."""
    return fresh_address()


def decompress(message: bytes) -> bytes:
    return decompress_message(Compressed(0, msgpack.unpackb(message[1:], raw=True)[b"Buf"]), 1 << 20)


def split_packet(packet: bytes) -> Iterator[tuple[int, dict[bytes, Any]]]:
    """Yield the type and the fields of each message in a packet that needs a reaction."""
    if packet[0] == CHECKSUM:
        yield from split_packet(packet[5:])
    elif packet[0] == COMPRESSED:
        yield from split_packet(decompress(packet))
    elif packet[0] == COMPOUND:
        offset = 2 + 2 * packet[1]
        for length in struct.unpack_from(f">{packet[1]}H", packet, 2):
            yield from split_packet(packet[offset : offset + length])
            offset += length
    elif packet.startswith(USER_EVENT):
        yield USER, msgpack.unpackb(packet[2:], raw=True)
    elif packet[0] in (PING, SUSPECT, DEAD) or (packet[0] == ALIVE and NAME_PREFIX.encode() not in packet):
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
        self._state = self._join_state = b""
        self._silent: set[str] = set()
        """Addresses of the members that do not respond."""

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
        self._state, self._join_state = (
            bytes([PUSH_PULL]) + pack({"Nodes": size, "UserStateLen": len(serf), "Join": is_join}) + members + serf
            for is_join in (False, True)
        )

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
        if self._silent and packets.getsockname()[0] in self._silent:
            return
        for kind, fields in split_packet(packet):
            if kind == PING:
                packets.sendto(bytes([ACK]) + pack({"SeqNo": fields[b"SeqNo"], "Payload": b"\x01" + pack(COORDINATE)}), sender)
            elif kind != USER and (name := fields[b"Node"].decode()).startswith(NAME_PREFIX):
                number = int(name.removeprefix(NAME_PREFIX))
                if fields[b"Incarnation"] >= self._incarnations[number] and get_address(number) not in self._silent:
                    self._refute(number)
            else:
                self._hear(kind, fields)

    def _hear(self, kind: int, fields: dict[bytes, Any]) -> None:
        """Ignore a user event, or a message about a real agent."""

    def _refute(self, number: int) -> None:
        self._announce(number)

    def _announce(self, number: int, copies: int = 1) -> None:
        alive = self._encode_next_alive(number)
        for agent in self.real_agents * copies:
            self._sockets[number].sendto(alive, (agent.address, SERF_PORT))

    def _encode_next_alive(self, number: int) -> bytes:
        self._incarnations[number] += 1
        return bytes([ALIVE]) + pack(self._describe(number) | {"Node": f"{NAME_PREFIX}{number}"})

    async def _answer_stream(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if writer.get_extra_info("sockname")[0] in self._silent:
                return
            await reader.read(1 << 20)
            writer.write(self._state)
            while await reader.read(1 << 20):
                pass


class RealMember(NamedTuple):
    name: str
    address: str
    port: int
    tags: dict[str, str]
    status: int


class RelayingPool(SimulatedPool):
    """Pool that also passes on news about the real agents, and detects failures when it is told to.

    All members have the gossip tags `tags`, and learn news at the same moment. `on_restore` is called for the event that
    announces a restore, and `on_refuted` with the number of a member that has refuted a message about itself.
    """

    def __init__(
        self,
        tags: dict[str, str],
        *,
        on_server_changed: Callable[[RealMember], None],
        on_restore: Callable[[], None],
        on_refuted: Callable[[int], None],
    ) -> None:
        common = {name: value for name, value in tags.items() if name != "id"}
        super().__init__(lambda number: common | self.own_tags[number])
        self._on_server_changed, self._on_restore, self._on_refuted = on_server_changed, on_restore, on_refuted
        self.own_tags: dict[int, dict[str, str]] = defaultdict(dict)
        self.servers: dict[str, RealMember] = {}
        self.suspects: set[str] = set()
        self._heard: dict[tuple[int, str], int] = defaultdict(int)
        """Highest incarnation or event time, by the type of the message and the name in it."""
        self._accusations: dict[str, tuple[int, asyncio.Task[None]]] = {}
        """Incarnation that each lost server must exceed, and the task that reports the server."""
        self._failed: Sequence[int] = ()
        self._tasks = BackgroundTasks()

    async def start(self, servers: Sequence[dict[str, Any]], size: int) -> None:
        """Join `real_agents` with `size` members. `servers` are entries of `/v1/agent/members`."""
        for each in servers:
            self.servers[each["Name"]] = RealMember(each["Name"], each["Addr"], each["Port"], each["Tags"], server_members.ALIVE)
        while self.size < size:
            # An agent rejects a pool that is more than four times as large as its own.
            await self.grow(min(size, max(1000, 3 * self.size)))
            await asyncio.gather(*map(self.push_pull, self.real_agents))
        self._tasks.spawn(self.probe())

    async def close(self) -> None:
        await self._tasks.cancel_all()
        await super().close()

    async def join(self, number: int, address: str, *, knows_pool: bool) -> None:
        """Exchange the state of the pool with a real agent. A new process knows only itself. Raises `OSError`."""
        await self._exchange(number, address, self._join_state if knows_pool else self._encode_own_state(number, is_join=True))

    async def exchange_records(self, number: int, address: str) -> bool:
        """Make a short push/pull, and return whether the real agent knows the member. Raises `OSError`."""
        reply = await self._exchange(number, address, self._encode_own_state(number, is_join=False))
        return pack(f"{NAME_PREFIX}{number}") in reply

    def _encode_own_state(self, number: int, *, is_join: bool) -> bytes:
        header = bytes([PUSH_PULL]) + pack({"Nodes": 1, "UserStateLen": 0, "Join": is_join})
        return header + pack(self._describe(number) | {"Name": f"{NAME_PREFIX}{number}", "State": int(NodeState.ALIVE)})

    async def _exchange(self, number: int, address: str, request: bytes) -> bytes:
        """Send a request on a new stream, and return the reply. Only a short one is decompressed."""
        async with asyncio.timeout(JOIN_TIMEOUT_SECONDS):
            reader, writer = await asyncio.open_connection(address, SERF_PORT, local_addr=(get_address(number), 0))
            try:
                writer.write(request)
                reply = await reader.read()
            finally:
                writer.transport.abort()
        if 0 < len(reply) < _SHORT_REPLY_BYTES and reply[0] == COMPRESSED:
            reply = decompress(reply)
        if not reply or reply[0] == Kind.ERROR:
            raise ConnectionError(f"{address} rejected the push/pull: {reply!r}")
        return reply

    def set_tag(self, number: int, name: str, value: str) -> None:
        if self.own_tags[number].get(name) != value:
            self.own_tags[number][name] = value
            self._tasks.spawn(self._spread([self._encode_next_alive(number)]))

    def fail_members(self, numbers: Sequence[int]) -> None:
        """Silence simulated members, and declare them failed."""
        self._failed, self._silent = numbers, set(map(get_address, numbers))
        verdicts = [self._encode_claim(DEAD, f"{NAME_PREFIX}{number}", self._incarnations[number]) for number in numbers]
        self._tasks.spawn(self._spread(verdicts))

    def revive_members(self) -> None:
        self._tasks.spawn(self._spread([self._encode_next_alive(number) for number in self._failed]))
        self._failed, self._silent = (), set()

    async def lose_server(self, name: str) -> None:
        """Suspect a server that has just stopped, and later declare it failed, until it refutes that."""
        # The pool may have missed the server's latest incarnations.
        incarnation = self._heard[ALIVE, name] + 20
        if name in self._accusations:
            self._accusations[name][1].cancel()
        self._accusations[name] = incarnation, self._tasks.spawn(self._accuse(name, incarnation))

    def has_lost_servers(self) -> bool:
        return bool(self._accusations or self.suspects) or any(
            server.status != server_members.ALIVE for server in self.servers.values()
        )

    async def _accuse(self, name: str, incarnation: int) -> None:
        await asyncio.sleep(SPREAD_SECONDS)
        self.suspects.add(name)
        for _ in range(SUSPICION_SECONDS):
            self._tell(self._encode_claim(SUSPECT, name, incarnation))
            await asyncio.sleep(1)
        self._update_server(self.servers[name]._replace(status=server_members.FAILED))
        while True:
            self._tell(self._encode_claim(DEAD, name, incarnation))
            await asyncio.sleep(1)

    def _update_server(self, server: RealMember) -> None:
        self.suspects.discard(server.name)
        if server != self.servers[server.name]:
            self.servers[server.name] = server
            self._on_server_changed(server)

    def _hear(self, kind: int, fields: dict[bytes, Any]) -> None:
        name, version = (fields[b"Name"], fields[b"LTime"]) if kind == USER else (fields[b"Node"], fields[b"Incarnation"])
        name, loop = name.decode(), asyncio.get_running_loop()
        if version <= self._heard[kind, name]:
            return
        self._heard[kind, name] = version
        self._tell((USER_EVENT if kind == USER else bytes([kind])) + pack(fields))
        if kind == USER and name == "discovery:restored":
            loop.call_later(SPREAD_SECONDS, self._on_restore)
        elif kind == ALIVE and name in self.servers:
            if name in self._accusations:
                if version <= self._accusations[name][0]:
                    return
                self._accusations.pop(name)[1].cancel()
            server = self.servers[name]._replace(tags=msgpack.unpackb(fields[b"Meta"][1:]), status=server_members.ALIVE)
            loop.call_later(SPREAD_SECONDS, self._update_server, server)

    def _refute(self, number: int) -> None:
        super()._refute(number)
        self._on_refuted(number)

    def _encode_claim(self, kind: int, name: str, incarnation: int) -> bytes:
        return bytes([kind]) + pack({"Incarnation": incarnation, "Node": name, "From": f"{NAME_PREFIX}0"})

    def _tell(self, packet: bytes) -> None:
        for agent in self.real_agents:
            self._sockets[0].sendto(packet, (agent.address, SERF_PORT))

    async def _spread(self, messages: Sequence[bytes]) -> None:
        """Send messages to the real agents several times, because a slow agent drops packets."""
        for _ in range(4):
            for first in range(0, len(messages), 20):
                batch = messages[first : first + 20]
                self._tell(struct.pack(f">BB{len(batch)}H", COMPOUND, len(batch), *map(len, batch)) + b"".join(batch))
                await asyncio.sleep(0.02)
            await asyncio.sleep(1)
