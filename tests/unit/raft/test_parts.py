"""Quorum arithmetic, membership changes and message encoding."""

import itertools
import random

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.identifiers import Address, ServerId
from discovery.raft import messages as m
from discovery.raft.configuration import ChangeKind, ConfigurationChange, change_configuration, check_configuration
from discovery.raft.errors import ConfigurationRefused
from discovery.raft.quorum import VoteResult, majority, reached_by_majority, tally

from .rig import NAMES, S1, S2, S3, S8, S9, covers, members

# --- Majorities ---


@covers(65, 163)
@settings(deadline=None)
@given(st.lists(st.integers(0, 9), max_size=7))
def test_majority_value_is_reached_by_more_than_half(values: list[int]) -> None:
    voters = NAMES[: len(values)]
    table = dict(zip(voters, values, strict=True))
    reached = [value for value in range(10) if sum(table[voter] >= value for voter in voters) > len(voters) / 2]
    assert reached_by_majority(voters, table.__getitem__, 0) == max(reached, default=0)


@covers(65)
def test_election_ends_as_soon_as_the_result_is_certain() -> None:
    """Checks up to seven voters and every combination of replies."""
    for size in range(1, 8):
        voters = NAMES[:size]
        for replies in itertools.product((True, False, None), repeat=size):
            votes = {voter: reply for voter, reply in zip(voters, replies, strict=True) if reply is not None}
            granted, pending = sum(reply is True for reply in replies), replies.count(None)
            expected = VoteResult.PENDING
            if granted > size / 2:
                expected = VoteResult.WON
            elif granted + pending <= size / 2:
                expected = VoteResult.LOST
            assert tally(voters, votes) is expected, (voters, votes)


@covers(163)
def test_only_voters_are_counted() -> None:
    assert tally((S1, S2, S3), {S8: True, S9: True, S1: True}) is VoteResult.PENDING
    assert tally((S1, S2, S3), {S8: False, S9: False, S1: False}) is VoteResult.PENDING


@covers(163)
def test_configuration_without_voters_has_no_majority() -> None:
    assert reached_by_majority((), lambda voter: 5, 0) == 0
    assert tally((), {}) is VoteResult.LOST


@pytest.mark.parametrize(("voters", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)])
def test_majority_size(voters: int, needed: int) -> None:
    assert majority(voters) == needed


# --- Membership changes ---

BEFORE = members(("a", "b"), ("c",))


@covers(155)
@pytest.mark.parametrize(
    ("kind", "server", "address", "after"),
    [
        (ChangeKind.ADD_VOTER, "d", "d:1", "a:1 b:1 d:1 (c:1)"),
        (ChangeKind.ADD_VOTER, "c", "c:1", "a:1 b:1 c:1"),
        (ChangeKind.ADD_VOTER, "b", "b:2", "a:1 b:2 (c:1)"),
        (ChangeKind.ADD_VOTER, "b", "b:1", "a:1 b:1 (c:1)"),
        (ChangeKind.ADD_NONVOTER, "d", "d:1", "a:1 b:1 (c:1) (d:1)"),
        (ChangeKind.ADD_NONVOTER, "b", "b:2", "a:1 b:2 (c:1)"),
        (ChangeKind.ADD_NONVOTER, "c", "c:2", "a:1 b:1 (c:2)"),
        (ChangeKind.DEMOTE_VOTER, "b", "", "a:1 (b:1) (c:1)"),
        (ChangeKind.DEMOTE_VOTER, "c", "", "a:1 b:1 (c:1)"),
        (ChangeKind.DEMOTE_VOTER, "x", "", "a:1 b:1 (c:1)"),
        (ChangeKind.REMOVE_SERVER, "b", "", "a:1 (c:1)"),
        (ChangeKind.REMOVE_SERVER, "c", "", "a:1 b:1"),
        (ChangeKind.REMOVE_SERVER, "x", "", "a:1 b:1 (c:1)"),
    ],
)
def test_membership_change_result(kind: ChangeKind, server: str, address: str, after: str) -> None:
    result = change_configuration(BEFORE, ConfigurationChange(kind, ServerId(server), Address(address)))
    voters = [server_entry.address for server_entry in result.servers if server_entry.voter]
    learners = [f"({server_entry.address})" for server_entry in result.servers if not server_entry.voter]
    assert " ".join([*voters, *learners]) == after


@covers(155, 152)
@pytest.mark.parametrize(
    ("before", "kind", "server", "address", "reason"),
    [
        (BEFORE, ChangeKind.ADD_VOTER, "d", "a:1", "addresses"),
        (BEFORE, ChangeKind.ADD_VOTER, "d", "", "addresses"),
        (BEFORE, ChangeKind.ADD_VOTER, "", "d:1", "ids"),
        (members(("a",), ("c",)), ChangeKind.DEMOTE_VOTER, "a", "", "at least one voter"),
        (members(("a",), ("c",)), ChangeKind.REMOVE_SERVER, "a", "", "at least one voter"),
    ],
)
def test_invalid_membership_change_is_refused(
    before: m.Configuration, kind: ChangeKind, server: str, address: str, reason: str
) -> None:
    with pytest.raises(ConfigurationRefused, match=reason):
        change_configuration(before, ConfigurationChange(kind, ServerId(server), Address(address)))


@pytest.mark.parametrize(
    "servers",
    [
        (),
        (m.Server(ServerId("a"), Address("a:1"), voter=False),),
        (m.Server(ServerId("a"), Address("a:1")), m.Server(ServerId("a"), Address("a:2"))),
        (m.Server(ServerId("a"), Address("a:1")), m.Server(ServerId("b"), Address("a:1"))),
    ],
)
def test_invalid_configuration_is_refused(servers: tuple[m.Server, ...]) -> None:
    with pytest.raises(ConfigurationRefused):
        check_configuration(m.Configuration(servers))


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from(list(ChangeKind)), st.sampled_from(NAMES)), max_size=30))
def test_successive_configurations_have_overlapping_majorities(changes: list[tuple[ChangeKind, str]]) -> None:
    """Any majority of the old configuration must share a server with any majority of the new one."""
    current = members((S1, S2, S3))
    for kind, server in changes:
        try:
            changed = change_configuration(current, ConfigurationChange(kind, ServerId(server), Address(f"{server}:1")))
        except ConfigurationRefused:
            continue
        old, new = current.voters(), changed.voters()
        servers = len(old | new)
        assert majority(len(old)) + majority(len(new)) > servers
        current = changed


# --- Encoding ---

META = m.SnapshotMeta(9, 2, members(("a", "b"), ("c",)), 4, 1234, "ab" * 32)
EXAMPLES: list[m.PeerMessage] = [
    m.AppendEntries(
        ServerId("a"),
        ServerId("b"),
        3,
        4,
        2,
        4,
        (m.Entry(5, 3, m.EntryKind.COMMAND, b"\0\xff"), m.Entry(6, 3, m.EntryKind.NOOP, b"")),
    ),
    m.AppendReply(ServerId("a"), ServerId("b"), 3, False, 4, 3, 2),
    m.Heartbeat(ServerId("a"), ServerId("b"), 3, 4, 17),
    m.HeartbeatReply(ServerId("a"), ServerId("b"), 3, 17),
    m.RequestVote(ServerId("a"), ServerId("b"), 3, 4, 2, pre_vote=True, transfer=False),
    m.VoteReply(ServerId("a"), ServerId("b"), 3, granted=True, pre_vote=True),
    m.TimeoutNow(ServerId("a"), ServerId("b"), 3),
]


def test_frame_preserves_all_message_kinds_and_their_order() -> None:
    assert m.decode(m.encode(EXAMPLES)) == EXAMPLES
    assert {type(example) for example in EXAMPLES} == set(m.PeerMessage.__args__)


@pytest.mark.parametrize(
    "message", [m.InstallSnapshot(ServerId("a"), ServerId("b"), 3, META), m.SnapshotProgress(ServerId("a"), ServerId("b"), 3)]
)
def test_notices_of_the_snapshot_receiver_are_refused_in_frames(message: m.Message) -> None:
    with pytest.raises(msgspec.DecodeError):
        m.decode(m.encode([message]))


@pytest.mark.parametrize("number", [-1, (1 << 62) + 1, (1 << 64) - 1])
def test_numbers_that_the_log_cannot_store_are_refused(number: int) -> None:
    for example in EXAMPLES:
        with pytest.raises(msgspec.DecodeError):
            m.decode(m.encode([msgspec.structs.replace(example, term=number)]))


@settings(deadline=None)
@given(st.binary(max_size=200))
def test_random_bytes_are_refused_or_decoded_consistently(frame: bytes) -> None:
    try:
        decoded = m.decode(frame)
    except msgspec.DecodeError:
        return
    assert m.decode(m.encode(decoded)) == decoded


def test_corrupt_frame_raises_only_decode_errors() -> None:
    frame, rng = m.encode(EXAMPLES), random.Random(1)
    for _ in range(3000):
        corrupt = bytearray(frame)
        corrupt[rng.randrange(len(corrupt))] ^= 1 << rng.randrange(8)
        try:
            m.decode(corrupt)
        except msgspec.DecodeError, UnicodeDecodeError:
            continue


def test_configuration_encoding_round_trip() -> None:
    assert m.decode_configuration(m.encode_configuration(META.configuration)) == META.configuration
    with pytest.raises(msgspec.DecodeError):
        m.decode_configuration(b"\x01")


@covers(184)
def test_unknown_message_and_entry_kinds_are_refused() -> None:
    with pytest.raises(msgspec.DecodeError):
        m.decode(msgspec.msgpack.encode([[99, "a", "b", 3]]))
    with pytest.raises(msgspec.DecodeError):
        m.decode(m.encode([m.AppendEntries("a", "b", 3, 4, 2, 4, (m.Entry(5, 3, 9, b""),))]))


def test_additional_message_fields_are_ignored() -> None:
    """A later version may add fields at the end."""
    newer = msgspec.msgpack.encode([[4, "a", "b", 3, 17, 0, None, "something new"]])
    assert m.decode(newer) == [m.HeartbeatReply(ServerId("a"), ServerId("b"), 3, 17)]


@pytest.mark.parametrize(
    "data", [b"\xc1", b"\x91\x94\x09\xa1\xff\xa0\x00", b"\x91" * 5000], ids=["invalid", "not UTF-8", "deeply nested"]
)
def test_invalid_message_raises_decode_error(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        m.decode(data)
    with pytest.raises(msgspec.DecodeError):
        m.decode_configuration(data)
