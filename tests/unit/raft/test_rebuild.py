"""A server that returns with its ID but without its log: it has no vote and counts for nothing until a leader has rebuilt it."""

import pytest

from discovery.raft.configuration import ChangeKind
from discovery.raft.core import Role
from discovery.raft.errors import ProposalRefused, TransferRefused
from discovery.raft.messages import AppendEntries, AppendReply, HeartbeatReply, Message, RequestVote, VoteReply

from .rig import S1, S2, S3, S4, S5, Cluster


def start(size: int = 3, **options) -> Cluster:
    """Return a cluster whose leader S1 has committed the command `a`. Its log begins with a configuration."""
    cluster = Cluster(size, **options)
    for member in cluster.servers.values():
        configuration = member.raft.configuration
        member.lose_disk()
        member.start(0.0)
        if configuration.servers:
            member.raft.bootstrap(configuration)
    cluster.stabilize()
    cluster.elect(S1)
    cluster.propose(S1, b"a")
    cluster.advance_time(0.3)
    return cluster


def lose_disk(cluster: Cluster, *names: str) -> None:
    for name in names:
        cluster.servers[name].lose_disk()
    cluster.restart(*names)


def test_server_without_log_does_not_elect_a_leader_that_is_missing_writes() -> None:
    cluster = start()
    cluster.crash(S1)
    cluster.elect(S2)
    cluster.propose(S2, b"b")
    cluster.crash(S2)
    lose_disk(cluster, S3)
    cluster.restart(S1)
    cluster.advance_time(20)
    assert cluster.leaders == []
    assert cluster[S1].rebuilding_voters == {S3}
    cluster.restart(S2)
    cluster.advance_time(10)
    cluster.assert_equal()
    assert cluster.applied(S3) == [b"a", b"b"]


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize(("size", "lost"), [(3, [S3]), (5, [S4, S5])])
def test_living_leader_rebuilds_servers_which_then_vote(size: int, lost: list[str], is_compacted: bool) -> None:
    cluster = start(size)
    term = cluster[S1].term
    if is_compacted:
        cluster.servers[S1].take_snapshot()
    lose_disk(cluster, *lost)
    cluster.advance_time(0.3)
    cluster.assert_equal()
    assert (cluster.leaders, cluster[S1].term) == ([S1], term)
    cluster.crash(S1, *([S3] if size == 5 else []))
    cluster.elect(S2)


def test_rebuild_needs_no_reply_of_a_failed_minority() -> None:
    cluster = start(5)
    cluster.crash(S4)
    lose_disk(cluster, S5)
    cluster.advance_time(0.3)
    cluster.crash(S1)
    cluster.elect(S2)


def test_deposed_leader_neither_commits_nor_reads_with_a_server_without_log() -> None:
    """S1 is paused while S2 and S3 commit an entry. Then S3 forgets that it has left the term of S1."""
    cluster = start()
    old = cluster[S1]
    cluster.isolate(S1)
    cluster.elect(S2)
    cluster.propose(S2, b"b")
    lose_disk(cluster, S3)
    cluster.heal()
    cluster.isolate(S2)
    old.read_index(cluster.now)
    cluster.propose(S1, b"stale")
    cluster.advance_time(0.2)
    assert (old.role, cluster[S3].last_index) == (Role.LEADER, old.last_index)
    assert (cluster.applied(S1), cluster.servers[S1].reads) == ([b"a"], [])
    assert old.confirm_follower_read(S3, cluster[S3].proven_term) is None
    cluster.advance_time(1)
    assert old.role is not Role.LEADER
    assert cluster[S3].is_rebuilding
    cluster.heal()
    cluster.advance_time(10)
    cluster.assert_equal()
    assert cluster.applied(S1) == [b"a", b"b"]


def test_restart_during_a_rebuild_gives_no_vote() -> None:
    cluster = start()
    for data in (b"b", b"c"):
        cluster.propose(S1, data)
    lose_disk(cluster, S3)
    cluster.isolate(S2)
    cluster.advance_time(0.2)
    assert cluster[S3].last_index == cluster[S1].last_index
    cluster.crash(S3)
    cluster.restart(S3)
    cluster.advance_time(20)
    assert cluster.leaders == []


def test_rebuilt_server_does_not_vote_again_in_the_term_of_its_leader() -> None:
    cluster = start()
    lose_disk(cluster, S3)
    cluster.advance_time(0.3)
    cluster.crash(S3)
    cluster.restart(S3)
    cluster.forget_leader()
    assert not cluster[S3].is_rebuilding
    cluster[S3].step(RequestVote(S2, S3, cluster[S1].term, 99, 99), cluster.now)
    cluster.process_ready()
    assert [message.granted for message in cluster.queue if isinstance(message, VoteReply)] == [False]


def test_vote_from_before_the_loss_elects_no_leader_after_the_rebuild() -> None:
    """S5 has the vote of S4, and needs one more. Its request reaches S3 only after S4 has been rebuilt."""
    cluster = start(5)
    delayed: list[Message] = []

    def passes(message: Message) -> bool:
        if isinstance(message, RequestVote) and message.target == S3:
            delayed.append(message)
        return {message.sender, message.target} == {S4, S5}

    cluster.message_filter = passes
    cluster[S5]._start_election(transfer=True)
    cluster.stabilize()
    assert cluster[S4].vote == S5
    lose_disk(cluster, S4)
    cluster.message_filter = lambda message: S5 not in (message.sender, message.target)
    cluster.advance_time(0.3)
    assert not cluster[S4].is_rebuilding
    cluster.message_filter = lambda message: True
    cluster.queue += delayed
    cluster.stabilize()
    assert (cluster[S3].term, cluster[S3].vote) == (cluster[S5].term, "")
    assert S5 not in cluster.leaders


def test_replies_from_before_the_loss_do_not_end_a_rebuild() -> None:
    cluster = start()
    leader = cluster[S1]
    old: list[Message] = [
        AppendReply(S3, S1, leader.term, True, leader.last_index),
        HeartbeatReply(S3, S1, leader.term, leader.progress[S3].acked_round),
    ]
    lose_disk(cluster, S3)
    cluster.message_filter = lambda message: not (isinstance(message, AppendEntries) and message.target == S3)
    cluster.advance_time(0.2)
    for message in old:
        leader.step(message, cluster.now)
    assert (leader.progress[S3].is_rebuilding, leader.progress[S3].match) == (True, 0)


@pytest.mark.parametrize("has_other_entries", [False, True])
def test_old_copy_of_a_log_is_noticed_and_rebuilt(has_other_entries: bool) -> None:
    """The copy may have uncommitted entries at indexes that the server has acknowledged with others since."""
    cluster = start()
    cluster.isolate(S1)
    for _ in range(5 * has_other_entries):
        cluster.propose(S1, b"never committed")
    member = cluster.servers[S1]
    saved = member.hard_state, list(member.entries)
    cluster.elect(S2)
    cluster.heal()
    cluster.propose(S2, b"b")
    cluster.advance_time(0.3)
    cluster.assert_equal()
    member.crash()
    member.hard_state, member.entries = saved
    cluster.restart(S1)
    cluster.advance_time(0.3)
    cluster.assert_equal()
    assert cluster.applied(S1) == [b"a", b"b"]
    assert not cluster[S1].is_rebuilding


def test_server_gets_neither_a_vote_nor_the_leadership_during_its_rebuild() -> None:
    cluster = start(spares=[S4])
    cluster.message_filter = lambda message: not (isinstance(message, AppendEntries) and message.target in (S3, S4))
    lose_disk(cluster, S3)
    cluster.change(S1, ChangeKind.ADD_NONVOTER, S4)
    cluster.advance_time(0.3)
    with pytest.raises(ProposalRefused, match="cannot vote before it has received the log"):
        cluster.change(S1, ChangeKind.ADD_VOTER, S4)
    with pytest.raises(TransferRefused, match="has lost its log"):
        cluster[S1].transfer_leadership(S3, cluster.now)
    cluster.message_filter = lambda message: True
    cluster.advance_time(0.3)
    cluster.change(S1, ChangeKind.ADD_VOTER, S4)
    cluster[S1].transfer_leadership(S3, cluster.now)
    cluster.stabilize()
    assert cluster.leaders == [S3]
