"""SWIM with Lifeguard: failure detection by probes, and dissemination by gossip.

The problem: each of thousands of nodes must learn which other nodes are alive. If every node sent heartbeats to all others, the
traffic would grow with the square of the cluster size. If one missed reply counted as a failure, each lost packet or slow process
would remove a healthy node.

The rule: each node *probes* one other node at a time, by sending a ping and waiting for an *ack*. A node that fails a probe is at
first only *suspect*. It is declared dead unless it *refutes* the suspicion in time, by announcing that it is alive with a higher
*incarnation*: a counter that only the node itself increases (see `members`). Changes spread by *gossip*: each node passes each
new message on to random nodes, a limited number of times.

1. A pings B, and gets no ack within `probe_timeout`.
2. A asks a few other nodes to ping B (*indirect pings*), and pings B over TCP. These *relays* forward B's ack, or send a *nack*
   to show that they got none.
3. No ack arrives within the probe interval, so A gossips that B is suspect at incarnation 5.
4. If B was only slow, it receives this message and gossips that it is alive at incarnation 6, which ends the suspicion.
5. Otherwise B is declared dead when the suspicion times out. Each further node that suspects B shortens this timeout.

A itself may be the slow node. So each node has a score for its *local health*, which gets worse when it misses nacks or has to
refute a suspicion. Poor local health extends its probe interval. If a tick is late, this process was stalled and received
nothing, so missing acks prove nothing. Earlier timers are then postponed by the delay, and local health gets worse by one.

Gossip uses the free space of other packets, and has its own packets each `gossip_interval`. Messages that gossip has missed are
repaired by a *push/pull*, in which two nodes exchange their state over TCP. A join exchanges the full state. "Dead" in a
push/pull only counts as "suspect", so that one node with old state cannot declare live nodes dead.

Further rules:

- Failures often come in groups, so healthy nodes probe faster while a suspicion is recent. This is our addition to SWIM.
- Periodic push/pulls contain only recent changes and a sample of the other nodes, so that their cost does not grow with the
  cluster. memberlist sends the full state.
- A node that has only lost some members asks for them with a *short push/pull*, which has just the records of both sides. If
  the receiver does not know the sender, they are in different pools, and need a join.
- Every host that reaches the port of an unencrypted pool can send wrong messages about a live node. The receiver of a dead
  message therefore also sends it to the node itself, which refutes it within a round trip. Only if the node does not, a node at
  another address may take over its name.
- A node that appears at a new address with its old identity is pinged at both addresses. If only the new address responds, the
  node has moved.

The caller passes in packets (`receive_packet`), streams (`accept_stream`) and the time (`tick`, at the latest at `deadline`). It
collects packets to send (`take_packets`) and streams to open (`take_streams`). The Serf layer implements `Delegate`.

Sources: Das, Gupta, Motivala: "SWIM"; Dadgar et al.: "Lifeguard".
"""

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

import msgspec

from discovery.base.bounded_map import BoundedMap

from .broadcasts import BroadcastQueue
from .codec import COMPOUND_OVERHEAD, MalformedMessage, encode, unpack
from .members import (
    IP_SIZES,
    MAX_NAME_BYTES,
    VSN_SIZE,
    Address,
    Decision,
    Members,
    Node,
    evaluate_alive,
    evaluate_dead,
    evaluate_suspect,
    find_incompatibility,
    format_ip,
    is_newer,
    is_valid_name,
    next_incarnation,
    pack_ip,
    to_node_record,
)
from .messages import Ack, Alive, Dead, ErrorResponse, IndirectPing, Kind, Message, Nack, NodeRecord, NodeState, Ping, Suspect
from .packets import Packet, PacketCodec
from .security import Protection
from .streams import (
    PushPull,
    StreamError,
    StreamLimits,
    StreamMessage,
    StreamParser,
    UserMessage,
    encode_error,
    encode_push_pull,
    join_push_pull,
)
from .suspicion import (
    Awareness,
    Suspicion,
    expected_confirmations,
    retransmit_limit,
    suspicion_timeout,
)
from .timers import Timer, Timers
from .timing import Timing

_TCP_PING_MIN_VERSION: Final = 3
_NACK_MIN_VERSION: Final = 4
_CRC_MIN_VERSION: Final = 5
"""Minimum versions of memberlist's protocol for TCP pings, nacks and checksums."""

_NACK_DELAY_FRACTION: Final = 0.8
"""Fraction of the probe timeout after which a node that pings for another node reports that it got no ack (a nack).

After the whole timeout, the nack would be too late for the requester (Lifeguard, section IV.A).
"""
_MIN_PROBE_ROUND_TRIPS: Final = 4
"""Minimum time before a probe fails, as a multiple of the round-trip time to the probed node.

If the first ping is lost, an indirect ping or a TCP ping needs two round trips to get an ack.
"""
_FAST_PROBE_FACTOR: Final = 10
_FAST_PROBE_INTERVALS: Final = 3
"""After a node becomes suspect, probes are `_FAST_PROBE_FACTOR` times as frequent for this number of probe intervals."""
_MAX_CONCURRENT_PROBES: Final = 8
_CUT_OFF_PROBE_INTERVALS: Final = 3
_MIN_PUSH_PULL_NODES: Final = 10
"""Minimum number of nodes whose state a periodic push/pull contains. If the cluster has fewer nodes, it contains them all."""
_SHARING_NODES: Final = 1000
_SHARING_SECONDS: Final = 1.0
"""Time for which joins share one response, from `_SHARING_NODES` nodes on. After an outage, thousands of agents join at once.

News needs longer than this to spread through such a pool, so the response is no older than that of another member may be.
"""
_RECENT_PUSH_PULLS: Final = 2
"""Number of push/pull intervals for which a change counts as recent. All recent changes are part of every push/pull."""
_SUSPICION_BASE_NODES: Final = 100
"""Pool size above which a longer suspicion timeout counts as extra time, which liveness reports may use."""
_MAX_RELAYED_PINGS: Final = 1024
_MAX_DIRECT_PINGS: Final = 4096
_RECENT_ACK_SECONDS: Final = 30.0
_ADDRESS_PINGS: Final = 3
"""Number of pings to each address of a node that may have moved."""
_MAX_META_BYTES: Final = 512
"""Maximum size of a node's metadata. With the longest name and metadata, an alive message still fits into a packet."""
_WARNING_INTERVAL_SECONDS: Final = 10.0
_MAX_WARNINGS: Final = 100
_MAX_PROBE_DURATIONS: Final = 256
_MAX_PEERS: Final = 64
_MAX_AGE_SECONDS: Final = 60.0


class RejectedPeers:
    """Reason why each of the most recently rejected peers was rejected, by IP address.

    It shows an operator why a member is missing.
    """

    def __init__(self) -> None:
        self._rejections: BoundedMap[str, tuple[float, str]] = BoundedMap(_MAX_PEERS)

    def record(self, host: str, reason: str, now: float) -> None:
        self._rejections.put(host, (now, reason))

    def recent(self, now: float) -> dict[str, str]:
        """Return the rejection reasons of the last minute, by IP address."""
        return {host: reason for host, (when, reason) in self._rejections.items() if now - when <= _MAX_AGE_SECONDS}


class GossipWarning(NamedTuple):
    """Warning for the log: a constant text, and the values that belong to it."""

    text: str
    fields: dict[str, object]


class Delegate(Protocol):
    """Interface of the layer above. It receives user messages and changes of members."""

    def receive_message(self, data: bytes, source: Address, now: float) -> None: ...
    def has_broadcasts(self) -> bool: ...
    def take_broadcasts(self, available: int, overhead: int, now: float) -> list[bytes]:
        """Return messages to gossip. With `overhead` bytes for each, they fit into `available` bytes."""

    def local_state(self, nodes: Sequence[Node]) -> bytes:
        """Return the upper layer's own data (memberlist's "user state") for a push/pull that contains `nodes`."""

    def merge_state(self, data: bytes, now: float, *, skip_events: bool) -> None:
        """Merge the user state of a push/pull. Raises `MalformedMessage`."""

    def check_merge(self, nodes: Sequence[NodeRecord]) -> str | None:
        """Return why these nodes may not be in a cluster with this node, or None if they may."""

    def check_newcomer(self, node: NodeRecord, now: float) -> str | None:
        """Return why a node that is new or has returned may not join this cluster, or None if it may.

        In addition to the rules of `check_merge`, the node must not have the identity of another member.
        """

    def check_cluster(self, nodes: Sequence[NodeRecord]) -> str | None:
        """Return why the sender of a push/pull with these nodes is in a different cluster, or None if it may be in this one."""

    def is_foreign(self, meta: bytes) -> bool:
        """Return whether the node with this metadata is in a different cluster."""

    def is_rebuilt(self, old_meta: bytes, meta: bytes) -> bool:
        """Return whether the old and the new metadata of a node both belong to servers, but of different clusters."""

    def has_same_identity(self, meta: bytes, other: bytes) -> bool:
        """Return whether `meta` and `other` are known to be the metadata of the same node."""

    def on_node_joined(self, node: Node, now: float) -> None: ...
    def on_node_left(self, node: Node, now: float) -> None: ...
    def on_node_updated(self, node: Node, now: float) -> None: ...
    def on_name_conflict(self, node: Node, other: Address) -> None: ...
    def on_claim_refuted(self, now: float, *, outdated: bool) -> None:
        """Handle a wrong message that this node has failed or left, or has other tags. Some members may have believed it."""

    def ack_payload(self) -> bytes | None: ...
    def on_ping_completed(self, node: Node, round_trip: float, payload: bytes) -> None: ...


class _MoveNotConfirmed(StreamError):
    """The cluster knows this node at another address, and needs `seconds` to find out that it has moved."""

    def __init__(self, text: str, seconds: float) -> None:
        super().__init__(text)
        self.seconds = seconds


class OutboundStream:
    """TCP exchange that the caller must run with another node.

    The caller sends `request` and passes received data to `receive` until `is_finished`. All this may take up to `timeout`
    seconds. `is_push_pull` distinguishes a push/pull from a ping. If `parser.has_work` is set, the caller must run that work (see
    `StreamParser`).
    """

    def __init__(
        self,
        destination: Address,
        request: bytes,
        timeout: float,
        protection: Protection,
        on_response: Callable[[StreamMessage, float], None],
        limits: StreamLimits,
    ) -> None:
        self.destination = destination
        self.request = request
        self.timeout = timeout
        self.is_push_pull = False
        self.is_finished = False
        self.error: str | None = None
        self.needs_join = False
        """Whether the peer of a short push/pull does not know this node."""
        self.repeat_after: float | None = None
        """Seconds to wait before repeating this join if it has failed, or None if no retry is suggested."""
        self.parser = StreamParser(protection, limits)
        self._on_response = on_response

    def receive(self, data: bytes, now: float) -> None:
        if self.is_finished:
            return
        try:
            response = self.parser.feed(data)
            if response is not None:
                self.is_finished = True
                self._on_response(response, now)
        except StreamError as error:
            self.fail(str(error))
            self.repeat_after = error.seconds if isinstance(error, _MoveNotConfirmed) else None

    def fail(self, reason: str) -> None:
        """Finish the stream with an error: it failed to open, was closed, timed out or had invalid content."""
        self.is_finished = True
        self.error = reason


class InboundStream:
    """Accepted stream. The caller passes in received data and sends the response, until `is_finished`.

    `respond` returns the response to a message. `reject` is called with the reason if the stream is invalid. See `StreamParser`
    for the work that `parser` may have.
    """

    def __init__(
        self,
        protection: Protection,
        respond: Callable[[StreamMessage, float], bytes],
        reject: Callable[[str, float], None],
        limits: StreamLimits,
    ) -> None:
        self.is_finished = False
        self._has_data = False
        self.parser = StreamParser(protection, limits)
        self._protection = protection
        self._respond = respond
        self._reject = reject

    def on_connection_lost(self, now: float) -> None:
        """Report a stream that was closed too early.

        A stream without any data is not an error: port checks open such connections.
        """
        if self._has_data and not self.is_finished:
            self._reject("stream was closed before the message was complete", now)
        self.is_finished = True

    def drop(self, now: float) -> None:
        """Finish a stream without processing its data, because the peer no longer waits for the response."""
        if not self.is_finished:
            self._reject("stream was closed before this node could respond", now)
        self.is_finished = True

    def receive(self, data: bytes, now: float) -> bytes:
        """Process received data. Return the response, after which the caller closes the stream if `is_finished`."""
        if self.is_finished:
            return b""
        self._has_data = True
        try:
            message = self.parser.feed(data)
        except StreamError as error:
            self.is_finished = True
            self._reject(str(error), now)
            return self._protection.encode_stream(encode_error(str(error)))
        if message is None:
            return b""
        self.is_finished = True
        return self._respond(message, now)


class _Probe(msgspec.Struct):
    """Probe that is still waiting for an ack.

    `is_indirect` is true once other nodes have been asked to ping the node. `has_successor` is true once the next probe has
    started in parallel, and for a probe out of turn.
    """

    node: Node
    seq_no: int
    sent_at: float
    duration: float
    """Seconds after which the probe fails."""
    timers: list[Timer] = msgspec.field(default_factory=list)
    is_indirect: bool = False
    has_successor: bool = False
    expected_nacks: int = 0
    nacks: int = 0
    is_acked_over_tcp: bool = False


class Swim:
    """SWIM protocol of one node.

    All times are in seconds of the caller's clock. `vsn` contains the minimum, maximum and current versions of memberlist's
    protocol, and then those of Serf's.
    """

    def __init__(
        self,
        name: str,
        address: Address,
        meta: bytes,
        vsn: bytes,
        *,
        incarnation: int,
        timing: Timing,
        protection: Protection,
        delegate: Delegate,
        diagnose: Callable[[], tuple[int, str]],
        timers: Timers,
        rng: random.Random,
        now: float,
    ) -> None:
        self.local_node = Node(name, address, meta, vsn, incarnation, NodeState.ALIVE, now, now)
        self.members = Members(self.local_node, rng)
        self.awareness = Awareness(timing.awareness_max_multiplier)
        self.counters: Counter[str] = Counter()
        self.probes_without_udp = 0
        """Number of probes that were acknowledged only over TCP since the last ack over UDP."""
        self._diagnose = diagnose
        self.rejected_peers = RejectedPeers()
        self.is_leaving = False
        self._timing = timing
        self._protection = protection
        self._codec = PacketCodec(protection)
        self._delegate = delegate
        self._timers = timers
        self._rng = rng
        self._queue = self.create_queue()
        self._gossip_phase: float | None = None
        """Time at which periodic gossip was paused because there was nothing to send, or None if it is running."""
        self._packets: list[Packet] = []
        self._streams: list[OutboundStream] = []
        self._warnings: list[GossipWarning] = []
        self._probe_durations: deque[float] = deque(maxlen=_MAX_PROBE_DURATIONS)
        self._warned_at: dict[str, float] = {}
        self._seq_no = rng.randrange(1 << 16)
        self._probes: dict[int, _Probe] = {}
        self._suspicions: dict[Node, Suspicion] = {}
        self._next_probe: Timer | None = None
        self._fast_probing_until = now
        self._relayed_pings: dict[int, Callable[[float], None]] = {}
        self._direct_pings: BoundedMap[int, Callable[[], None]] = BoundedMap(_MAX_DIRECT_PINGS)
        self._acked_at = -math.inf
        self._heard_at = now
        self._join_response = b""
        self._return_join: OutboundStream | None = None
        """Latest join to the unknown sender of a short push/pull."""
        self._moving: set[str] = set()
        """Names of the nodes that are being pinged at their old and their new address, to find out whether they have moved."""
        self._address_pings: dict[int, bool] = {}
        """Pings that check whether a node has changed its address.

        The key is the ping's sequence number. The value is True once its ack has arrived.
        """

    def start(self, now: float) -> None:
        """Start probes, gossip and push/pulls. Random delays spread the load of nodes that start together."""
        self._broadcast_alive(now)
        self._timers.call_later(self._rng.random() * self._timing.gossip_interval, self._gossip, now)
        self._schedule_probe(self._rng.random() * self._timing.probe_interval, now)
        self._timers.call_later(self._rng.random() * self._timing.push_pull_interval, self._start_push_pull, now)

    # --- Interface for the caller ---

    def deadline(self) -> float:
        return self._timers.next_deadline()

    def tick(self, now: float) -> None:
        """Run all due timers. Call this even if the deadline has long passed, but pass in the waiting packets first."""
        delay = now - self._timers.next_deadline()
        if delay > self._timing.probe_timeout / 2:
            self._compensate_for_stall(delay, now)
        self._timers.run_due(now)

    def _compensate_for_stall(self, seconds: float, now: float) -> None:
        self.counters["stalls"] += 1
        self.awareness.add(1)
        self._timers.postpone(seconds, now)
        self._heard_at = min(now, self._heard_at + seconds)
        for node, suspicion in self._suspicions.items():
            suspicion.postpone(seconds, now)
            self._schedule_suspicion_timeout(node, suspicion, now)

    def take_packets(self) -> list[Packet]:
        packets = self._packets
        self._packets = []
        return packets

    def take_streams(self) -> list[OutboundStream]:
        streams = self._streams
        self._streams = []
        return streams

    def take_warnings(self) -> list[GossipWarning]:
        """Return the warnings for the log since the last call."""
        warnings = self._warnings
        self._warnings = []
        return warnings

    def take_probe_durations(self) -> list[float]:
        """Return the durations of probes since the last call, in seconds, with and without an ack."""
        durations = list(self._probe_durations)
        self._probe_durations.clear()
        return durations

    def warn(self, text: str, **fields: object) -> None:
        if len(self._warnings) < _MAX_WARNINGS:
            self._warnings.append(GossipWarning(text, fields))

    def receive_packet(self, data: bytes, source: Address, now: float) -> None:
        packet = self._codec.decode(data)
        if packet.messages:
            self._heard_at = now
        for message in packet.messages:
            try:
                self._handle_message(message, source, now)
            except MalformedMessage as error:
                packet.errors.append(str(error))
        if packet.errors:
            self._reject("packet", source, packet.errors[0], now)

    def _reject(self, kind: str, source: Address, reason: str, now: float) -> None:
        """Count a rejected packet, stream or push/pull, record the peer, and log a warning at most once per interval."""
        self.counters[f"bad {kind}s"] += 1
        self.rejected_peers.record(source[0], reason, now)
        if now - self._warned_at.get(kind, -math.inf) >= _WARNING_INTERVAL_SECONDS:
            self._warned_at[kind] = now
            self.warn(f"bad {kind}", source=f"{source[0]}:{source[1]}", error=reason, total=self.counters[f"bad {kind}s"])

    def on_send_failed(self, destination: Address, now: float) -> None:
        """Send indirect pings at once if a packet to a probed node could not be sent."""
        for probe in list(self._probes.values()):
            if probe.node.address == destination:
                self._send_indirect_pings(probe, now)

    def accept_stream(self, source: Address) -> InboundStream:
        """Return the handler for an accepted stream."""
        respond = partial(self._respond, source)
        reject = partial(self._reject, "stream", source)
        return InboundStream(self._protection, respond, reject, StreamLimits.for_pool(len(self.members)))

    def join(self, destination: Address, *, skip_events: bool = False) -> OutboundStream:
        """Return a push/pull stream that joins the cluster of one node. The caller runs it.

        `skip_events` ignores earlier user events of the cluster.
        """
        return self._open_push_pull(destination, self._encode_full_state(), partial(self._merge_response, True, skip_events))

    def exchange_records(self, destination: Address) -> OutboundStream:
        """Return a short push/pull stream. The caller runs it, and then joins if the stream has `needs_join`.

        Consul responds as to a periodic push/pull.
        """

        def on_response(response: StreamMessage, now: float) -> None:
            if isinstance(response, PushPull) and not any(self.members.find_same(each) is local for each in response.nodes):
                stream.needs_join = True
            else:
                self._merge_response(False, False, response, now)

        local = self.local_node
        # The peer refutes its failure only if it learns of it.
        failed = [node.to_record() for node in self.members if node.address == destination and node.state is NodeState.DEAD]
        request = encode_push_pull(PushPull(False, [local.to_record(), *failed[:1]], b""))
        stream = self._open_push_pull(destination, request, on_response)
        return stream

    def reconnect(self, destination: Address, name: str = "") -> None:
        """Open a push/pull stream to a failed node.

        With a `name`, first check by a ping that the node at this address still has that name.
        """
        if not name:
            self._streams.append(self.join(destination))
            return

        def on_response(response: StreamMessage, now: float) -> None:
            if isinstance(response, Ack):
                self.reconnect(destination)

        ping = encode(Ping(self._next_seq_no(), name, *self._source_fields()))
        self._streams.append(self._open_stream(destination, ping, on_response, timeout=self._timing.tcp_timeout))

    def _open_push_pull(
        self, destination: Address, state: bytes, on_response: Callable[[StreamMessage, float], None]
    ) -> OutboundStream:
        stream = self._open_stream(destination, state, on_response, timeout=self._timing.tcp_timeout)
        stream.is_push_pull = True
        return stream

    def _open_stream(
        self, destination: Address, request: bytes, on_response: Callable[[StreamMessage, float], None], *, timeout: float
    ) -> OutboundStream:
        limits = StreamLimits.for_unknown_pool(len(self.members))
        return OutboundStream(
            destination, self._protection.encode_stream(request), timeout, self._protection, on_response, limits
        )

    def send_user_message(self, data: bytes, destination: Address, name: str = "") -> None:
        """Send one message of the layer above directly to one node.

        The packet gets a checksum if `name` is a known node that supports checksums.
        """
        node = self.members.get(name)
        crc = node is not None and node.protocol_max >= _CRC_MIN_VERSION
        self._packets.append(Packet(self._codec.encode([bytes((Kind.USER,)) + data], crc=crc), destination))

    def report_past_failure(self, name: str) -> None:
        """Tell a live node that it had been declared dead. It emits `ClaimRefuted`, unless the packet is lost.

        A node may never have learned this: one that was forgotten is accepted again without a refutation. The message has an
        outdated incarnation, so it changes no member's state, and HashiCorp's memberlist ignores it.
        """
        node = self.members.get(name)
        if node is not None and not node.is_dead_or_left:
            self._send_alone(Dead(node.incarnation - 1, name, ""), node.address)

    def is_healthy(self, now: float) -> bool:
        """Return whether local health is perfect, and one of the last probes has received an ack over UDP."""
        return not self.awareness.score and now - self._acked_at <= 2 * self._timing.probe_interval

    def has_udp(self, now: float) -> bool:
        """Return whether a recent probe has received an ack over UDP."""
        return now - self._acked_at <= _RECENT_ACK_SECONDS

    def is_missing_udp(self, name: str, now: float) -> bool:
        """Return whether the latest probe of a node is recent, and has received an ack only over TCP."""
        node = self.members.get(name)
        return node is not None and now - node.tcp_only_at <= _RECENT_ACK_SECONDS

    def is_cut_off(self, now: float) -> bool:
        """Return whether there are other members, but none has sent a packet or an ack over TCP for several probe intervals."""
        return len(self.members) > 1 and now - self._heard_at > _CUT_OFF_PROBE_INTERVALS * self._timing.probe_interval

    def extra_suspicion_seconds(self) -> float:
        """Return how much longer than in a pool of 100 nodes it takes at least to declare a suspect dead. Never negative."""
        timeout = partial(suspicion_timeout, self._timing.suspicion_mult, probe_interval=self._timing.probe_interval)
        if len(self.members) <= _SUSPICION_BASE_NODES:
            return 0.0
        return timeout(len(self.members)) - timeout(_SUSPICION_BASE_NODES)

    def ping(self, destination: Address, on_ack: Callable[[], None]) -> None:
        """Ping an address over UDP, even if it has no live member. Unlike a probe, this ping never causes a suspicion."""
        seq_no = self._next_seq_no()
        self._direct_pings.put(seq_no, on_ack)
        self._send_alone(Ping(seq_no, ""), destination)

    def update_meta(self, meta: bytes, now: float) -> None:
        self.local_node.meta = meta
        self.local_node.incarnation = next_incarnation(self.local_node.incarnation)
        self._broadcast_alive(now)

    def leave(self, on_finished: Callable[[float], None], now: float) -> None:
        """Announce that this node leaves.

        `on_finished` is called once this was sent often enough, or if there are no other nodes.
        """
        self.is_leaving = True
        dead = Dead(self.local_node.incarnation, self.local_node.name, self.local_node.name)
        if self.members.has_live_peers():
            self._handle_dead(dead, now, on_finished)
        else:
            self._handle_dead(dead, now)
            on_finished(now)

    def create_queue(self) -> BroadcastQueue:
        """Return a new queue for broadcasts. Adding a message to the queue resumes periodic gossip if that is paused."""
        return BroadcastQueue(self.retransmit_limit, self._resume_gossip)

    def retransmit_limit(self) -> int:
        return retransmit_limit(self._timing.retransmit_mult, len(self.members))

    # --- Sending ---

    def _send(self, message: Message, destination: Address, now: float) -> None:
        """Send a protocol message, and piggyback queued broadcasts in the rest of the packet."""
        data = encode(message)
        available = self._codec.capacity - len(data) - COMPOUND_OVERHEAD
        self._packets.append(Packet(self._codec.encode([data, *self._take_gossip(available, now)], crc=False), destination))

    def _send_alone(self, message: Message, destination: Address) -> None:
        """Send a message in a packet of its own, without piggybacked broadcasts.

        Use this if the receiver may be outside the cluster, because the cluster's broadcasts must not go to such a node.
        """
        self._packets.append(Packet(self._codec.encode([encode(message)], crc=False), destination))

    def _take_gossip(self, available: int, now: float) -> list[bytes]:
        messages = self._queue.take(available, COMPOUND_OVERHEAD, now)
        available -= sum(len(message) + COMPOUND_OVERHEAD for message in messages)
        user_overhead = COMPOUND_OVERHEAD + 1
        if available > user_overhead:
            user = bytes((Kind.USER,))
            messages += [user + data for data in self._delegate.take_broadcasts(available, user_overhead, now)]
        return messages

    def _broadcast(self, name: str, message: Message, now: float, on_finished: Callable[[float], None] | None = None) -> None:
        self._queue.add(encode(message), now, name=name, on_finished=on_finished)

    def _broadcast_alive(self, now: float) -> None:
        self._broadcast(self.local_node.name, self.local_node.to_alive_message(), now)

    def _gossip(self, now: float) -> None:
        next_round = self._timers.call_later(self._timing.gossip_interval, self._gossip, now)
        if not len(self._queue) and not self._delegate.has_broadcasts():
            # An idle agent must not wake up five times a second only to find empty queues.
            next_round.cancel()
            self._gossip_phase = now
            return
        for node in self.members.sample(self._timing.gossip_nodes, partial(self._is_gossip_target, now)):
            messages = self._take_gossip(self._codec.capacity - COMPOUND_OVERHEAD, now)
            if not messages:
                return
            data = self._codec.encode(messages, crc=node.protocol_max >= _CRC_MIN_VERSION)
            self._packets.append(Packet(data, node.address))

    def _resume_gossip(self, now: float) -> None:
        """Resume periodic gossip if it was paused. The rounds keep the schedule that they had before the pause."""
        if self._gossip_phase is not None:
            self._timers.call_later((self._gossip_phase - now) % self._timing.gossip_interval, self._gossip, now)
            self._gossip_phase = None

    def _is_gossip_target(self, now: float, node: Node) -> bool:
        if node is self.local_node:
            return False
        return not node.is_dead_or_left or now - node.state_changed_at <= self._timing.gossip_to_the_dead_time

    # --- Probes ---

    def _probe_next(self, now: float) -> None:
        node = self.members.next_probe_target(now, self._timing.gossip_to_the_dead_time)
        if node is None or any(probe.node is node for probe in self._probes.values()):
            self._schedule_probe(self._current_probe_interval(now), now)
        else:
            self._start_probe(node, now)

    def probe_now(self, name: str, now: float) -> None:
        """Probe a live member out of turn, unless it is being probed, or too many others are."""
        node = self.members.get(name)
        if node is None or not self._is_live_peer(node) or len(self._probes) >= _MAX_CONCURRENT_PROBES:
            return
        if all(probe.node is not node for probe in self._probes.values()):
            self._start_probe(node, now).has_successor = True

    def _start_probe(self, node: Node, now: float) -> _Probe:
        duration = max(self.awareness.scale(self._timing.probe_interval), _MIN_PROBE_ROUND_TRIPS * node.round_trip)
        probe = _Probe(node, self._next_seq_no(), now, duration)
        self._probes[probe.seq_no] = probe
        self.counters["degraded probes"] += self.awareness.score > 0
        probe.timers = [
            self._timers.call_later(self._timing.probe_timeout, partial(self._send_indirect_pings, probe), now),
            self._timers.call_later(duration, partial(self._on_probe_timeout, probe), now),
        ]
        self._send_probe(probe, now)
        return probe

    def _send_probe(self, probe: _Probe, now: float) -> None:
        node = probe.node
        ping = Ping(probe.seq_no, node.name, *self._source_fields())
        if node.state is NodeState.ALIVE:
            self._send(ping, node.address, now)
            return
        # Send the suspicion with the ping, so that the suspect can refute it at once.
        suspect = Suspect(node.incarnation, node.name, self.local_node.name)
        data = self._codec.encode([encode(ping), encode(suspect)], crc=node.protocol_max >= _CRC_MIN_VERSION)
        self._packets.append(Packet(data, node.address))

    def _source_fields(self) -> tuple[bytes, int, str]:
        host, port = self.local_node.address
        return pack_ip(host), port, self.local_node.name

    def _next_seq_no(self) -> int:
        self._seq_no = (self._seq_no + 1) & 0xFFFF_FFFF
        return self._seq_no

    def _send_indirect_pings(self, probe: _Probe, now: float) -> None:
        if probe.is_indirect:
            return
        probe.is_indirect = True
        host, port = probe.node.address
        for relay in self.members.sample(self._timing.indirect_checks, partial(self._can_relay, probe.node)):
            nack = relay.protocol_max >= _NACK_MIN_VERSION
            probe.expected_nacks += nack
            request = IndirectPing(probe.seq_no, pack_ip(host), port, probe.node.name, nack, *self._source_fields())
            self._send(request, relay.address, now)
        if probe.node.protocol_max >= _TCP_PING_MIN_VERSION:
            self._ping_over_tcp(probe, now)
        if self._is_probing_fast(now) and not probe.has_successor and len(self._probes) < _MAX_CONCURRENT_PROBES:
            probe.has_successor = True
            self._schedule_probe(0, now)

    def _can_relay(self, target: Node, node: Node) -> bool:
        return node is not self.local_node and node is not target and node.state is NodeState.ALIVE

    def _ping_over_tcp(self, probe: _Probe, now: float) -> None:
        remaining = probe.sent_at + probe.duration - now
        if remaining <= 0:
            return
        ping = encode(Ping(probe.seq_no, probe.node.name, *self._source_fields()))
        self._streams.append(self._open_stream(probe.node.address, ping, partial(self._on_tcp_ack, probe), timeout=remaining))

    def _on_tcp_ack(self, probe: _Probe, response: StreamMessage, now: float) -> None:
        if not isinstance(response, Ack) or response.seq_no != probe.seq_no:
            raise StreamError(f"expected an ack for ping {probe.seq_no}")
        probe.is_acked_over_tcp = True
        self._heard_at = now

    def _on_probe_timeout(self, probe: _Probe, now: float) -> None:
        """Finish a probe without a UDP ack. If the node sent an ack over TCP, it does not become suspect."""
        if probe.is_acked_over_tcp:
            self.warn("node responds over TCP but not over UDP", node=probe.node.name)
            self.probes_without_udp += 1
            probe.node.tcp_only_at = now
            self._finish_probe(probe, -1, now)
            return
        missing_nacks = probe.expected_nacks - probe.nacks if probe.expected_nacks else 1
        node = probe.node
        self._finish_probe(probe, missing_nacks, now)
        self.counters["failed probes"] += 1
        self._handle_suspect(Suspect(node.incarnation, node.name, self.local_node.name), now)

    def _finish_probe(self, probe: _Probe, awareness_delta: int, now: float) -> None:
        for timer in probe.timers:
            timer.cancel()
        del self._probes[probe.seq_no]
        self._probe_durations.append(now - probe.sent_at)
        self.awareness.add(awareness_delta)
        if not probe.has_successor:
            self._schedule_probe(probe.sent_at + self._current_probe_interval(now) - now, now)

    def _schedule_probe(self, delay: float, now: float) -> None:
        self._next_probe = self._timers.call_later(delay, self._probe_next, now)

    def _is_probing_fast(self, now: float) -> bool:
        """Return whether this node probes faster than usual.

        It does if a node has recently become suspect and local health is good.
        """
        return now < self._fast_probing_until and not self.awareness.score

    def _current_probe_interval(self, now: float) -> float:
        return self._timing.probe_interval / (_FAST_PROBE_FACTOR if self._is_probing_fast(now) else 1)

    def _probe_faster(self, now: float) -> None:
        self._fast_probing_until = now + _FAST_PROBE_INTERVALS * self._timing.probe_interval
        next_probe = self._next_probe
        interval = self._current_probe_interval(now)
        if next_probe is not None and next_probe.action is not None and next_probe.when > now + interval:
            next_probe.cancel()
            self._schedule_probe(self._rng.random() * interval, now)

    # --- Received packets ---

    def _handle_message(self, message: bytes, source: Address, now: float) -> None:
        kind = message[0]
        body = message[1:]
        if kind == Kind.PING:
            self._handle_ping(unpack(body, Ping), source, now)
        elif kind == Kind.INDIRECT_PING:
            self._handle_indirect_ping(unpack(body, IndirectPing), source, now)
        elif kind == Kind.ACK:
            self._handle_ack(unpack(body, Ack), now)
        elif kind == Kind.NACK:
            self._handle_nack(unpack(body, Nack))
        elif kind == Kind.SUSPECT:
            self.counters["suspect messages"] += 1
            self._handle_suspect(unpack(body, Suspect), now)
        elif kind == Kind.ALIVE:
            self.counters["alive messages"] += 1
            self._handle_alive(unpack(body, Alive), now)
        elif kind == Kind.DEAD:
            self.counters["dead messages"] += 1
            self._receive_dead(unpack(body, Dead), now)
        elif kind == Kind.USER:
            self._delegate.receive_message(body, source, now)
        else:
            raise MalformedMessage(f"unknown message type {kind} in a packet")

    def _handle_ping(self, ping: Ping, source: Address, now: float) -> None:
        if ping.node and ping.node != self.local_node.name:
            raise MalformedMessage(f"ping is for a different node: {ping.node:.100}")
        ack = Ack(ping.seq_no, self._delegate.ack_payload())
        if not ping.node:
            ack = Ack(ack.seq_no, ack.payload, *self._diagnose())
        self._send(ack, _ack_address(ping, source), now)
        if ping.source_node and self.members.get(ping.source_node) is None and not self.is_leaving:
            # The sender may know an earlier node of this name and address, which was in a different cluster.
            self._send_alone(self.local_node.to_alive_message(), _ack_address(ping, source))

    def _handle_indirect_ping(self, request: IndirectPing, source: Address, now: float) -> None:
        if len(self._relayed_pings) >= _MAX_RELAYED_PINGS:
            self.counters["rejected relays"] += 1
            return
        requester = _ack_address(request, source)
        target = (format_ip(request.target), request.port)
        self._rebroadcast_dead(request.node, target, now)
        seq_no = self._next_seq_no()
        timeout = self._timing.probe_timeout
        timers = [self._timers.call_later(timeout, partial(self._expire_relayed_ping, seq_no), now)]
        if request.nack:
            nack = partial(self._send, Nack(request.seq_no), requester)
            timers.append(self._timers.call_later(timeout * _NACK_DELAY_FRACTION, nack, now))

        def forward_ack(when: float) -> None:
            for timer in timers:
                timer.cancel()
            self._send(Ack(request.seq_no), requester, when)

        self._relayed_pings[seq_no] = forward_ack
        self._send(Ping(seq_no, request.node, *self._source_fields()), target, now)

    def _rebroadcast_dead(self, name: str, address: Address, now: float) -> None:
        """Broadcast again that the node `name` is dead or has left. Call this when another node requests an indirect ping of it.

        The requester has evidently missed the dead message, and gets it piggybacked on our response. Do nothing unless this node
        knows `name` as dead or left at `address`.
        """
        node = self.members.get(name)
        if node is not None and node.is_dead_or_left and node.address == address and name not in self._queue:
            from_node = name if node.state is NodeState.LEFT else self.local_node.name
            self._broadcast(name, Dead(node.incarnation, name, from_node), now)

    def _expire_relayed_ping(self, seq_no: int, now: float) -> None:
        del self._relayed_pings[seq_no]

    def _handle_ack(self, ack: Ack, now: float) -> None:
        if ack.seq_no in self._address_pings:
            self._address_pings[ack.seq_no] = True
            return
        forward_ack = self._relayed_pings.pop(ack.seq_no, None)
        if forward_ack is not None:
            forward_ack(now)
            return
        probe = self._probes.get(ack.seq_no)
        if probe is None:
            if on_ack := self._direct_pings.pop(ack.seq_no):
                on_ack()
            return
        self._finish_probe(probe, -1, now)
        self._acked_at = now
        self.probes_without_udp = 0
        probe.node.tcp_only_at = -math.inf
        probe.node.round_trip = min(probe.node.round_trip or math.inf, now - probe.sent_at)
        if not probe.is_indirect and ack.payload:
            self._delegate.on_ping_completed(probe.node, now - probe.sent_at, ack.payload)

    def _handle_nack(self, nack: Nack) -> None:
        probe = self._probes.get(nack.seq_no)
        if probe is not None:
            probe.nacks = min(probe.nacks + 1, probe.expected_nacks)

    # --- Alive, suspect and dead messages ---

    def _handle_alive(self, alive: Alive, now: float) -> None:
        is_local = alive.node == self.local_node.name
        if is_local and self.is_leaving:
            return
        _check_alive(alive)
        address = (format_ip(alive.addr), alive.port)
        node = self.members.get(alive.node)
        decision = Decision.ACCEPT
        if node is not None:
            decision = evaluate_alive(node, alive, is_local=is_local, can_reclaim_name=self._can_reclaim_name(node, alive, now))
        if decision is Decision.IGNORE and (node is None or node.address == address):
            if node is not None and not is_local and alive.meta != node.meta and self._delegate.is_foreign(alive.meta):
                # The message is old, or the node has restarted with a low incarnation. Its refutation shows which.
                self._handle_suspect(Suspect(node.incarnation, node.name, self.local_node.name), now)
            return
        if decision is Decision.REFUTE:
            self._delegate.on_claim_refuted(now, outdated=self._refute(alive.incarnation, now))
            return
        record = to_node_record(alive)
        is_newcomer = node is None or node.is_dead_or_left
        reason = find_incompatibility(self.local_node, record)
        if self._delegate.is_foreign(alive.meta):
            reason = f"Member '{alive.node}' belongs to a different cluster"
            if node is not None and node.address == address:
                # The node still responds to pings, so probes would never declare it dead.
                self._receive_dead(Dead(node.incarnation, node.name, self.local_node.name), now)
        if reason is None:
            reason = self._delegate.check_newcomer(record, now) if is_newcomer else self._delegate.check_merge([record])
        if reason is not None:
            self.counters["rejected nodes"] += 1
            self.rejected_peers.record(address[0], reason, now)
            self.warn("ignoring alive message", node=alive.node, reason=reason)
        elif node is None:
            self._add_node(alive, address, now)
        elif decision is Decision.ACCEPT:
            self._apply_alive(node, alive, address, now)
        elif self._delegate.has_same_identity(node.meta, alive.meta):
            self._verify_move(node, alive, address, now)
        elif decision is Decision.CONFLICT:
            self._delegate.on_name_conflict(node, address)

    def _verify_move(self, node: Node, alive: Alive, address: Address, now: float) -> None:
        """Ping a node at its old and its new address, and accept the new address if only that one responds.

        The alive message alone proves nothing: it may be old, forged, or from a second agent with the same identity.
        """
        if node.name in self._moving:
            return
        self._moving.add(node.name)
        old_address = node.address
        wait_seconds = self._timing.refutation_time
        pings = {self._next_seq_no(): old_address, self._next_seq_no(): address}
        self._address_pings |= dict.fromkeys(pings, False)

        def send_pings(now: float) -> None:
            for seq_no, destination in pings.items():
                self._send_alone(Ping(seq_no, node.name, *self._source_fields()), destination)

        def decide(now: float) -> None:
            self._moving.remove(node.name)
            is_at_old, is_at_new = (self._address_pings.pop(seq_no) for seq_no in pings)
            if not is_at_new or self.members.get(node.name) is not node or node.address != old_address:
                return
            if is_at_old or node is self.local_node:
                self._delegate.on_name_conflict(node, address)
                return
            for probe in [probe for probe in self._probes.values() if probe.node is node]:
                self._finish_probe(probe, 0, now)
            self._apply_alive(node, alive, address, now)

        for number in range(_ADDRESS_PINGS):
            self._timers.call_later(number * wait_seconds / (2 * _ADDRESS_PINGS), send_pings, now)
        self._timers.call_later(wait_seconds, decide, now)

    def _can_reclaim_name(self, node: Node, alive: Alive, now: float) -> bool:
        """Return whether another address may take over the name of a node."""
        silent_seconds = now - node.state_changed_at
        if node.state is NodeState.LEFT or (node.state is NodeState.DEAD and self._delegate.is_rebuilt(node.meta, alive.meta)):
            return silent_seconds > self._timing.refutation_time
        return node.state is NodeState.DEAD and silent_seconds > self._timing.dead_node_reclaim_time

    def _add_node(self, alive: Alive, address: Address, now: float) -> None:
        if not alive.node or not alive.incarnation:
            return
        node = Node(alive.node, address, b"", alive.vsn, 0, NodeState.DEAD, now, now)
        self.members.add(node)
        self._apply_alive(node, alive, address, now)

    def _apply_alive(self, node: Node, alive: Alive, address: Address, now: float) -> None:
        self._clear_suspicion(node)
        was_dead_or_left = node.is_dead_or_left
        changed = (node.address, node.meta) != (address, alive.meta)
        self._broadcast(node.name, alive, now)
        node.address = address
        node.meta = alive.meta
        node.vsn = alive.vsn
        node.incarnation = alive.incarnation
        node.updated_at = now
        if node.state is not NodeState.ALIVE:
            node.state = NodeState.ALIVE
            node.state_changed_at = now
        if was_dead_or_left:
            self._delegate.on_node_joined(node, now)
        elif changed:
            self._delegate.on_node_updated(node, now)

    def _handle_suspect(self, suspect: Suspect, now: float) -> None:
        node = self.members.get(suspect.node)
        if node is None:
            return
        decision = evaluate_suspect(node, suspect, is_local=node is self.local_node)
        if decision is Decision.REFUTE:
            self._refute(suspect.incarnation, now)
        elif decision is Decision.ACCEPT:
            self._start_suspicion(node, suspect, now)
        elif decision is Decision.CONFIRM and node.suspicion is not None and node.suspicion.confirm(suspect.from_):
            self._broadcast(node.name, suspect, now)
            self._schedule_suspicion_timeout(node, node.suspicion, now)

    def _start_suspicion(self, node: Node, suspect: Suspect, now: float) -> None:
        node.incarnation = suspect.incarnation
        node.state = NodeState.SUSPECT
        node.state_changed_at = now
        node.updated_at = now
        self._broadcast(node.name, suspect, now)
        count = len(self.members)
        shortest = suspicion_timeout(self._timing.suspicion_mult, count, self._timing.probe_interval)
        node.suspicion = self._suspicions[node] = Suspicion(
            suspect.from_,
            expected_confirmations(self._timing.suspicion_mult, count),
            shortest,
            shortest * self._timing.suspicion_max_timeout_mult,
            now,
        )
        self._schedule_suspicion_timeout(node, node.suspicion, now)
        self._probe_faster(now)

    def _schedule_suspicion_timeout(self, node: Node, suspicion: Suspicion, now: float) -> None:
        if node.suspicion_timer is not None:
            node.suspicion_timer.cancel()
        node.suspicion_timer = self._timers.call_later(suspicion.deadline - now, partial(self._on_suspicion_timeout, node), now)

    def _on_suspicion_timeout(self, node: Node, now: float) -> None:
        self._handle_dead(Dead(node.incarnation, node.name, self.local_node.name), now)

    def _clear_suspicion(self, node: Node) -> None:
        if node.suspicion_timer is not None:
            node.suspicion_timer.cancel()
        node.suspicion = node.suspicion_timer = None
        self._suspicions.pop(node, None)

    def _receive_dead(self, dead: Dead, now: float) -> None:
        """Process a dead message of another node. If it is accepted, also send it to the node that it is about."""
        node = self.members.get(dead.node)
        was_alive = node is not None and not node.is_dead_or_left
        self._handle_dead(dead, now)
        if node is not None and node is not self.local_node and was_alive and node.is_dead_or_left:
            # If the node lives, it refutes first, so that its ack to the ping contains the refutation.
            ping = Ping(self._next_seq_no(), node.name, *self._source_fields())
            data = self._codec.encode([encode(dead), encode(ping)], crc=node.protocol_max >= _CRC_MIN_VERSION)
            self._packets.append(Packet(data, node.address))

    def _handle_dead(self, dead: Dead, now: float, on_sent: Callable[[float], None] | None = None) -> None:
        node = self.members.get(dead.node)
        if node is None:
            return
        decision = evaluate_dead(node, dead, is_local=node is self.local_node, is_leaving=self.is_leaving)
        if decision is Decision.REFUTE:
            self._delegate.on_claim_refuted(now, outdated=self._refute(dead.incarnation, now))
        elif decision is Decision.ACCEPT:
            self._clear_suspicion(node)
            self._broadcast(node.name, dead, now, on_sent)
            node.incarnation = dead.incarnation
            node.state_changed_at = now
            node.updated_at = now
            node.state = NodeState.LEFT if dead.from_ == dead.node else NodeState.DEAD
            self._delegate.on_node_left(node, now)

    def _refute(self, incarnation: int, now: float) -> bool:
        """Refute a wrong message about this node, by announcing an incarnation above that of the message.

        Return whether the message was already outdated. If it was not, local health gets worse, because being suspected is a sign
        that this node is slow.
        """
        if is_newer(self.local_node.incarnation, incarnation):
            self._refute_outdated(incarnation, now)
            return True
        self.awareness.add(1)
        self.counters["refutations"] += 1
        self.local_node.incarnation = next_incarnation(incarnation)
        self._broadcast_alive(now)
        return False

    def _refute_outdated(self, incarnation: int, now: float) -> None:
        """Broadcast this node's alive message again, in response to an outdated suspect or dead message about this node.

        The sender of the outdated message has evidently missed the alive message.
        """
        if incarnation > self.local_node.incarnation:
            # Implementations that compare plain numbers only accept a higher one. Our own nodes ignore it.
            alive = msgspec.structs.replace(self.local_node.to_alive_message(), incarnation=next_incarnation(incarnation))
            self._broadcast(self.local_node.name, alive, now)
        elif self.local_node.name not in self._queue:
            self._broadcast_alive(now)

    # --- Push/pull ---

    def _start_push_pull(self, now: float) -> None:
        self._timers.call_later(self._timing.push_pull_interval, self._start_push_pull, now)
        for node in self.members.sample(1, self._is_live_peer):
            on_response = partial(self._merge_response, False, False)
            self._streams.append(self._open_push_pull(node.address, self._encode_recent_state(now), on_response))

    def _is_live_peer(self, node: Node) -> bool:
        return node is not self.local_node and node.state is NodeState.ALIVE

    def _encode_full_state(self) -> bytes:
        return self._encode_state(list(self.members), join=True)

    def _share_full_state(self, now: float) -> bytes:
        def forget(_now: float) -> None:
            self._join_response = b""

        if len(self.members) < _SHARING_NODES:
            return self._encode_full_state()
        if not self._join_response:
            self._join_response = self._encode_full_state()
            self._timers.call_later(_SHARING_SECONDS, forget, now)
        return self._join_response

    def _encode_recent_state(self, now: float) -> bytes:
        recent = now - _RECENT_PUSH_PULLS * self._timing.push_pull_interval
        return self._encode_state(self.members.select_for_push_pull(recent, _MIN_PUSH_PULL_NODES), join=False)

    def _encode_state(self, nodes: list[Node], *, join: bool) -> bytes:
        return join_push_pull([node.encode_record() for node in nodes], self._delegate.local_state(nodes), join=join)

    def _respond(self, source: Address, message: StreamMessage, now: float) -> bytes:
        if isinstance(message, PushPull):
            if (reason := self._delegate.check_cluster(message.nodes)) is not None:
                # Consul would merge the usual response.
                self._reject("push/pull", source, reason, now)
                return self._protection.encode_stream(encode_error(reason))
            if message.is_short:
                return self._protection.encode_stream(self._respond_with_records(source, message, now))
            response = self._share_full_state(now) if message.join else self._encode_recent_state(now)
            self._merge_request(source, message, now)
            return self._protection.encode_stream(response)
        if isinstance(message, Ping) and message.node in ("", self.local_node.name):
            return self._protection.encode_stream(encode(Ack(message.seq_no)))
        if isinstance(message, UserMessage):
            try:
                self._delegate.receive_message(message.data, source, now)
            except MalformedMessage as error:
                self._reject("stream", source, str(error), now)
        return b""

    def _merge_request(self, source: Address, request: PushPull, now: float) -> None:
        try:
            self._merge(request, now, join=request.join)
        except StreamError as error:
            self._reject("push/pull", source, str(error), now)

    def _respond_with_records(self, source: Address, request: PushPull, now: float) -> bytes:
        """Return the response to a short push/pull.

        If the sender is unknown, also join it: its own join fails if its pool is much larger than this one (`StreamLimits`).
        That join makes all members of its pool known, so they need none of their own.
        """
        record = request.nodes[0]
        sender = self.members.find_same(record)
        if sender is not None:
            self._merge_request(source, request, now)
            return encode_push_pull(PushPull(False, [self.local_node.to_record(), sender.to_record()], b""))
        if self._return_join is not None and not self._return_join.is_finished:
            return encode_error("this node is still fetching the member list, try again")
        if not self.is_leaving and len(record.addr) in IP_SIZES:
            self._return_join = self.join((format_ip(record.addr), record.port))
            self._streams.append(self._return_join)
        return encode_push_pull(PushPull(False, [], b""))

    def _merge_response(self, join: bool, skip_events: bool, response: StreamMessage, now: float) -> None:
        if isinstance(response, ErrorResponse):
            raise StreamError(f"remote error: {response.error}")
        if not isinstance(response, PushPull):
            raise StreamError(f"expected a push/pull, got {type(response).__name__}")
        if (reason := self._delegate.check_cluster(response.nodes)) is not None:
            raise StreamError(reason)
        if join:
            self._check_own_name(response.nodes, now)
        self._merge(response, now, join=join, skip_events=skip_events)

    def _check_own_name(self, nodes: list[NodeRecord], now: float) -> None:
        """Refuse to join under a name that a live member already uses. Raises `StreamError`."""
        for record in nodes:
            if record.name == self.local_node.name and (format_ip(record.addr), record.port) != self.local_node.address:
                if record.state in (NodeState.ALIVE, NodeState.SUSPECT):
                    holder = f"{format_ip(record.addr)}:{record.port}"
                    text = (
                        f"node name '{record.name}' is already in use by the live member at {holder}. Set a different node_name "
                        "for this agent, or stop the other member and wait until its name can be reclaimed."
                    )
                    if self._delegate.has_same_identity(record.meta, self.local_node.meta):
                        raise _MoveNotConfirmed(text, 1.5 * self._timing.refutation_time)
                    raise StreamError(text)
                # The other members accept this node only after the previous holder has been absent for long enough.
                for wait_seconds in (self._timing.refutation_time, self._timing.dead_node_reclaim_time + 1):
                    self._timers.call_later(wait_seconds, self._broadcast_alive, now)

    def _merge(self, remote: PushPull, now: float, *, join: bool, skip_events: bool = False) -> None:
        """Merge the state of another node. Raises `StreamError` before any change if the clusters may not merge."""
        for record in remote.nodes:
            incompatibility = find_incompatibility(self.local_node, record)
            if incompatibility is not None:
                raise StreamError(incompatibility)
        reason = self._delegate.check_merge(remote.nodes) if join else None
        if reason is not None:
            raise StreamError(reason)
        for record in remote.nodes:
            try:
                self._merge_record(record, now)
            except MalformedMessage as error:
                self.warn("ignoring node in push/pull", node=record.name, error=str(error))
        if remote.user_state:
            try:
                self._delegate.merge_state(remote.user_state, now, skip_events=skip_events)
            except MalformedMessage as error:
                raise StreamError(str(error)) from error

    def _merge_record(self, record: NodeRecord, now: float) -> None:
        if record.state == NodeState.ALIVE:
            # Most records repeat what this node knows.
            if (node := self.members.get(record.name)) is not None and node.to_record() == record:
                return
            alive = Alive(record.incarnation, record.name, record.addr, record.port, record.meta, record.vsn)
            self._handle_alive(alive, now)
        elif record.state == NodeState.LEFT:
            self._receive_dead(Dead(record.incarnation, record.name, record.name), now)
        elif self._is_own_death(record):
            # After a partition, this is often the only way in which a node learns that the others have declared it dead.
            self._handle_dead(Dead(record.incarnation, record.name, record.name), now)
        else:
            self._handle_suspect(Suspect(record.incarnation, record.name, self.local_node.name), now)

    def _is_own_death(self, record: NodeRecord) -> bool:
        """Return whether a record declares this node dead. A record from before its restart or last refutation does not."""
        node = self.local_node
        is_current = record.name == node.name and not is_newer(node.incarnation, record.incarnation)
        return is_current and record.state == NodeState.DEAD and not self.is_leaving


def _ack_address(request: Ping | IndirectPing, source: Address) -> Address:
    if request.source_addr and request.source_port:
        return format_ip(request.source_addr), request.source_port
    return source


def _check_alive(alive: Alive) -> None:
    if not is_valid_name(alive.node):
        raise MalformedMessage(f"node name {alive.node[:MAX_NAME_BYTES]!r} is too long or contains control characters")
    if len(alive.meta) > _MAX_META_BYTES:
        raise MalformedMessage(f"metadata of node {alive.node} has {len(alive.meta)} bytes, the limit is {_MAX_META_BYTES}")
    if len(alive.vsn) != VSN_SIZE:
        raise MalformedMessage(f"node {alive.node} has {len(alive.vsn)} version numbers, expected {VSN_SIZE}")
    if not 0 < alive.vsn[0] <= alive.vsn[1]:
        raise MalformedMessage(f"node {alive.node} has an invalid range of protocol versions: {alive.vsn[0]} to {alive.vsn[1]}")
