"""Serf: intents and Lamport times, member statuses, user events, queries, and snapshots."""

import base64
import random
from typing import cast

import pytest
from msgspec.structs import replace

from discovery.gossip import keys, serf_messages
from discovery.gossip.codec import pack, unpack
from discovery.gossip.events import (
    KeyringChanged,
    Member,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberReaped,
    MemberStatus,
    UserEvent,
)
from discovery.gossip.lamport import RING_SIZE, LamportClock, LamportRing
from discovery.gossip.members import pack_ip
from discovery.gossip.messages import Dead, NodeState
from discovery.gossip.security import KeyRefused, Keyring
from discovery.gossip.serf import RefusedMerge, UnknownMember, UserEventTooLarge
from discovery.gossip.serf_messages import (
    ConflictResponse,
    EventsAt,
    JoinIntent,
    KeyResponse,
    LeaveIntent,
    Query,
    QueryResponse,
    RecentEvent,
    RelayAddress,
    RelayHeader,
    SerfKind,
    SerfState,
    TagFilter,
    TagsTooLarge,
    UserEventMessage,
)
from discovery.gossip.snapshot import Snapshot
from discovery.gossip.streams import PushPull, encode_push_pull

from .rig import (
    LOCAL_ADDRESS,
    LOCAL_NAME,
    NO_PROBES,
    Rig,
    address_of,
    alive,
    create_rig,
    kinds,
    node_record,
    query,
    take_sent_user_messages,
)

# --- Intents ---


def test_dead_member_with_leave_intent_has_left() -> None:
    rig = create_rig("n2", "n3")
    rig.receive_serf(LeaveIntent(5, "n2"))
    assert rig.status("n2") is MemberStatus.LEAVING
    rig.receive(Dead(1, "n2", "n3"), Dead(1, "n3", "n2"))
    assert (rig.status("n2"), rig.status("n3")) == (MemberStatus.LEFT, MemberStatus.FAILED)
    assert kinds(rig.take_events()) == [MemberLeft, MemberFailed]


def test_self_reported_dead_message_without_intent_is_failure() -> None:
    """Any host can send a dead message in the name of its node. Serf and Consul have the same rule."""
    rig = create_rig("n2")
    rig.receive(Dead(1, "n2", "n2"))
    assert rig.status("n2") is MemberStatus.FAILED
    rig.receive_serf(LeaveIntent(5, "n2"))
    assert kinds(rig.take_events()) == [MemberFailed, MemberLeft]


def test_leave_intent_changes_failed_member_to_left() -> None:
    rig = create_rig("n2")
    rig.receive(Dead(1, "n2", "n3"))
    rig.receive_serf(LeaveIntent(5, "n2"))
    assert kinds(rig.take_events()) == [MemberFailed, MemberLeft]
    rig.receive_serf(JoinIntent(6, "n2"))
    assert rig.status("n2") is MemberStatus.LEFT


def test_only_newer_join_intent_cancels_leave() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(5, "n2"), JoinIntent(5, "n2"), JoinIntent(4, "n2"))
    assert rig.status("n2") is MemberStatus.LEAVING
    rig.receive_serf(JoinIntent(6, "n2"), LeaveIntent(6, "n2"))
    assert rig.status("n2") is MemberStatus.ALIVE


@pytest.mark.parametrize("status", [NodeState.ALIVE, NodeState.DEAD, NodeState.LEFT])
def test_repeated_intent_is_forwarded_once(status: NodeState) -> None:
    """The status time must be updated even if the status does not change. Otherwise intents would be forwarded forever."""
    rig = create_rig("n2", "n3")
    if status is not NodeState.ALIVE:
        rig.receive(Dead(1, "n2", "n2" if status is NodeState.LEFT else "n3"))
    intent = LeaveIntent(9, "n2")
    for _ in range(1000):
        rig.receive_serf(intent)
    assert take_sent_user_messages(rig).count(serf_messages.encode(intent)) == rig.swim.retransmit_limit()
    rig.receive_serf(intent, LeaveIntent(8, "n2"))
    # By now, a live member has been leaving for so long that it is asked to refute the intent.
    expected = [serf_messages.encode(LeaveIntent(10, "n2"))] if status is NodeState.ALIVE else []
    assert take_sent_user_messages(rig) == expected


def test_intent_about_unknown_node_applies_when_it_joins() -> None:
    rig = create_rig("n9")
    rig.receive_serf(JoinIntent(3, "n2"), LeaveIntent(4, "n2"), LeaveIntent(4, "n3"), JoinIntent(7, "n3"))
    assert len(set(take_sent_user_messages(rig))) == 4
    rig.receive(alive("n2"), alive("n3"))
    assert (rig.status("n2"), rig.status("n3")) == (MemberStatus.LEAVING, MemberStatus.ALIVE)
    rig.receive_serf(LeaveIntent(7, "n3"))
    assert rig.status("n3") is MemberStatus.ALIVE


def test_intent_about_unknown_node_expires_after_five_minutes() -> None:
    rig = create_rig("n9")
    rig.receive_serf(LeaveIntent(4, "n2"))
    rig.run(320)
    rig.receive(alive("n2"))
    assert rig.status("n2") is MemberStatus.ALIVE


def test_leave_intent_about_local_node_is_refuted() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(20, LOCAL_NAME))
    assert rig.status(LOCAL_NAME) is MemberStatus.ALIVE
    sent = take_sent_user_messages(rig)
    assert set(sent) == {serf_messages.encode(JoinIntent(21, LOCAL_NAME))}


def test_intent_is_forwarded_unchanged() -> None:
    rig = create_rig("n2", "n3")
    intent = bytes((SerfKind.JOIN,)) + b"\x83\xa4Node\xa2n3\xa5LTime\xcd\x00\x09\xa5Extra\xc0"
    rig.core.receive_message(intent, address_of("n2"), rig.now)
    assert set(take_sent_user_messages(rig)) == {intent}


# --- Leave ---


def test_leave_sends_intent_before_dead_message() -> None:
    rig = create_rig("n2", leave_propagate_delay=3.0)
    rig.core.leave(rig.now)
    assert rig.status(LOCAL_NAME) is MemberStatus.LEAVING
    messages = [message for _, message in rig.run(2.5)]
    intents = [index for index, message in enumerate(messages) if isinstance(message, bytes)]
    dead_messages = [index for index, message in enumerate(messages) if message == Dead(1, LOCAL_NAME, LOCAL_NAME)]
    assert len(intents) == len(dead_messages) == 4
    assert max(intents) < min(dead_messages)
    assert not rig.core.has_left
    rig.run(3.0)
    assert rig.core.has_left
    assert rig.status(LOCAL_NAME) is MemberStatus.LEFT
    rig.receive(Dead(5, LOCAL_NAME, "n2"), alive(LOCAL_NAME, 9, at=LOCAL_ADDRESS))
    assert rig.swim.local_node.incarnation == 1


def test_leave_without_gossip_ends_after_timeouts() -> None:
    rig = Rig(timing=replace(NO_PROBES, gossip_interval=1e6), leave_propagate_delay=1.0)
    rig.receive(alive("n2"))
    rig.core.leave(rig.now)
    rig.run(10.9)
    assert not rig.core.has_left
    rig.run(0.2)
    assert rig.core.has_left


# --- Forced leave, reaping and reconnecting ---


def test_force_leave_marks_member_left_and_prune_removes_it() -> None:
    rig = create_rig("n2", "n3")
    rig.receive(Dead(1, "n2", "n3"))
    rig.core.force_leave("n2", False, rig.now)
    assert rig.status("n2") is MemberStatus.LEFT
    rig.core.force_leave("n2", True, rig.now)
    assert rig.core.member("n2") is None
    assert kinds(rig.take_events()) == [MemberFailed, MemberLeft, MemberReaped]
    sent = {serf_messages.encode(LeaveIntent(time, "n2", prune)) for time, prune in ((1, False), (2, True))}
    assert set(take_sent_user_messages(rig)) == sent
    with pytest.raises(UnknownMember, match="No node found with name 'x'"):
        rig.core.force_leave("x", False, rig.now)


def test_pruned_live_member_is_removed_after_leave_delay() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(4, "n2", True))
    rig.run(7.5)
    assert rig.status("n2") is MemberStatus.LEAVING
    rig.run(1)
    assert rig.core.member("n2") is None


def test_live_member_learns_of_its_pruning_without_gossip() -> None:
    rig, intent = create_rig("n2", "n3"), LeaveIntent(4, "n2", True)
    rig.receive_serf(intent)
    assert rig.take_sent() == [(address_of("n2"), serf_messages.encode(intent))]


def test_failed_and_left_members_are_reaped_after_their_timeouts() -> None:
    rig = create_rig("n2", "n3", reconnect_timeout=200.0, tombstone_timeout=100.0)
    rig.receive_serf(LeaveIntent(5, "n3"))
    rig.receive(Dead(1, "n2", LOCAL_NAME), Dead(1, "n3", "n3"))
    rig.run(90)
    assert {member.name for member in rig.core.members()} == {LOCAL_NAME, "n2", "n3"}
    rig.run(30)
    assert {member.name for member in rig.core.members()} == {LOCAL_NAME, "n2"}
    rig.run(100)
    assert {member.name for member in rig.core.members()} == {LOCAL_NAME}
    assert kinds(rig.take_events()) == [MemberFailed, MemberLeft, MemberReaped, MemberReaped]


@pytest.mark.parametrize(("advertised", "seconds"), [("1m0s", 60), ("5m", 300), ("soon", 200), ("-1s", 200)])
def test_failed_member_is_reaped_after_the_timeout_that_it_advertises(advertised: str, seconds: float) -> None:
    rig = create_rig(reconnect_timeout=200.0)
    rig.receive(alive("n2", tags={"rc_tm": advertised}), Dead(1, "n2", LOCAL_NAME))
    rig.run(seconds - 1)
    assert rig.status("n2") is MemberStatus.FAILED
    rig.run(17)
    assert rig.core.member("n2") is None


def test_failed_member_is_reconnected() -> None:
    rig = create_rig("n2")
    rig.receive(Dead(1, "n2", LOCAL_NAME))
    rig.run(31)
    destinations = [stream.destination for stream in rig.core.take_streams()]
    assert destinations == [address_of("n2")]


# --- Push/pull ---


def local_state(rig: Rig) -> SerfState:
    return unpack(rig.core.local_state(list(rig.core.swim.members))[1:], SerfState)


def test_push_pull_merges_left_and_joined_members() -> None:
    rig = create_rig("n2", "n3", "n4")
    rig.receive(Dead(1, "n2", LOCAL_NAME))
    remote = SerfState(30, {"n2": 8, "n3": 12, "n5": 3}, ["n2"], 1, [], 1)
    rig.push_pull(state=serf_messages.encode(remote))
    assert rig.status("n2") is MemberStatus.LEFT
    ours = local_state(rig)
    assert ours.l_time == 30
    assert (ours.status_l_times["n2"], ours.status_l_times["n3"]) == (9, 12)
    assert ours.left_members == ["n2"]
    rig.push_pull(state=serf_messages.encode(remote))
    assert local_state(rig).status_l_times["n2"] == 9
    assert take_sent_user_messages(rig) == []


def test_push_pull_omits_leaving_members() -> None:
    rig = create_rig("n2")
    rig.receive_serf(LeaveIntent(5, "n2"))
    assert "n2" not in local_state(rig).status_l_times
    rig.receive(Dead(1, "n2", "n2"))
    assert (local_state(rig).status_l_times["n2"], local_state(rig).left_members) == (5, ["n2"])


def test_push_pull_delivers_missed_events_once_except_on_join() -> None:
    events = [None, EventsAt(7, [RecentEvent("a", b"1"), RecentEvent("b", None)]), None]
    remote = serf_messages.encode(SerfState(1, {}, [], 8, events, 1))
    rig = create_rig("n2")
    for _ in range(2):
        rig.push_pull(state=remote)
    assert rig.take_events() == [UserEvent("a", b"1", 7, False), UserEvent("b", b"", 7, False)]
    assert local_state(rig).events[7] == EventsAt(7, [RecentEvent("a", b"1"), RecentEvent("b", b"")])
    new_rig = create_rig("n2")
    stream = new_rig.core.join(address_of("n2"))
    stream.receive(encode_push_pull(PushPull(False, [node_record("n2")], remote)), new_rig.now)
    assert stream.error is None
    assert new_rig.take_events() == []
    new_rig.receive_serf(UserEventMessage(8, "new"), UserEventMessage(7, "old"))
    assert new_rig.take_events() == [UserEvent("new", b"", 8, False)]


@pytest.mark.parametrize("raw", [b"\x02", b"\x02\x80", b"\x01\x80", b"\x02\x81\xa6Events\xc0", b"\x02\x81\xa6Events\x91\x05"])
def test_push_pull_with_invalid_user_state_still_merges_nodes(raw: bytes) -> None:
    rig = create_rig()
    rig.push_pull(node_record("n2"), state=raw)
    assert rig.status("n2") is MemberStatus.ALIVE


def test_merge_check_error_is_logged() -> None:
    seen: list[Member] = []

    def check(members: object) -> None:
        seen.extend(cast(list[Member], members))
        raise RefusedMerge("Member 'n2' part of wrong datacenter 'dc2'")

    rig = Rig(merge_check=check)
    rig.push_pull(node_record("n2"), node_record("n3", NodeState.LEFT), join=True)
    assert [(member.name, member.status) for member in seen] == [("n2", MemberStatus.NONE), ("n3", MemberStatus.LEFT)]
    rig.receive(alive("n2"))
    assert rig.core.member("n2") is None
    assert all("Member 'n2' part of wrong datacenter 'dc2'" in str(warning) for warning in rig.core.take_warnings())


# --- User events ---


def test_user_event_is_delivered_locally_and_broadcast() -> None:
    rig = create_rig("n2", "n3")
    rig.core.send_user_event("deploy", b"v1", True, rig.now)
    rig.core.send_user_event("deploy", b"v1", True, rig.now)
    assert rig.take_events() == [UserEvent("deploy", b"v1", 1, True), UserEvent("deploy", b"v1", 2, True)]
    sent = take_sent_user_messages(rig)
    assert sent.count(serf_messages.encode(UserEventMessage(1, "deploy", b"v1", True))) == 4


def test_duplicate_and_old_user_events_are_ignored() -> None:
    rig = create_rig("n2")
    first, other = UserEventMessage(600, "a", b"x"), UserEventMessage(600, "a", b"y")
    rig.receive_serf(first, other, first, other)
    assert [cast(UserEvent, event).payload for event in rig.take_events()] == [b"x", b"y"]
    rig.receive_serf(UserEventMessage(600 - RING_SIZE, "old"), UserEventMessage(601 - RING_SIZE, "just in time"))
    assert [cast(UserEvent, event).name for event in rig.take_events()] == ["just in time"]


def test_user_event_above_size_limit_is_rejected() -> None:
    rig = create_rig()
    with pytest.raises(UserEventTooLarge, match="limit of 512 bytes before encoding"):
        rig.core.send_user_event("name", bytes(509), False, rig.now)
    with pytest.raises(UserEventTooLarge, match="limit of 512 bytes after encoding"):
        rig.core.send_user_event("name", bytes(508), False, rig.now)
    rig.core.send_user_event("name", bytes(450), False, rig.now)


# --- Queries ---


def take_responses(rig: Rig) -> list[QueryResponse]:
    """Return the responses that were sent directly to n2, the sender of the queries."""
    found = []
    for destination, message in rig.take_sent():
        if destination == address_of("n2") and isinstance(message, bytes) and message[0] == SerfKind.QUERY_RESPONSE:
            found.append(unpack(message[1:], QueryResponse))
    return found


def test_query_is_forwarded_once_and_acknowledged_on_request() -> None:
    rig = create_rig("n2", "n3")
    sent_query = query("deploy?", flags=1)
    rig.receive_serf(sent_query)
    rig.receive_serf(sent_query)
    assert take_responses(rig) == [QueryResponse(5, 99, LOCAL_NAME, 1, None)]
    assert take_sent_user_messages(rig).count(serf_messages.encode(sent_query)) == 4
    rig.receive_serf(query("quiet", id=100, flags=2))
    assert take_sent_user_messages(rig) == []
    assert rig.take_events() == []


def test_query_filters_select_responding_nodes() -> None:
    rig = create_rig("n2", tags={"role": "web-7"})
    by_name = [bytes((0,)) + b"\x92\xa2me\xa2n9", bytes((0,)) + b"\x91\xa2n9"]
    by_tag = [bytes((1,)) + pack(TagFilter("role", "^web-[0-9]$")), bytes((1,)) + pack(TagFilter("role", "^db"))]
    cases = [([by_name[0], by_tag[0]], 1), ([by_name[1]], 0), ([by_name[0], by_tag[1]], 0), ([], 1)]
    for number, (filters, response_count) in enumerate(cases):
        rig.receive_serf(query("any", id=number, flags=1, filters=filters))
        assert len(take_responses(rig)) == response_count
    before = rig.swim.counters["bad packets"]
    for number, broken in enumerate(
        [b"", b"\x09", b"\x01" + pack(TagFilter("role", "(")), b"\x01" + pack(TagFilter("a", "x" * 999))]
    ):
        rig.receive_serf(query("any", id=50 + number, flags=1, filters=[broken]))
    assert take_responses(rig) == []
    assert rig.swim.counters["bad packets"] == before + 4


def run_key_query(rig: Rig, operation: str, payload: bytes, number: int) -> KeyResponse:
    rig.receive_serf(query(operation, payload, id=number))
    (response,) = take_responses(rig)
    assert response.payload is not None
    assert response.payload[0] == SerfKind.KEY_RESPONSE
    return unpack(response.payload[1:], KeyResponse)


def test_key_queries_change_keyring() -> None:
    rig = create_rig("n2")
    old, new = bytes(16), bytes(range(32))
    request = serf_messages.encode(serf_messages.KeyRequest(new))
    assert run_key_query(rig, keys.LIST, b"", 1) == KeyResponse(message="Keyring is empty (encryption not enabled)")
    assert run_key_query(rig, keys.USE, request, 2) == KeyResponse(message="No keyring to modify (encryption not enabled)")
    rig.protection.keyring, rig.protection.verify_incoming, rig.protection.verify_outgoing = Keyring([old]), False, False
    assert run_key_query(rig, keys.USE, request, 3).message == "requested key is not in the keyring"
    assert run_key_query(rig, keys.INSTALL, request, 4) == KeyResponse(result=True)
    assert run_key_query(rig, keys.USE, request, 5) == KeyResponse(result=True)
    listed = run_key_query(rig, keys.LIST, b"", 6)
    texts = [base64.b64encode(key).decode() for key in (new, old)]
    assert (listed.keys, listed.primary_key) == (texts, texts[0])
    assert rig.take_events() == [KeyringChanged([old, new]), KeyringChanged([new, old])]
    assert not run_key_query(rig, keys.INSTALL, b"nonsense", 7).result


def test_long_key_list_is_truncated_to_size_limit() -> None:
    many = KeyResponse(result=True, keys=[base64.b64encode(random.Random(i).randbytes(32)).decode() for i in range(50)])
    encoded = keys.encode_truncated(many, 900)
    assert len(encoded) <= 900
    cut = unpack(encoded[1:], KeyResponse)
    assert cut.message == f"truncated key list response, showing first {len(cut.keys or [])} of 50 keys"
    assert len(cut.keys or []) > 10


def test_conflict_query_returns_known_member() -> None:
    rig = create_rig("n2", "n3")
    rig.receive_serf(query("_serf_conflict", b"n3"))
    (response,) = take_responses(rig)
    assert response.payload is not None
    conflict = unpack(response.payload[1:], ConflictResponse)
    assert (conflict.name, conflict.addr, conflict.status) == ("n3", pack_ip("10.0.0.3"), 1)
    for number, name in enumerate((b"unknown", LOCAL_NAME.encode())):
        rig.receive_serf(query("_serf_conflict", name, id=number))
    assert take_responses(rig) == []


def test_query_ends_after_all_responses_or_timeout() -> None:
    rig = create_rig("n2", "n3")
    rig.protection.keyring, rig.protection.verify_incoming, rig.protection.verify_outgoing = Keyring([bytes(16)]), False, False
    results: list[keys.KeyResult] = []
    rig.core.run_key_operation(keys.LIST, b"", results.append, rig.now)
    sent_query = next(unpack(message[1:], Query) for message in take_sent_user_messages(rig, 1.0))
    text = base64.b64encode(bytes(16)).decode()
    success = serf_messages.encode(KeyResponse(result=True, keys=[text], primary_key=text))
    failure = serf_messages.encode(KeyResponse(result=False, message="no"))
    rig.receive_serf(
        QueryResponse(sent_query.l_time, sent_query.id, "n2", 0, success),
        QueryResponse(sent_query.l_time, sent_query.id, "n2", 0, failure),
    )
    assert results == []
    rig.run(1.0)
    rig.receive_serf(QueryResponse(sent_query.l_time, sent_query.id, "n3", 0, failure))
    (result,) = results
    assert (result.nodes, result.responses, result.errors, result.messages) == (3, 3, 1, {"n3": "no"})
    assert (result.keys, result.primary_keys) == ({text: 2}, {text: 2})
    rig.core.run_key_operation(keys.LIST, b"", results.append, rig.now)
    rig.run(3.1)
    assert len(results) == 1
    rig.run(0.2)
    assert results[1].responses == 1


def test_query_response_is_also_sent_through_relays() -> None:
    rig = create_rig("n2", "n3", "n4")
    rig.receive_serf(query("any", flags=1, relay_factor=2))
    direct_response = serf_messages.encode(QueryResponse(5, 99, LOCAL_NAME, 1, None))
    sent = [(destination, message) for destination, message in rig.take_sent() if message[:1] != bytes((SerfKind.QUERY,))]
    assert (address_of("n2"), direct_response) in sent
    header = pack(RelayHeader(RelayAddress(pack_ip("10.0.0.2"), 7946), "n2"))
    relayed = [(destination, message) for destination, message in sent if message != direct_response]
    assert len({destination for destination, _ in relayed}) == 2
    assert {message for _, message in relayed} == {bytes((SerfKind.RELAY,)) + header + direct_response}
    # In a cluster that is hardly larger than the number of relays, responses are not relayed.
    rig.receive_serf(query("any", id=100, flags=1, relay_factor=4))
    assert [message[0] for _, message in rig.take_sent() if message[0] == SerfKind.RELAY] == []


def test_key_query_contains_relay_factor() -> None:
    rig = create_rig("n2", "n3")
    rig.protection.keyring, rig.protection.verify_incoming, rig.protection.verify_outgoing = Keyring([bytes(16)]), False, False
    results: list[keys.KeyResult] = []
    rig.core.run_key_operation(keys.LIST, b"", results.append, rig.now, relay_factor=3)
    sent_query = next(unpack(message[1:], Query) for message in take_sent_user_messages(rig, 1.0))
    assert sent_query.relay_factor == 3


def test_invalid_key_is_refused_before_query_is_sent() -> None:
    rig = create_rig("n2")
    rig.protection.keyring = Keyring([bytes(16)])
    with pytest.raises(KeyRefused, match="key size must be 16, 24 or 32 bytes"):
        rig.core.run_key_operation(keys.INSTALL, bytes(15), lambda result: None, rig.now)
    assert take_sent_user_messages(rig) == []
    assert rig.protection.keyring.keys == [bytes(16)]


def test_catastrophic_regex_in_query_filter_returns_quickly() -> None:
    rig = create_rig("n2", tags={"role": "a" * 400})
    rig.receive_serf(query("any", flags=1, filters=[bytes((1,)) + pack(TagFilter("role", "(a|a)*(a+)+(.*.*.*)*b$"))]))
    assert take_responses(rig) == []


def test_oversized_message_is_not_forwarded() -> None:
    rig = create_rig("n2")
    large = UserEventMessage(5, "large", bytes(2000))
    rig.receive_serf(large)
    assert [event.name for event in rig.take_events() if isinstance(event, UserEvent)] == ["large"]
    assert take_sent_user_messages(rig) == []
    assert rig.swim.counters["oversized messages"] == 1


def take_user_events(rig: Rig) -> list[tuple[str, bytes]]:
    return [(event.name, event.payload) for event in rig.take_events() if isinstance(event, UserEvent)]


def test_user_events_with_coalesce_flag_are_all_delivered() -> None:
    rig = create_rig("n2")
    rig.receive_serf(UserEventMessage(5, "deploy", b"1", True), UserEventMessage(6, "deploy", b"2", True))
    assert take_user_events(rig) == [("deploy", b"1"), ("deploy", b"2")]


def test_relay_message_is_forwarded_to_its_destination() -> None:
    rig = create_rig("n2", "n3")
    inner = serf_messages.encode(QueryResponse(1, 2, "n2"))
    header = RelayHeader(RelayAddress(pack_ip("10.0.0.3"), 7946), "n3")
    rig.core.receive_message(bytes((SerfKind.RELAY,)) + pack(header) + inner, address_of("n2"), rig.now)
    assert rig.take_sent() == [(address_of("n3"), inner)]


# --- Clocks and snapshots ---


def test_lamport_clock_advances_past_witnessed_times() -> None:
    clock = LamportClock()
    assert (clock.tick(), clock.tick(), clock.time) == (1, 2, 3)
    clock.witness(2)
    assert clock.time == 3
    clock.witness(10)
    assert clock.time == 11


def test_lamport_ring_rejects_duplicate_and_old_items() -> None:
    ring: LamportRing[str] = LamportRing()
    for time in range(1, 2 * RING_SIZE):
        assert ring.add_if_new(time, "x")
        assert not ring.add_if_new(time, "x")
    assert not ring.add_if_new(RING_SIZE - 1, "y")
    assert ring.add_if_new(RING_SIZE, "y")
    ring.min_time = 3 * RING_SIZE
    assert not ring.add_if_new(3 * RING_SIZE - 1, "y")
    assert ring.add_if_new(3 * RING_SIZE, "y")


def test_snapshot_restores_live_members_and_clocks() -> None:
    snapshot = Snapshot()
    member = create_rig("n2").core.member("n2")
    assert member is not None
    spaced = Member(**{**{field: getattr(member, field) for field in member.__struct_fields__}, "name": "a b", "address": "::1"})
    lines = [*snapshot.record(MemberJoined(member)), *snapshot.record(MemberJoined(spaced)), *snapshot.record_clocks((3, 0, 1))]
    assert lines == ["alive: n2 10.0.0.2:7946\n", "alive: a b [::1]:7946\n", "clock: 3\n", "query-clock: 1\n"]
    lines += snapshot.record(MemberFailed(member))
    lines += snapshot.record(MemberReaped(member))
    assert lines[4:] == ["not-alive: n2\n"]
    again = Snapshot()
    again.read([*lines, "coordinate: {}\n", "# comment\n", "alive: cut of", "clock: x\n", "\n"])
    assert again.nodes == snapshot.nodes == {"a b": ("::1", 7946)}
    assert list(again.clocks.values()) == [3, 0, 1]
    fresh = Snapshot()
    fresh.read(snapshot.lines())
    assert (fresh.nodes, fresh.clocks) == (again.nodes, again.clocks)


def test_leave_clears_snapshot_unless_keep_on_leave() -> None:
    lines = ["alive: a 10.0.0.1:1\n", "clock: 7\n", "leave\n"]
    default, keep_on_leave = Snapshot(), Snapshot(keep_on_leave=True)
    default.read(lines)
    keep_on_leave.read(lines)
    assert (default.nodes, default.clocks["clock"]) == ({}, 0)
    assert (keep_on_leave.nodes, keep_on_leave.clocks["clock"]) == ({"a": ("10.0.0.1", 1)}, 7)


def test_restored_snapshot_suppresses_old_events() -> None:
    snapshot = Snapshot()
    snapshot.read(["clock: 10\n", "event-clock: 20\n", "query-clock: 30\n"])
    rig = Rig(timing=NO_PROBES)
    rig.core.restore(snapshot)
    rig.receive_serf(UserEventMessage(20, "old"), UserEventMessage(21, "new"))
    assert rig.take_events() == [UserEvent("new", b"", 21, False)]
    stats = rig.core.stats()
    assert (stats["member_time"], stats["event_time"], stats["query_time"]) == ("11", "22", "31")


def test_oversized_tag_update_is_rejected_without_change() -> None:
    rig = create_rig()
    with pytest.raises(TagsTooLarge):
        rig.core.update_tags({"a": "x" * 600}, rig.now)
    assert rig.core.local_member().tags == {}
    assert rig.swim.local_node.incarnation == 1
