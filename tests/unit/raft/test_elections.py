"""Elections among several servers (paper, 5.2 and 5.4.1; dissertation, 4.2.2 and 9.6)."""

import random
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import ChangeKind
from discovery.raft.core import Role
from discovery.raft.messages import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
    Server,
    SnapshotMeta,
    VoteReply,
    encode_configuration,
)

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S5,
    S9,
    Cluster,
    as_candidate,
    as_follower,
    as_leader,
    covers,
    members,
    process_ready,
    raft,
    step,
)


@covers(21)
@pytest.mark.parametrize(
    ("size", "down", "wins"),
    [(3, 0, True), (3, 1, True), (3, 2, False), (4, 1, True), (4, 2, False), (5, 2, True), (5, 3, False)],
)
def test_election_requires_a_running_majority(size: int, down: int, wins: bool) -> None:
    """Without a majority, the pre-vote fails, so the term does not increase."""
    cluster = Cluster(size)
    cluster.crash(*NAMES[size - down : size])
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.stabilize()
    assert (cluster[S1].role, cluster[S1].term) == ((Role.LEADER, 1) if wins else (Role.PRE_CANDIDATE, 0))


@covers(22)
@pytest.mark.parametrize(
    ("logs", "wins"),
    [
        ({S1: [], S2: [1], S3: [1]}, False),
        ({S1: [1], S2: [1], S3: [1]}, True),
        ({S1: [2], S2: [1, 1, 1], S3: [1, 1]}, True),
        ({S1: [1, 1, 1], S2: [1, 2], S3: [1, 2]}, False),
        ({S1: [1, 1], S2: [1, 1, 1], S3: [1]}, True),
        ({S1: [1, 1], S2: [1, 1, 1], S3: [1, 1, 1]}, False),
        ({S1: [1, 1], S2: [1, 1, 1], S3: [1, 1, 1], S4: [1], S5: []}, True),
    ],
)
def test_candidate_needs_an_up_to_date_log(logs: dict[ServerId, list[int]], wins: bool) -> None:
    """A losing candidate does not increase any term, because it only requested pre-votes."""
    cluster = Cluster(len(logs), terms=logs, term=dict.fromkeys(logs, 3))
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.stabilize()
    assert cluster.leaders == ([S1] if wins else [])
    assert {cluster[name].term for name in logs} == {4 if wins else 3}


@covers(22)
def test_refused_vote_request_still_raises_the_term() -> None:
    core = raft(terms=[1, 2], term=3)
    reply = step(core, RequestVote(S2, S1, 8, 5, 1)).one(VoteReply)
    assert (core.term, core.vote) == (8, "")
    assert reply == VoteReply(S1, S2, 8, granted=False)


@covers(23)
def test_every_server_can_be_elected() -> None:
    cluster = Cluster(3)
    for term, name in enumerate(NAMES[:3], 1):
        cluster.elect(name)
        assert cluster.leaders == [name]
        assert {cluster[other].term for other in NAMES[:3]} == {term}
    cluster.assert_equal()


@covers(24)
def test_new_leader_overwrites_uncommitted_entries_of_earlier_leaders() -> None:
    """s1 and s5 were leaders and left entries that no majority has. Then the others elect s3."""
    logs = {S1: [1, 2, 2], S2: [1], S3: [1, 3], S4: [1], S5: [1, 2]}
    cluster = Cluster(5, terms=logs, term=dict.fromkeys(logs, 3))
    cluster.elect(S3)
    assert [cluster.terms(name) for name in NAMES[:5]] == [[1, 3, 4]] * 5
    cluster.assert_equal()


@covers(25)
def test_every_role_votes_for_an_up_to_date_candidate() -> None:
    for start in (raft, lambda **k: as_candidate(raft(**k)), lambda **k: as_leader(raft(**k))):
        core = start(terms=[1])
        term = core.term + 1
        reply = step(core, RequestVote(S2, S1, term, 9, term - 1, transfer=True)).one(VoteReply)
        assert reply == VoteReply(S1, S2, term, granted=True)
        assert (core.role, core.term, core.vote) == (Role.FOLLOWER, term, S2)


@covers(25)
def test_pre_vote_request_changes_no_state() -> None:
    for start in (raft, lambda **k: as_candidate(raft(**k))):
        core = start(terms=[1])
        state = (core.role, core.term, core.vote, core._timer.deadline)
        reply = step(core, RequestVote(S2, S1, core.term + 1, 9, 9, pre_vote=True)).one(VoteReply)
        assert reply == VoteReply(S1, S2, core.term + 1, granted=True, pre_vote=True)
        assert (core.role, core.term, core.vote, core._timer.deadline) == state


LOGS = st.lists(st.integers(1, 4), max_size=5).map(sorted)


@covers(26)
@settings(deadline=None)
@given(ours=LOGS, last_index=st.integers(0, 6), last_term=st.integers(0, 5), vote=st.sampled_from(["", S2, S3]))
def test_vote_requires_an_unused_vote_and_up_to_date_log(ours: list[int], last_index: int, last_term: int, vote: str) -> None:
    core = raft(terms=ours, term=5, vote=vote)
    reply = step(core, RequestVote(S2, S1, 5, last_index, last_term)).one(VoteReply)
    is_up_to_date = last_term > (ours[-1] if ours else 0) or (last_term == (ours[-1] if ours else 0) and last_index >= len(ours))
    assert reply.granted is (vote != S3 and is_up_to_date)
    assert core.vote == (S2 if reply.granted else vote)


@covers(114)
@settings(deadline=None)
@given(ours=LOGS, theirs=LOGS)
def test_logs_are_compared_by_term_and_then_index(ours: list[int], theirs: list[int]) -> None:
    core = raft(terms=ours, term=5)
    reply = step(core, RequestVote(S2, S1, 6, len(theirs), theirs[-1] if theirs else 0)).one(VoteReply)
    assert reply.granted is ((theirs[-1:], len(theirs)) >= (ours[-1:], len(ours)))


@covers(27)
def test_separated_candidates_elect_the_one_with_longer_log() -> None:
    """Both candidates reach s2. The one with the longer log wins. The other one never uses its term."""
    logs = {S1: [1, 1], S2: [1], S3: [1]}
    cluster = Cluster(3, terms=logs, term=dict.fromkeys(logs, 1))
    cluster.cut(S1, S3)
    cluster.cut(S3, S1)
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.expire(S3)
    cluster.stabilize()
    assert cluster.leaders == [S1]
    cluster.heal()
    cluster.advance_time(3)
    assert cluster.leaders == [S1]
    assert cluster[S3].term == 2
    cluster.assert_equal()


@covers(28, 45)
def test_stuck_candidate_with_higher_term_follows_after_next_election() -> None:
    """Its reply to a heartbeat makes the leader step down. The next election uses a higher term."""
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.isolate(S3)
    cluster.propose(S1, b"a")
    cluster[S3]._start_election(transfer=False)
    cluster.stabilize()
    assert cluster[S3].term > cluster[S1].term
    cluster.heal()
    cluster.advance_time(6)
    assert len(cluster.leaders) == 1
    assert cluster.leaders != [S3]
    cluster.assert_equal()
    assert cluster.applied(S3) == [b"a"]


@covers(29)
def test_split_vote_is_resolved_by_the_next_election() -> None:
    cluster = Cluster(3)
    cluster.forget_leader()
    for name in NAMES[:3]:
        cluster[name]._start_election(transfer=False)
    cluster.stabilize()
    assert cluster.leaders == []
    cluster.advance_time(10)
    assert len(cluster.leaders) == 1


@covers(30)
def test_longest_log_wins_although_its_server_has_lower_term() -> None:
    logs = {S1: [1], S2: [1], S3: [1, 1, 1]}
    cluster = Cluster(3, terms=logs, term={S1: 4, S2: 4, S3: 2})
    cluster.crash(S2)
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.advance_time(8)
    assert cluster.leaders == [S3]
    assert cluster[S3].term > 4


@covers(31)
def test_follower_campaigns_exactly_at_its_deadline() -> None:
    for seed in range(50):
        core = as_follower(raft(seed=seed))
        due = core.deadline()
        core.tick(due - 1e-9)
        assert (core.role, core.deadline()) == (Role.FOLLOWER, due)
        core.tick(due)
        assert (core.role, core.leader_id) == (Role.PRE_CANDIDATE, None)


def test_suspended_follower_waits_once_more_before_campaigning() -> None:
    """Messages of the leader may not have been read yet. But it waits only once."""
    core = as_follower(raft())
    core.tick(core.deadline() + 30)
    assert (core.role, core.deadline()) == (Role.FOLLOWER, core._now + 0.1)
    core.tick(core.deadline() + 30)
    assert (core.role, core.leader_id) == (Role.PRE_CANDIDATE, None)


@covers(32)
def test_learner_never_campaigns() -> None:
    core = as_follower(raft(S4, learners=[S4]), S1)
    assert core.deadline() == float("inf")
    core.tick(1000.0)
    assert core.role is Role.FOLLOWER
    core.leader_id = S1
    assert process_ready(core).messages == []


@covers(33)
def test_learner_grants_votes() -> None:
    """The candidate may already know that the learner was promoted."""
    core = raft(S4, learners=[S4], terms=[1], term=1)
    assert step(core, RequestVote(S1, S4, 2, 2, 1)).one(VoteReply).granted


@covers(34)
@pytest.mark.parametrize(("last_index", "last_term", "granted"), [(1, 1, False), (2, 2, False), (3, 2, True), (1, 3, True)])
def test_unknown_candidate_needs_a_longer_log(last_index: int, last_term: int, granted: bool) -> None:
    """A longer log may contain the configuration that adds the candidate."""
    core = raft(terms=[1, 2], term=2)
    assert step(core, RequestVote(S9, S1, 3, last_index, last_term)).one(VoteReply).granted is granted


@covers(34)
def test_server_without_configuration_votes_for_unknown_candidates() -> None:
    core = raft(voters=())
    assert step(core, RequestVote(S9, S1, 3, 0, 0)).one(VoteReply).granted


@covers(35)
def test_learner_with_high_term_causes_only_one_election() -> None:
    cluster = Cluster(3, [S4], term={S4: 900})
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.advance_time(8)
    assert len(cluster.leaders) == 1
    assert cluster[cluster.leaders[0]].term in range(901, 910)
    leaders, term = cluster.leaders, cluster[S4].term
    cluster.advance_time(10)
    assert (cluster.leaders, cluster[S4].term) == (leaders, term)


@covers(36, 160)
@pytest.mark.parametrize("is_notified", [False, True])
def test_removed_server_causes_no_election(is_notified: bool) -> None:
    cluster = Cluster(4)
    cluster.elect(S1)
    if not is_notified:
        cluster.isolate(S4)
    cluster.change(S1, ChangeKind.REMOVE_SERVER, S4)
    cluster.heal()
    term = cluster[S1].term
    cluster.advance_time(15)
    assert cluster.leaders == [S1]
    assert cluster[S1].term == term
    assert cluster[S4].role is (Role.FOLLOWER if is_notified else Role.PRE_CANDIDATE)


@covers(37)
def test_slow_votes_of_one_server_do_not_stop_writes() -> None:
    cluster = Cluster(5)
    delayed: list[Message] = []

    def delay_votes(message: Message) -> bool:
        is_slow = isinstance(message, RequestVote | VoteReply) and S5 in (message.sender, message.target)
        delayed.extend([message] if is_slow else [])
        return not is_slow

    cluster.message_filter = delay_votes
    cluster.elect(S1)
    for number in range(20):
        cluster.propose(S1, b"%d" % number)
        cluster.advance_time(0.5)
        cluster.queue += delayed[:2]
        del delayed[:2]
    assert cluster.leaders == [S1]
    assert cluster.applied(S4) == [b"%d" % number for number in range(20)]


@covers(38)
@pytest.mark.parametrize(
    ("voters", "installing", "campaigns"),
    [(NAMES[:3], False, True), (NAMES[:3], True, False), ((S2, S3), False, False), ((S2, S3), True, False)],
)
def test_only_voters_without_pending_snapshot_campaign(voters: Sequence[str], installing: bool, campaigns: bool) -> None:
    core = as_follower(raft(voters=voters))
    if installing:
        meta = SnapshotMeta(9, 1, members(voters), 1)
        core.step(InstallSnapshot(S2, S1, 1, meta), 0.0)
        assert core.ready() is not None
    core.tick(core._timer.deadline)
    assert (core.role is Role.PRE_CANDIDATE) is campaigns


def test_server_can_campaign_until_its_removal_is_committed() -> None:
    """Its log may be needed to elect a leader (dissertation, 4.2.2)."""
    core = as_follower(raft(terms=[1]))
    removal = Entry(2, 1, EntryKind.CONFIGURATION, encode_configuration(members((S2, S3))))
    step(core, AppendEntries(S2, S1, 1, 1, 1, 0, (removal,)))
    assert core._can_campaign()
    step(core, Heartbeat(S2, S1, 1, 2, 1, 1))
    assert not core._can_campaign()


@covers(39)
def test_flapping_server_does_not_change_the_leader() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    rng = random.Random(1)
    for _ in range(40):
        cluster.isolate(S3)
        cluster.advance_time(rng.uniform(0.1, 3))
        cluster.heal()
        cluster.advance_time(rng.uniform(0.1, 3))
    assert cluster.leaders == [S1]
    assert cluster[S1].term == 1


@covers(40)
def test_server_with_long_timeout_follows_the_elected_leader() -> None:
    cluster = Cluster(3)
    cluster.crash(S3)
    cluster.restart(S3)
    cluster[S3]._timer.deadline = 1000.0
    cluster.advance_time(5)
    assert len(cluster.leaders) == 1
    assert cluster[S3].leader_id == cluster.leaders[0]


def test_role_change_discards_received_votes() -> None:
    core = as_candidate(raft(voters=NAMES[:5], term=3))
    step(core, VoteReply(S2, S1, 4, granted=True))
    core.tick(core.deadline())
    step(core, VoteReply(S3, S1, 5, granted=True, pre_vote=True))
    assert (core.role, core.term) == (Role.PRE_CANDIDATE, 4)


def test_vote_request_contains_the_last_entry() -> None:
    core = raft(terms=[1, 1, 4], term=6)
    core._start_pre_vote()
    core.step(VoteReply(S2, S1, 7, granted=True, pre_vote=True), 0.0)
    requests = process_ready(core).of(RequestVote)
    assert {(request.last_index, request.last_term) for request in requests} == {(3, 4)}


def test_voters_are_identified_by_id_not_address() -> None:
    moved = Configuration((Server(S1, Address("new:1")), Server(S2, Address("s2:1")), Server(S3, Address("s3:1"))))
    assert moved.voters() == members(NAMES[:3]).voters()
