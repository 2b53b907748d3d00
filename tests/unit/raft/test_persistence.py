"""Order of disk writes and messages (paper, figure 2: persistent state; dissertation, 10.2.1)."""

import random
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.raft.core import Options, Raft, Ready, Role
from discovery.raft.errors import InvariantViolated
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    RequestVote,
    SnapshotMeta,
    VoteReply,
)

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    Cluster,
    as_follower,
    as_leader,
    command,
    covers,
    initial_snapshot,
    log_of,
    members,
    process_ready,
    raft,
    step,
    terms_of,
)


def take_ready(core: Raft, *, write: bool = True) -> Ready:
    ready = core.ready(write=write)
    assert ready is not None
    return ready


def finish(core: Raft, ready: Ready) -> None:
    assert ready.write_id is not None
    core.persisted(ready.write_id)


def append(index: int, term: int, *terms: int, commit: int = 0, leader_term: int = 0) -> AppendEntries:
    return AppendEntries(S2, S1, leader_term or max(term, *terms), index, term, commit, tuple(log_of(terms, index + 1)))


@covers(98)
def test_term_vote_and_entries_are_written_but_not_commit_index() -> None:
    core = as_follower(raft(terms=[1]), S2)
    core.step(Heartbeat(S2, S1, 5, 0, 1), 0.0)
    ready = take_ready(core)
    assert (ready.must_sync, ready.hard_state, ready.entries) == (True, HardState(5, ""), ())
    finish(core, ready)

    core.leader_id, core._timer.last_contact = None, -100.0
    core.step(RequestVote(S3, S1, 5, 9, 9), 0.0)
    ready = take_ready(core)
    assert (ready.must_sync, ready.hard_state, ready.entries) == (True, HardState(5, S3), ())
    finish(core, ready)

    core.step(append(1, 1, 5), 0.0)
    ready = take_ready(core)
    assert (ready.must_sync, ready.hard_state, ready.entries) == (True, None, tuple(log_of([5], 2)))
    finish(core, ready)

    core.step(Heartbeat(S2, S1, 5, 2, 2, 5), 0.0)
    ready = take_ready(core)
    assert (ready.must_sync, ready.write_id) == (False, None)
    assert [entry.index for entry in ready.committed] == [1, 2]


@covers(99)
@pytest.mark.parametrize("granted", [True, False])
def test_vote_reply_waits_until_the_vote_is_durable(granted: bool) -> None:
    core = raft(terms=[2], term=2)
    core.step(RequestVote(S2, S1, 3, 9, 2 if granted else 1), 0.0)
    ready = take_ready(core)
    reply = VoteReply(S1, S2, 3, granted)
    assert ready.messages == []
    assert ready.messages_after_persist == [reply]
    assert ready.hard_state == HardState(3, S2 if granted else "")


@covers(99)
def test_vote_requests_wait_until_vote_and_log_are_durable() -> None:
    core = as_follower(raft(terms=[1], term=1), S2)
    core.step(append(1, 1, 1), 0.0)
    core._start_election(transfer=True)
    ready = take_ready(core)
    assert [entry.index for entry in ready.entries] == [2]
    assert ready.hard_state == HardState(2, S1)
    assert ready.messages == []
    assert {
        (request.last_index, request.term) for request in ready.messages_after_persist if isinstance(request, RequestVote)
    } == {(2, 2)}


@covers(100)
def test_append_reply_waits_until_entries_are_durable() -> None:
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1), 0.0)
    ready = take_ready(core)
    assert ready.messages == []
    assert ready.messages_after_persist == [AppendReply(S1, S2, 1, True, 1)]


@covers(100)
def test_repeated_append_waits_for_the_first_write() -> None:
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1), 0.0)
    first = take_ready(core)
    core.step(append(0, 0, 1), 0.0)
    second = take_ready(core)
    assert (second.must_sync, second.messages) == (False, [])
    assert second.messages_after_persist == [AppendReply(S1, S2, 1, True, 1)]
    finish(core, first)
    finish(core, second)
    core.step(append(0, 0, 1), 0.0)
    assert take_ready(core).messages == [AppendReply(S1, S2, 1, True, 1)]


@covers(100)
def test_refusal_with_a_new_term_waits_for_the_write() -> None:
    core = raft(terms=[1])
    core.step(append(5, 4, 4), 0.0)
    ready = take_ready(core)
    assert (ready.hard_state, ready.messages) == (HardState(4, ""), [])
    assert ready.messages_after_persist == [AppendReply(S1, S2, 4, False, 5, 1, 1)]


@covers(100)
def test_heartbeat_reply_only_waits_if_the_term_is_new() -> None:
    core = raft(terms=[1])
    core.step(Heartbeat(S2, S1, 4, 0, 7), 0.0)
    ready = take_ready(core)
    assert (ready.messages, ready.messages_after_persist) == ([], [HeartbeatReply(S1, S2, 4, 7)])
    finish(core, ready)
    core.step(append(1, 1, 4), 0.0)
    take_ready(core)
    core.step(Heartbeat(S2, S1, 4, 0, 8), 0.0)
    assert take_ready(core, write=False).messages == [HeartbeatReply(S1, S2, 4, 8)]


@covers(101)
def test_leader_sends_before_writing_and_counts_itself_afterwards() -> None:
    core = as_leader(raft(voters=NAMES[:2]))
    step(core, AppendReply(S2, S1, 1, True, 1))
    core.propose(b"x")
    ready = take_ready(core)
    assert [type(message) for message in ready.messages] == [AppendEntries]
    assert ready.write_id is not None
    core.step(AppendReply(S2, S1, 1, True, 2), 0.0)
    assert core.commit_index == 1
    finish(core, ready)
    assert core.commit_index == 2


@covers(101)
def test_leader_applies_committed_entries_only_when_durable() -> None:
    core = as_leader(raft())
    core.propose(b"x")
    ready = take_ready(core)
    for peer in (S2, S3):
        core.step(AppendReply(peer, S1, 1, True, 2), 0.0)
    assert core.commit_index == 2
    assert [entry.index for entry in take_ready(core, write=False).committed] == [1]
    finish(core, ready)
    assert [entry.index for entry in take_ready(core).committed] == [2]


@covers(102)
def test_crash_of_only_voter_loses_uncommitted_write() -> None:
    cluster = Cluster(1)
    cluster.elect(S1)
    cluster.stall_disk(S1)
    index, _ = cluster.propose(S1, b"x")
    assert cluster[S1].commit_index == index - 1
    cluster.crash(S1)
    cluster.restart(S1)
    cluster.servers[S1].disk_stalled = False
    cluster.elect(S1)
    assert cluster.applied(S1) == []


@covers(103)
def test_overlapping_writes_finish_in_order() -> None:
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1), 0.0)
    first = take_ready(core)
    core.step(append(1, 1, 1, commit=2), 0.0)
    second = take_ready(core)
    assert [[entry.index for entry in ready.entries] for ready in (first, second)] == [[1], [2]]
    with pytest.raises(InvariantViolated, match="writes in progress are"):
        finish(core, second)
    finish(core, first)
    assert [entry.index for entry in take_ready(core).committed] == [1]
    finish(core, second)
    assert [entry.index for entry in take_ready(core).committed] == [2]


def test_entries_received_during_a_write_are_written_together() -> None:
    """A caller that holds back writes while one is in progress commits in groups."""
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1), 0.0)
    first = take_ready(core)
    for index in range(1, 4):
        core.step(append(index, 1, 1), 0.0)
        assert core.ready(write=False) is None
    finish(core, first)
    second = take_ready(core)
    assert [entry.index for entry in second.entries] == [2, 3, 4]
    assert [reply.index for reply in second.messages_after_persist if isinstance(reply, AppendReply)] == [2, 3, 4]


@covers(104)
def test_finished_write_does_not_count_for_replaced_entries() -> None:
    """While 5@1 is being written, 5@2 replaces it, and then 5@3."""
    core = as_follower(raft(terms=[1, 1, 1, 1]), S2, 1)
    writes = []
    for term in (1, 2, 3):
        core.step(append(4, 1, term, leader_term=term), 0.0)
        writes.append(take_ready(core))
    for write, persisted in zip(writes, (4, 4, 5), strict=True):
        finish(core, write)
        assert core.persisted_index == persisted
    assert terms_of(core) == [1, 1, 1, 1, 3]


def test_waiting_messages_are_dropped_when_the_term_ends() -> None:
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1), 0.0)
    assert core.ready(write=False) is None
    core.step(Heartbeat(S3, S1, 2, 0, 1), 0.0)
    assert take_ready(core).messages_after_persist == [HeartbeatReply(S1, S3, 2, 1)]

    candidate = raft()
    candidate._start_election(transfer=False)
    candidate.step(Heartbeat(S3, S1, 1, 0, 1), 0.0)
    assert take_ready(candidate).messages_after_persist == [HeartbeatReply(S1, S3, 1, 1)]


@covers(105)
def test_restarted_follower_applies_committed_entries_once() -> None:
    """The commit index is not stored. The follower learns it from the leader."""
    cluster = Cluster(3)
    cluster.elect(S1)
    for number in range(5):
        cluster.propose(S1, b"%d" % number)
    before = cluster[S2].term, cluster.terms(S2)
    cluster.crash(S2)
    cluster.restart(S2)
    core = cluster[S2]
    assert ((core.term, cluster.terms(S2)), core.commit_index, core.applied_index) == (before, 0, 0)
    cluster.advance_time(0.2)
    assert cluster.applied(S2) == [b"%d" % number for number in range(5)]


@covers(106)
def test_restart_from_snapshot_applies_only_newer_entries() -> None:
    core = raft(base=(5, 2), terms=[2, 3])
    assert (core.first_index, core.last_index, core.applied_index, core.commit_index) == (6, 7, 5, 5)
    outcome = step(core, Heartbeat(S2, S1, 3, 7, 1, 3))
    assert [entry.index for entry in outcome.committed] == [6, 7]


@covers(106)
@pytest.mark.parametrize(
    ("snapshot", "first", "terms", "base", "log"),
    [
        ((5, 2), 6, [2, 3], (5, 2), [2, 3]),
        ((5, 2), 1, [1, 1, 2, 2, 2, 3], (0, 0), [1, 1, 2, 2, 2, 3]),
        ((5, 2), 4, [2, 2, 3], (4, 2), [2, 3]),
        ((5, 2), 5, [2], (5, 2), []),
        ((5, 2), 6, [], (5, 2), []),
    ],
)
def test_restart_combines_snapshot_and_stored_log(
    snapshot: tuple[int, int], first: int, terms: list[int], base: tuple[int, int], log: list[int]
) -> None:
    """Entries before the snapshot help followers that lag slightly. The oldest entry provides the term before the others."""
    core = Raft(
        server_id=S1,
        options=Options(),
        hard_state=HardState(3, ""),
        snapshot=SnapshotMeta(*snapshot, members(NAMES[:3]), 1),
        entries=log_of(terms, first),
        rng=random.Random(1),
        now=0.0,
    )
    assert (core.first_index - 1, core.term_at(core.first_index - 1)) == base
    assert terms_of(core) == log
    assert (core.applied_index, core.commit_index) == (5, 5)


@covers(106)
@pytest.mark.parametrize(("first", "terms"), [(7, [3]), (1, [1, 1]), (1, [1, 1, 1, 1, 1])])
def test_log_that_does_not_continue_the_snapshot_is_refused(first: int, terms: list[int]) -> None:
    with pytest.raises(InvariantViolated, match="does not continue"):
        Raft(
            server_id=S1,
            options=Options(),
            hard_state=HardState(3, ""),
            snapshot=SnapshotMeta(5, 2, members(NAMES[:3]), 1),
            entries=log_of(terms, first),
            rng=random.Random(1),
            now=0.0,
        )


def test_log_without_snapshot_must_start_at_index_one() -> None:
    with pytest.raises(InvariantViolated, match="does not continue"):
        Raft(
            server_id=S1,
            options=Options(),
            hard_state=HardState(3, ""),
            snapshot=None,
            entries=log_of([1], 2),
            rng=random.Random(1),
            now=0.0,
        )


@covers(107)
@pytest.mark.parametrize("page", [1, 100, 1 << 20])
def test_pages_of_committed_entries_are_complete_and_unique(page: int) -> None:
    core = raft(terms=[1] * 10, max_apply_bytes=page)
    core.step(Heartbeat(S2, S1, 1, 10, 1, 1), 0.0)
    pages = []
    while (ready := core.ready()) is not None:
        pages.append([entry.index for entry in ready.committed])
    assert [index for indexes in pages for index in indexes] == list(range(1, 11))
    assert len(pages) == {1: 10, 100: 5, 1 << 20: 1}[page]


@covers(107)
def test_restart_applies_the_entries_after_the_snapshot_again() -> None:
    """The applied state is not stored, except in the snapshot."""
    cluster = Cluster(3, max_apply_bytes=1)
    cluster.elect(S1)
    for number in range(4):
        cluster.propose(S1, b"%d" % number)
    cluster.servers[S2].take_snapshot()
    for number in range(4, 8):
        cluster.propose(S1, b"%d" % number)
    cluster.crash(S2)
    cluster.restart(S2)
    assert cluster.applied(S2) == [b"0", b"1", b"2", b"3"]
    cluster.advance_time(0.2)
    assert cluster.applied(S2) == [b"%d" % number for number in range(8)]


@covers(108, 109)
def test_every_action_is_returned_once() -> None:
    for core in (raft(), as_follower(raft(), S2), as_leader(raft())):
        assert core.ready() is None
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1, commit=1), 0.0)
    ready = take_ready(core)
    assert core.ready() is None
    finish(core, ready)
    assert [entry.index for entry in take_ready(core).committed] == [1]
    assert core.ready() is None


@covers(110)
@settings(max_examples=60, deadline=None)
@given(seed=st.integers(0, 10_000))
def test_crashes_during_writes_lose_no_applied_entry(seed: int) -> None:
    """Servers crash while writes are in progress, some of which have finished. Applied entries must remain applied."""
    rng = random.Random(seed)
    cluster = Cluster(3)
    cluster.elect(S1)
    applied: list[bytes] = []
    for number in range(12):
        leaders = cluster.leaders
        if leaders:
            cluster[leaders[0]].propose(b"%d" % number)
        victim = rng.choice(NAMES[:3])
        cluster.stall_disk(victim)
        cluster.stabilize()
        for _ in range(rng.randint(0, 2)):
            if cluster.servers[victim].writes:
                cluster.queue += cluster.servers[victim].sync()
        cluster.crash(victim)
        cluster.restart(victim)
        cluster.servers[victim].disk_stalled = False
        cluster.advance_time(rng.choice((0.1, 4.0)))
        for name in NAMES[:3]:
            common = min(len(applied), len(cluster.applied(name)))
            assert cluster.applied(name)[:common] == applied[:common]
        applied = max(applied, *(list(cluster.applied(name)) for name in NAMES[:3]), key=len)
    cluster.advance_time(6)
    cluster.assert_equal()
    assert cluster.applied(S1)[: len(applied)] == applied


def test_follower_applies_committed_entries_only_when_durable() -> None:
    core = as_follower(raft(), S2, 1)
    core.step(append(0, 0, 1, 1, commit=2), 0.0)
    ready = take_ready(core)
    assert (core.commit_index, ready.committed) == (2, ())
    finish(core, ready)
    assert len(take_ready(core).committed) == 2


def test_snapshot_discards_unwritten_entries_and_their_acknowledgements() -> None:
    """Otherwise the entries could be written after the log was restarted behind the snapshot."""
    core = as_follower(raft(terms=[1]), S2, 1)
    core.step(append(1, 1, 1), 0.0)
    assert core.ready(write=False) is None
    core.step(InstallSnapshot(S2, S1, 2, SnapshotMeta(9, 2, members(NAMES[:3]), 1)), 0.0)
    ready = take_ready(core)
    assert (ready.entries, ready.hard_state) == ((), HardState(2, ""))
    assert ready.install_snapshot is not None
    assert not [message for message in ready.messages_after_persist if isinstance(message, AppendReply)]
    finish(core, ready)
    core.snapshot_installed(ready.install_snapshot)
    assert take_ready(core).messages == [AppendReply(S1, S2, 2, True, 9)]


def test_write_finished_after_snapshot_installation_has_no_effect() -> None:
    core = as_follower(raft(terms=[1]), S2, 1)
    core.step(append(1, 1, 1), 0.0)
    write = take_ready(core)
    core.step(InstallSnapshot(S2, S1, 1, SnapshotMeta(9, 1, members(NAMES[:3]), 1)), 0.0)
    install = take_ready(core).install_snapshot
    assert install is not None
    core.snapshot_installed(install)
    finish(core, write)
    assert (core.persisted_index, core.last_index) == (9, 9)


@pytest.mark.parametrize(
    "act",
    [
        lambda core: core.persisted(1),
        lambda core: core.applied(1),
        lambda core: core.snapshot_installed(initial_snapshot(members(S1))),
    ],
)
def test_unexpected_reports_raise_an_error(act: Callable[[Raft], None]) -> None:
    with pytest.raises(InvariantViolated):
        act(raft())


def test_restarted_leader_becomes_follower_in_its_term() -> None:
    core = as_leader(raft(term=3))
    restarted = Raft(
        server_id=S1,
        options=Options(),
        hard_state=HardState(core.term, core.vote),
        snapshot=initial_snapshot(members(NAMES[:3])),
        entries=(command(1, 4),),
        rng=random.Random(1),
        now=0.0,
    )
    assert (restarted.role, restarted.term, restarted.vote) == (Role.FOLLOWER, 4, S1)
    assert step(restarted, VoteReply(S2, S1, 4, granted=True)).messages == []
    assert process_ready(restarted).messages == []
