"""Fuzzing of one member of a running pool.

The member receives random, truncated, replayed, oversized and wrongly encrypted packets and streams. After each batch, all
members must have the same state as before. All rejected messages must be counted, and few of them logged. With encryption,
every corrupt packet is rejected. Without it, a packet with a corrupt message and no checksum could be a valid message about
another node. An unencrypted pool is therefore only fuzzed with random, truncated and replayed data.
"""

import random
from collections import Counter
from collections.abc import Callable

from discovery.gossip.codec import compress_message, make_compound
from discovery.gossip.messages import Kind
from discovery.gossip.packets import PacketCodec
from discovery.gossip.security import Keyring, Protection
from discovery.gossip.serf import Serf

from .simulated_pool import Peer, SimulatedPool, have_converged

KEY = bytes(range(32))
ATTACKER_ADDRESS = ("10.6.6.6", 7946)
_BATCH_SIZE = 250
_STREAM_SHARE = 0.02
_MAX_WARNINGS_PER_SECOND = 1


class Recorder:
    """Recording of all packets and streams that one member receives in an active pool."""

    def __init__(self, pool: SimulatedPool, target: Peer) -> None:
        self.packets: list[bytes] = []
        self.streams: list[bytes] = []
        original_receive, original_accept = target.core.receive_packet, target.core.accept_stream

        def receive_packet(data: bytes, source: tuple[str, int], now: float) -> None:
            self.packets.append(data)
            original_receive(data, source, now)

        def accept_stream(source: tuple[str, int]) -> object:
            stream = original_accept(source)
            receive = stream.receive

            def record(data: bytes, now: float) -> bytes:
                self.streams.append(data)
                return receive(data, now)

            stream.receive = record
            return stream

        target.core.receive_packet = receive_packet
        target.core.accept_stream = accept_stream
        for number, peer in enumerate(pool):
            peer.core.update_tags({"id": peer.name, "round": "2"}, pool.now)
            peer.core.send_user_event(f"event{number}", bytes(number), bool(number % 2), pool.now)
            pool.process_output(peer)
        pool.run(150)
        target.core.receive_packet = original_receive
        target.core.accept_stream = original_accept


class Attacker:
    """Generator of invalid packets and streams, random or derived from recorded ones."""

    def __init__(self, rng: random.Random, recorder: Recorder, *, encrypted: bool) -> None:
        self._rng = rng
        self._packets = recorder.packets
        self._streams = recorder.streams
        self._other_codec = PacketCodec(Protection(rng, Keyring([rng.randbytes(32)])))
        self._generators: list[Callable[[bytes], bytes]] = [
            self._random_bytes,
            self._random_message,
            self._truncated,
            self._replayed,
            self._oversized,
            self._wrapped_random_message,
        ]
        if encrypted:
            self._generators += [
                self._with_flipped_bits,
                self._with_inserted_bytes,
                self._with_other_key,
                self._unencrypted,
                self._spliced,
            ]

    def packet(self) -> bytes:
        return self._rng.choice(self._generators)(self._rng.choice(self._packets))

    def stream(self) -> bytes:
        return self._rng.choice(self._generators)(self._rng.choice(self._streams))

    def _random_bytes(self, _original: bytes) -> bytes:
        return self._rng.randbytes(self._rng.randrange(200))

    def _random_message(self, _original: bytes) -> bytes:
        """Return a message with a valid beginning, a type byte and a map header, and random content."""
        return bytes((self._rng.randrange(16), 0x80 | self._rng.randrange(8))) + self._rng.randbytes(self._rng.randrange(100))

    def _wrapped_random_message(self, original: bytes) -> bytes:
        message = self._random_message(original)
        return self._rng.choice(
            [compress_message, lambda data: make_compound([data, data]), lambda data: compress_message(compress_message(data))]
        )(message)

    def _truncated(self, original: bytes) -> bytes:
        return original[: self._rng.randrange(len(original))]

    def _replayed(self, original: bytes) -> bytes:
        return original

    def _oversized(self, original: bytes) -> bytes:
        return (original + self._rng.randbytes(100) * 700)[:65_507] if self._rng.random() < 0.02 else original[:3] * 500

    def _with_flipped_bits(self, original: bytes) -> bytes:
        corrupt = bytearray(original)
        for _ in range(self._rng.randrange(1, 4)):
            corrupt[self._rng.randrange(len(corrupt))] ^= 1 << self._rng.randrange(8)
        return bytes(corrupt)

    def _with_inserted_bytes(self, original: bytes) -> bytes:
        position = self._rng.randrange(len(original))
        return original[:position] + self._rng.randbytes(self._rng.randrange(1, 9)) + original[position:]

    def _with_other_key(self, original: bytes) -> bytes:
        return self._other_codec.encode([bytes((Kind.DEAD,)) + original], crc=True)

    def _unencrypted(self, _original: bytes) -> bytes:
        """Return an unencrypted dead message about a live member."""
        return b"\x05\x83\xa4From\xa2n1\xabIncarnation\xce\x7f\xff\xff\xff\xa4Node\xa2n1"

    def _spliced(self, original: bytes) -> bytes:
        other = self._rng.choice(self._packets)
        return original[: len(original) // 2] + other[len(other) // 2 :]


def member_state(core: Serf) -> object:
    """Return the complete state that a member has of the pool."""
    nodes = sorted((node.name, node.address, node.meta, node.incarnation, node.state) for node in core.swim.members)
    members = sorted((member.name, member.status, sorted(member.tags.items())) for member in core.members())
    return nodes, members, core.clocks()


def fuzz(seed: int, packets: int, *, encrypted: bool, verify_incoming: bool = True) -> Counter[str]:
    """Send packets and streams to one member of a pool of five. Return how many were sent and rejected.

    Raises `AssertionError` if the state of any member changes. Without `verify_incoming`, the member accepts unencrypted
    messages, and this check must fail.
    """
    pool = SimulatedPool(seed, key=KEY if encrypted else None)
    peers = pool.start_cluster(5)
    assert pool.run_until(lambda: have_converged(peers, peers), 30)
    target = peers[2]
    target.protection.verify_incoming = verify_incoming
    attacker = Attacker(random.Random(seed), Recorder(pool, target), encrypted=encrypted)
    before = [member_state(peer.core) for peer in peers]
    events = [len(peer.events) for peer in peers]
    counters_before = target.core.swim.counters.copy()
    sent: Counter[str] = Counter()
    warnings = 0
    started_at = pool.now
    while sum(sent.values()) < packets:
        for _ in range(_BATCH_SIZE):
            _send_garbage(pool, target.core, attacker, sent)
        warnings += len(target.core.take_warnings())
        pool.process_output(target)
        pool.run(0.25)
        assert [member_state(peer.core) for peer in peers] == before, f"after {sum(sent.values())} packets of seed {seed}"
    assert [len(peer.events) for peer in peers] == events
    rejected = target.core.swim.counters - counters_before
    assert warnings <= 2 + _MAX_WARNINGS_PER_SECOND * (pool.now - started_at), f"{warnings} log lines"
    return sent + Counter({kind: count for kind, count in rejected.items() if kind.startswith("bad")})


def _send_garbage(pool: SimulatedPool, core: Serf, attacker: Attacker, sent: Counter[str]) -> None:
    if pool.rng.random() >= _STREAM_SHARE:
        sent["packets"] += 1
        core.receive_packet(attacker.packet(), ATTACKER_ADDRESS, pool.now)
        return
    sent["streams"] += 1
    stream = core.accept_stream(ATTACKER_ADDRESS)
    data = attacker.stream()
    cut = pool.rng.randrange(len(data) + 1)
    for piece in (data[:cut], data[cut:]):
        if piece and not stream.is_finished:
            stream.receive(piece, pool.now)
    stream.on_connection_lost(pool.now)
