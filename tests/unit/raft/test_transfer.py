"""Leadership transfer (dissertation, 3.10)."""

import random

import pytest

from discovery.base.identifiers import ServerId
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Role
from discovery.raft.errors import NotLeader, ProposalRefused, TransferRefused
from discovery.raft.messages import AppendEntries, AppendReply, InstallSnapshot, RequestVote, TimeoutNow, VoteReply

from .rig import NAMES, S1, S2, S3, S4, S9, Cluster, as_candidate, as_follower, as_leader, covers, process_ready, raft, step


@covers(165, 171)
def test_leadership_moves_to_the_requested_server() -> None:
    """The target is elected without pre-votes, although the others know a live leader."""
    cluster = Cluster(3)
    cluster.elect(S1)
    for source, target in ((S1, S2), (S2, S3), (S3, S1)):
        cluster[source].transfer_leadership(target, cluster.now)
        cluster.stabilize()
        assert cluster.leaders == [target]
        cluster.propose(target, target.encode())
    cluster.assert_equal()


@covers(165)
def test_transfer_without_target_chooses_the_longest_log() -> None:
    cluster = Cluster(3, [S4])
    cluster.elect(S1)
    cluster.isolate(S2)
    cluster.propose(S1, b"x")
    cluster[S1].transfer_leadership(None, cluster.now)
    cluster.stabilize()
    assert cluster.leaders == [S3]


def test_transfer_without_target_prefers_the_latest_contact() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.crash(S2)
    cluster.advance_time(0.3)
    cluster[S1].transfer_leadership(None, cluster.now)
    assert cluster[S1].transfer_target == S3


@covers(166)
def test_transfer_target_first_receives_missing_entries() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.isolate(S2)
    cluster.propose(S1, b"x")
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.stabilize()
    assert cluster.leaders == [S1]
    cluster.heal()
    cluster.advance_time(0.2)
    assert cluster.leaders == [S2]
    cluster.assert_equal()


@covers(166)
def test_transfer_target_first_receives_a_needed_snapshot() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.isolate(S2)
    for number in range(5):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S1].take_snapshot()
    cluster[S1].progress[S2].become_probe(2)
    cluster.heal()
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.advance_time(0.3)
    assert cluster.leaders == [S2]
    cluster.assert_equal()


@covers(167)
@pytest.mark.parametrize("target", [S1, S4, S9])
def test_transfer_is_refused_unless_target_is_another_voter(target: ServerId) -> None:
    cluster = Cluster(3, [S4])
    cluster.elect(S1)
    with pytest.raises(TransferRefused, match=f"{target} is not another voter"):
        cluster[S1].transfer_leadership(target, cluster.now)
    cluster.propose(S1, b"x")
    assert cluster.leaders == [S1]


@covers(167)
def test_only_voter_cannot_transfer_leadership() -> None:
    core = as_leader(raft(voters=[S1]))
    with pytest.raises(TransferRefused, match="no other voter"):
        core.transfer_leadership(None, 0.0)


@covers(167)
def test_only_the_leader_can_transfer_leadership() -> None:
    for core in (as_follower(raft(), S2), as_candidate(raft())):
        with pytest.raises(NotLeader):
            core.transfer_leadership(S2, 0.0)


@covers(167)
def test_transfer_to_a_demoted_server_is_refused() -> None:
    core = as_leader(raft())
    step(core, AppendReply(S2, S1, 1, True, 1))
    core.propose_configuration(ConfigurationChange(ChangeKind.DEMOTE_VOTER, S3))
    with pytest.raises(TransferRefused):
        core.transfer_leadership(S3, 0.0)


@covers(168)
def test_proposals_are_refused_until_the_transfer_times_out() -> None:
    core = as_leader(raft())
    step(core, AppendReply(S2, S1, 1, True, 1))
    core.transfer_leadership(S3, 0.0)
    with pytest.raises(ProposalRefused, match="being transferred to s3"):
        core.propose(b"x")
    with pytest.raises(ProposalRefused, match="being transferred to s3"):
        core.propose_configuration(ConfigurationChange(ChangeKind.REMOVE_SERVER, S3))
    now = 0.0
    while core.transfer_target is not None:
        now += 0.05
        step(core, AppendReply(S2, S1, 1, True, 1))
        core.tick(now)
        process_ready(core)
    assert now == pytest.approx(1.0)
    core.propose(b"x")


@covers(169)
def test_stepping_down_cancels_the_transfer() -> None:
    core = as_leader(raft())
    core.transfer_leadership(S3, 0.0)
    step(core, RequestVote(S2, S1, 9, 9, 9, transfer=True))
    assert (core.transfer_target, core.role) == (None, Role.FOLLOWER)
    assert as_leader(core).transfer_target is None


@covers(170)
def test_new_transfer_target_replaces_the_previous_one() -> None:
    """Requesting the same target again does not extend the timeout."""
    core = as_leader(raft())
    core.transfer_leadership(S2, 0.0)
    core.transfer_leadership(S2, 0.05)
    assert core._leader is not None
    assert core._leader._transfer_deadline == 1.0
    core.transfer_leadership(S3, 0.08)
    assert (core.transfer_target, core._leader._transfer_deadline) == (S3, 1.08)
    assert step(core, AppendReply(S2, S1, 1, True, 1)).of(TimeoutNow) == []
    assert [message.target for message in step(core, AppendReply(S3, S1, 1, True, 1)).of(TimeoutNow)] == [S3]


@covers(171)
def test_only_the_transfer_election_is_marked_as_transfer() -> None:
    core = as_follower(raft(terms=[1]), S2)
    assert all(request.transfer for request in step(core, TimeoutNow(S2, S1, 1)).of(RequestVote))
    core.tick(core.deadline())
    core.step(VoteReply(S2, S1, 3, granted=True, pre_vote=True), core._now)
    later = process_ready(core).of(RequestVote)
    assert later
    assert not any(request.transfer for request in later)


@covers(167)
@pytest.mark.parametrize("reason", ["not the leader", "a learner", "installing a snapshot"])
def test_invalid_timeout_now_is_ignored(reason: str) -> None:
    core = as_follower(raft(voters=(S2, S3), learners=[S1]) if reason == "a learner" else raft(), S2, 1)
    if reason == "installing a snapshot":
        meta = as_leader(raft(S2, terms=[1, 1], committed=2)).describe_snapshot(2)
        core.step(InstallSnapshot(S2, S1, 1, meta), 0.0)
    assert step(core, TimeoutNow(S3 if reason == "not the leader" else S2, S1, 1)).of(RequestVote) == []
    assert core.role is Role.FOLLOWER


@covers(172)
def test_repeated_transfers_with_seven_servers_lose_no_write() -> None:
    cluster = Cluster(7)
    cluster.elect(S1)
    written: list[bytes] = []
    for number in range(20):
        (name,) = cluster.leaders
        data = b"%d" % number
        cluster.propose(name, data)
        written.append(data)
        cluster[name].transfer_leadership(NAMES[number % 7] if NAMES[number % 7] != name else None, cluster.now)
        cluster.stabilize()
    cluster.advance_time(1)
    cluster.assert_equal()
    assert cluster.applied(S1) == written


@covers(172)
def test_transfer_to_an_unreachable_server_times_out() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.message_filter = lambda message: message.target != S2 or not isinstance(message, AppendEntries | TimeoutNow)
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.advance_time(1.1)
    assert cluster.leaders == [S1]
    assert cluster[S1].transfer_target is None
    cluster.propose(S1, b"x")
    assert cluster.applied(S1) == [b"x"]


@covers(172)
def test_transfer_succeeds_although_the_old_leader_crashes() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.propose(S1, b"x")
    cluster[S1].transfer_leadership(S2, cluster.now)
    cluster.process_ready()
    cluster.crash(S1)
    cluster.stabilize()
    assert cluster.leaders == [S2]
    assert cluster.applied(S2) == [b"x"]


@covers(173)
def test_random_transfers_over_lossy_links_keep_servers_consistent() -> None:
    rng = random.Random(11)
    cluster = Cluster(5)
    cluster.elect(S1)
    cluster.message_filter = lambda message: rng.random() > 0.05
    for number in range(60):
        if len(cluster.leaders) == 1:
            leader = cluster[cluster.leaders[0]]
            try:
                leader.propose(b"%d" % number)
            except ProposalRefused:
                pass
            leader.transfer_leadership(None, cluster.now)
        cluster.advance_time(rng.uniform(0.1, 1.5))
    cluster.message_filter = lambda message: True
    cluster.advance_time(8)
    assert len(cluster.leaders) == 1
    cluster.assert_equal()
