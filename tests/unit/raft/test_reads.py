"""Linearizable reads with heartbeat rounds and leases (paper, 8; dissertation, 6.4)."""

from typing import Any

import pytest

from discovery.raft.core import Raft, Role
from discovery.raft.errors import NotLeader
from discovery.raft.messages import AppendReply, Heartbeat, HeartbeatReply, Message, RequestVote

from .rig import NAMES, S1, S2, S3, S4, S5, Cluster, as_follower, as_leader, covers, process_ready, raft, step


def settled_leader(size: int = 3, **changed: Any) -> Raft:
    """Return a leader of term 1 that has committed its first entry."""
    core = as_leader(raft(voters=NAMES[:size], **changed))
    for peer in NAMES[1:size]:
        step(core, AppendReply(peer, S1, 1, True, 1))
    assert core.has_committed_in_term()
    return core


def reply_to(core: Raft, heartbeats: list[Heartbeat], *peers: str) -> list[tuple[int, int]]:
    """Let these followers reply to the heartbeats, and return the reads that this confirms."""
    replies = [
        HeartbeatReply(heartbeat.target, S1, core.term, heartbeat.sequence)
        for heartbeat in heartbeats
        if heartbeat.target in peers
    ]
    return step(core, *replies).reads


@covers(117)
def test_read_waits_for_majority_and_returns_earlier_commit_index() -> None:
    core = settled_leader(5)
    core.propose(b"x")
    core.propose(b"x")
    process_ready(core)
    step(core, AppendReply(S2, S1, 1, True, 3), AppendReply(S3, S1, 1, True, 3))
    token = core.read_index(0.0)
    heartbeats = process_ready(core).of(Heartbeat)
    core.propose(b"y")
    step(core, AppendReply(S2, S1, 1, True, 4), AppendReply(S3, S1, 1, True, 4))
    assert core.commit_index == 4
    assert reply_to(core, heartbeats, S2) == []
    assert reply_to(core, heartbeats, S3) == [(token, 3)]


@covers(117)
def test_read_sees_all_earlier_writes() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(S1)
    indexes = []
    for number in range(3):
        index, _ = cluster.propose(S1, b"%d" % number)
        token = leader.read_index(cluster.now)
        cluster.stabilize()
        indexes.append((dict(cluster.servers[S1].reads)[token], index))
    assert all(read >= write for read, write in indexes)


def test_concurrent_reads_share_a_heartbeat_round() -> None:
    core = settled_leader()
    tokens = [core.read_index(0.0) for _ in range(1000)]
    heartbeats = process_ready(core).of(Heartbeat)
    assert len(heartbeats) == 2
    assert reply_to(core, heartbeats, S3) == [(token, 1) for token in tokens]


def test_read_is_not_confirmed_by_an_earlier_round() -> None:
    core = settled_leader()
    first = core.read_index(0.0)
    early = process_ready(core).of(Heartbeat)
    second = core.read_index(0.0)
    late = process_ready(core).of(Heartbeat)
    assert reply_to(core, early, S2) == [(first, 1)]
    assert reply_to(core, late, S2) == [(second, 1)]


def test_later_round_confirms_earlier_reads() -> None:
    """The reply to the first round may be lost."""
    core = settled_leader()
    tokens = []
    for _ in range(3):
        tokens.append(core.read_index(0.0))
        heartbeats = process_ready(core).of(Heartbeat)
    assert reply_to(core, heartbeats, S2) == [(token, 1) for token in tokens]


@covers(118)
def test_learners_do_not_confirm_reads() -> None:
    core = settled_leader(3, learners=[S4, S5])
    token = core.read_index(0.0)
    heartbeats = process_ready(core).of(Heartbeat)
    assert reply_to(core, heartbeats, S4, S5) == []
    assert reply_to(core, heartbeats, S2) == [(token, 1)]


@covers(119)
def test_reads_wait_for_a_commit_in_the_current_term() -> None:
    """The leader may not know yet what earlier leaders committed."""
    core = as_leader(raft(terms=[1, 1]))
    token = core.read_index(0.0)
    heartbeats = process_ready(core).of(Heartbeat)
    assert reply_to(core, heartbeats, S2, S3) == []
    outcome = step(core, AppendReply(S2, S1, 2, True, 3))
    assert outcome.reads == []
    assert reply_to(core, outcome.of(Heartbeat), S2) == [(token, 3)]


@covers(121)
def test_every_read_has_a_unique_token() -> None:
    core = settled_leader()
    tokens = [core.read_index(0.0) for _ in range(3)]
    process_ready(core)
    tokens += [core.read_index(0.0) for _ in range(3)]
    assert len(set(tokens)) == 6


@covers(122)
def test_finished_reads_use_no_memory() -> None:
    core = settled_leader()
    for _ in range(50):
        core.read_index(0.0)
        reply_to(core, process_ready(core).of(Heartbeat), S2)
    assert core._leader is not None
    rounds = core._leader._rounds
    assert not rounds.has_waiting_reads()
    assert (list(rounds._reads), list(rounds._sent)) == ([], [])


def test_rounds_of_the_only_voter_use_no_memory() -> None:
    core = settled_leader(1)
    for _ in range(100):
        core.tick(core.deadline())
        process_ready(core)
    assert core._leader is not None
    assert list(core._leader._rounds._sent) == []


@covers(123, 122)
def test_stepping_down_fails_unconfirmed_reads() -> None:
    core = settled_leader()
    tokens = [core.read_index(0.0), core.read_index(0.0)]
    heartbeats = process_ready(core).of(Heartbeat)
    tokens.append(core.read_index(0.0))
    outcome = step(core, HeartbeatReply(S3, S1, 7, 0))
    assert sorted(outcome.reads_failed) == tokens
    assert step(core, *(HeartbeatReply(heartbeat.target, S1, 1, heartbeat.sequence) for heartbeat in heartbeats)).reads == []


def test_confirmed_read_succeeds_although_the_leader_steps_down() -> None:
    core = settled_leader()
    token = core.read_index(0.0)
    (heartbeat, _) = process_ready(core).of(Heartbeat)
    core.step(HeartbeatReply(S2, S1, 1, heartbeat.sequence), 0.0)
    core.step(HeartbeatReply(S3, S1, 7, 0), 0.0)
    outcome = process_ready(core)
    assert (outcome.reads, outcome.reads_failed) == ([(token, 1)], [])


@covers(123)
def test_followers_refuse_reads() -> None:
    with pytest.raises(NotLeader):
        as_follower(raft(), S2).read_index(0.0)


@covers(124)
def test_isolated_leader_fails_reads_within_the_lease_timeout() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(S1)
    cluster.isolate(S1)
    token = leader.read_index(cluster.now)
    cluster.advance_time(0.75)
    assert cluster.servers[S1].reads == []
    assert cluster.servers[S1].reads_failed == [token]


@covers(124)
@pytest.mark.parametrize(("size", "down"), [(1, 0), (3, 1), (5, 2)])
def test_read_needs_only_a_majority(size: int, down: int) -> None:
    cluster = Cluster(size)
    leader = cluster.elect(S1)
    cluster.crash(*NAMES[size - down : size])
    leader.read_index(cluster.now)
    cluster.stabilize()
    assert len(cluster.servers[S1].reads) == 1


@covers(125)
def test_read_does_not_wait_for_uncommitted_proposals() -> None:
    """A client that must see its own write waits until the write is committed."""
    core = settled_leader()
    core.propose(b"x")
    token = core.read_index(0.0)
    heartbeats = process_ready(core).of(Heartbeat)
    assert reply_to(core, heartbeats, S2) == [(token, 1)]


# --- Lease ---


def confirm(core: Raft, now: float, *peers: str) -> None:
    """Start a heartbeat round at `now`, and let these followers reply to it."""
    assert core._leader is not None
    core._leader._heartbeat_due = now
    core.tick(now)
    reply_to(core, process_ready(core).of(Heartbeat), *peers)


@covers(120)
def test_lease_starts_when_the_confirmed_round_was_sent() -> None:
    core = settled_leader()
    confirm(core, 0.3, S2)
    assert core.has_valid_lease(0.799)
    assert not core.has_valid_lease(0.801)


@covers(120)
def test_late_reply_extends_the_lease_from_its_round_only() -> None:
    core = settled_leader()
    core.step(HeartbeatReply(S2, S1, 1, 1), 0.45)
    assert core.has_valid_lease(0.49)
    assert not core.has_valid_lease(0.51)


@covers(120)
def test_lease_requires_replies_of_a_majority() -> None:
    core = settled_leader(5)
    confirm(core, 0.1, S2)
    assert not core.has_valid_lease(0.1)
    confirm(core, 0.2, S3, S4)
    assert core.has_valid_lease(0.3)


@covers(120)
def test_only_voter_always_has_a_lease() -> None:
    core = settled_leader(1)
    assert core.has_valid_lease(1000.0)


def test_lease_requires_an_applied_entry_of_the_current_term() -> None:
    core = as_leader(raft(terms=[1]))
    confirm(core, 0.1, S2, S3)
    assert not core.has_valid_lease(0.2)
    step(core, AppendReply(S2, S1, 2, True, 2))
    assert core.has_valid_lease(0.2)


def test_follower_has_no_lease() -> None:
    assert not as_follower(raft(), S2).has_valid_lease(0.0)


def test_lease_ends_when_a_transfer_starts() -> None:
    """The target of a transfer may be elected at once."""
    core = settled_leader()
    confirm(core, 0.3, S2, S3)
    assert core.has_valid_lease(0.3)
    core.transfer_leadership(S2, 0.3)
    process_ready(core)
    assert not core.has_valid_lease(0.3)
    for tenth in range(4, 14):
        confirm(core, tenth / 10, S2, S3)
    assert core.transfer_target is None
    assert not core.has_valid_lease(1.3)


def test_no_other_leader_is_elected_during_a_lease() -> None:
    """This test assumes equal clock rates."""
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.advance_time(1)
    cluster.isolate(S1)
    messages: list[Message] = []

    def record(message: Message) -> bool:
        messages.append(message)
        return True

    cluster.message_filter = record
    lease_end = 0.0
    while not any(cluster[name].role is Role.LEADER for name in (S2, S3)):
        cluster.advance_time(0.05)
        if cluster[S1].has_valid_lease(cluster.now):
            lease_end = cluster.now
    assert any(isinstance(message, RequestVote) for message in messages)
    assert 0 < lease_end < cluster.now


def test_request_of_a_follower_confirms_a_read_only_if_it_completes_a_majority() -> None:
    assert settled_leader(3).confirm_follower_read(S2, 1) == 1
    assert settled_leader(3).confirm_follower_read(S1, 1) is None
    assert settled_leader(3).confirm_follower_read(S4, 1) is None
    assert settled_leader(4).confirm_follower_read(S2, 1) is None


def test_follower_that_may_have_elected_another_leader_confirms_no_read() -> None:
    assert settled_leader(3).confirm_follower_read(S2, 2) is None


def test_new_leader_confirms_no_follower_read_before_its_first_commit() -> None:
    assert as_leader(raft(voters=NAMES[:3])).confirm_follower_read(S2, 1) is None
