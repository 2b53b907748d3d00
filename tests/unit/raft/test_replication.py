"""Log replication (paper, 5.3 and 5.4.2)."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.identifiers import ServerId
from discovery.raft.core import Raft, Role
from discovery.raft.errors import MalformedMessage, NotLeader
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Message,
    TimeoutNow,
)

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S5,
    S7,
    S9,
    Cluster,
    as_candidate,
    as_follower,
    as_leader,
    command,
    covers,
    log_of,
    process_ready,
    raft,
    step,
    terms_of,
)


def acknowledge(core: Raft, peer: str, index: int) -> None:
    step(core, AppendReply(ServerId(peer), S1, core.term, True, index))


def append(prev: tuple[int, int], entries: Sequence[Entry] = (), *, term: int = 9, commit: int = 0) -> AppendEntries:
    return AppendEntries(S2, S1, term, *prev, commit, tuple(entries))


# --- Leaders ---


@covers(54)
def test_proposal_is_appended_and_sent_before_it_is_committed() -> None:
    core = as_leader(raft(terms=[1]))
    for peer in (S2, S3):
        acknowledge(core, peer, 2)
    assert core.propose(b"x") == (3, 2)
    outcome = process_ready(core)
    assert [(message.target, message.entries) for message in outcome.of(AppendEntries)] == [
        (peer, (command(3, 2, b"x"),)) for peer in (S2, S3)
    ]
    assert (core.last_index, core.commit_index) == (3, 2)


@covers(55)
@pytest.mark.parametrize(
    ("size", "acks", "commits"),
    [(1, 0, True), (3, 0, False), (3, 1, True), (3, 2, True), (4, 1, False), (4, 2, True), (5, 1, False), (5, 2, True)],
)
def test_entry_is_committed_by_a_majority(size: int, acks: int, commits: bool) -> None:
    core = as_leader(raft(voters=NAMES[:size]))
    index, _ = core.propose(b"x")
    process_ready(core)
    for peer in NAMES[1 : 1 + acks]:
        acknowledge(core, peer, index)
    assert (core.commit_index == index) is commits
    assert (core.applied_index == index) is commits


@covers(56, 68)
def test_earlier_terms_are_committed_with_an_entry_of_current_term() -> None:
    core = as_leader(raft(terms=[1, 2, 2], term=3, max_message_bytes=1))
    outcome = process_ready(core)
    for index in (1, 2, 3):
        acknowledge(core, S2, index)
    assert core.commit_index == 0
    core.step(AppendReply(S2, S1, core.term, True, 4), 0.0)
    outcome = process_ready(core)
    assert [entry.index for entry in outcome.committed] == [1, 2, 3, 4]


@covers(68)
def test_figure_8_majority_does_not_commit_an_old_entry() -> None:
    """In term 4, s1 replicates its entry of term 2 to a majority and crashes. s5 can still be elected and overwrite the entry."""
    logs = {S1: [1, 2], S2: [1, 2], S3: [1], S4: [1], S5: [1, 3]}
    cluster = Cluster(5, terms=logs, term={S1: 3, S2: 3, S3: 3, S4: 3, S5: 3}, max_message_bytes=1)
    cluster.isolate(S5)

    def before_the_new_term_arrives(message: Message) -> bool:
        new = isinstance(message, AppendEntries) and any(entry.term == 4 for entry in message.entries)
        return not (new and cluster.terms(message.target) == [1, 2])

    cluster.message_filter = before_the_new_term_arrives
    cluster.elect(S1)
    assert [cluster.terms(name) for name in NAMES[:4]] == [[1, 2, 4], [1, 2], [1, 2], [1, 2]]
    assert cluster[S1].commit_index == 0
    cluster.heal()
    cluster.message_filter = lambda message: True
    cluster.crash(S1)
    cluster.forget_leader()
    cluster.expire(S5)
    cluster.stabilize()
    assert cluster[S5].term == 4
    cluster.elect(S5)
    cluster.restart(S1)
    cluster.advance_time(2)
    assert [cluster.terms(name) for name in NAMES[:5]] == [[1, 3, 5]] * 5


@covers(69)
@pytest.mark.parametrize(
    ("matches", "terms", "committed"),
    [
        ([1], [1], 2),
        ([2], [1, 1], 3),
        ([1, 1], [1], 0),
        ([2, 2], [1], 2),
        ([2, 1], [1], 2),
        ([1, 1], [1, 1], 0),
        ([2, 2], [1, 1], 0),
        ([3, 0], [1, 1], 3),
        ([3, 3], [1, 1], 3),
        ([2, 2, 0], [1], 2),
        ([2, 0, 0], [1], 0),
        ([2, 2, 2], [1], 2),
        ([3, 3, 1], [1, 1], 3),
        ([3, 2, 1], [1, 1], 0),
    ],
)
def test_commit_index_needs_majority_and_current_term(matches: list[int], terms: list[int], committed: int) -> None:
    """The leader has `terms` and then its own entry. `matches` are the match indexes of its followers.

    With one element in `matches`, the leader is the only voter.
    """
    voters = NAMES[: 1 + len(matches)] if len(matches) > 1 else NAMES[:1]
    core = as_leader(raft(voters=voters, terms=terms, term=1))
    for peer, match in zip(voters[1:], matches, strict=False):
        if match:
            acknowledge(core, peer, match)
    assert core.commit_index == committed


@covers(64, 163)
def test_learner_receives_entries_but_does_not_count_for_commits() -> None:
    cluster = Cluster((S1, S2), [S3])
    cluster.elect(S1)
    cluster.isolate(S2)
    index, _ = cluster.propose(S1, b"x")
    assert cluster[S3].last_index == index
    assert cluster[S1].commit_index < index
    cluster.heal()
    cluster.advance_time(0.5)
    cluster.assert_equal()
    assert cluster.applied(S3) == [b"x"]


@covers(63)
def test_heartbeat_commit_is_limited_to_the_follower_match() -> None:
    core = as_leader(raft(voters=NAMES[:5], terms=[1, 1, 1]))
    for peer, match in ((S2, 4), (S3, 4), (S4, 2)):
        acknowledge(core, peer, match)
    assert core.commit_index == 4
    core.tick(core._leader._heartbeat_due if core._leader else 0)
    assert {beat.target: beat.commit for beat in process_ready(core).of(Heartbeat)} == {S2: 4, S3: 4, S4: 2, S5: 0}
    for start in (as_follower, as_candidate):
        other = start(raft())
        other.tick(0.1)
        assert process_ready(other).of(Heartbeat) == []


@covers(66)
@pytest.mark.parametrize(
    ("reply", "match", "following"),
    [
        (AppendReply(S2, S1, 2, True, 0), 0, 1),
        (AppendReply(S2, S1, 2, True, 2), 2, 3),
        (AppendReply(S2, S1, 2, True, 4), 4, 5),
        (AppendReply(S2, S1, 2, False, 3, 2, 1), 0, 3),
        (AppendReply(S2, S1, 2, False, 3, 0, 0), 0, 1),
        (AppendReply(S2, S1, 2, False, 2, 1, 1), 0, 4),
        (AppendReply(S2, S1, 1, True, 4), 0, 4),
    ],
)
def test_append_reply_updates_match_and_next(reply: AppendReply, match: int, following: int) -> None:
    """The leader has the entries 1@1 2@1 3@1 4@2 and probes after 3@1.

    A success below the probed index shows where to continue. Rejections of other indexes and replies of an earlier term are
    outdated.
    """
    core = as_leader(raft(terms=[1, 1, 1]))
    core.step(reply, 0.0)
    progress = core.progress[S2]
    assert (progress.match, progress.next) == (match, following)


@covers(66)
def test_reply_beyond_the_log_is_malformed() -> None:
    core = as_leader(raft(terms=[1]))
    with pytest.raises(MalformedMessage, match="replied for index 9"):
        core.step(AppendReply(S2, S1, core.term, True, 9), 0.0)
    with pytest.raises(MalformedMessage, match="replied to round 99"):
        core.step(HeartbeatReply(S2, S1, core.term, 99), 0.0)


@covers(66, 76)
def test_repeated_reply_has_no_effect() -> None:
    core = as_leader(raft(terms=[1, 1]))
    acknowledge(core, S2, 3)
    acknowledge(core, S3, 3)
    before = repr(core.progress[S2]), core.commit_index
    acknowledge(core, S2, 3)
    acknowledge(core, S2, 2)
    assert (repr(core.progress[S2]), core.commit_index) == before


@covers(73)
def test_replies_of_unknown_servers_are_ignored() -> None:
    core = as_leader(raft(terms=[1]))
    acknowledge(core, S9, 2)
    step(core, HeartbeatReply(S9, S1, core.term, 1), AppendReply(S9, S1, core.term, False, 1))
    assert core.commit_index == 0
    assert S9 not in core.progress


@covers(73)
@pytest.mark.parametrize(
    "entries",
    [
        (command(3, 1),),
        (command(2, 1), command(4, 1)),
        (command(2, 10),),
        (command(2, 2), command(3, 1)),
        (Entry(2, 2, EntryKind.CONFIGURATION, b"no configuration"),),
    ],
)
def test_invalid_append_is_malformed(entries: tuple[Entry, ...]) -> None:
    core = raft(terms=[1])
    with pytest.raises(MalformedMessage):
        core.step(append((1, 1), entries), 0.0)
    assert terms_of(core) == [1]


@covers(71)
def test_follower_refuses_requests_and_names_the_leader() -> None:
    follower = as_follower(raft(), S2)
    for request in (
        lambda: follower.propose(b"x"),
        lambda: follower.read_index(0.0),
        lambda: follower.transfer_leadership(None, 0.0),
    ):
        with pytest.raises(NotLeader) as refusal:
            request()
        assert refusal.value.leader_id == S2
    with pytest.raises(NotLeader, match="unknown"):
        as_candidate(raft()).propose(b"x")


@covers(54)
def test_single_proposal_is_sent_at_once() -> None:
    """The leader does not wait for more proposals."""
    core = as_leader(raft())
    acknowledge(core, S2, 1)
    acknowledge(core, S3, 1)
    core.propose(b"x")
    ready = core.ready(write=False)
    assert ready is not None
    assert [message.target for message in ready.messages] == [S2, S3]


def test_commit_index_is_sent_with_the_next_append() -> None:
    core = as_leader(raft(commit_notice_delay=0.005))
    for peer in (S2, S3):
        acknowledge(core, peer, 1)
    index, _ = core.propose(b"x")
    process_ready(core)
    core.step(AppendReply(S2, S1, 1, True, index), 0.001)
    assert core.commit_index == index
    assert process_ready(core).of(AppendEntries) == []
    core.propose(b"y")
    assert [message.commit for message in process_ready(core).of(AppendEntries)] == [index, index]


def test_commit_index_is_sent_alone_after_the_notice_delay() -> None:
    core = as_leader(raft(commit_notice_delay=0.005))
    for peer in (S2, S3):
        acknowledge(core, peer, 1)
    index, _ = core.propose(b"x")
    process_ready(core)
    core.step(AppendReply(S2, S1, 1, True, index), 0.001)
    process_ready(core)
    assert core.deadline() <= 0.006
    core.tick(core.deadline())
    assert [(message.commit, message.entries) for message in process_ready(core).of(AppendEntries)] == [(index, ()), (index, ())]
    assert core.deadline() > 0.006


def test_follower_does_not_reply_to_a_commit_notice_that_only_repeats_its_acknowledgement() -> None:
    core = as_leader(raft(commit_notice_delay=0.005))
    for peer in (S2, S3):
        acknowledge(core, peer, 1)
    index, _ = core.propose(b"x")
    process_ready(core)
    core.step(AppendReply(S2, S1, 1, True, index), 0.001)
    process_ready(core)
    core.tick(core.deadline())
    # The acknowledgement of S3 may have been lost.
    assert {each.target: each.is_notice for each in process_ready(core).of(AppendEntries)} == {S2: True, S3: False}

    follower = as_follower(raft())
    step(follower, AppendEntries(S2, S1, follower.term, 0, 0, 0, (command(1, follower.term),)))
    notice = AppendEntries(S2, S1, follower.term, 1, follower.term, 1, is_notice=True)
    assert not step(follower, notice).of(AppendReply)
    assert follower.commit_index == 1
    # A follower that has lost entries must still say so.
    assert not step(follower, AppendEntries(S2, S1, follower.term, 2, follower.term, 2, is_notice=True)).one(AppendReply).success


def test_commit_index_is_not_sent_twice() -> None:
    """A single client writes repeatedly. Each append contains the commit index of the previous write."""
    core = as_leader(raft(commit_notice_delay=0.005))
    for peer in (S2, S3):
        acknowledge(core, peer, 1)
    for number in range(20):
        now = number * 0.002
        core.tick(now)
        index, _ = core.propose(b"x")
        appends = process_ready(core).of(AppendEntries)
        assert [(message.commit, len(message.entries)) for message in appends] == [(index - 1, 1)] * 2
        for peer in (S2, S3):
            core.step(AppendReply(peer, S1, 1, True, index), now + 0.001)
        assert process_ready(core).of(AppendEntries) == []
    core.tick(now + 0.006)
    assert [message.commit for message in process_ready(core).of(AppendEntries)] == [index, index]


# --- Followers ---


@covers(58)
@pytest.mark.parametrize(
    ("prev", "success", "hint"),
    [((0, 0), True, None), ((1, 1), True, None), ((2, 2), True, None), ((2, 1), False, (1, 1)), ((3, 3), False, (2, 2))],
)
def test_append_must_follow_a_matching_entry(prev: tuple[int, int], success: bool, hint: tuple[int, int] | None) -> None:
    """The log is 1@1 2@2."""
    core = raft(terms=[1, 2])
    reply = step(core, append(prev)).one(AppendReply)
    assert reply.success is success
    if hint:
        assert (reply.index, reply.hint_index, reply.hint_term) == (prev[0], *hint)
    else:
        assert reply.index == prev[0]


@covers(59)
@pytest.mark.parametrize(
    ("prev", "terms", "log", "written"),
    [
        ((2, 2), [3], [1, 2, 3], [3]),
        ((1, 1), [3, 4], [1, 3, 4], [2, 3]),
        ((0, 0), [1], [1, 2], []),
        ((0, 0), [3], [3], [1]),
        ((0, 0), [1, 2, 4], [1, 2, 4], [3]),
    ],
)
def test_append_replaces_only_conflicting_entries(
    prev: tuple[int, int], terms: list[int], log: list[int], written: list[int]
) -> None:
    """The log is 1@1 2@2. `written` contains the indexes that are written to disk."""
    core = raft(terms=[1, 2])
    outcome = step(core, append(prev, log_of(terms, prev[0] + 1)))
    assert terms_of(core) == log
    assert [entry.index for entry in outcome.entries] == written
    assert outcome.one(AppendReply).index == prev[0] + len(terms)


@covers(59)
def test_short_append_does_not_truncate_the_log() -> None:
    core = raft(terms=[1, 1, 1, 1])
    reply = step(core, append((1, 1), log_of([1], 2))).one(AppendReply)
    assert terms_of(core) == [1, 1, 1, 1]
    assert reply.index == 2


@covers(57)
@pytest.mark.parametrize("commit", [0, 1, 2, 3])
def test_committed_entries_are_applied_in_order(commit: int) -> None:
    core = raft()
    outcome = step(core, append((0, 0), log_of([1, 1, 2]), commit=commit))
    assert [entry.index for entry in outcome.committed] == list(range(1, commit + 1))
    assert core.applied_index == commit


@covers(61)
@pytest.mark.parametrize(
    ("prev", "terms", "commit", "committed"),
    [
        ((0, 0), [], 3, 0),
        ((0, 0), [1], 0, 0),
        ((0, 0), [1], 1, 1),
        ((0, 0), [1], 3, 1),
        ((1, 1), [], 1, 1),
        ((1, 1), [], 3, 1),
        ((1, 1), [2], 1, 1),
        ((1, 1), [2], 2, 2),
        ((1, 1), [2], 4, 2),
        ((2, 1), [2], 4, 3),
        ((2, 1), [], 4, 2),
    ],
)
def test_follower_commits_only_entries_that_match_the_leader(
    prev: tuple[int, int], terms: list[int], commit: int, committed: int
) -> None:
    """The log is 1@1 2@1 3@1. Its last entries may differ from the leader's."""
    core = raft(terms=[1, 1, 1])
    step(core, append(prev, log_of(terms, prev[0] + 1), commit=commit))
    assert core.commit_index == committed


@covers(62)
@pytest.mark.parametrize(("commit", "committed"), [(1, 2), (2, 2), (3, 3)])
def test_heartbeat_never_decreases_the_commit_index(commit: int, committed: int) -> None:
    core = raft(terms=[1, 1, 1], committed=2)
    step(core, Heartbeat(S2, S1, 1, commit, 1, 1))
    assert core.commit_index == committed


@pytest.mark.parametrize(
    ("prev", "terms", "index"), [((1, 1), [], 3), ((0, 0), [1], 3), ((1, 1), [1, 1, 1], 4), ((2, 1), [1], 3)]
)
def test_append_below_the_commit_index_always_matches(prev: tuple[int, int], terms: list[int], index: int) -> None:
    """The leader has all committed entries. The reply contains the index up to which the logs are equal."""
    core = raft(terms=[1, 1, 1], committed=3)
    reply = step(core, append(prev, log_of(terms, prev[0] + 1))).one(AppendReply)
    assert (reply.success, reply.index) == (True, index)
    assert terms_of(core)[:3] == [1, 1, 1]


@pytest.mark.parametrize(("prev", "terms"), [((2, 7), [7]), ((0, 0), [1, 7]), ((1, 1), [1, 2, 2])])
def test_append_that_contradicts_committed_entries_is_malformed(prev: tuple[int, int], terms: list[int]) -> None:
    core = raft(terms=[1, 1, 1], committed=3)
    with pytest.raises(MalformedMessage, match=r"\d@1 is committed here"):
        core.step(append(prev, log_of(terms, prev[0] + 1)), 0.0)
    assert terms_of(core) == [1, 1, 1]


def test_append_of_compacted_entries_succeeds() -> None:
    core = raft(base=(5, 2), terms=[2], committed=6)
    reply = step(core, append((1, 1), log_of([1, 2], 2))).one(AppendReply)
    assert (reply.success, reply.index) == (True, 6)


@covers(70)
def test_append_of_an_earlier_term_is_ignored() -> None:
    core = raft(terms=[1], term=5)
    step(core, append((1, 1), log_of([2], 2), term=4))
    assert terms_of(core) == [1]


@covers(75)
def test_appends_in_reverse_order_are_both_stored() -> None:
    core = raft(terms=[1])
    late, early = append((2, 2), log_of([2], 3)), append((1, 1), log_of([2], 2))
    assert step(core, late).one(AppendReply).success is False
    step(core, early, late, early)
    assert terms_of(core) == [1, 2, 2]


# --- Conflicts ---


@covers(74)
@pytest.mark.parametrize(
    ("leader", "follower", "hint", "following"),
    [
        ([1, 2, 2, 4, 4, 4, 4], [1, 2, 2, 3], (4, 3), 4),
        ([1, 2, 2, 4, 4, 4, 4], [1, 2, 2, 3, 3, 3, 3, 3], (7, 3), 4),
        ([1, 1, 1, 1, 1, 1, 1], [1, 1, 1], (3, 1), 4),
        ([1, 1, 1, 5, 5, 5, 5], [1, 1, 1, 4], (4, 4), 4),
        ([1, 1, 1, 4], [1, 1, 1, 5, 5, 5, 5], (3, 1), 4),
        ([1, 1, 1, 4, 5, 5], [1, 1, 1, 4, 4], (5, 4), 5),
        ([2, 5, 5, 5, 5, 5], [2, 4, 4, 4, 4, 4], (6, 4), 2),
        ([2, 2, 2, 2, 2, 5], [2, 4, 4, 4, 4, 4], (6, 4), 6),
        ([1, 3, 3, 3, 3], [], (0, 0), 1),
    ],
)
def test_refusal_skips_a_whole_term(leader: list[int], follower: list[int], hint: tuple[int, int], following: int) -> None:
    """The leader probes at its last entry.

    The follower replies with its last entry that can match, and the leader finds its own.
    """
    reply = step(raft(terms=follower, term=9), append((len(leader), leader[-1]), term=10)).one(AppendReply)
    assert (reply.success, reply.index, reply.hint_index, reply.hint_term) == (False, len(leader), *hint)
    core = as_leader(raft(terms=leader, term=9))
    core.step(AppendReply(S2, S1, 10, False, reply.index, reply.hint_index, reply.hint_term), 0.0)
    assert core.progress[S2].next == following


@covers(74)
def test_leader_sends_snapshot_for_compacted_entries() -> None:
    core = as_leader(raft(base=(5, 2), terms=[2, 3], committed=5))
    outcome = step(core, AppendReply(S2, S1, 4, False, 7, 2, 1))
    assert [header.target for header in outcome.snapshots] == [S2]


def refusals_until_equal(leader: Sequence[int], follower: Sequence[int]) -> int:
    """Return how often s2 rejects appends until it has the leader's log."""
    cluster = Cluster(3, terms={S1: leader, S2: follower, S3: leader}, term=dict.fromkeys(NAMES[:3], 20))
    refusals = 0

    def count(message: Message) -> bool:
        nonlocal refusals
        refusals += isinstance(message, AppendReply) and message.sender == S2 and not message.success
        return True

    cluster.message_filter = count
    cluster.elect(S1)
    assert cluster.terms(S2) == [*leader, 21]
    cluster.assert_equal()
    return refusals


FIGURE_7_LEADER = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
FIGURE_7_FOLLOWERS = {
    "a": [1, 1, 1, 4, 4, 5, 5, 6, 6],
    "b": [1, 1, 1, 4],
    "c": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
    "d": [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
    "e": [1, 1, 1, 4, 4, 4, 4],
    "f": [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
}


@covers(60, 77)
@pytest.mark.parametrize("follower", FIGURE_7_FOLLOWERS)
def test_each_follower_of_figure_7_gets_the_leader_log(follower: str) -> None:
    terms = FIGURE_7_FOLLOWERS[follower]
    assert refusals_until_equal(FIGURE_7_LEADER, terms) <= len(set(terms))


@covers(60)
def test_all_servers_of_figure_7_become_equal() -> None:
    logs = dict(zip(NAMES, [FIGURE_7_LEADER, *FIGURE_7_FOLLOWERS.values()], strict=True))
    cluster = Cluster(7, terms=logs, term=dict.fromkeys(NAMES, 7))
    cluster.isolate(S5)
    cluster.elect(S1)
    cluster.heal()
    cluster.advance_time(1)
    cluster.assert_equal()
    assert cluster.terms(S7) == [*FIGURE_7_LEADER, 8]


@covers(78)
@pytest.mark.parametrize(
    ("leader", "follower"),
    [
        ([1] * 10 + [5] * 1000, [1] * 10 + [2] * 500 + [3] * 500),
        ([1] * 10, [1] * 10 + [2] * 1000),
        ([1] * 10 + [2] * 1000 + [4] * 1000, [1] * 10 + [3] * 3),
        ([3] * 500, [1] * 200 + [2] * 200),
    ],
)
def test_long_conflicts_need_at_most_one_refusal_per_term(leader: list[int], follower: list[int]) -> None:
    terms = len(set(leader) | set(follower))
    assert refusals_until_equal(leader, follower) <= terms


@covers(78)
@settings(max_examples=60, deadline=None)
@given(
    leader=st.lists(st.integers(1, 6), min_size=1, max_size=30).map(sorted),
    follower=st.lists(st.integers(1, 6), max_size=30).map(sorted),
)
def test_random_conflicts_need_at_most_one_refusal_per_term(leader: list[int], follower: list[int]) -> None:
    """The logs are changed so that they satisfy log matching: they have the same entries up to a common prefix only."""
    shared = next((place for place, pair in enumerate(zip(leader, follower, strict=False)) if pair[0] != pair[1]), None)
    if shared is not None:
        follower = follower[:shared] + [term for term in follower[shared:] if term not in leader[shared:]]
    assert refusals_until_equal(leader, follower) <= len({*leader, *follower}) + 1


# --- Whole clusters ---


@covers(79, 76)
def test_repeated_and_reordered_messages_have_no_effect() -> None:
    rng = random.Random(3)
    cluster = Cluster(3)
    cluster.elect(S1)
    for number in range(50):
        cluster[S1].propose(b"%d" % number)
        cluster.process_ready()
        cluster.queue += [rng.choice(cluster.queue) for _ in range(min(3, len(cluster.queue)))]
        rng.shuffle(cluster.queue)
        cluster.deliver()
    cluster.advance_time(1)
    cluster.assert_equal()
    assert cluster.applied(S2) == [b"%d" % number for number in range(50)]


@covers(67)
@pytest.mark.parametrize("size", [3, 5])
def test_servers_become_equal_after_lost_messages(size: int) -> None:
    rng = random.Random(size)
    cluster = Cluster(size)
    cluster.elect(S1)
    cluster.message_filter = lambda message: rng.random() < 0.7 or isinstance(message, TimeoutNow)
    for number in range(40):
        if cluster[S1].role is Role.LEADER:
            cluster.propose(S1, b"%d" % number)
        cluster.advance_time(0.1)
    cluster.message_filter = lambda message: True
    cluster.advance_time(8)
    cluster.assert_equal()


@covers(80, 176)
def test_isolated_server_catches_up() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.isolate(S2)
    for number in range(200):
        cluster.propose(S1, b"%d" % number)
    assert cluster.applied(S2) == []
    cluster.heal()
    cluster.advance_time(1)
    cluster.assert_equal()


@covers(81, 67)
def test_heartbeat_sends_the_commit_index_if_appends_are_lost() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    lost: list[Message] = []

    def is_delivered(message: Message) -> bool:
        is_empty_append = isinstance(message, AppendEntries) and not message.entries
        lost.extend([message] if is_empty_append else [])
        return not is_empty_append

    cluster.message_filter = is_delivered
    index, _ = cluster.propose(S1)
    assert lost
    assert cluster[S2].commit_index < index
    cluster.advance_time(0.15)
    assert cluster[S2].commit_index == index


@covers(81)
def test_lost_reply_delays_a_commit_by_one_heartbeat_at_most() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.message_filter = lambda message: not isinstance(message, AppendReply)
    index, _ = cluster.propose(S1)
    assert cluster[S1].commit_index < index
    cluster.message_filter = lambda message: True
    cluster.advance_time(0.15)
    assert {cluster[name].commit_index for name in NAMES[:3]} == {index}


@pytest.mark.parametrize(("index", "term", "committed"), [(3, 2, 3), (3, 3, 2), (5, 2, 2), (5, 0, 2), (1, 1, 2)])
def test_reported_commit_needs_the_same_entry_in_the_log(index: int, term: int, committed: int) -> None:
    core = as_follower(raft(terms=[1, 1, 2, 2], committed=2))
    core.report_committed(index, term)
    assert core.commit_index == committed


def test_leader_ignores_a_reported_commit() -> None:
    core = as_leader(raft(terms=[1, 1]))
    core.report_committed(2, 1)
    assert core.commit_index == core.announced_commit == 0
