"""Leader stability: good leaders keep their leadership, and failed ones lose it (dissertation, 4.2.3, 6.2 and 9.6)."""

import random
from typing import Any

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.core import Options, Raft, Role
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    RequestVote,
    SnapshotMeta,
    SnapshotProgress,
    VoteReply,
)

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S5,
    Cluster,
    as_follower,
    as_leader,
    as_pre_candidate,
    covers,
    members,
    process_ready,
    raft,
    step,
)


def beat_until(core: Raft, end: float, *responding: str) -> None:
    """Tick the leader until `end`, and let the `responding` followers reply to every heartbeat."""
    now = core._now
    while now < end and core.role is Role.LEADER:
        now += 0.05
        core.tick(now)
        for heartbeat in process_ready(core).of(Heartbeat):
            if heartbeat.target in responding:
                core.step(HeartbeatReply(heartbeat.target, S1, heartbeat.term, heartbeat.sequence), now)


@covers(42)
@pytest.mark.parametrize(
    ("size", "responding", "stays"),
    [(1, 0, True), (3, 1, True), (3, 0, False), (4, 2, True), (4, 1, False), (5, 2, True), (5, 1, False)],
)
def test_leader_without_contact_to_a_majority_steps_down(size: int, responding: int, stays: bool) -> None:
    core = as_leader(raft(voters=NAMES[:size], term=3))
    beat_until(core, 3.0, *NAMES[1 : 1 + responding])
    assert (core.role is Role.LEADER) is stays
    assert core.term == 4


def test_isolated_leader_steps_down_after_the_lease_timeout() -> None:
    core = as_leader(raft())
    beat_until(core, 0.45)
    assert (core.role, core.leader_id) == (Role.LEADER, S1)
    beat_until(core, 0.65)
    assert (core.role, core.leader_id) == (Role.FOLLOWER, None)


@pytest.mark.parametrize("paused_seconds", [0, 600])
def test_former_leader_remembers_its_last_confirmed_heartbeat(paused_seconds: float) -> None:
    core = as_leader(raft())
    beat_until(core, 5.0, S2)
    confirmed_at = core.quorum_contact
    assert confirmed_at == pytest.approx(5.0, abs=0.2)
    core.tick(5.1 + paused_seconds)
    beat_until(core, 10.0 + paused_seconds)
    assert core.role is not Role.LEADER
    assert core.quorum_contact == confirmed_at


@pytest.mark.parametrize(("size", "expected"), [(1, 0), (3, 600)])
def test_paused_leader_is_isolated_unless_it_is_the_only_voter(size: int, expected: float) -> None:
    core = as_leader(raft(S1, NAMES[:size]))
    assert core.measure_isolation(core._now) == 0
    beat_until(core, 5.0, S2)
    assert core.measure_isolation(5.1) == 0
    assert core.measure_isolation(605.0) == pytest.approx(expected, abs=0.2)


def test_reads_do_not_delay_the_quorum_check() -> None:
    """The heartbeat rounds started by reads must not postpone the check."""
    core = as_leader(raft())
    now = 0.0
    while now < 1.0 and core.role is Role.LEADER:
        now += 0.01
        core.read_index(now)
        core.tick(now)
        process_ready(core)
    assert core.role is Role.FOLLOWER
    assert now < 0.7


def test_refused_appends_count_as_contact() -> None:
    core = as_leader(raft(terms=[1, 1]))
    now = 0.0
    for _ in range(40):
        now += 0.05
        core.step(AppendReply(S2, S1, core.term, False, 2, 0, 0), now)
        core.tick(now)
        process_ready(core)
    assert core.role is Role.LEADER


def test_learners_do_not_count_for_the_quorum_check() -> None:
    core = as_leader(raft(learners=[S4, S5]))
    beat_until(core, 2.0, S4, S5)
    assert core.role is Role.FOLLOWER


@pytest.mark.parametrize("seconds", [0.3, 5.0])
def test_suspended_leader_waits_once_for_unread_replies(seconds: float) -> None:
    """Replies may not have been read yet. But the leader waits only once."""
    core = as_leader(raft())
    beat_until(core, 1.0, S2, S3)
    core.tick(core._now + seconds)
    assert core.leader_id == S1
    for _ in range(4):
        core.tick(core._now + 0.25)
    assert core.leader_id is None


def test_leader_with_stalled_disk_steps_down() -> None:
    """Otherwise its heartbeats would keep it the leader, although it can commit nothing."""
    core = as_leader(raft())
    core.propose(b"x")
    assert core.ready() is not None
    now, replies = 0.0, 0
    while core.role is Role.LEADER and now < 5:
        now += 0.05
        core.tick(now)
        while (ready := core.ready(write=False)) is not None:
            for message in ready.messages:
                if isinstance(message, Heartbeat):
                    core.step(HeartbeatReply(message.target, S1, 1, message.sequence), now)
                    replies += 1
    assert 1.9 < now < 2.3
    assert replies > 30


def test_leader_with_slow_disk_remains_leader() -> None:
    core = as_leader(raft())
    now = 0.0
    for _ in range(10):
        core.propose(b"x")
        ready = core.ready()
        assert ready is not None
        assert ready.write_id is not None
        for _ in range(30):
            now += 0.05
            core.tick(now)
            for peer in (S2, S3):
                core.step(HeartbeatReply(peer, S1, 1, 1), now)
            while core.ready(write=False) is not None:
                pass
        core.persisted(ready.write_id)
    assert core.role is Role.LEADER


@covers(43)
@pytest.mark.parametrize("pre_vote", [False, True])
def test_follower_of_a_live_leader_ignores_vote_requests(pre_vote: bool) -> None:
    core = as_follower(raft(terms=[1]), S2)
    request = RequestVote(S3, S1, 5, 9, 9, pre_vote=pre_vote)
    core.step(request, 0.99)
    assert process_ready(core).messages == []
    assert (core.term, core.leader_id) == (1, S2)
    core.step(request, 1.01)
    assert process_ready(core).one(VoteReply).granted


@covers(43)
@pytest.mark.parametrize("pre_vote", [False, True])
def test_leader_ignores_vote_requests(pre_vote: bool) -> None:
    core = as_leader(raft())
    assert step(core, RequestVote(S3, S1, 5, 9, 9, pre_vote=pre_vote)).messages == []
    assert (core.role, core.term) == (Role.LEADER, 1)


@covers(171)
def test_transfer_candidate_gets_votes_despite_live_leader() -> None:
    core = as_follower(raft(terms=[1]), S2)
    core.step(RequestVote(S3, S1, 2, 9, 1, transfer=True), 0.1)
    assert process_ready(core).one(VoteReply).granted


@pytest.mark.parametrize("message", [Heartbeat(S2, S1, 3, 0, 1), AppendEntries(S2, S1, 3, 0, 0, 0), SnapshotProgress(S2, S1, 3)])
def test_every_leader_message_restarts_the_election_timer(message: Message) -> None:
    core = as_follower(raft(term=3), S2)
    due = core.deadline()
    core.step(message, 0.9)
    assert core.leader_contact == 0.9
    assert core.deadline() == pytest.approx(due + 0.9)
    core.step(RequestVote(S3, S1, 9, 9, 9), 1.8)
    assert core.term == 3


@covers(44)
def test_crashed_leader_is_replaced() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.crash(S1)
    cluster.advance_time(6)
    assert cluster.leaders in ([S2], [S3])


@covers(46)
def test_server_outside_its_own_configuration_remains_follower() -> None:
    cluster = Cluster((S1, S2), spares=[S3])
    cluster.elect(S1)
    cluster.advance_time(10)
    assert cluster[S3].role is Role.FOLLOWER
    cluster.queue.append(Heartbeat(S1, S3, 1, 0, 1))
    cluster.stabilize()
    assert cluster[S3].leader_id == S1


@covers(47, 50)
def test_isolated_server_returns_without_raising_the_term() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.isolate(S3)
    cluster.advance_time(10)
    assert (cluster[S3].role, cluster[S3].term) == (Role.PRE_CANDIDATE, 1)
    cluster.heal()
    cluster.advance_time(5)
    assert cluster.leaders == [S1]
    assert cluster[S1].term == 1
    assert cluster[S3].leader_id == S1


@covers(47)
def test_leader_steps_down_after_reply_with_higher_term() -> None:
    core = as_leader(raft())
    step(core, HeartbeatReply(S3, S1, 5, 0))
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 5, None)


@covers(48)
def test_server_with_newer_term_does_not_block_the_next_election() -> None:
    cluster = Cluster(3, terms={name: [1] for name in NAMES[:3]}, term={S1: 1, S2: 1, S3: 5})
    cluster.isolate(S3)
    cluster.forget_leader()
    cluster.expire(S1)
    cluster.stabilize()
    assert cluster.leaders == [S1]
    cluster.heal()
    cluster.crash(S1)
    cluster.advance_time(8)
    assert len(cluster.leaders) == 1
    assert cluster[cluster.leaders[0]].term > 5


@covers(49)
def test_candidate_with_higher_term_and_old_log_rejoins() -> None:
    """Without the reply to a leader of an earlier term, these two servers would ignore each other forever."""
    logs = {S1: [1, 1], S2: [1, 1], S3: [1]}
    cluster = Cluster(3, terms=logs, term={S1: 1, S2: 1, S3: 7})
    cluster.crash(S2)
    cluster.cut(S3, S1)
    cluster.forget_leader()
    cluster.expire(S3)
    cluster.stabilize()
    assert cluster[S3].role is Role.PRE_CANDIDATE
    cluster.heal()
    cluster.advance_time(10)
    assert cluster.leaders == [S1]
    assert cluster[S3].leader_id == S1
    cluster.assert_equal(S1, S3)


@covers(52)
def test_former_leader_can_request_and_grant_pre_votes() -> None:
    core = as_follower(raft(term=3), ServerId("s1x"), 4)
    core.leader_id = None
    core._timer.last_contact = -100.0
    assert step(core, RequestVote(S2, S1, 5, 9, 9, pre_vote=True)).one(VoteReply).granted
    former = as_leader(raft(term=3))
    step(former, HeartbeatReply(S2, S1, 9, 0))
    former._timer.deadline = former._now
    former.tick(former._now)
    assert [request.term for request in process_ready(former).of(RequestVote)] == [10, 10]


def test_pre_candidate_follows_its_leader_again() -> None:
    core = as_pre_candidate(as_follower(raft(term=3), S2))
    step(core, Heartbeat(S2, S1, 3, 0, 4))
    assert (core.role, core.term, core.leader_id) == (Role.FOLLOWER, 3, S2)


def test_snapshot_progress_restarts_the_election_timer() -> None:
    core = as_follower(raft(term=3), S2)
    for tenth in range(1, 50):
        core.step(SnapshotProgress(S2, S1, 3), tenth / 2)
        core.tick(tenth / 2)
    assert core.role is Role.FOLLOWER
    step(core, InstallSnapshot(S2, S1, 3, SnapshotMeta(9, 3, members(NAMES[:3]), 1)))
    assert core.last_index == 9


def test_followers_of_a_dead_leader_campaign_one_after_another() -> None:
    """The first candidate wins before the second one starts."""
    cluster = Cluster(5)
    cluster.elect(S1)
    crash_time = cluster[S1]._now
    cluster.crash(S1)
    for name in NAMES[1:5]:
        cluster[name].report_dead(S1, crash_time)
    deadlines = [cluster[name].deadline() - cluster[name].leader_contact for name in NAMES[1:5]]
    assert deadlines == pytest.approx([0.675, 0.875, 1.075, 1.275])
    cluster.advance_time(0.8)
    assert (cluster.leaders, cluster[S2].term) == ([S2], 2)


def test_dead_leader_is_supported_until_its_lease_has_expired() -> None:
    core = as_follower(raft(term=3))
    request = RequestVote(S3, S1, 4, 9, 3, pre_vote=True)
    core.report_dead(S2, 0.1)
    core.step(request, 0.6)
    assert not process_ready(core).messages
    core.step(request, 0.65)
    assert process_ready(core).one(VoteReply).granted


def test_heartbeat_cancels_a_false_death_report() -> None:
    core = as_follower(raft(term=3))
    core.report_dead(S2, 0.1)
    core.step(Heartbeat(S2, S1, 3, 0, 1), 0.2)
    process_ready(core)
    assert core.deadline() >= 1.2
    core.step(RequestVote(S3, S1, 4, 9, 3, pre_vote=True), 1.1)
    assert not process_ready(core).messages


def test_death_report_for_another_follower_has_no_effect() -> None:
    core = as_follower(raft(term=3))
    before = core.deadline()
    core.report_dead(S3, 0.1)
    assert core.deadline() == before
    candidate = as_pre_candidate(raft())
    before = candidate.deadline()
    candidate.report_dead(S2, 0.1)
    assert candidate.deadline() == before


@covers(160)
def test_flapping_links_cause_few_elections() -> None:
    cluster = Cluster(5)
    cluster.elect(S1)
    rng = random.Random(7)
    for _ in range(30):
        cluster.cut(*rng.sample(NAMES[:5], 2))
        cluster.advance_time(rng.uniform(0.2, 1.5))
        if rng.random() < 0.6:
            cluster.heal()
    cluster.heal()
    cluster.advance_time(5)
    assert len(cluster.leaders) == 1
    assert cluster[cluster.leaders[0]].term < 20


@pytest.mark.parametrize(
    "timeouts",
    [
        {"lease_timeout": 0.004},
        {"lease_timeout": 1.5},
        {"heartbeat_timeout": 2.0},
        {"raft_multiplier": 0},
        {"raft_multiplier": 11},
    ],
)
def test_invalid_timeouts_are_refused(timeouts: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        Options(**timeouts)


def test_raft_multiplier_scales_all_timeouts_except_commit_notice() -> None:
    timings = Options(raft_multiplier=5).timings()
    assert (timings.heartbeat_timeout, timings.heartbeat_interval, timings.election_timeout, timings.lease_timeout) == (
        5.0,
        0.5,
        5.0,
        2.5,
    )
    assert (timings.write_timeout, timings.commit_notice_delay) == (10.0, 0.005)
