"""SWIM: precedence of messages, probes, push/pull, and gossip."""

import random
from collections.abc import Sequence

import msgspec
import pytest
from msgspec.structs import replace

from discovery.gossip.broadcasts import BroadcastQueue
from discovery.gossip.codec import encode
from discovery.gossip.events import Member, MemberFailed, MemberJoined, MemberUpdated, NameConflict
from discovery.gossip.members import Members, Node, format_ip, pack_ip
from discovery.gossip.messages import Ack, Alive, Compressed, Dead, ErrorResponse, IndirectPing, Nack, NodeState, Ping, Suspect
from discovery.gossip.packets import MAX_PACKET_BYTES
from discovery.gossip.serf import RefusedMerge
from discovery.gossip.streams import PushPull, StreamParser, encode_push_pull
from discovery.gossip.timers import Timers
from discovery.gossip.timing import LAN

from . import vectors
from .rig import LOCAL_ADDRESS, LOCAL_NAME, Rig, address_of, alive, filter_by_type, node_record

# Timing without gossip and push/pull, so that only the messages under test are sent.
QUIET = replace(LAN, gossip_interval=1e6, push_pull_interval=1e6)


# --- Alive, suspect and dead messages ---


def test_alive_message_adds_node_and_newer_one_updates_it() -> None:
    rig = Rig()
    rig.receive(alive("n2", 3, {"v": "1"}))
    rig.receive(alive("n2", 3, {"v": "2"}), alive("n2", 2, {"v": "3"}))
    assert [type(event) for event in rig.take_events()] == [MemberJoined]
    rig.receive(alive("n2", 4, {"v": "4"}))
    (event,) = rig.take_events()
    assert isinstance(event, MemberUpdated)
    assert event.member.tags == {"v": "4"}
    rig.receive(alive("n2", 5, {"v": "4"}))
    assert rig.take_events() == []


@pytest.mark.parametrize("vsn", [b"", bytes(5), bytes((0, 5, 2, 2, 5, 4)), bytes((3, 2, 2, 2, 5, 4))])
def test_alive_message_with_invalid_versions_is_rejected(vsn: bytes) -> None:
    rig = Rig()
    message = alive("n2")
    rig.receive(Alive(message.incarnation, message.node, message.addr, message.port, message.meta, vsn))
    assert rig.swim.members.get("n2") is None
    assert rig.swim.counters["bad packets"] == 1


def test_suspect_message_requires_live_node_and_current_incarnation() -> None:
    rig = Rig()
    rig.receive(Suspect(1, "n2", "n3"))
    assert rig.swim.members.get("n2") is None
    rig.receive(alive("n2", 3), Suspect(2, "n2", "n3"))
    assert rig.state("n2") is NodeState.ALIVE
    rig.receive(Suspect(3, "n2", "n3"))
    assert rig.state("n2") is NodeState.SUSPECT
    rig.receive(alive("n2", 3))
    assert rig.state("n2") is NodeState.SUSPECT
    rig.receive(alive("n2", 4))
    assert rig.state("n2") is NodeState.ALIVE
    rig.run(60)
    assert [type(event) for event in rig.take_events()][:1] == [MemberJoined]


def test_suspect_is_declared_dead_after_timeout() -> None:
    rig = Rig(timing=replace(QUIET, probe_interval=1e6))
    rig.receive(alive("n2"), alive("n3"))
    rig.take_events()
    rig.receive(Suspect(1, "n2", "n3"))
    rig.run(4e6 - 1)
    assert rig.state("n2") is NodeState.SUSPECT
    rig.run(2)
    assert rig.state("n2") is NodeState.DEAD
    assert [type(event) for event in rig.take_events()] == [MemberFailed]


def test_each_confirmation_reduces_suspicion_timeout_once() -> None:
    rig = Rig(timing=replace(QUIET, suspicion_mult=4))
    for number in range(2, 12):
        rig.receive(alive(f"n{number}"))
    rig.receive(Suspect(1, "n2", "n3"))
    node = rig.swim.members.get("n2")
    assert node is not None
    assert node.suspicion is not None
    deadlines = []
    for from_node in ("n3", "n4", "n4", "n5", "n6"):
        rig.receive(Suspect(1, "n2", from_node))
        deadlines.append(round(node.suspicion.deadline - rig.now, 2))
    shortest = 4 * 1.041
    assert deadlines == [pytest.approx(seconds, abs=0.01) for seconds in (24.984, 11.85, 11.85, shortest, shortest)]


def test_dead_message_overrides_alive_of_same_incarnation() -> None:
    rig = Rig()
    rig.receive(alive("n2"), alive("n3"))
    rig.receive(Dead(1, "n2", "n3"), Dead(1, "n3", "n3"), Dead(1, "n4", "n3"))
    assert (rig.state("n2"), rig.state("n3")) == (NodeState.DEAD, NodeState.LEFT)
    rig.receive(alive("n2", 1), Suspect(5, "n2", "n3"), Dead(9, "n3", "n2"))
    assert (rig.state("n2"), rig.state("n3")) == (NodeState.DEAD, NodeState.LEFT)
    assert [type(event) for event in rig.take_events()] == [MemberJoined, MemberJoined, MemberFailed, MemberFailed]
    rig.receive(alive("n2", 2))
    assert rig.state("n2") is NodeState.ALIVE


@pytest.mark.parametrize(
    "message",
    [Suspect(7, LOCAL_NAME, "n2"), Dead(7, LOCAL_NAME, "n2"), alive(LOCAL_NAME, 7, {"other": "tags"}, at=LOCAL_ADDRESS)],
)
def test_wrong_message_about_local_node_is_refuted(message: Suspect | Dead | Alive) -> None:
    rig = Rig()
    rig.receive(alive("n2"))
    rig.receive(message)
    assert rig.state(LOCAL_NAME) is NodeState.ALIVE
    assert rig.swim.awareness.score == 1
    refutations = [message for _, message in filter_by_type(rig.run(0.5), Alive) if message.node == LOCAL_NAME]
    assert refutations
    assert {message.incarnation for message in refutations} == {8}


def test_outdated_message_about_local_node_is_not_refuted() -> None:
    rig = Rig()
    rig.receive(alive("n2"))
    rig.core.update_tags({"a": "b"}, rig.now)
    rig.receive(
        Suspect(1, LOCAL_NAME, "n2"),
        Dead(0, LOCAL_NAME, "n2"),
        alive(LOCAL_NAME, 1, at=LOCAL_ADDRESS),
        alive(LOCAL_NAME, 2, {"a": "b"}, at=LOCAL_ADDRESS),
    )
    assert rig.swim.local_node.incarnation == 2
    assert rig.swim.awareness.score == 0


def test_same_name_at_two_addresses_is_conflict_until_leave() -> None:
    rig = Rig()
    rig.receive(alive("n2"))
    rig.take_events()
    rig.receive(alive("n2", 9, at=("10.9.9.9", 1)))
    assert [type(event) for event in rig.take_events()] == [NameConflict]
    rig.receive(Dead(1, "n2", "n3"))
    rig.receive(alive("n2", 9, at=("10.9.9.9", 1)))
    assert [type(event) for event in rig.take_events()] == [MemberFailed, NameConflict]
    rig.receive(alive("n2", 10), Dead(10, "n2", "n2"), alive("n2", 1, at=("10.9.9.9", 1)))
    assert rig.member("n2").address == "10.0.0.2"
    rig.run(LAN.refutation_time + 0.1)
    rig.receive(alive("n2", 1, at=("10.9.9.9", 1)))
    assert rig.member("n2").address == "10.9.9.9"
    assert rig.state("n2") is NodeState.ALIVE


def test_name_of_dead_node_can_be_reclaimed_after_timeout() -> None:
    rig = Rig(timing=replace(QUIET, probe_interval=1e6))
    rig.receive(alive("n2"), Dead(1, "n2", "n3"))
    rig.run(29.0)
    rig.receive(alive("n2", at=("10.9.9.9", 1)))
    assert rig.member("n2").address == "10.0.0.2"
    rig.run(1.1)
    rig.receive(alive("n2", at=("10.9.9.9", 1)))
    assert rig.state("n2") is NodeState.ALIVE
    assert rig.member("n2").address == "10.9.9.9"


@pytest.mark.parametrize("state", [NodeState.ALIVE, NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT])
def test_join_under_name_of_live_member_fails(state: NodeState) -> None:
    rig = Rig()
    stream = rig.core.join(address_of("n2"))
    holder = msgspec.structs.replace(node_record(LOCAL_NAME, state), addr=pack_ip("10.9.9.9"))
    stream.receive(encode_push_pull(PushPull(True, [node_record("n2"), holder], b"")), rig.now)
    if state in (NodeState.ALIVE, NodeState.SUSPECT):
        assert stream.error is not None
        assert stream.error.startswith(f"node name '{LOCAL_NAME}' is already in use by the live member at 10.9.9.9:7946. Set")
        assert rig.core.member("n2") is None
    else:
        assert stream.error is None
        assert rig.core.local_member().address == LOCAL_ADDRESS[0]
        # The alive message is sent again when the name can be reclaimed.
        rig.run(29.0)
        own = [message for _, message in filter_by_type(rig.run(5.0), Alive) if message.node == LOCAL_NAME]
        assert own


@pytest.mark.parametrize(
    "message",
    [msgspec.structs.replace(alive("n2"), meta=bytes(600)), msgspec.structs.replace(alive("n2"), node="n" * 300)],
    ids=["meta", "name"],
)
def test_oversized_alive_message_is_rejected(message: Alive) -> None:
    rig = Rig()
    rig.receive(message)
    assert [member.name for member in rig.core.members()] == [LOCAL_NAME]
    assert rig.swim.counters["bad packets"] == 1


# --- Probes ---


def create_probing_rig() -> tuple[Rig, Ping]:
    """Return a rig that has just pinged n2, with the ping. n3 and n4 are available as relays."""
    for seed in range(100):
        rig = Rig(timing=QUIET, seed=seed)
        for name in ("n2", "n3", "n4"):
            rig.receive(alive(name))
        first = filter_by_type(rig.run(1.0), Ping)[0]
        if first[0] == address_of("n2"):
            return rig, first[1]
    raise AssertionError("no seed probes n2 first")


def test_ping_contains_target_and_source() -> None:
    _, ping = create_probing_rig()
    assert (ping.node, ping.source_addr, ping.source_port, ping.source_node) == ("n2", pack_ip("10.0.0.1"), 7946, LOCAL_NAME)


def test_ack_from_any_source_ends_probe() -> None:
    rig, ping = create_probing_rig()
    rig.swim.awareness.add(2)
    rig.receive(Ack(ping.seq_no), source="n9")
    assert rig.swim.awareness.score == 1
    assert filter_by_type(rig.run(0.45), IndirectPing) == []
    assert rig.state("n2") is NodeState.ALIVE


def test_missing_ack_triggers_indirect_and_tcp_pings() -> None:
    rig, ping = create_probing_rig()
    requests = filter_by_type(rig.run(0.6), IndirectPing)
    assert {destination for destination, _ in requests} == {address_of("n3"), address_of("n4")}
    request = requests[0][1]
    assert request == IndirectPing(
        ping.seq_no, pack_ip("10.0.0.2"), 7946, "n2", True, ping.source_addr, ping.source_port, ping.source_node
    )
    (stream,) = rig.core.take_streams()
    assert stream.destination == address_of("n2")
    assert StreamParser(rig.protection).feed(stream.request) == ping


def test_relayed_ack_ends_probe() -> None:
    rig, ping = create_probing_rig()
    rig.run(0.6)
    rig.receive(Ack(ping.seq_no), source="n3")
    rig.run(0.5)
    assert rig.state("n2") is NodeState.ALIVE


def test_tcp_ack_prevents_suspicion() -> None:
    rig, ping = create_probing_rig()
    rig.run(0.6)
    (stream,) = rig.core.take_streams()
    stream.receive(encode(Ack(ping.seq_no)), rig.now)
    assert stream.error is None
    rig.run(0.5)
    assert rig.state("n2") is NodeState.ALIVE
    assert any("over TCP but not over UDP" in warning.text for warning in rig.core.take_warnings())


@pytest.mark.parametrize(("nacks", "score"), [(0, 2), (1, 1), (2, 0), (5, 0)])
def test_missing_nacks_increase_awareness_score(nacks: int, score: int) -> None:
    rig, ping = create_probing_rig()
    rig.run(0.6)
    for _ in range(nacks):
        rig.receive(Nack(ping.seq_no), source="n3")
    rig.run(0.41)
    assert rig.state("n2") is NodeState.SUSPECT
    assert rig.swim.awareness.score == score


def test_poor_local_health_extends_probe_timeout() -> None:
    rig = Rig(timing=QUIET)
    rig.receive(alive("n2"))
    rig.swim.awareness.add(2)
    filter_by_type(rig.run(1.0), Ping)
    rig.run(2.0)
    assert rig.state("n2") is NodeState.ALIVE
    rig.run(1.0)
    assert rig.state("n2") is NodeState.SUSPECT


def test_ping_of_suspect_includes_suspect_message() -> None:
    rig = Rig(timing=QUIET)
    rig.receive(alive("n2"), Suspect(1, "n2", "n3"))
    sent = rig.run(1.0)
    assert [type(message) for _, message in sent] == [Ping, Suspect]
    assert sent[1][1] == Suspect(1, "n2", LOCAL_NAME)


def test_ack_is_sent_to_source_address_of_ping() -> None:
    rig = Rig(timing=QUIET)
    rig.receive(Ping(5, LOCAL_NAME, pack_ip("10.0.0.7"), 99, "n7"), source="n2")
    rig.receive(Ping(6, LOCAL_NAME), source="n2")
    rig.receive(Ping(7), source="n2")
    rig.receive(Ping(8, "another"), source="n2")
    acks = filter_by_type(rig.take_sent(), Ack)
    assert [(where, ack.seq_no) for where, ack in acks] == [
        (("10.0.0.7", 99), 5), (address_of("n2"), 6), (address_of("n2"), 7),
    ]  # fmt: skip
    assert rig.swim.counters["bad packets"] == 1


def test_indirect_ping_is_relayed_and_ack_returned() -> None:
    rig = Rig(timing=QUIET)
    request = IndirectPing(50, pack_ip("10.0.0.3"), 7946, "n3", True, pack_ip("10.0.0.2"), 7946, "n2")
    rig.receive(request)
    ((destination, ping),) = filter_by_type(rig.take_sent(), Ping)
    assert destination == address_of("n3")
    rig.receive(Ack(ping.seq_no, b"payload"), source="n3")
    assert filter_by_type(rig.run(1.0), Ack) == [(address_of("n2"), Ack(50, None))]


@pytest.mark.parametrize("nack_requested", [True, False])
def test_failed_indirect_ping_returns_nack_on_request(nack_requested: bool) -> None:
    rig = Rig(timing=QUIET)
    rig.receive(IndirectPing(50, pack_ip("10.0.0.3"), 7946, "n3", nack_requested, pack_ip("10.0.0.2"), 7946, "n2"))
    ((_, ping),) = filter_by_type(rig.take_sent(), Ping)
    # The nack must arrive before the requester ends its probe.
    assert filter_by_type(rig.run(LAN.probe_timeout * 0.79), Nack) == []
    assert filter_by_type(rig.run(LAN.probe_timeout * 0.02), Nack) == ([(address_of("n2"), Nack(50))] if nack_requested else [])
    rig.run(LAN.probe_timeout * 0.2)
    rig.receive(Ack(ping.seq_no), source="n3")
    assert filter_by_type(rig.run(1.0), Ack) == []


@pytest.mark.parametrize("from_node", ["n4", "n3"], ids=["failed", "left"])
@pytest.mark.parametrize("port", [7946, 1], ids=["same address", "different address"])
def test_indirect_ping_of_dead_node_returns_dead_message(from_node: str, port: int) -> None:
    rig = Rig(timing=replace(QUIET, probe_interval=1e6))
    rig.receive(alive("n2"), alive("n3"), Dead(1, "n3", from_node))
    # Let the regular gossip about the node end first.
    for number in range(10):
        rig.receive(Ping(number, LOCAL_NAME), source="n4")
    rig.take_sent()
    rig.receive(IndirectPing(50, pack_ip("10.0.0.3"), port, "n3", True, pack_ip("10.0.0.2"), 7946, "n2"))
    received = [message for destination, message in rig.run(1.0) if destination == address_of("n2")]
    expected = [Dead(1, "n3", LOCAL_NAME if from_node == "n4" else "n3")] if port == 7946 else []
    assert received == [Nack(50), *expected]


def test_ack_after_nack_is_still_returned() -> None:
    rig = Rig(timing=QUIET)
    rig.receive(IndirectPing(50, pack_ip("10.0.0.3"), 7946, "n3", True, pack_ip("10.0.0.2"), 7946, "n2"))
    ((_, ping),) = filter_by_type(rig.take_sent(), Ping)
    rig.run(LAN.probe_timeout * 0.9)
    rig.receive(Ack(ping.seq_no), source="n3")
    assert filter_by_type(rig.take_sent(), Ack) == [(address_of("n2"), Ack(50))]


def count_probes(rig: Rig, seconds: float) -> int:
    """Return the number of probes within a time in which all nodes send acks."""
    pings = 0
    end = rig.now + seconds
    while rig.now < end:
        for _, ping in filter_by_type(rig.run(0.05), Ping):
            pings += 1
            rig.receive(Ack(ping.seq_no))
    return pings


def test_healthy_node_probes_faster_after_suspicion() -> None:
    for score, least, most in ((0, 24, 33), (3, 0, 4)):
        rig = Rig(timing=QUIET)
        rig.receive(*(alive(f"n{number}") for number in range(2, 40)))
        assert count_probes(rig, 10.0) in (9, 10, 11)
        rig.receive(Suspect(1, "n2", "n3"))
        rig.swim.awareness.add(score)
        rig.swim.awareness.add = lambda delta: None
        assert least <= count_probes(rig, 3.0) <= most
        rig.receive(alive("n2", 2))
        assert count_probes(rig, 10.0) in (9, 10, 11)


def test_send_failure_triggers_indirect_pings_immediately() -> None:
    rig, _ = create_probing_rig()
    rig.core.on_send_failed(address_of("n3"), rig.now)
    assert filter_by_type(rig.take_sent(), IndirectPing) == []
    rig.core.on_send_failed(address_of("n2"), rig.now)
    assert len(filter_by_type(rig.take_sent(), IndirectPing)) == 2


def test_rounds_of_gossip_pause_until_there_is_a_message() -> None:
    rig = Rig(timing=replace(LAN, probe_interval=1e6, push_pull_interval=1e6))
    rig.receive(alive("n2"))
    rig.run(5)
    assert rig.swim.deadline() > rig.now + LAN.gossip_interval
    rig.receive(alive("n3"))
    assert filter_by_type(rig.run(LAN.gossip_interval), Alive)


def test_late_tick_postpones_all_deadlines() -> None:
    rig = Rig(timing=replace(LAN, push_pull_interval=1e6))
    for number in range(2, 8):
        rig.receive(alive(f"n{number}"))
    rig.receive(Suspect(1, "n2", "n3"))
    rig.run(2.0)
    rig.take_sent()
    rig.now += 500
    rig.core.tick(rig.now)
    assert len(filter_by_type(rig.take_sent(), Ping)) <= 1
    assert rig.swim.counters["stalls"] == 1
    assert rig.state("n2") is NodeState.SUSPECT


def test_stall_does_not_extend_a_suspicion_that_starts_after_it() -> None:
    rig = Rig()
    rig.receive(alive("n2"))
    rig.now += 500
    rig.receive(Suspect(1, "n2", "n3"))
    rig.run(3.9)
    assert rig.state("n2") is NodeState.SUSPECT
    rig.run(0.2)
    assert rig.state("n2") is NodeState.DEAD


def test_suspicion_that_is_confirmed_during_a_stall_keeps_its_remaining_time() -> None:
    rig = Rig()
    rig.receive(*(alive(f"n{number}") for number in range(2, 8)), Suspect(1, "n2", "n3"))
    rig.now += 500
    rig.receive(Suspect(1, "n2", "n4"), Suspect(1, "n2", "n5"))
    rig.run(3.5)
    assert rig.state("n2") is NodeState.SUSPECT
    rig.run(1)
    assert rig.state("n2") is NodeState.DEAD


def test_confirmation_that_moves_a_deadline_into_the_past_is_not_a_stall() -> None:
    rig = Rig(timing=replace(QUIET, suspicion_max_timeout_mult=100))
    rig.receive(*(alive(f"n{number}") for number in range(2, 8)), Suspect(1, "n2", "n3"))
    rig.run(10)
    rig.receive(Suspect(1, "n2", "n4"), Suspect(1, "n2", "n5"))
    rig.run(0)
    assert rig.state("n2") is NodeState.DEAD
    assert rig.swim.counters["stalls"] == 0


# --- Push/pull ---


def test_dead_node_in_push_pull_becomes_only_suspect() -> None:
    rig = Rig()
    rig.receive(alive("n3"), alive("n4"))
    rig.push_pull(
        node_record("n2"), node_record("n3", NodeState.DEAD), node_record("n4", NodeState.LEFT), node_record("n5", NodeState.DEAD)
    )
    states = {node.name: node.state for node in rig.swim.members if node.name != LOCAL_NAME}
    assert states == {"n2": NodeState.ALIVE, "n3": NodeState.SUSPECT, "n4": NodeState.LEFT}


def test_push_pull_response_excludes_received_state() -> None:
    rig = Rig()
    response = rig.push_pull(node_record("n2"), join=True)
    assert isinstance(response, PushPull)
    assert [node.name for node in response.nodes] == [LOCAL_NAME]
    response = rig.push_pull(join=False)
    assert isinstance(response, PushPull)
    assert {node.name for node in response.nodes} == {LOCAL_NAME, "n2"}


def test_push_pull_with_incompatible_versions_is_rejected() -> None:
    rig = Rig()
    node = node_record("n2")
    newer = type(node)(node.name, node.addr, node.port, node.meta, 1, NodeState.ALIVE, bytes((3, 6, 5, 2, 5, 4)))
    rig.push_pull(newer, join=True)
    assert rig.swim.members.get("n2") is None
    assert any("Node 'me' protocol version (2) is incompatible: [3, 5]" in str(warning) for warning in rig.core.take_warnings())


def test_error_response_fails_push_pull() -> None:
    rig = Rig()
    stream = rig.core.join(address_of("n2"))
    stream.receive(encode(ErrorResponse("go away")), rig.now)
    assert (stream.is_finished, stream.error) == (True, "remote error: go away")
    stream = rig.core.join(address_of("n2"))
    stream.receive(encode(Ack(1)), rig.now)
    assert stream.error == "expected a push/pull, got Ack"


def test_stream_response_depends_on_message_type() -> None:
    rig = Rig()

    def respond(data: bytes) -> object:
        stream = rig.core.accept_stream(address_of("n2"))
        response = stream.receive(data, rig.now)
        assert stream.is_finished
        return StreamParser(rig.protection).feed(response) if response else None

    assert respond(encode(Ping(77, LOCAL_NAME))) == Ack(77)
    assert respond(encode(Ping(77, "another"))) is None
    assert respond(bytes.fromhex("0982a4416c676f05a3427566a178")) == ErrorResponse("Cannot decompress unknown algorithm 5")
    assert respond(b"\x63") == ErrorResponse("Received invalid msgType (99)")


# --- Rejected messages and gossip ---


def test_invalid_streams_are_counted_and_logged_with_rate_limit() -> None:
    rig = Rig()
    for number in range(50):
        stream = rig.core.accept_stream(address_of(f"n{number % 20 + 2}"))
        assert stream.receive(bytes((99, number)), rig.now)
        assert stream.is_finished
    incomplete = rig.core.accept_stream(address_of("n50"))
    incomplete.receive(vectors.PUSH_PULL[:100], rig.now)
    incomplete.on_connection_lost(rig.now)
    empty = rig.core.accept_stream(address_of("n51"))
    empty.on_connection_lost(rig.now)
    assert rig.swim.counters["bad streams"] == 51
    (warning,) = [warning for warning in rig.core.take_warnings() if warning.text == "bad stream"]
    assert warning.fields == {"source": "10.0.0.2:7946", "error": "Received invalid msgType (99)", "total": 1}
    rig.run(11)
    rig.core.accept_stream(address_of("n2")).receive(b"\x63", rig.now)
    assert rig.core.take_warnings()[-1].fields["total"] == 52
    assert rig.swim.rejected_peers.recent(rig.now)["10.0.0.50"] == "stream was closed before the message was complete"
    rig.run(61)
    assert rig.swim.rejected_peers.recent(rig.now) == {}


def test_member_refused_by_merge_check_is_recorded_as_rejected_peer() -> None:
    def check(members: Sequence[Member]) -> None:
        if any(member.tags.get("dc") == "dc2" for member in members):
            raise RefusedMerge("part of wrong datacenter 'dc2'")

    rig = Rig(merge_check=check)
    rig.receive(alive("n2", tags={"dc": "dc2"}))
    assert rig.swim.rejected_peers.recent(rig.now) == {"10.0.0.2": "part of wrong datacenter 'dc2'"}
    for number in range(200):
        rig.swim.rejected_peers.record(f"10.1.0.{number}", "?", rig.now)
    assert len(rig.swim.rejected_peers.recent(rig.now)) == 64


def test_oversized_compressed_stream_is_rejected_before_decompression() -> None:
    rig = Rig()
    stream = rig.core.accept_stream(address_of("n2"))
    stream.receive(encode(Compressed(0, bytes(1 << 20))), rig.now)
    assert stream.is_finished
    assert "compressed bytes" in rig.swim.rejected_peers.recent(rig.now)["10.0.0.2"]


def test_each_message_is_transmitted_up_to_retransmit_limit() -> None:
    rig = Rig(timing=replace(LAN, probe_interval=1e6, push_pull_interval=1e6))
    rig.receive(alive("n2"), alive("n3"))
    sent = filter_by_type(rig.run(20), Alive)
    about = [message.node for _, message in sent]
    assert {name: about.count(name) for name in about} == {LOCAL_NAME: 4, "n2": 4, "n3": 4}


def test_packets_stay_within_size_limit() -> None:
    rig = Rig()
    for number in range(2, 99):
        rig.receive(alive(f"n{number}", tags={"padding": "x" * 100}))
    rig.core.send_user_event("event", bytes(400), False, rig.now)
    for _ in range(50):
        rig.now = rig.core.deadline()
        rig.core.tick(rig.now)
        for packet in rig.core.take_packets():
            assert len(packet.data) <= MAX_PACKET_BYTES + 5


def test_broadcast_queue_orders_by_transmissions_size_and_age() -> None:
    queue = BroadcastQueue(lambda: 3)
    for message in (b"aaa", b"bbb", b"cccc"):
        queue.add(message, 0.0)
    assert queue.take(100, 2, 0.0) == [b"cccc", b"bbb", b"aaa"]
    queue.add(b"new", 0.0)
    assert queue.take(5, 2, 0.0) == [b"new"]
    assert queue.take(11, 2, 0.0) == [b"cccc", b"new"]


def test_broadcast_queue_replaces_older_message_of_same_name() -> None:
    queue, finished = BroadcastQueue(lambda: 2), []
    queue.add(b"old", 0.0, name="a", on_finished=lambda now: finished.append(("old", now)))
    queue.add(b"other", 0.0, name="b")
    queue.add(b"new", 1.0, name="a", on_finished=lambda now: finished.append(("new", now)))
    assert finished == [("old", 1.0)]
    assert queue.take(100, 2, 2.0) == [b"other", b"new"]
    queue.take(100, 2, 3.0)
    assert finished == [("old", 1.0), ("new", 3.0)]
    assert len(queue) == 0


def test_full_broadcast_queue_drops_most_transmitted_message() -> None:
    queue = BroadcastQueue(lambda: 10, capacity=2)
    queue.add(b"1", 0.0)
    queue.take(100, 2, 0.0)
    queue.add(b"2", 0.0)
    queue.add(b"3", 0.0)
    assert len(queue) == 2
    assert queue.take(100, 2, 0.0) == [b"3", b"2"]


# --- Member table, addresses and timers ---


def test_each_live_node_is_probed_once_per_round() -> None:
    rng = random.Random(3)
    me = Node(LOCAL_NAME, LOCAL_ADDRESS, b"", bytes(6), 1, NodeState.ALIVE, 0.0, 0.0)
    members = Members(me, rng)
    for number in range(2, 12):
        members.add(Node(f"n{number}", address_of(f"n{number}"), b"", bytes(6), 1, NodeState.ALIVE, 0.0, 0.0))
    dead = members.get("n5")
    assert dead is not None
    dead.state = NodeState.DEAD
    probed = [members.next_probe_target(10.0, 30.0) for _ in range(9)]
    second = [members.next_probe_target(10.0, 30.0) for _ in range(9)]
    expected = {f"n{number}" for number in range(2, 12) if number != 5}
    assert {node.name for node in probed if node} == {node.name for node in second if node} == expected
    assert members.get("n5") is dead
    for _ in range(10):
        members.next_probe_target(31.0, 30.0)
    assert members.get("n5") is None
    assert len(members) == 10


@pytest.mark.parametrize("size", [1, 4, 8, 60])
def test_sample_returns_different_accepted_nodes(size: int) -> None:
    rng = random.Random(size)
    me = Node(LOCAL_NAME, LOCAL_ADDRESS, b"", bytes(6), 1, NodeState.ALIVE, 0.0, 0.0)
    members = Members(me, rng)
    for number in range(2, size + 2):
        members.add(Node(f"n{number}", address_of(f"n{number}"), b"", bytes(6), 1, NodeState.ALIVE, 0.0, 0.0))
    for _ in range(50):
        sample = members.sample(3, lambda node: node is not me)
        assert len({node.name for node in sample}) == len(sample) == min(3, size)
        assert me not in sample


def test_push_pull_selects_recent_changes_and_random_sample() -> None:
    rng = random.Random(5)
    me = Node(LOCAL_NAME, LOCAL_ADDRESS, b"", bytes(6), 1, NodeState.ALIVE, 0.0, 0.0)
    members = Members(me, rng)
    for number in range(2, 102):
        updated_at = 50.0 if number < 7 else 5.0
        members.add(Node(f"n{number}", address_of(f"n{number}"), b"", bytes(6), 1, NodeState.ALIVE, 0.0, updated_at))
    selections = [{node.name for node in members.select_for_push_pull(40.0, 10)} for _ in range(200)]
    assert all(len(names) == 10 and {LOCAL_NAME, "n2", "n3", "n4", "n5", "n6"} <= names for names in selections)
    assert len(set().union(*selections)) == 101
    assert len(members.select_for_push_pull(0.0, 10)) == 101


def test_periodic_push_pull_size_is_independent_of_cluster_size() -> None:
    def count_nodes(size: int, *, join: bool, later: float) -> int:
        rig = Rig(timing=replace(QUIET, push_pull_interval=30.0, probe_interval=1e6))
        for number in range(2, size + 1):
            rig.receive(alive(f"n{number}"))
        rig.now += later
        response = rig.push_pull(join=join)
        assert isinstance(response, PushPull)
        return len(response.nodes)

    assert [count_nodes(size, join=True, later=1000.0) for size in (10, 30, 100)] == [10, 30, 100]
    assert [count_nodes(size, join=False, later=59.0) for size in (10, 30, 100)] == [10, 30, 100]
    assert [count_nodes(size, join=False, later=61.0) for size in (10, 30, 100)] == [10, 10, 10]


def test_ip_addresses_round_trip() -> None:
    assert format_ip(pack_ip("10.1.2.3")) == "10.1.2.3"
    assert format_ip(pack_ip("fe80::1")) == "fe80::1"
    assert format_ip(bytes(10) + b"\xff\xff" + pack_ip("10.1.2.3")) == "10.1.2.3"


def test_timers_run_once_in_order() -> None:
    timers, ran = Timers(), []
    for when in (3.0, 1.0, 2.0):
        timers.call_later(when, lambda now, when=when: ran.append((when, now)), 0.0)
    timers.call_later(1.5, lambda now: ran.append((1.5, now)), 0.0).cancel()
    timers.run_due(2.5)
    timers.postpone(10, 12.5)
    assert timers.next_deadline() == 13.0
    timers.run_due(13.0)
    assert ran == [(1.0, 2.5), (2.0, 2.5), (3.0, 13.0)]


# --- Simultaneous joins ---


@pytest.mark.parametrize(("size", "is_shared"), [(20, False), (1000, True)])
def test_joins_share_a_response_only_in_a_large_pool_and_only_for_a_second(size: int, is_shared: bool) -> None:
    def join(number: int) -> set[str]:
        response = rig.push_pull(node_record(f"n{number}"), join=True)
        assert isinstance(response, PushPull)
        return {each.name for each in response.nodes}

    rig = Rig(timing=replace(QUIET, probe_interval=1e6))
    rig.push_pull(*(node_record(f"n{number}") for number in range(2, size + 1)))
    first = join(2001)
    assert len(first) == size
    assert join(2002) == (first if is_shared else first | {"n2001"})
    rig.run(1.0)
    assert join(2003) == first | {"n2001", "n2002"}
