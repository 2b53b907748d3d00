"""Flow control of replication: follower states and the window of appends in flight."""

import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from discovery.base.identifiers import ServerId
from discovery.raft.core import Raft
from discovery.raft.errors import InvariantViolated, ProposalRefused
from discovery.raft.log import ENTRY_OVERHEAD
from discovery.raft.messages import AppendEntries, AppendReply, Heartbeat, HeartbeatReply
from discovery.raft.progress import Progress, ProgressState, Window

from .rig import NAMES, S1, S2, S3, S9, Cluster, Outcome, as_leader, covers, process_ready, raft, step


def leader(peer_state: ProgressState, **changed: Any) -> Raft:
    """Return a leader of term 1 with its first entry. s2 is in the given state, s3 does not reply."""
    core = as_leader(raft(**changed))
    if peer_state is ProgressState.REPLICATE:
        step(core, AppendReply(S2, S1, core.term, True, core.last_index))
    elif peer_state is ProgressState.SNAPSHOT:
        core.progress[S2].become_snapshot(1)
    assert core.progress[S2].state is peer_state
    return core


def appends(outcome: Outcome, peer: ServerId = S2) -> list[list[int]]:
    """Return the entry indexes of each append to `peer`."""
    return [[entry.index for entry in message.entries] for message in outcome.of(AppendEntries, peer)]


def exchange_heartbeat(core: Raft) -> Outcome:
    """Send the next heartbeat, let s2 reply to it, and return the resulting actions."""
    assert core._leader is not None
    core.tick(core._leader._heartbeat_due)
    sequence = process_ready(core).of(Heartbeat, S2)[0].sequence
    return step(core, HeartbeatReply(S2, S1, core.term, sequence))


@covers(82)
def test_probing_leader_sends_one_append_at_a_time() -> None:
    core = leader(ProgressState.PROBE)
    core.propose(b"x")
    assert appends(process_ready(core)) == []
    core.propose(b"y")
    assert appends(step(core, AppendReply(S2, S1, 1, True, 1))) == [[2, 3]]


@covers(82)
def test_probe_is_repeated_once_per_heartbeat() -> None:
    core = leader(ProgressState.PROBE)
    assert appends(exchange_heartbeat(core)) == [[1]]
    assert appends(step(core, HeartbeatReply(S2, S1, 1, core._leader._rounds.last if core._leader else 0))) == []
    assert appends(exchange_heartbeat(core)) == [[1]]


def test_heartbeat_rounds_of_reads_do_not_repeat_appends() -> None:
    core = leader(ProgressState.REPLICATE)
    core.read_index(0.0)
    step(core, HeartbeatReply(S2, S1, 1, process_ready(core).of(Heartbeat, S2)[0].sequence))
    core.propose(b"x")
    process_ready(core)
    for _ in range(5):
        core.read_index(0.0)
        number = process_ready(core).of(Heartbeat, S2)[0].sequence
        assert appends(step(core, HeartbeatReply(S2, S1, 1, number))) == []


@covers(83)
def test_replicating_leader_does_not_wait_for_replies() -> None:
    core = leader(ProgressState.REPLICATE)
    for index in range(2, 6):
        core.propose(b"x")
        assert appends(process_ready(core)) == [[index]]
        assert core.progress[S2].next == index + 1


@covers(84)
def test_only_heartbeats_are_sent_during_a_snapshot_transfer() -> None:
    core = leader(ProgressState.SNAPSHOT)
    core.propose(b"x")
    assert process_ready(core).of(AppendEntries, S2) == []
    assert appends(exchange_heartbeat(core)) == []


@covers(85)
def test_unreachable_follower_is_probed() -> None:
    core = leader(ProgressState.REPLICATE)
    for _ in range(3):
        core.propose(b"x")
    process_ready(core)
    core.report_unreachable(S2)
    progress = core.progress[S2]
    assert (progress.state, progress.next, len(progress.window)) == (ProgressState.PROBE, 2, 0)
    assert appends(process_ready(core)) == [[2, 3, 4]]
    core.report_unreachable(S2)
    assert appends(process_ready(core)) == []


def test_unreachable_report_only_affects_replicating_followers() -> None:
    for state in (ProgressState.PROBE, ProgressState.SNAPSHOT):
        core = leader(state)
        before = repr(core.progress[S2])
        core.report_unreachable(S2)
        core.report_unreachable(S9)
        assert repr(core.progress[S2]) == before


@covers(86)
def test_full_window_pauses_replication_until_a_reply() -> None:
    core = leader(ProgressState.REPLICATE, max_inflight_messages=3)
    for _ in range(5):
        core.propose(b"x")
        process_ready(core)
    assert core.progress[S2].next == 5
    assert appends(step(core, AppendReply(S2, S1, 1, True, 3))) == [[5, 6]]


@covers(86)
def test_window_is_limited_in_bytes() -> None:
    core = leader(ProgressState.REPLICATE, max_inflight_bytes=2000, max_message_bytes=1)
    for _ in range(5):
        core.propose(b"x" * 1000)
        process_ready(core)
    assert core.progress[S2].next == 4
    assert core.progress[S2].window.bytes == 2 * (1000 + ENTRY_OVERHEAD)


@covers(86, 94)
def test_full_window_is_checked_by_an_empty_append_per_heartbeat() -> None:
    """If all appends in the window were lost, the leader would not notice otherwise."""
    core = leader(ProgressState.REPLICATE, max_inflight_messages=2)
    for _ in range(4):
        core.propose(b"x")
        process_ready(core)
    (probe,) = exchange_heartbeat(core).of(AppendEntries, S2)
    assert (probe.prev_index, probe.entries) == (3, ())
    outcome = step(core, AppendReply(S2, S1, 1, False, 3, 1, 1))
    assert appends(outcome) == [[2, 3, 4, 5]]


@covers(87)
def test_up_to_date_follower_leaves_probing_after_a_heartbeat() -> None:
    core = leader(ProgressState.REPLICATE)
    core.report_unreachable(S2)
    process_ready(core)
    assert core.progress[S2].state.value == "probe"
    exchange_heartbeat(core)
    assert core.progress[S2].state.value == "replicate"


@covers(88, 102)
def test_only_voter_commits_after_its_own_write() -> None:
    core = raft(voters=[S1])
    core._start_election(transfer=False)
    vote = core.ready()
    assert vote is not None
    assert vote.write_id is not None
    core.persisted(vote.write_id)
    ready = core.ready()
    assert ready is not None
    assert ready.write_id is not None
    assert core.commit_index == 0
    core.persisted(ready.write_id)
    assert core.commit_index == 1


@covers(89)
def test_uncommitted_proposals_are_limited_in_bytes() -> None:
    core = leader(ProgressState.REPLICATE, max_uncommitted_bytes=200)
    core.propose(b"x" * 100)
    with pytest.raises(ProposalRefused, match="132 bytes"):
        core.propose(b"x" * 100)
    core.propose(b"x" * 20)
    process_ready(core)
    step(core, AppendReply(S2, S1, 1, True, 3))
    core.propose(b"x" * 100)


@covers(89)
def test_single_large_proposal_is_accepted() -> None:
    core = leader(ProgressState.REPLICATE, max_uncommitted_bytes=200)
    core.propose(b"x" * 10_000)
    with pytest.raises(ProposalRefused):
        core.propose(b"")


@covers(89)
def test_uncommitted_bytes_are_reset_for_a_new_leader() -> None:
    cluster = Cluster(3, max_uncommitted_bytes=200)
    cluster.elect(S1)
    cluster.isolate(S1)
    cluster.propose(S1, b"x" * 150)
    cluster.advance_time(1)
    cluster.heal()
    for name in (S2, S1):
        cluster.elect(name)
        cluster.propose(name, b"y" * 150)
        cluster.propose(name, b"y" * 150)


@covers(90)
def test_log_of_an_isolated_leader_is_limited() -> None:
    core = as_leader(raft(max_uncommitted_bytes=10_000))
    accepted = 0
    for _ in range(5000):
        try:
            core.propose(b"x" * 68)
        except ProposalRefused:
            continue
        accepted += 1
    assert accepted == 100


@covers(93)
@pytest.mark.parametrize(
    ("size", "pages"), [(1, [[1], [2], [3], [4]]), (2 * ENTRY_OVERHEAD + 10, [[1, 2], [3, 4]]), (1 << 20, [[1, 2, 3, 4]])]
)
def test_appends_are_split_by_size_with_at_least_one_entry(size: int, pages: list[list[int]]) -> None:
    core = as_leader(raft(terms=[1, 1, 1], max_message_bytes=size))
    outcome = step(core, AppendReply(S2, S1, 2, False, 3, 0, 0), AppendReply(S2, S1, 2, True, 0))
    assert appends(outcome) == pages


@covers(94)
def test_lost_appends_are_repeated_with_a_small_window() -> None:
    cluster = Cluster(3, max_inflight_messages=2, max_message_bytes=1)
    cluster.elect(S1)
    rng = random.Random(2)
    cluster.message_filter = lambda message: message.target != S2 or rng.random() < 0.3
    for number in range(30):
        cluster.propose(S1, b"%d" % number)
        cluster.advance_time(0.05)
    cluster.message_filter = lambda message: True
    cluster.advance_time(1)
    cluster.assert_equal()


@covers(95)
def test_followers_that_replied_receive_the_next_append() -> None:
    core = as_leader(raft(voters=NAMES[:5], max_inflight_messages=1))
    for peer in (S2, S3):
        step(core, AppendReply(peer, S1, 1, True, 1))
    core.propose(b"x")
    process_ready(core)
    core.propose(b"y")
    process_ready(core)
    outcome = step(core, AppendReply(S2, S1, 1, True, 2))
    assert {message.target for message in outcome.of(AppendEntries) if message.entries} == {S2}


@covers(96)
def test_heartbeats_are_sent_while_appends_are_paused() -> None:
    core = leader(ProgressState.REPLICATE, max_inflight_messages=1)
    core.propose(b"x")
    core.propose(b"y")
    process_ready(core)
    for _ in range(3):
        core.tick(core.deadline())
        assert [heartbeat.target for heartbeat in process_ready(core).of(Heartbeat)] == [S2, S3]


# --- Progress of one follower ---


def progress(*, following: int = 5, messages: int = 4, size: int = 1000) -> Progress:
    return Progress(next_index=following, now=0.0, window=Window(messages, size, size))


@covers(91)
@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(1, 3), st.integers(1, 400), st.integers(-2, 6)), max_size=40))
def test_window_matches_a_list_of_appends(steps: list[tuple[int, int, int]]) -> None:
    """Each step sends an append and frees the window up to an index. The result is compared with a plain list."""
    window, expected, last = Window(4, 1000, 1000), [], 0
    for count, size, freed in steps:
        last += count
        window.add(last, size, 0.0)
        expected.append((last, size))
        window.free_to(last - freed, 0.0)
        expected = [(index, bytes_) for index, bytes_ in expected if index > last - freed]
        assert (len(window), window.bytes) == (len(expected), sum(bytes_ for _, bytes_ in expected))
        assert window.is_full() is (len(expected) >= 4 or window.bytes >= 1000)
    window.clear()
    assert (len(window), window.bytes, window.is_full()) == (0, 0, False)


@covers(92)
def test_match_never_decreases() -> None:
    follower = progress(following=9)
    assert follower.succeeded(5, 0.0)
    assert not follower.succeeded(3, 0.0)
    assert not follower.succeeded(5, 0.0)
    assert (follower.match, follower.next) == (5, 9)
    assert follower.succeeded(12, 0.0)
    assert (follower.match, follower.next) == (12, 13)


@covers(92)
@pytest.mark.parametrize(
    ("prev_index", "probe_next", "following"),
    [(8, 6, 6), (8, 20, 8), (8, 1, 4), (7, 5, 9), (9, 5, 9), (3, 2, 9), (2, 1, 9)],
)
def test_refusal_lowers_next_but_not_below_match(prev_index: int, probe_next: int, following: int) -> None:
    """Match is 3 and next is 9. Only a rejection of 8 refers to the probe in flight."""
    follower = progress(following=9)
    follower.succeeded(3, 0.0)
    follower.refused(prev_index, probe_next)
    assert (follower.state, follower.next) == (ProgressState.PROBE, following)


def test_refusal_while_replicating_restarts_after_match() -> None:
    follower = progress(following=9)
    follower.succeeded(3, 0.0)
    follower.become_replicate()
    follower.sent(6, 10, 0, 0.0)
    follower.refused(6, 2)
    assert (follower.state, follower.next, len(follower.window)) == (ProgressState.PROBE, 4, 0)


def test_probe_at_match_raises_an_error() -> None:
    follower = progress(following=9)
    follower.succeeded(8, 0.0)
    with pytest.raises(InvariantViolated, match="not above match"):
        follower.become_probe(8)


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(["success", "refusal", "sent", "lost", "resume"]), st.integers(0, 12), st.integers(1, 12)),
        max_size=60,
    )
)
def test_match_stays_below_next_for_random_events(events: list[tuple[str, int, int]]) -> None:
    follower, last = progress(following=6), 12
    for event, index, other in events:
        match event:
            case "success":
                follower.succeeded(index, 0.0)
                if follower.state is ProgressState.PROBE and index == follower.match:
                    follower.become_replicate()
            case "refusal":
                follower.refused(index, other)
            case "sent" if not follower.is_paused() and follower.next <= last:
                follower.sent(follower.next, 10, 0, 0.0)
            case "lost" if follower.state is ProgressState.REPLICATE:
                follower.become_probe(follower.match + 1)
            case "resume":
                follower.resume(last)
            case _:
                pass
        assert 0 <= follower.match < follower.next <= last + 1
