"""Terms and roles (paper, 5.1 and figure 2, rules for all servers)."""

import random
from collections.abc import Callable

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.core import MAX_TERM_STEP, Options, Raft, Role
from discovery.raft.election_timer import ElectionTimer
from discovery.raft.errors import InvariantViolated, MalformedMessage
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotMeta,
    SnapshotProgress,
    TimeoutNow,
    VoteReply,
)

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S5,
    as_candidate,
    as_follower,
    as_leader,
    as_pre_candidate,
    covers,
    initial_snapshot,
    members,
    process_ready,
    raft,
    step,
    terms_of,
)

ROLES: dict[str, Callable[[Raft], Raft]] = {
    "follower": as_follower,
    "pre-candidate": as_pre_candidate,
    "candidate": as_candidate,
    "leader": as_leader,
}


def messages_of(term: int) -> list[Message]:
    """Return one message of each kind, from s2 to s1."""
    return [
        AppendEntries(S2, S1, term, 0, 0, 0),
        AppendReply(S2, S1, term, True, 1),
        Heartbeat(S2, S1, term, 0, 1),
        HeartbeatReply(S2, S1, term, 1),
        RequestVote(S2, S1, term, 9, 9),
        RequestVote(S2, S1, term, 9, 9, transfer=True),
        RequestVote(S2, S1, term, 9, 9, pre_vote=True),
        VoteReply(S2, S1, term, granted=True),
        VoteReply(S2, S1, term, granted=False),
        VoteReply(S2, S1, term, granted=False, pre_vote=True),
        InstallSnapshot(S2, S1, term, SnapshotMeta(9, 2, members(NAMES[:3]), 1)),
        SnapshotProgress(S2, S1, term),
        TimeoutNow(S2, S1, term),
    ]


@covers(1, 9, 13)
@pytest.mark.parametrize("role", ROLES)
def test_append_with_higher_term_makes_any_role_a_follower(role: str) -> None:
    core = ROLES[role](raft(terms=[1, 1], term=3))
    before = terms_of(core)
    term = core.term + 1
    step(core, AppendEntries(S3, S1, term, 0, 0, 0))
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, term, S3)
    assert terms_of(core) == before


@covers(13)
@pytest.mark.parametrize("role", ROLES)
def test_vote_request_with_higher_term_makes_follower_without_leader(role: str) -> None:
    core = ROLES[role](raft(terms=[1, 1], term=3))
    before, term = terms_of(core), core.term + 5
    core._leader = None if core.role is not Role.LEADER else core._leader
    core._timer.last_contact = -100
    step(core, RequestVote(S3, S1, term, 0, 0, transfer=True))
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, term, None)
    assert terms_of(core) == before


@covers(2)
@pytest.mark.parametrize("role", ROLES)
def test_message_with_lower_term_changes_no_state(role: str) -> None:
    for message in messages_of(2):
        core = ROLES[role](raft(terms=[1, 1], term=5))
        state = (core.role, core.term, core.vote, core.leader_id, core.commit_index, terms_of(core), core._timer.deadline)
        outcome = step(core, message)
        after = (core.role, core.term, core.vote, core.leader_id, core.commit_index, terms_of(core), core._timer.deadline)
        assert after == state, message
        assert not outcome.entries
        assert not outcome.committed


@covers(2, 45)
@pytest.mark.parametrize("role", ROLES)
def test_stale_leaders_and_pre_candidates_receive_the_current_term(role: str) -> None:
    """Other messages of an earlier term get no reply."""
    for message in messages_of(2):
        core = ROLES[role](raft(term=5))
        acts_as_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot | SnapshotProgress)
        requests_pre_vote = isinstance(message, RequestVote) and message.pre_vote
        replies = step(core, message).messages
        if acts_as_leader:
            assert replies == [HeartbeatReply(S1, S2, core.term, 0)], message
        elif requests_pre_vote:
            assert replies == [VoteReply(S1, S2, core.term, granted=False, pre_vote=True)]
        else:
            assert replies == [], message


@covers(3)
def test_new_server_starts_as_follower_without_leader() -> None:
    core = raft()
    assert (core.role, core.term, core.vote, core.leader_id) == (Role.FOLLOWER, 0, "", None)


@covers(19)
@pytest.mark.parametrize(("term", "vote"), [(0, ""), (4, ""), (4, S1), (7, S3)])
def test_restart_restores_term_and_vote(term: int, vote: str) -> None:
    core = raft(terms=[1, 1], term=term, vote=vote)
    assert (core.role, core.term, core.vote) == (Role.FOLLOWER, term, vote)


@covers(4)
def test_follower_without_leader_requests_pre_votes_and_then_votes() -> None:
    core = as_follower(raft(terms=[2], voters=NAMES[:5]), term=3)
    core.tick(core.deadline() - 0.001)
    assert (core.role, core.leader_id) == (Role.FOLLOWER, S2)
    core.tick(core.deadline())
    pre_votes = process_ready(core).of(RequestVote)
    assert pre_votes == [RequestVote(S1, peer, 4, 1, 2, pre_vote=True) for peer in NAMES[1:5]]
    assert (core.role, core.term, core.vote, core.leader_id) == (Role.PRE_CANDIDATE, 3, "", None)

    votes = step(core, *(VoteReply(peer, S1, 4, granted=True, pre_vote=True) for peer in NAMES[1:3])).of(RequestVote)
    assert (core.role, core.term, core.vote) == (Role.CANDIDATE, 4, S1)
    assert votes == [RequestVote(S1, peer, 4, 1, 2) for peer in NAMES[1:5]]


@covers(5)
def test_candidate_without_result_starts_another_election() -> None:
    core = as_candidate(raft(term=3))
    assert core.term == 4
    core.tick(core.deadline())
    assert core.role is Role.PRE_CANDIDATE
    step(core, VoteReply(S2, S1, 5, granted=True, pre_vote=True))
    assert (core.role, core.term, core.vote) == (Role.CANDIDATE, 5, S1)


@covers(6)
def test_leader_sends_heartbeats() -> None:
    core = as_leader(raft())
    core.tick(core.deadline())
    heartbeats = process_ready(core).of(Heartbeat)
    assert [heartbeat.target for heartbeat in heartbeats] == [S2, S3]
    assert {heartbeat.term for heartbeat in heartbeats} == {core.term}


@covers(7)
@pytest.mark.parametrize(
    ("size", "votes", "role"),
    [
        (1, {}, Role.LEADER),
        (3, {S2: True, S3: True}, Role.LEADER),
        (3, {S2: True}, Role.LEADER),
        (3, {}, Role.CANDIDATE),
        (3, {S2: False}, Role.CANDIDATE),
        (3, {S2: False, S3: False}, Role.FOLLOWER),
        (3, {S2: False, S3: True}, Role.LEADER),
        (5, {S2: True, S3: True, S4: True, S5: True}, Role.LEADER),
        (5, {S2: True, S3: True}, Role.LEADER),
        (5, {S2: True}, Role.CANDIDATE),
        (5, {S2: True, S3: False, S4: False}, Role.CANDIDATE),
        (5, {S2: False, S3: False, S4: False}, Role.FOLLOWER),
        (5, {S2: False, S3: False, S4: False, S5: True}, Role.FOLLOWER),
    ],
)
def test_candidate_counts_votes(size: int, votes: dict[str, bool], role: Role) -> None:
    core = as_candidate(raft(voters=NAMES[:size]))
    for voter, granted in votes.items():
        if core.role is Role.CANDIDATE:
            step(core, VoteReply(ServerId(voter), S1, core.term, granted=granted))
    assert core.role is role
    assert core.term == 1


def test_repeated_vote_counts_once() -> None:
    core = as_candidate(raft(voters=NAMES[:5]))
    step(core, *(VoteReply(S2, S1, 1, granted=True) for _ in range(4)))
    assert core.role is Role.CANDIDATE


@covers(8)
@pytest.mark.parametrize(("second", "granted"), [(S2, True), (S3, False)])
def test_server_votes_for_one_candidate_per_term(second: str, granted: bool) -> None:
    core = raft(term=1)
    step(core, RequestVote(S2, S1, 2, 0, 0))
    reply = step(core, RequestVote(ServerId(second), S1, 2, 0, 0)).one(VoteReply)
    assert reply == VoteReply(S1, ServerId(second), 2, granted)
    assert core.vote == S2


@covers(9, 14)
@pytest.mark.parametrize("start", [as_candidate, as_pre_candidate])
@pytest.mark.parametrize("message", [Heartbeat(S2, S1, 4, 0, 1), AppendEntries(S2, S1, 4, 0, 0, 0)])
def test_candidate_follows_the_leader_of_its_term(start: Callable[[Raft], Raft], message: Message) -> None:
    core = start(raft(term=3 if start is as_candidate else 4))
    step(core, message)
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 4, S2)


@pytest.mark.parametrize("start", [as_follower, as_leader])
def test_message_of_second_leader_in_a_term_is_malformed(start: Callable[[Raft], Raft]) -> None:
    core = start(raft(term=4))
    state = (core.role, core.term, core.leader_id, core.last_index)
    for message in (Heartbeat(S3, S1, core.term, 0, 1), AppendEntries(S3, S1, core.term, 0, 0, 0)):
        with pytest.raises(MalformedMessage, match=f"two leaders in term {core.term}: {core.leader_id} and s3"):
            core.step(message, 0.0)
        assert (core.role, core.term, core.leader_id, core.last_index) == state


def test_one_message_cannot_use_up_all_terms() -> None:
    core = raft(term=4)
    step(core, HeartbeatReply(S2, S1, 1 << 62, 0))
    assert core.term == 4 + MAX_TERM_STEP
    step(core, Heartbeat(S2, S1, 4 + MAX_TERM_STEP + 5, 0, 1))
    assert (core.term, core.leader_id) == (4 + MAX_TERM_STEP + 5, S2)


def _random_timeouts(campaigning: bool) -> list[float]:
    timer = ElectionTimer(Options().timings(), random.Random(1), now=0.0, last_contact=0.0)
    timeouts = []
    for _ in range(2000):
        timer.wait_for_votes(0.0) if campaigning else timer.wait_for_leader(0.0, immediate=False)
        timeouts.append(timer.deadline)
    return timeouts


@covers(10)
@pytest.mark.parametrize("campaigning", [False, True])
def test_election_timeouts_use_the_whole_range(campaigning: bool) -> None:
    timeouts = _random_timeouts(campaigning)
    assert all(1 <= timeout <= 2 for timeout in timeouts)
    assert {int(timeout * 10) for timeout in timeouts} >= set(range(10, 20))


@covers(11)
@pytest.mark.parametrize("campaigning", [False, True])
def test_servers_rarely_time_out_together(campaigning: bool) -> None:
    """Among five servers, the second timeout is rarely within the 20 ms that a round of votes may take."""
    timeouts = _random_timeouts(campaigning)
    groups = [sorted(timeouts[start : start + 5]) for start in range(0, len(timeouts), 5)]
    collisions = sum(group[1] - group[0] < 0.02 for group in groups)
    assert collisions / len(groups) < 0.3


@covers(12)
def test_leader_never_campaigns() -> None:
    core = as_leader(raft())
    for campaign in (core._start_pre_vote, lambda: core._start_election(transfer=False)):
        with pytest.raises(InvariantViolated, match="must not campaign"):
            campaign()


@covers(12)
@pytest.mark.parametrize("start", [as_follower, as_pre_candidate])
def test_only_candidates_become_leader(start: Callable[[Raft], Raft]) -> None:
    core = start(raft())
    with pytest.raises(InvariantViolated, match="cannot become leader"):
        core._become_leader()


@covers(12)
def test_deposed_leader_discards_vote_and_leader_state() -> None:
    core = as_leader(raft(term=3))
    core.propose(b"x")
    core.read_index(0.0)
    assert core.vote == S1
    step(core, HeartbeatReply(S2, S1, 9, 0))
    assert (core.role, core.term, core.vote, core.leader_id) == (Role.FOLLOWER, 9, "", None)
    assert core.progress == {}
    assert core.transfer_target is None
    assert not core.has_valid_lease(0.0)


def test_new_term_does_not_restart_the_election_timer() -> None:
    """Otherwise a candidate that cannot win could delay the election of another one forever (paper, 5.2)."""
    core = as_follower(raft(terms=[1, 1]))
    core._timer.last_contact = -100.0
    deadline = core.deadline()
    step(core, RequestVote(S3, S1, 9, 0, 0))
    assert (core.term, core.vote) == (9, "")
    assert core.deadline() == deadline


@covers(15)
def test_vote_persisted_after_stepping_down_has_no_effect() -> None:
    core = raft(term=3)
    core._start_election(transfer=False)
    ready = core.ready()
    assert ready is not None
    assert ready.write_id is not None
    core.step(Heartbeat(S2, S1, 4, 0, 1), 0.0)
    core.persisted(ready.write_id)
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 4, S2)


@covers(15, 51)
def test_granted_pre_votes_do_not_count_as_votes() -> None:
    core = as_candidate(raft(term=3, voters=NAMES[:3]))
    step(core, VoteReply(S2, S1, 4, granted=True, pre_vote=True))
    assert core.role is Role.CANDIDATE


@covers(51)
def test_pre_vote_of_an_earlier_campaign_does_not_count() -> None:
    core = as_pre_candidate(raft(term=7))
    step(core, VoteReply(S2, S1, 7, granted=True, pre_vote=True))
    assert core.role is Role.PRE_CANDIDATE
    step(core, VoteReply(S2, S1, 9, granted=True, pre_vote=True))
    assert core.role is Role.PRE_CANDIDATE


@covers(16)
def test_write_finished_after_stepping_down_commits_nothing() -> None:
    core = as_leader(raft(term=3))
    core.propose(b"x")
    ready = core.ready()
    assert ready is not None
    assert ready.write_id is not None
    core.step(HeartbeatReply(S2, S1, 9, 0), 0.0)
    core.persisted(ready.write_id)
    assert core.role is Role.FOLLOWER
    assert core.commit_index == 0


@covers(17)
def test_leader_ignores_timeout_now() -> None:
    core = as_leader(raft(term=3))
    term = core.term
    assert step(core, TimeoutNow(S2, S1, term)).messages == []
    core.tick(0.05)
    assert (core.role, core.term) == (Role.LEADER, term)


@covers(18)
def test_only_voter_becomes_leader_once_its_vote_is_durable() -> None:
    core = raft(voters=[S1])
    core.tick(core.deadline())
    ready = core.ready()
    assert ready is not None
    assert (core.role, core.term) == (Role.CANDIDATE, 1)
    assert ready.messages == []
    assert ready.messages_after_persist == []
    assert ready.write_id is not None
    core.persisted(ready.write_id)
    assert core.role is Role.LEADER


def test_only_voter_campaigns_at_once() -> None:
    core = raft(voters=[S1])
    assert core.deadline() <= 0.0


@pytest.mark.parametrize(
    ("voters", "term", "waits"),
    [((S1, S2, S3), 4, True), ((S1,), 4, False), ((), 4, True), ((), 0, False), ((S1, S2, S3), 0, False)],
)
def test_restarted_server_supports_a_possible_leader(voters: tuple[str, ...], term: int, waits: bool) -> None:
    """A leader's lease may rely on a reply that this server sent just before the restart.

    This includes a new member that has no configuration yet. Only a server that was never part of a cluster with others may vote
    at once.
    """
    core = Raft(
        server_id=S1,
        options=Options(),
        hard_state=HardState(term, ""),
        snapshot=initial_snapshot(members(voters)),
        entries=(),
        rng=random.Random(1),
        now=50.0,
    )
    core.step(RequestVote(S2, S1, term + 1, 9, 9), 50.5)
    assert bool(core.vote) is not waits
    core.step(RequestVote(S2, S1, term + 1, 9, 9), 51.1)
    assert core.vote == S2


def test_messages_to_others_and_from_itself_are_ignored() -> None:
    core = raft(term=1)
    assert step(core, Heartbeat(S2, S3, 5, 0, 1), Heartbeat(S1, S1, 5, 0, 1)).messages == []
    assert core.term == 1
