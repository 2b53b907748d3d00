"""Snapshots, compaction, and followers that need compacted entries (paper, 7)."""

from collections.abc import Sequence
from typing import Any

import pytest

from discovery.raft.configuration import ChangeKind
from discovery.raft.core import Raft
from discovery.raft.errors import InvariantViolated
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    SnapshotMeta,
)
from discovery.raft.progress import ProgressState

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S9,
    Cluster,
    as_follower,
    as_leader,
    covers,
    log_of,
    members,
    process_ready,
    raft,
    step,
    terms_of,
)


def meta(index: int, term: int, voters: Sequence[str] = NAMES[:3], learners: Sequence[str] = ()) -> SnapshotMeta:
    return SnapshotMeta(index, term, members(voters, learners), 1, 100, "ab")


def header(index: int, term: int, *, leader_term: int = 9) -> InstallSnapshot:
    return InstallSnapshot(S2, S1, leader_term, meta(index, term))


def behind_a_snapshot(**changed: Any) -> Cluster:
    """Return a cluster whose leader s1 has compacted its log. s3 was isolated from the start and has no entries."""
    cluster = Cluster(3, **changed)
    cluster.isolate(S3)
    cluster.elect(S1)
    for number in range(5):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S1].take_snapshot()
    cluster.heal()
    return cluster


# --- Leaders ---


@covers(126, 84)
def test_follower_that_needs_compacted_entries_receives_a_snapshot() -> None:
    cluster = behind_a_snapshot()
    cluster.streaming = False
    cluster.advance_time(0.3)
    (sent,) = cluster.streams
    follower = cluster[S1].progress[S3]
    assert (sent.target, sent.meta.index) == (S3, 6)
    assert (follower.state, follower.pending_snapshot) == (ProgressState.SNAPSHOT, 6)


@covers(127)
def test_snapshot_is_not_sent_to_an_unresponsive_follower() -> None:
    cluster = Cluster(3)
    cluster.isolate(S3)
    cluster.elect(S1)
    cluster.advance_time(3)
    cluster.propose(S1)
    cluster.servers[S1].take_snapshot()
    cluster[S1].progress[S3].become_probe(1)
    cluster.streaming = False
    cluster.advance_time(3)
    assert cluster.streams == []
    cluster.heal()
    cluster.advance_time(0.3)
    assert [stream.target for stream in cluster.streams] == [S3]


@covers(128)
@pytest.mark.parametrize(("ok", "following"), [(True, 5), (False, 1)])
def test_end_of_a_snapshot_transfer_restarts_probing(ok: bool, following: int) -> None:
    core = as_leader(raft(base=(4, 1), terms=[1]))
    core.progress[S2].become_snapshot(4)
    core.report_snapshot(S2, ok)
    progress = core.progress[S2]
    assert (progress.state, progress.next) == (ProgressState.PROBE, following)
    assert process_ready(core).of(AppendEntries, S2) == []


@covers(128)
def test_snapshot_report_without_a_transfer_has_no_effect() -> None:
    core = as_leader(raft(terms=[1]))
    before = repr(core.progress[S2])
    core.report_snapshot(S2, True)
    core.report_snapshot(S9, False)
    assert repr(core.progress[S2]) == before


@covers(128)
def test_failed_snapshot_transfer_is_repeated() -> None:
    cluster = behind_a_snapshot()
    cluster.streaming = False
    cluster.advance_time(0.3)
    cluster.stream(cluster.streams.pop(), ok=False)
    cluster.advance_time(0.3)
    assert [stream.target for stream in cluster.streams] == [S3]
    cluster.streaming = True
    cluster.advance_time(0.3)
    cluster.assert_equal()


@covers(134)
@pytest.mark.parametrize("index", [6, 7])
def test_success_that_reaches_the_log_ends_snapshot_state(index: int) -> None:
    """The follower may have received a different snapshot than the one recorded."""
    core = as_leader(raft(base=(5, 1), terms=[1, 1]))
    core.progress[S2].become_snapshot(7)
    step(core, AppendReply(S2, S1, 2, True, index))
    assert (core.progress[S2].state, core.progress[S2].match) == (ProgressState.REPLICATE, index)


@covers(134)
def test_success_before_the_log_keeps_snapshot_state() -> None:
    core = as_leader(raft(base=(5, 1), terms=[1]))
    core.progress[S2].become_snapshot(5)
    step(core, AppendReply(S2, S1, 2, True, 3))
    assert core.progress[S2].state is ProgressState.SNAPSHOT


@covers(133, 145)
def test_follower_receives_snapshot_and_then_newer_entries() -> None:
    """Writes continue during the transfer, and the other follower does not wait."""
    cluster = behind_a_snapshot()
    cluster.streaming = False
    cluster.advance_time(0.3)
    for number in range(5, 10):
        cluster.propose(S1, b"%d" % number)
    assert cluster.applied(S2) == [b"%d" % number for number in range(10)]
    assert cluster[S3].last_index == 0
    cluster.streaming = True
    cluster.advance_time(0.3)
    cluster.assert_equal()


@covers(145)
def test_snapshot_alone_updates_a_follower() -> None:
    cluster = behind_a_snapshot()
    cluster.advance_time(0.3)
    cluster.assert_equal()
    assert cluster[S3].first_index == 7


@covers(126)
def test_replication_continues_if_snapshot_acknowledgement_is_lost() -> None:
    cluster = behind_a_snapshot()
    lost: list[Message] = []

    def is_delivered(message: Message) -> bool:
        is_acknowledgement = isinstance(message, AppendReply) and message.sender == S3
        lost.extend([message] if is_acknowledgement else [])
        return not is_acknowledgement or len(lost) > 2

    cluster.message_filter = is_delivered
    cluster.advance_time(0.6)
    assert len(lost) > 2
    cluster.propose(S1, b"x")
    cluster.assert_equal()


@covers(135)
def test_follower_recovers_from_full_window_and_compaction() -> None:
    cluster = Cluster(3, max_inflight_messages=2, max_message_bytes=1)
    cluster.elect(S1)
    cluster.isolate(S3)
    for number in range(10):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S1].take_snapshot()
    cluster.advance_time(0.3)
    cluster.heal()
    cluster.advance_time(0.5)
    cluster.assert_equal()
    assert cluster[S3].first_index > 1


def test_follower_within_trailing_entries_needs_no_snapshot() -> None:
    cluster = Cluster(3)
    cluster.elect(S1)
    cluster.propose(S1, b"a")
    cluster.isolate(S3)
    for number in range(5):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S1].take_snapshot(trailing=6)
    cluster.heal()
    cluster.streaming = False
    cluster.advance_time(0.3)
    assert cluster.streams == []
    cluster.assert_equal()


def test_compacted_leader_without_snapshot_raises_an_error() -> None:
    core = as_leader(raft(base=(5, 1), terms=[1]))
    assert core._leader is not None
    core._leader.snapshot = None
    with pytest.raises(InvariantViolated, match="no snapshot covers"):
        step(core, AppendReply(S2, S1, 2, False, 6, 0, 0))


# --- Followers ---


@covers(129)
def test_newer_snapshot_replaces_the_log() -> None:
    core = as_follower(raft(terms=[1, 1, 1], committed=1), S2, 9)
    outcome = step(core, header(7, 4))
    assert [installed.index for installed in outcome.installed] == [7]
    indexes = core.first_index, core.last_index, core.last_term, core.commit_index, core.applied_index, core.persisted_index
    assert indexes == (8, 7, 4, 7, 7, 7)
    assert outcome.of(AppendReply) == [AppendReply(S1, S2, 9, True, 7)]
    assert core.snapshot == meta(7, 4)


@covers(129)
@pytest.mark.parametrize("index", [1, 2])
def test_committed_snapshot_is_acknowledged_with_commit_index(index: int) -> None:
    core = as_follower(raft(terms=[1, 1, 1], committed=2), S2, 9)
    outcome = step(core, header(index, 1))
    assert (outcome.installed, outcome.of(AppendReply)) == ([], [AppendReply(S1, S2, 9, True, 2)])
    assert terms_of(core) == [1, 1, 1]


@covers(129)
def test_snapshot_contained_in_the_log_advances_the_commit_index() -> None:
    core = as_follower(raft(terms=[1, 1, 1]), S2, 9)
    outcome = step(core, header(2, 1))
    assert (outcome.installed, outcome.of(AppendReply)) == ([], [AppendReply(S1, S2, 9, True, 2)])
    assert (terms_of(core), core.commit_index) == ([1, 1, 1], 2)
    assert core.snapshot == meta(2, 1)


@covers(129)
def test_snapshot_that_conflicts_with_the_log_replaces_it() -> None:
    core = as_follower(raft(terms=[1, 1, 1]), S2, 9)
    step(core, header(2, 3))
    assert (terms_of(core), core.last_index, core.last_term) == ([], 2, 3)


@covers(136)
def test_follower_only_replies_to_heartbeats_while_installing_a_snapshot() -> None:
    core = as_follower(raft(terms=[1, 1, 1]), S2, 9)
    core.step(header(7, 4), 0.0)
    outcome = process_ready(core, install=False)
    assert len(outcome.installed) == 1
    core.step(Heartbeat(S2, S1, 9, 3, 5, 1), 0.0)
    core.step(AppendEntries(S2, S1, 9, 7, 4, 8, tuple(log_of([9], 8))), 0.0)
    core.step(header(8, 9), 0.0)
    outcome = process_ready(core, install=False)
    assert (outcome.committed, outcome.entries, outcome.installed) == ([], [], [])
    assert outcome.messages == [HeartbeatReply(S1, S2, 9, 5)]
    with pytest.raises(InvariantViolated, match="no snapshot can be taken"):
        core.describe_snapshot(core.applied_index)
    core.snapshot_installed(meta(7, 4))
    assert process_ready(core).of(AppendReply) == [AppendReply(S1, S2, 9, True, 7)]


@covers(38)
def test_follower_does_not_campaign_while_installing_a_snapshot() -> None:
    core = as_follower(raft(terms=[1]), S2, 9)
    core.step(header(7, 4), 0.0)
    process_ready(core, install=False)
    assert core.deadline() == float("inf")
    core.snapshot_installed(meta(7, 4))
    assert core.deadline() < float("inf")


def test_installed_snapshot_is_not_acknowledged_without_a_leader() -> None:
    core = as_follower(raft(terms=[1]), S2, 9)
    core.step(header(7, 4), 0.0)
    process_ready(core, install=False)
    core.step(HeartbeatReply(S3, S1, 11, 0), 0.0)
    core.snapshot_installed(meta(7, 4))
    assert process_ready(core).of(AppendReply) == []


def test_snapshot_of_an_earlier_term_is_refused() -> None:
    core = as_follower(raft(terms=[1], term=12), S3, 12)
    outcome = step(core, header(7, 4, leader_term=9))
    assert (outcome.installed, outcome.messages) == ([], [HeartbeatReply(S1, S2, 12, 0)])


@covers(130, 131)
@pytest.mark.parametrize(
    ("voters", "learners", "snapshot_members", "campaigns"),
    [
        (NAMES[:3], (), ((S1, S2), (S3,)), True),
        (NAMES[:3], (), ((S2, S3), (S1,)), False),
        ((S2, S3), (S1,), (NAMES[:3], ()), True),
        ((S2, S3), (S1,), ((S2, S3), (S1,)), False),
        ((), (), (NAMES[:3], ()), True),
    ],
)
def test_configuration_of_an_installed_snapshot_takes_effect(
    voters: Sequence[str], learners: Sequence[str], snapshot_members: tuple[Sequence[str], Sequence[str]], campaigns: bool
) -> None:
    core = as_follower(raft(voters=voters, learners=learners), S2, 9)
    step(core, InstallSnapshot(S2, S1, 9, meta(7, 4, *snapshot_members)))
    assert core.configuration == members(*snapshot_members)
    assert (core.deadline() < float("inf")) is campaigns


@covers(132)
def test_server_missing_from_snapshot_configuration_never_campaigns() -> None:
    core = as_follower(raft(voters=()), S2, 9)
    step(core, InstallSnapshot(S2, S1, 9, meta(7, 4, (S2, S3))))
    assert core.last_index == 7
    core.tick(1000.0)
    assert process_ready(core).messages == []


@covers(131)
def test_learner_remains_learner_after_a_snapshot() -> None:
    cluster = Cluster((S1, S2), [S3])
    cluster.isolate(S3)
    cluster.elect(S1)
    for number in range(5):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S1].take_snapshot()
    cluster.heal()
    cluster.advance_time(0.5)
    cluster.assert_equal()
    assert cluster[S3].configuration.voters() == {S1, S2}


# --- Compaction ---


@covers(137)
def test_compaction_keeps_the_trailing_entries() -> None:
    core = raft(terms=[1] * 10, committed=8)
    assert core.compact(core.describe_snapshot(8), trailing=3) == 5
    assert (core.first_index, core.last_index) == (6, 10)


@covers(137)
def test_compaction_keeps_logs_shorter_than_the_trailing_entries() -> None:
    core = raft(terms=[1] * 4, committed=4)
    assert core.compact(core.describe_snapshot(4), trailing=100) == 0
    assert core.first_index == 1


def test_compaction_ignores_an_older_snapshot() -> None:
    core = raft(terms=[1] * 6, committed=6)
    older, newer = core.describe_snapshot(3), core.describe_snapshot(6)
    assert core.compact(newer, trailing=0) == 6
    assert core.compact(older, trailing=0) == 6
    assert core.snapshot == newer


@covers(141)
def test_snapshot_contains_the_configuration_at_its_index() -> None:
    cluster = Cluster(3, spares=[S4])
    cluster.elect(S1)
    index, _ = cluster.propose(S1, b"a")
    cluster.change(S1, ChangeKind.ADD_VOTER, S4)
    core = cluster[S1]
    before, after = core.describe_snapshot(index), core.describe_snapshot(core.applied_index)
    assert (before.configuration, before.configuration_index) == (members(NAMES[:3]), 0)
    assert (after.configuration, after.configuration_index) == (members(NAMES[:4]), index + 1)


@covers(141)
@pytest.mark.parametrize("snapshot_after", [False, True])
def test_restart_restores_the_configuration(snapshot_after: bool) -> None:
    cluster = Cluster(3, spares=[S4])
    cluster.elect(S1)
    if not snapshot_after:
        cluster.servers[S2].take_snapshot()
    cluster.change(S1, ChangeKind.ADD_VOTER, S4)
    if snapshot_after:
        cluster.servers[S2].take_snapshot()
    cluster.crash(S2)
    cluster.restart(S2)
    assert cluster[S2].configuration.voters() == set(NAMES[:4])
    assert cluster[S2].configuration_index == 2


def test_snapshot_requires_applied_and_available_index() -> None:
    core = raft(terms=[1] * 6, committed=4)
    core.compact(core.describe_snapshot(3), trailing=0)
    for index in (2, 5, 9):
        with pytest.raises(InvariantViolated, match="no snapshot can be taken"):
            core.describe_snapshot(index)
    assert core.describe_snapshot(4).index == 4


@covers(135)
def test_unreachable_follower_behind_compaction_receives_a_snapshot() -> None:
    core = as_leader(raft(terms=[1] * 3, max_inflight_messages=1))
    step(core, AppendReply(S2, S1, 2, True, 4), AppendReply(S3, S1, 2, True, 4))
    for _ in range(3):
        core.propose(b"x")
    process_ready(core)
    step(core, AppendReply(S3, S1, 2, True, 5))
    step(core, AppendReply(S3, S1, 2, True, 7))
    core.compact(core.describe_snapshot(7), trailing=0)
    core.report_unreachable(S2)
    outcome = process_ready(core)
    assert [(sent.target, sent.meta.index) for sent in outcome.snapshots] == [(S2, 7)]


@pytest.mark.parametrize(
    ("max_trailing", "silence", "base"), [(3, 0, 4), (3, 30, 4), (3, 61, 7), (2, 0, 7)], ids=["live", "loading", "dead", "limit"]
)
def test_leader_keeps_the_entries_after_a_sent_snapshot(max_trailing: int, silence: int, base: int) -> None:
    """`silence` is in election timeouts."""
    core = as_leader(raft(terms=[1] * 3))
    step(core, AppendReply(S3, S1, 2, True, 4))
    core.compact(core.describe_snapshot(4), trailing=0)
    assert [sent.meta.index for sent in step(core, HeartbeatReply(S2, S1, 2, 1)).snapshots] == [4]
    for _ in range(3):
        core.propose(b"x")
    process_ready(core)
    core.step(AppendReply(S3, S1, 2, True, 7), core.progress[S2].last_contact + silence * core.options.election_timeout)
    process_ready(core)
    meta = core.describe_snapshot(7)
    assert core.compact(meta, 0, max_trailing) == base
    core.report_snapshot(S2, ok=True)
    assert core.compact(meta, 0, max_trailing) == base
    step(core, AppendReply(S2, S1, 2, True, 7))
    assert core.compact(meta, 0, max_trailing) == 7


def test_snapshot_with_empty_configuration_is_installed() -> None:
    core = as_follower(raft(voters=()), S2, 9)
    step(core, InstallSnapshot(S2, S1, 9, SnapshotMeta(3, 2, Configuration(), 0)))
    assert core.configuration == Configuration()


def test_leader_sends_the_newest_snapshot() -> None:
    """This includes a received snapshot that the log already contained: older files may be deleted by then."""
    core: Raft = as_follower(raft(base=(2, 1), terms=[1, 1, 1]), S2, 9)
    step(core, header(4, 1))
    leader = as_leader(core)
    assert leader._leader is not None
    assert leader._leader.snapshot == meta(4, 1)
