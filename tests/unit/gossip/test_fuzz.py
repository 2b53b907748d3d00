"""Robustness of the protocol core against invalid packets and streams."""

import random

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.gossip.codec import add_crc, compress_message, make_compound
from discovery.gossip.messages import Kind
from discovery.gossip.security import Keyring
from tests.framework.plugins.tiers import split_cases, split_examples

from . import vectors
from .fuzzing import fuzz
from .rig import LOCAL_NAME, Rig, address_of, alive

PACKETS = [value for value in vars(vectors).values() if isinstance(value, bytes) and len(value) > 16]
NAMES = ["SeqNo", "Node", "Addr", "Port", "Meta", "Vsn", "Incarnation", "From", "Target", "SourceAddr", "SourcePort", "Nack",
         "Algo", "Buf", "LTime", "Name", "Payload", "ID", "Filters", "Flags", "Prune", "CC", "Nodes", "UserStateLen", "Join",
         "State", "Events", "StatusLTimes", "LeftMembers", "EventLTime", "DestAddr", "DestName"]  # fmt: skip

values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=True)
    | st.binary(max_size=20)
    | st.sampled_from(
        [LOCAL_NAME, "n2", "n3", "_serf_list-keys", b"\x7f\0\0\1", bytes((1, 5, 2, 2, 5, 4)), b"\xff\x80", 1, 7946]
    ),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.sampled_from(NAMES), inner, max_size=4),
    max_leaves=8,
)
bodies = st.dictionaries(st.sampled_from(NAMES), values, max_size=10).map(lambda plain: msgpack.packb(plain, use_bin_type=False))
messages = st.builds(lambda kind, body: bytes((kind,)) + body, st.integers(0, 15), bodies) | st.builds(
    lambda kind, body: bytes((Kind.USER, kind)) + body, st.integers(0, 10), bodies
)


def assert_core_works(rig: Rig) -> None:
    """Check that the core still runs, responds and accepts new members."""
    rig.run(3)
    rig.core.take_streams()
    rig.core.take_warnings()
    assert rig.core.local_member().name == LOCAL_NAME
    rig.receive(alive("n98", 2_000_000_000))
    assert rig.core.member("n98") is not None
    stream = rig.core.accept_stream(address_of("n2"))
    assert stream.receive(rig.core.join(address_of("n3")).request, rig.now)
    assert stream.is_finished
    rig.core.clocks()
    rig.core.stats()


@settings(max_examples=100, deadline=None)
@given(st.lists(st.binary(max_size=300), max_size=10))
def test_random_packets_do_not_break_core(packets: list[bytes]) -> None:
    rig = Rig()
    for packet in packets:
        rig.core.receive_packet(packet, address_of("n2"), rig.now)
    assert_core_works(rig)


@split_examples(short=30, long=100)
@given(st.lists(messages, min_size=1, max_size=20), st.sampled_from(["bare", "crc", "compound", "compressed"]))
def test_messages_with_random_fields_do_not_break_core(sent: list[bytes], wrapping: str) -> None:
    rig = Rig()
    rig.receive(alive("n2"), alive("n3"))
    wrap = {
        "bare": lambda data: data,
        "crc": add_crc,
        "compressed": compress_message,
        "compound": lambda data: make_compound([data, data]),
    }
    for message in sent:
        rig.core.receive_packet(wrap[wrapping](message), address_of("n2"), rig.now)
    assert_core_works(rig)


@settings(max_examples=100, deadline=None)
@given(st.sampled_from(PACKETS), st.integers(0, 10_000), st.binary(max_size=6), st.integers(0, 6), st.booleans())
def test_corrupt_captured_packets_do_not_break_core(
    packet: bytes, position: int, replacement: bytes, removed: int, encrypted: bool
) -> None:
    position %= len(packet)
    corrupt = packet[:position] + replacement + packet[position + removed :]
    rig = Rig()
    if encrypted:
        rig.protection.keyring = Keyring([vectors.KEY])
    rig.core.receive_packet(corrupt, address_of("n2"), rig.now)
    rig.core.receive_packet(packet[:position], address_of("n2"), rig.now)
    rig.protection.keyring = None
    assert_core_works(rig)


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=300) | st.builds(bytes.__add__, st.just(b"\x06"), bodies), st.data())
def test_random_streams_do_not_break_core(random_bytes: bytes, data: st.DataObject) -> None:
    rig = Rig()
    start = data.draw(
        st.sampled_from([b"", vectors.PUSH_PULL[:200], vectors.PUSH_PULL, b"\x06", b"\x09", b"\x0a", b"\x08", b"\x0d"])
    )
    content = start + random_bytes
    cuts = sorted(data.draw(st.lists(st.integers(0, len(content)), max_size=4)))
    inbound, outbound = rig.core.accept_stream(address_of("n2")), rig.core.join(address_of("n3"))
    for begin, end in zip([0, *cuts], [*cuts, len(content)], strict=True):
        if not inbound.is_finished:
            inbound.receive(content[begin:end], rig.now)
        if not outbound.is_finished:
            outbound.receive(content[begin:end], rig.now)
    assert_core_works(rig)


def test_deeply_nested_msgpack_does_not_break_core() -> None:
    rig = Rig()
    rng = random.Random(1)
    for kind in range(14):
        for packed in (b"\xdd\xff\xff\xff\xff" * 13_000, b"\x91" * 65_000, b"\xdf\xff\xff\xff\xff", rng.randbytes(65_000)):
            rig.core.receive_packet((bytes((kind,)) + packed)[:65_507], address_of("n2"), rig.now)
    assert_core_works(rig)


@pytest.mark.parametrize("inputs", split_cases(short=[5000], long=[20_000]))
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
def test_fuzzed_pool_keeps_its_state(encrypted: bool, inputs: int) -> None:
    counted = fuzz(1, inputs, encrypted=encrypted)
    assert counted["packets"] + counted["streams"] >= inputs
    assert counted["bad packets"] > counted["packets"] / 2
    assert counted["bad streams"] > counted["streams"] / 2


def test_fuzzing_detects_member_that_accepts_unencrypted_messages() -> None:
    with pytest.raises(AssertionError, match="of seed 1"):
        fuzz(1, 20_000, encrypted=True, verify_incoming=False)
