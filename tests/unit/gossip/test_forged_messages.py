"""Forged, replayed and faulty messages about live members. Every host that reaches an unencrypted pool can send them."""

from collections.abc import Sequence

import msgspec
import pytest

from discovery.gossip import keys, serf_messages
from discovery.gossip.codec import encode
from discovery.gossip.events import ClaimRefuted, Member, MemberFailed, MemberJoined, MemberLeft, MemberReaped, MemberStatus
from discovery.gossip.members import MAX_INCARNATION, is_newer, next_incarnation, pack_ip
from discovery.gossip.messages import Ack, Alive, Dead, NodeState, Ping, Suspect
from discovery.gossip.security import Keyring
from discovery.gossip.serf import RefusedMerge
from discovery.gossip.serf_messages import (
    JoinIntent,
    KeyRequest,
    LeaveIntent,
    SerfState,
    UserEventMessage,
    encode_tags,
)
from discovery.gossip.streams import PushPull, encode_push_pull
from discovery.gossip.timing import LAN

from .rig import (
    LOCAL_NAME,
    NO_PROBES,
    Rig,
    address_of,
    alive,
    create_rig,
    filter_by_type,
    kinds,
    node_record,
    query,
    take_sent_user_messages,
)
from .simulated_pool import EVIL_ADDRESS, deliver, have_converged, start_pool

# --- Incarnations ---


@pytest.mark.parametrize("incarnation", [1, 2, (1 << 31) - 1, 1 << 31, MAX_INCARNATION - 1, MAX_INCARNATION])
def test_next_incarnation_is_always_newer(incarnation: int) -> None:
    assert is_newer(next_incarnation(incarnation), incarnation)
    assert not is_newer(incarnation, next_incarnation(incarnation))
    assert next_incarnation(incarnation) > 0


@pytest.mark.parametrize(
    "incarnations",
    [
        (MAX_INCARNATION,),
        (MAX_INCARNATION - 1, MAX_INCARNATION),
        (1 << 31, MAX_INCARNATION),
        ((1 << 31) + 1, (1 << 31) + 2),
        ((1 << 31) - 1, 1 << 31, 1 << 30, MAX_INCARNATION, 2),
    ],
    ids=str,
)
def test_no_incarnation_makes_live_member_fail_for_good(incarnations: tuple[int, ...]) -> None:
    pool, peers = start_pool()
    for incarnation in incarnations:
        deliver(pool, peers[0], Suspect(incarnation, "n1", "x"), Dead(incarnation, "n1", "n1"), alive("n1", incarnation))
    assert pool.run_until(lambda: have_converged(peers, peers), 1)
    pool.run(60)
    assert have_converged(peers, peers)
    pool.crash(peers[1])
    others = [peers[0], *peers[2:]]
    assert pool.run_until(lambda: have_converged(others, others), 20), "a crash must still be detected"


def test_outdated_dead_message_is_answered_with_current_state() -> None:
    rig = create_rig("n2")
    rig.core.update_tags({"a": "b"}, rig.now)
    rig.run(10)
    rig.receive(Dead(1, LOCAL_NAME, "n2"))
    answers = {message for _, message in filter_by_type(rig.run(1), Alive)}
    assert answers == {rig.swim.local_node.to_alive_message()}
    assert rig.swim.local_node.incarnation == 2


def test_answer_to_great_leap_satisfies_members_that_compare_plain_numbers() -> None:
    rig = create_rig("n2")
    rig.receive(Suspect((1 << 31) + 5, LOCAL_NAME, "n2"))
    assert {message.incarnation for _, message in filter_by_type(rig.run(1), Alive)} == {(1 << 31) + 6}
    assert rig.swim.local_node.incarnation == 1


def test_recorded_messages_of_earlier_run_have_no_effect() -> None:
    rig = create_rig("n2")
    rig.receive(alive("n3", incarnation=1_800_000_000))
    rig.receive_serf(JoinIntent(9, "n3"))
    rig.take_events()
    recorded = 1_700_000_000
    rig.receive_serf(LeaveIntent(8, "n3"))
    rig.receive(Suspect(recorded, "n3", "n2"), Dead(recorded, "n3", "n3"), alive("n3", recorded, {"old": "tags"}))
    assert rig.take_events() == []
    assert rig.status("n3") is MemberStatus.ALIVE


def test_new_member_ignores_recorded_queries() -> None:
    """A recorded query could bring back an old encryption key."""
    rig = Rig(timing=NO_PROBES)
    rig.protection.keyring, rig.protection.verify_incoming, rig.protection.verify_outgoing = Keyring([b"1" * 16]), False, False
    state = serf_messages.encode(SerfState(1, {}, [], 1, [], 50))
    rig.core.join(address_of("n2")).receive(encode_push_pull(PushPull(False, [node_record("n2")], state)), rig.now)
    for time, expected in ((49, [b"1" * 16]), (50, [b"1" * 16, b"2" * 16])):
        rig.receive_serf(query(keys.INSTALL, serf_messages.encode(KeyRequest(b"2" * 16)), l_time=time))
        assert rig.protection.keyring.keys == expected


def test_member_refutes_forged_tags_of_any_kind() -> None:
    rig = create_rig("n2")
    own = rig.swim.local_node.to_alive_message()
    for incarnation, changes in enumerate(
        ({"meta": b"x"}, {"vsn": bytes((5, 5, 5, 5, 5, 5))}, {"meta": encode_tags({"dc": "2"})})
    ):
        rig.receive(msgspec.structs.replace(own, incarnation=10 * incarnation + 10, **changes))
        assert rig.swim.local_node.incarnation == 10 * incarnation + 11


# --- Forged deaths and leaves ---


def test_node_that_is_declared_dead_is_told_at_once() -> None:
    rig = create_rig("n2", "n3")
    forged = Dead(1, "n2", "n2")
    rig.receive(forged)
    sent = [message for destination, message in rig.take_sent() if destination == address_of("n2")]
    assert sent[0] == forged
    assert isinstance(sent[1], Ping)
    victim = Rig()
    victim.receive(alive("n2"))
    victim.run(10)
    victim.receive(Dead(1, LOCAL_NAME, LOCAL_NAME), Ping(7, LOCAL_NAME))
    answer = [message for destination, message in victim.take_sent() if destination == address_of("n2")]
    assert [type(message) for message in answer] == [Ack, Alive]
    assert is_newer(answer[1].incarnation, 1)


def test_refuted_death_is_reported_and_cancels_leave_intent() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(20, LOCAL_NAME))
    rig.receive(*[Dead(1, LOCAL_NAME, LOCAL_NAME)] * 3)
    assert kinds(rig.take_events()) == [ClaimRefuted] * 3
    assert set(take_sent_user_messages(rig)) == {serf_messages.encode(JoinIntent(21, LOCAL_NAME))}


@pytest.mark.parametrize("incarnation", [1, 2, MAX_INCARNATION])
def test_report_of_a_past_failure_only_informs_its_subject(incarnation: int) -> None:
    leader, subject, bystander = create_rig(), create_rig("n3"), create_rig()
    for rig in (leader, bystander):
        rig.receive(alive("n2", incarnation))
    leader.take_sent()
    leader.swim.report_past_failure("n2")
    leader.swim.report_past_failure("unknown")
    [(destination, message)] = leader.take_sent()
    assert destination == address_of("n2")
    assert isinstance(message, Dead)
    bystander.receive(message)
    assert bystander.state("n2") is NodeState.ALIVE
    subject.swim.local_node.incarnation = incarnation
    subject.receive(msgspec.structs.replace(message, node=LOCAL_NAME))
    assert subject.take_events() == [ClaimRefuted(outdated=True)]
    assert subject.swim.local_node.incarnation == incarnation


@pytest.mark.parametrize(
    ("state", "incarnation", "events"), [(NodeState.SUSPECT, 1, []), (NodeState.DEAD, 0, []), (NodeState.DEAD, 1, [ClaimRefuted])]
)
def test_own_death_in_a_push_pull_is_reported(state: NodeState, incarnation: int, events: list[type]) -> None:
    """A suspicion changes nothing in the catalog, and an agent syncs after its restart anyway."""
    rig = create_rig("n2")
    stream = rig.core.accept_stream(address_of("n2"))
    stream.receive(encode_push_pull(PushPull(False, [node_record(LOCAL_NAME, state, incarnation)], b"")), rig.now)
    assert kinds(rig.take_events()) == events
    assert rig.swim.local_node.incarnation == incarnation + 1


def test_flood_of_leave_intents_causes_few_answers_but_a_last_one() -> None:
    rig = create_rig("n2")
    for time in range(20, 220):
        rig.receive_serf(LeaveIntent(time, LOCAL_NAME))
    answers = {message for message in take_sent_user_messages(rig) if message[0] == serf_messages.SerfKind.JOIN}
    assert len(answers) <= 2
    assert serf_messages.encode(JoinIntent(220, LOCAL_NAME)) in answers


@pytest.mark.parametrize("size", [3, 30])
def test_forged_leave_is_refuted_within_a_moment(size: int) -> None:
    pool, peers = start_pool(size)
    deliver(pool, peers[0], LeaveIntent(1000, "n1", True), Dead(5, "n1", "n1"))
    assert pool.run_until(lambda: have_converged([peers[0]], peers), 0.2)
    pool.run(20)
    assert have_converged(peers, peers)
    assert all(member.status is MemberStatus.ALIVE for peer in peers for member in peer.core.members())


def test_forged_push_pull_cannot_remove_member() -> None:
    pool, peers = start_pool()
    state = serf_messages.encode(SerfState(50, {"n1": 40}, ["n1"], 1, [], 1))
    record = msgspec.structs.replace(node_record("n2", NodeState.LEFT, 7), name="n1", addr=pack_ip(peers[1].address[0]))
    stream = peers[0].core.accept_stream(EVIL_ADDRESS)
    stream.receive(encode_push_pull(PushPull(False, [record], state)), pool.now)
    pool.process_output(peers[0])
    pool.run(1)
    assert have_converged(peers, peers)


def test_node_that_left_still_receives_gossip_for_a_while() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(5, "n2"))
    rig.receive(Dead(1, "n2", "n2"))
    rig.take_sent()
    assert {destination for destination, message in rig.run(5) if isinstance(message, Dead)} == {address_of("n2")}
    rig.run(LAN.gossip_to_the_dead_time)
    rig.core.send_user_event("late", b"", False, rig.now)
    assert rig.run(5) == []


def test_prune_does_not_remove_member_that_refutes() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(5, "n2", True), JoinIntent(6, "n2"))
    rig.run(30)
    assert rig.status("n2") is MemberStatus.ALIVE
    assert MemberReaped not in kinds(rig.take_events())


# --- Forged addresses and identities ---


def test_live_member_keeps_its_address_after_forged_leave() -> None:
    pool, peers = start_pool()
    stolen = alive("n1", 9, at=EVIL_ADDRESS)
    deliver(pool, peers[0], LeaveIntent(1000, "n1"), Dead(5, "n1", "n1"), stolen)
    for _ in range(30):
        deliver(pool, peers[0], stolen, msgspec.structs.replace(stolen, incarnation=MAX_INCARNATION))
        pool.run(0.1)
    assert have_converged(peers, peers)
    assert {peer.core.member("n1").address for peer in peers} == {peers[1].address[0]}


def refuse_duplicate_ids(members: Sequence[Member]) -> None:
    first, *others = members
    for other in others:
        if other.tags.get("id") == first.tags.get("id"):
            raise RefusedMerge(f"'{other.name}' has the ID of '{first.name}'")


def test_copy_of_live_member_is_refused_until_the_member_has_left() -> None:
    rig = create_rig("n2", identity_tag="id", merge_check=refuse_duplicate_ids)
    rig.receive(alive("n3", tags={"id": "a"}))
    copy = alive("n4", tags={"id": "a"})
    rig.receive(copy)
    assert rig.core.member("n4") is None
    assert "'n4' has the ID of 'n3'" in str(rig.core.take_warnings())
    # A forged death does not free the identity before the member has had time to refute it.
    rig.receive(Dead(1, "n3", "n3"), copy)
    assert rig.core.member("n4") is None
    rig.receive(alive("n3", 2, tags={"id": "a"}))
    rig.run(5)
    rig.receive(copy)
    assert (rig.status("n3"), rig.core.member("n4")) == (MemberStatus.ALIVE, None)
    rig.receive_serf(LeaveIntent(5, "n3"))
    rig.receive(Dead(2, "n3", "n3"))
    rig.run(LAN.refutation_time + 0.1)
    rig.receive(copy)
    assert rig.status("n4") is MemberStatus.ALIVE


def test_member_that_gives_up_its_identity_frees_it() -> None:
    rig = create_rig("n2", identity_tag="id", merge_check=refuse_duplicate_ids)
    rig.receive(alive("n3", tags={"id": "a"}), alive("n3", 2, tags={"id": "b"}), alive("n4", tags={"id": "a"}))
    assert rig.status("n4") is MemberStatus.ALIVE


# --- Names and times ---


@pytest.mark.parametrize(
    "name",
    ["a\nb", "a\rb", "a\x1b[2Jb", "a\x00", "a\x85b", "a\u2028b", "a\u202eb", "x" * 257, "é" * 129],
    ids=["line feed", "return", "escape", "null", "next line", "separator", "override", "long", "long in bytes"],
)
def test_name_with_control_characters_is_refused(name: str) -> None:
    rig = create_rig("n2")
    forged = msgspec.structs.replace(alive("n3"), node=name)
    rig.receive(forged)
    rig.receive_serf(LeaveIntent(5, name), JoinIntent(6, name))
    rig.push_pull(
        msgspec.structs.replace(node_record("n3"), name=name),
        node_record("n4"),
        state=serf_messages.encode(SerfState(9, {name: 7, "n4": 3}, [name], 1, [], 1)),
    )
    assert {member.name for member in rig.core.members()} == {LOCAL_NAME, "n2", "n4"}
    assert rig.swim.counters["bad packets"] == 1
    assert take_sent_user_messages(rig) == []


def test_member_with_odd_versions_does_not_keep_others_from_joining() -> None:
    rig = create_rig("n2")
    for name, vsn in (("n3", (5, 5, 5, 2, 5, 4)), ("n4", (1, 5, 2, 5, 5, 5)), ("n5", (1, 1, 5, 2, 5, 4))):
        rig.receive(msgspec.structs.replace(alive(name), vsn=bytes(vsn)))
    assert {member.name for member in rig.core.members()} == {LOCAL_NAME, "n2"}
    rig.push_pull(node_record("n6"), join=True)
    assert rig.status("n6") is MemberStatus.ALIVE


def test_name_that_is_not_utf_8_is_refused() -> None:
    rig = create_rig("n2")
    data = encode(alive("n3")).replace(b"\xa2n3", b"\xa2n\xff")
    rig.core.receive_packet(data, EVIL_ADDRESS, rig.now)
    assert rig.swim.counters["bad packets"] == 1


def test_control_characters_in_tags_are_replaced() -> None:
    assert serf_messages.decode_tags(encode_tags({"build": "1\n\x1b[2J", "dc": "naïve"})) == {
        "build": "1\ufffd\ufffd[2J",
        "dc": "naïve",
    }


def test_message_cannot_exhaust_lamport_clocks() -> None:
    """A member could not answer a leave intent with the highest time."""
    rig = create_rig("n2")
    highest = (1 << 63) - 1
    rig.receive_serf(LeaveIntent(highest, "n2"), JoinIntent(highest, "n2"), LeaveIntent(highest, LOCAL_NAME))
    rig.receive_serf(UserEventMessage(highest, "last"))
    assert (rig.swim.counters["bad packets"], rig.core.clocks()) == (2, (0, 0, 0))
    assert rig.status("n2") is MemberStatus.ALIVE
    rig.receive_serf(LeaveIntent(1 << 32, LOCAL_NAME))
    rig.core.send_user_event("next", b"", False, rig.now)
    assert serf_messages.encode(JoinIntent((1 << 32) + 1, LOCAL_NAME)) in take_sent_user_messages(rig)


def test_member_events_are_unchanged_by_refuted_messages() -> None:
    rig = create_rig("n2")
    rig.receive(Dead(1, "n2", "n2"), alive("n2", 2))
    assert kinds(rig.take_events()) == [MemberFailed, MemberJoined]
    rig.receive_serf(LeaveIntent(3, "n2"))
    rig.receive(Dead(2, "n2", "n2"))
    assert kinds(rig.take_events()) == [MemberLeft]
