"""Test rig for one `Serf` core. The test plays all other nodes and inspects every packet that the core sends."""

import random
from typing import Any

import msgspec
from msgspec.structs import replace

from discovery.gossip import serf_messages
from discovery.gossip.codec import encode, unpack
from discovery.gossip.events import Event, Member, MemberStatus
from discovery.gossip.members import Address, pack_ip
from discovery.gossip.messages import KINDS, Alive, Kind, Message, NodeRecord, NodeState, WireStruct
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Protection
from discovery.gossip.serf import VSN, Serf, SerfOptions
from discovery.gossip.serf_messages import Query, SerfMessage, encode_tags
from discovery.gossip.streams import PushPull, StreamMessage, StreamParser, encode_push_pull
from discovery.gossip.swim import Swim
from discovery.gossip.timing import LAN

LOCAL_NAME = "me"
LOCAL_ADDRESS = ("10.0.0.1", 7946)
STRUCT_TYPES: dict[int, type[WireStruct]] = {kind: struct_type for struct_type, kind in KINDS.items()}
NO_PROBES = replace(LAN, probe_interval=1e6, push_pull_interval=1e6)
"""Timing without probes, so that nodes that exist only in messages do not fail."""


def address_of(name: str) -> Address:
    """Return the address of a test node. Test nodes are named n2, n3 and so on."""
    return ("10.0.{}.{}".format(*divmod(int(name[1:]), 256)), 7946)


def alive(name: str, incarnation: int = 1, tags: dict[str, str] | None = None, *, at: Address | None = None) -> Alive:
    host, port = at or address_of(name)
    return Alive(incarnation, name, pack_ip(host), port, encode_tags(tags or {}), VSN)


def node_record(name: str, state: NodeState = NodeState.ALIVE, incarnation: int = 1) -> NodeRecord:
    host, port = LOCAL_ADDRESS if name == LOCAL_NAME else address_of(name)
    return NodeRecord(name, pack_ip(host), port, encode_tags({}), incarnation, state, VSN)


class Rig:
    """One `Serf` core with a clock that the test controls."""

    def __init__(self, *, seed: int = 1, **changes: Any) -> None:
        self.now = 1000.0
        options = replace(SerfOptions(name=LOCAL_NAME, address=LOCAL_ADDRESS, merge_check=lambda _: None), **changes)
        self.protection = Protection(random.Random(seed), keyring=None)
        self.core = Serf(options, self.protection, random.Random(seed), self.now)
        self.core.start(self.now)
        self._codec = PacketCodec(self.protection)
        self.take_events()

    @property
    def swim(self) -> Swim:
        return self.core.swim

    def receive(self, *messages: Message, source: str = "n2") -> None:
        self._receive([encode(message) for message in messages], source)

    def receive_serf(self, *messages: SerfMessage, source: str = "n2") -> None:
        self._receive([bytes((Kind.USER,)) + serf_messages.encode(message) for message in messages], source)

    def _receive(self, messages: list[bytes], source: str) -> None:
        if messages:
            self.core.receive_packet(self._codec.encode(messages, crc=True), address_of(source), self.now)

    def run(self, seconds: float) -> list[tuple[Address, object]]:
        """Advance the clock. Return every message that the core sent meanwhile, with its destination."""
        sent = self.take_sent()
        end = self.now + seconds
        while self.core.deadline() <= end:
            self.now = max(self.now, self.core.deadline())
            self.core.tick(self.now)
            sent += self.take_sent()
        self.now = end
        return sent

    def take_sent(self) -> list[tuple[Address, object]]:
        """Return the messages that the core has sent since the last call. User messages are returned as bytes."""
        messages: list[tuple[Address, object]] = []
        for packet in self.core.take_packets():
            decoded = self._codec.decode(packet.data)
            assert decoded.errors == []
            messages += [(packet.destination, _decode(message)) for message in decoded.messages]
        return messages

    def push_pull(self, *nodes: NodeRecord, state: bytes = b"", join: bool = False) -> StreamMessage | None:
        """Open a push/pull to the core and return its response."""
        stream = self.core.accept_stream(address_of("n2"))
        response = stream.receive(encode_push_pull(PushPull(join, list(nodes), state)), self.now)
        return StreamParser(self.protection).feed(response)

    def take_events(self) -> list[Event]:
        return self.core.take_events()

    def state(self, name: str) -> NodeState:
        node = self.swim.members.get(name)
        assert node is not None
        return NodeState(node.state)

    def member(self, name: str) -> Member:
        member = self.core.member(name)
        assert member is not None
        return member

    def status(self, name: str) -> MemberStatus:
        return self.member(name).status


def _decode(message: bytes) -> object:
    return message[1:] if message[0] == Kind.USER else unpack(message[1:], STRUCT_TYPES[message[0]])


def filter_by_type[T](messages: list[tuple[Address, object]], message_type: type[T]) -> list[tuple[Address, T]]:
    return [(destination, message) for destination, message in messages if isinstance(message, message_type)]


def create_rig(*names: str, **changes: Any) -> Rig:
    rig = Rig(timing=NO_PROBES, **changes)
    rig.receive(*(alive(name) for name in names))
    rig.run(10)
    rig.take_events()
    return rig


def take_sent_user_messages(rig: Rig, seconds: float = 10) -> list[bytes]:
    return [message for _, message in rig.run(seconds) if isinstance(message, bytes)]


def kinds(events: list[Event]) -> list[type]:
    return [type(event) for event in events]


def query(name: str, payload: bytes = b"", **changes: object) -> Query:
    base = Query(5, 99, pack_ip("10.0.0.2"), 7946, "n2", None, 0, 0, 10**9, name, payload)
    return msgspec.structs.replace(base, **changes)
