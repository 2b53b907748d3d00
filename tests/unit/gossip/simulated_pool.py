"""Simulated gossip pool in virtual time. The seed determines latency and packet loss.

The pool consists of `Serf` cores. It can also simulate partitions, crashes and stalled processes.
"""

import heapq
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from discovery.gossip import serf_messages
from discovery.gossip.codec import encode
from discovery.gossip.events import Event, MemberStatus
from discovery.gossip.members import Address
from discovery.gossip.messages import Kind, Message
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf import Serf, SerfOptions
from discovery.gossip.serf_messages import JoinIntent, LeaveIntent, SerfMessage, SerfState, UserEventMessage
from discovery.gossip.swim import OutboundStream
from discovery.gossip.timing import LAN, Timing

LATENCY = (0.0005, 0.005)
PORT = 7946
EVIL_ADDRESS = ("10.6.6.6", 7946)


@dataclass(eq=False)
class Peer:
    """Member of the simulated pool.

    The process is stalled before `stalled_until`, and its network before `blocked_until`.
    """

    name: str
    address: Address
    core: Serf
    protection: Protection
    is_running: bool = True
    stalled_until: float = 0.0
    blocked_until: float = 0.0
    next_tick: float = 0.0
    inbox: list[tuple[bytes, Address]] = field(default_factory=list)
    events: list[tuple[float, Event]] = field(default_factory=list)

    def event_names(self, kind: type[Event]) -> list[str]:
        """Return the names of the members in all events of this type."""
        return [event.member.name for _, event in self.events if isinstance(event, kind) and hasattr(event, "member")]

    def statuses(self) -> dict[str, MemberStatus]:
        return {member.name: member.status for member in self.core.members()}

    def members_with_status(self, status: MemberStatus) -> set[str]:
        return {name for name, seen in self.statuses().items() if seen is status}


class SimulatedPool:
    """Simulated pool. `can_deliver` decides whether the network connects two peers."""

    def __init__(self, seed: int, *, loss: float = 0.0, timing: Timing = LAN, key: bytes | None = None) -> None:
        self.rng = random.Random(seed)
        self.now = 100.0
        self.loss = loss
        self.latency = LATENCY
        """Range of the time in seconds that a packet takes."""
        self.peers: dict[Address, Peer] = {}
        self.can_deliver: Callable[[Peer, Peer], bool] = lambda sender, receiver: True
        self.packets = 0
        self.bytes = 0
        self._timing = timing
        self._key = key
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def __iter__(self) -> Iterator[Peer]:
        return iter(self.peers.values())

    def add(self, name: str, **changes: Any) -> Peer:
        address = (f"10.0.{len(self.peers) // 250}.{len(self.peers) % 250 + 1}", PORT)
        options = SerfOptions(
            name=name,
            address=address,
            timing=self._timing,
            tags={"id": name},
            leave_propagate_delay=1.0,
            merge_check=lambda _: None,
        )
        return self._start_peer(replace(options, **changes))

    def restart(self, peer: Peer, **changes: Any) -> Peer:
        """Start a peer again with the same name and address, but without any state."""
        options = SerfOptions(
            name=peer.name, address=peer.address, timing=self._timing, leave_propagate_delay=1.0, merge_check=lambda _: None
        )
        return self._start_peer(replace(options, **changes))

    def _start_peer(self, options: SerfOptions) -> Peer:
        rng, options = random.Random(self.rng.random()), replace(options, unix_time=self.now)
        protection = Protection(rng, Keyring([self._key]) if self._key else None)
        peer = Peer(options.name, options.address, Serf(options, protection, rng, self.now), protection)
        self.peers[options.address] = peer
        peer.core.start(self.now)
        self.process_output(peer)
        return peer

    def start_cluster(self, size: int) -> list[Peer]:
        """Start `size` peers and join them."""
        peers = [self.add(f"n{index}") for index in range(size)]
        for peer in peers[1:]:
            self.join(peer, peers[0])
        return peers

    def join(self, peer: Peer, to: Peer) -> None:
        stream = peer.core.join(to.address)
        self._run_stream(peer, stream, lambda: peer.core.broadcast_join(self.now))
        self.process_output(peer)

    # --- Time ---

    def call_at(self, when: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._queue, (when, self._count, action))

    def run(self, seconds: float) -> None:
        self.run_until(lambda: False, seconds)

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Run until the condition is true or the time is over. Return whether the condition is true.

        It is checked ten times per second.
        """
        end = self.now + seconds
        while not condition():
            if self.now >= end:
                return False
            self._run_to(min(self.now + 0.1, end))
        return True

    def _run_to(self, end: float) -> None:
        while self._queue and self._queue[0][0] <= end:
            self.now, _, action = heapq.heappop(self._queue)
            action()
        self.now = end

    def process_output(self, peer: Peer) -> None:
        """Process the output of a core, as `GossipPool` does after each input."""
        core = peer.core
        core.take_warnings()
        for packet in core.take_packets():
            self._send(peer, packet.data, packet.destination)
        for stream in core.take_streams():
            self._run_stream(peer, stream)
        peer.events += [(self.now, event) for event in core.take_events()]
        deadline = core.deadline()
        if deadline != peer.next_tick:
            peer.next_tick = deadline
            self.call_at(deadline, lambda: self._tick(peer))

    def _tick(self, peer: Peer) -> None:
        """Call the core if its deadline has passed, unless the peer is stalled."""
        if self.now >= peer.next_tick:
            peer.next_tick = 0.0
        if not peer.is_running or self.now < peer.stalled_until or self.now < peer.core.deadline():
            return
        peer.core.tick(self.now)
        self.process_output(peer)

    def stall(self, peer: Peer, seconds: float) -> None:
        """Stop the process for a time. Packets that arrive meanwhile are processed before the next tick."""
        peer.stalled_until = self.now + seconds
        self.call_at(peer.stalled_until, lambda: self._wake(peer))

    def _wake(self, peer: Peer) -> None:
        inbox, peer.inbox = peer.inbox, []
        for data, source in inbox:
            peer.core.receive_packet(data, source, self.now)
        peer.core.tick(self.now)
        self.process_output(peer)

    def block(self, peer: Peer, seconds: float) -> None:
        """Delay all packets of a peer in both directions while its clock continues, like a host without CPU time."""
        peer.blocked_until = self.now + seconds

    def crash(self, peer: Peer) -> None:
        peer.is_running = False

    # --- Network ---

    def _latency(self) -> float:
        return self.rng.uniform(*self.latency)

    def _send(self, sender: Peer, data: bytes, destination: Address) -> None:
        self.packets += 1
        receiver = self.peers.get(destination)
        self.bytes += len(data)
        if receiver is not None and self.can_deliver(sender, receiver) and self.rng.random() >= self.loss:
            sent_at = max(self.now, sender.blocked_until)
            self.call_at(sent_at + self._latency(), lambda: self._deliver(receiver, data, sender.address))

    def _deliver(self, receiver: Peer, data: bytes, source: Address) -> None:
        if not receiver.is_running:
            return
        if self.now < receiver.blocked_until:
            self.call_at(receiver.blocked_until, lambda: self._deliver(receiver, data, source))
            return
        if self.now < receiver.stalled_until:
            receiver.inbox.append((data, source))
            return
        receiver.core.receive_packet(data, source, self.now)
        self.process_output(receiver)

    def _run_stream(self, sender: Peer, stream: OutboundStream, on_finished: Callable[[], None] = lambda: None) -> None:
        """Run a stream. Packet loss does not affect it, but both directions must be connected."""
        receiver = self.peers.get(stream.destination)
        is_reachable = receiver is not None and self.can_deliver(sender, receiver) and self.can_deliver(receiver, sender)

        deadline = self.now + stream.timeout

        def respond() -> None:
            is_silent = receiver is None or self.now < max(receiver.stalled_until, receiver.blocked_until, sender.blocked_until)
            if receiver is None or is_silent or not is_reachable or not receiver.is_running:
                stream.fail("timed out")
                return
            response = receiver.core.accept_stream(sender.address).receive(stream.request, self.now)
            self.process_output(receiver)
            self.call_at(self.now + self._latency(), lambda: receive(response))

        def receive(response: bytes) -> None:
            if self.now > deadline:
                stream.fail("timed out")
            elif sender.is_running:
                stream.receive(response, self.now)
                if stream.error is None:
                    on_finished()
                self.process_output(sender)

        # The handshake of TCP takes a round trip before the request is sent.
        self.call_at(self.now + 3 * self._latency(), respond)

    def split(self, *sides: Iterable[Peer]) -> None:
        """Partition the network. Only peers of the same side can reach each other."""
        side_of = {peer: number for number, side in enumerate(sides) for peer in side}
        self.can_deliver = lambda sender, receiver: side_of[sender] == side_of[receiver]

    def heal(self) -> None:
        self.can_deliver = lambda sender, receiver: True


def have_converged(peers: Iterable[Peer], alive: Iterable[Peer]) -> bool:
    """Return whether all of `peers` see exactly the members `alive` as alive."""
    names = {peer.name for peer in alive}
    return all(peer.members_with_status(MemberStatus.ALIVE) == names for peer in peers)


def start_pool(size: int = 4, seed: int = 1) -> tuple[SimulatedPool, list[Peer]]:
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(size)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    return pool, peers


def deliver(pool: SimulatedPool, target: Peer, *messages: Message | SerfMessage) -> None:
    """Deliver forged messages to one member, each in its own packet."""
    for message in messages:
        is_serf = isinstance(message, LeaveIntent | JoinIntent | SerfState | UserEventMessage)
        data = bytes((Kind.USER,)) + serf_messages.encode(message) if is_serf else encode(message)
        target.core.receive_packet(data, EVIL_ADDRESS, pool.now)
    pool.process_output(target)
