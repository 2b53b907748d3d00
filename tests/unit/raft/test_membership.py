"""Membership changes, one server at a time (dissertation, 4.1 to 4.2)."""

import random
from typing import Any

import pytest

from discovery.base.identifiers import Address, ServerId
from discovery.raft.configuration import ChangeKind, ConfigurationChange
from discovery.raft.core import Role
from discovery.raft.errors import AlreadyBootstrapped, ConfigurationRefused, NotLeader, ProposalRefused
from discovery.raft.messages import (
    AppendEntries,
    AppendReply,
    Configuration,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    Message,
    RequestVote,
    Server,
    TimeoutNow,
    encode_configuration,
)
from discovery.raft.progress import ProgressState

from .rig import (
    NAMES,
    S1,
    S2,
    S3,
    S4,
    S5,
    S9,
    Cluster,
    as_follower,
    as_leader,
    covers,
    members,
    process_ready,
    raft,
    step,
    terms_of,
)

ADD, LEARN, DEMOTE, REMOVE = ChangeKind.ADD_VOTER, ChangeKind.ADD_NONVOTER, ChangeKind.DEMOTE_VOTER, ChangeKind.REMOVE_SERVER


def change(kind: ChangeKind, server: str) -> ConfigurationChange:
    return ConfigurationChange(kind, ServerId(server), Address(f"{server}:1"))


def settled_leader(voters: int = 3, learners: tuple[str, ...] = ()) -> Cluster:
    cluster = Cluster(voters, learners)
    cluster.elect(S1)
    return cluster


# --- Adding servers ---


@covers(146, 162)
def test_cluster_grows_from_one_server() -> None:
    cluster = Cluster(1, spares=NAMES[1:5])
    cluster.elect(S1)
    for number, name in enumerate(NAMES[1:5]):
        cluster.propose(S1, b"%d" % number)
        cluster.change(S1, ADD, name)
    cluster.assert_equal()
    assert {cluster[name].configuration.voters() for name in NAMES[:5]} == {frozenset(NAMES[:5])}
    for name in NAMES[4:0:-1]:
        cluster.elect(name)
    cluster.assert_equal()


@covers(146)
def test_new_member_is_probed_at_once() -> None:
    core = as_leader(raft())
    step(core, AppendReply(S2, S1, 1, True, 1))
    core.propose_configuration(change(LEARN, S4))
    (probe,) = process_ready(core).of(AppendEntries, S4)
    assert (probe.prev_index, probe.entries) == (2, ())


@covers(158)
def test_new_member_counts_as_recently_contacted() -> None:
    core = as_leader(raft(voters=[S1]))
    core.tick(10.0)
    core.propose_configuration(change(ADD, S2))
    now = 10.0
    while core.leader_id is not None:
        now += 0.05
        core.tick(now)
        process_ready(core)
    assert now == pytest.approx(10.5)


@covers(162)
def test_learner_catches_up_and_is_promoted() -> None:
    cluster = Cluster((S1, S2), spares=[S3])
    cluster.elect(S1)
    for number in range(20):
        cluster.propose(S1, b"%d" % number)
    cluster.change(S1, LEARN, S3)
    cluster.assert_equal()
    assert not cluster[S3]._can_campaign()
    cluster.change(S1, ADD, S3)
    assert cluster[S3]._can_campaign()
    cluster.crash(S1)
    cluster.elect(S3)


@covers(163)
def test_promotion_takes_effect_when_appended() -> None:
    cluster = settled_leader(2, (S3,))
    cluster.isolate(S2, S3)
    index, _ = cluster.change(S1, ADD, S3)
    assert cluster[S1].configuration.voters() == set(NAMES[:3])
    cluster.heal()
    cluster.isolate(S2)
    cluster.advance_time(0.3)
    assert cluster[S1].commit_index == index


# --- One change at a time ---


@covers(147)
def test_only_the_leader_changes_the_membership() -> None:
    with pytest.raises(NotLeader):
        as_follower(raft(), S2).propose_configuration(change(ADD, S4))


@covers(153)
def test_second_change_is_refused_until_the_first_is_committed() -> None:
    cluster = settled_leader()
    cluster.isolate(S1)
    cluster.change(S1, ADD, S4)
    with pytest.raises(ProposalRefused, match="is not committed yet"):
        cluster[S1].propose_configuration(change(ADD, S5))
    cluster.heal()
    cluster.advance_time(0.3)
    cluster[S1].propose_configuration(change(ADD, S5))


@covers(154)
def test_change_is_refused_before_a_commit_in_the_term() -> None:
    core = as_leader(raft(terms=[1, 1]))
    with pytest.raises(ProposalRefused, match="nothing is committed in this term"):
        core.propose_configuration(change(ADD, S4))
    step(core, AppendReply(S2, S1, 2, True, 2))
    with pytest.raises(ProposalRefused, match="nothing is committed in this term"):
        core.propose_configuration(change(ADD, S4))
    step(core, AppendReply(S2, S1, 2, True, 3))
    core.propose_configuration(change(ADD, S4))


@covers(154)
def test_new_leader_cannot_create_disjoint_majorities() -> None:
    """This is the error corrected in 2015. s1 adds s5, and both are isolated. The others elect s2.

    s2 may not remove s1 before it has committed an entry in its own term. Afterwards s1, s4 and s5 cannot elect s1, because the
    log of s4 is newer.
    """
    cluster = Cluster(4, spares=[S5])
    cluster.elect(S1)
    cluster.split((S1, S5), (S2, S3, S4))
    cluster.change(S1, ADD, S5)
    cluster.message_filter = lambda message: not isinstance(message, AppendEntries)
    cluster.elect(S2)
    with pytest.raises(ProposalRefused):
        cluster[S2].propose_configuration(change(REMOVE, S1))
    cluster.message_filter = lambda message: True
    cluster.advance_time(0.3)
    cluster.change(S2, REMOVE, S1)
    assert cluster[S2].configuration.voters() == {S2, S3, S4}
    cluster.heal()
    cluster.isolate(S2, S3)
    cluster.advance_time(8)
    assert S1 not in cluster.leaders
    cluster.heal()
    cluster.advance_time(8)
    cluster.assert_equal(S2, S3, S4)


@covers(155)
def test_change_is_refused_if_the_configuration_index_differs() -> None:
    cluster = settled_leader()
    core = cluster[S1]
    with pytest.raises(ConfigurationRefused, match="expected index 7, found 0"):
        core.propose_configuration(change(ADD, S4), prev_index=7)
    index, _ = core.propose_configuration(change(ADD, S4), prev_index=0)
    assert core.configuration_index == index


@covers(152)
@pytest.mark.parametrize("wanted", [change(ADD, S2), change(LEARN, S2), change(REMOVE, S9), change(DEMOTE, S9)])
def test_change_without_effect_succeeds_at_once(wanted: ConfigurationChange) -> None:
    cluster = settled_leader()
    last = cluster[S1].last_index
    assert cluster[S1].propose_configuration(wanted) == (0, 0)
    assert cluster[S1].last_index == last


@covers(155)
def test_invalid_change_is_refused_without_effect() -> None:
    core = as_leader(raft(voters=[S1]))
    last = core.last_index
    for wanted in (change(REMOVE, S1), change(DEMOTE, S1), ConfigurationChange(ADD, S4, Address("s1:1"))):
        with pytest.raises(ConfigurationRefused):
            core.propose_configuration(wanted)
    assert (core.last_index, core.configuration) == (last, members([S1]))


def test_address_of_a_member_can_change() -> None:
    cluster = settled_leader()
    index, _ = cluster[S1].propose_configuration(ConfigurationChange(ADD, S2, Address("elsewhere:9")))
    cluster.stabilize()
    assert cluster[S3].configuration.get(S2) == Server(S2, Address("elsewhere:9"))
    assert cluster[S1].progress[S2].match == index
    assert cluster[S1].progress[S2].state is ProgressState.REPLICATE


@covers(156)
def test_overwritten_change_is_undone() -> None:
    cluster = settled_leader()
    cluster.isolate(S1)
    cluster.change(S1, REMOVE, S3)
    assert cluster[S1].configuration.voters() == {S1, S2}
    cluster.elect(S2)
    cluster.heal()
    cluster.advance_time(1)
    assert {cluster[name].configuration.voters() for name in NAMES[:3]} == {frozenset(NAMES[:3])}
    cluster.assert_equal()


@covers(151)
def test_uncommitted_removal_is_undone_after_a_partition() -> None:
    cluster = settled_leader(5)
    cluster.split((S1, S2), (S3, S4, S5))
    cluster.change(S1, REMOVE, S5)
    cluster.elect(S3)
    cluster.propose(S3, b"x")
    cluster.heal()
    cluster.advance_time(2)
    assert cluster[S1].configuration.voters() == set(NAMES[:5])
    cluster.assert_equal()


# --- Removing servers ---


@covers(148)
def test_removed_server_receives_its_removal_and_is_then_ignored() -> None:
    cluster = settled_leader()
    cluster.change(S1, REMOVE, S3)
    assert cluster[S3].configuration.voters() == {S1, S2}
    assert cluster[S3].applied_index == cluster[S1].last_index
    assert set(cluster[S1].progress) == {S2}
    index, _ = cluster.propose(S1, b"x")
    assert cluster[S1].commit_index == index
    assert cluster[S3].last_index == index - 1
    step(cluster[S1], AppendReply(S3, S1, 1, True, index), HeartbeatReply(S3, S1, 1, 1))
    cluster.advance_time(5)
    assert cluster.leaders == [S1]


@covers(148)
def test_readded_server_is_probed_from_the_start() -> None:
    cluster = settled_leader()
    cluster.propose(S1, b"a")
    cluster.change(S1, REMOVE, S3)
    cluster.propose(S1, b"b")
    cluster[S1].propose_configuration(change(ADD, S3))
    follower = cluster[S1].progress[S3]
    assert (follower.match, follower.state) == (0, ProgressState.PROBE)
    cluster.stabilize()
    cluster.assert_equal()


@covers(157)
def test_smaller_quorum_commits_waiting_entries_at_once() -> None:
    cluster = settled_leader(4)
    cluster.isolate(S3, S4)
    index, _ = cluster.propose(S1, b"x")
    assert cluster[S1].commit_index < index
    cluster[S1].propose_configuration(change(REMOVE, S4))
    assert cluster[S1].commit_index == index


@covers(149)
def test_removed_leader_leads_until_its_removal_is_committed() -> None:
    """It does not count itself for this entry. Then it lets the most advanced voter campaign."""
    cluster = settled_leader()
    cluster.isolate(S1)
    index, _ = cluster.change(S1, REMOVE, S1)
    assert cluster[S1].role is Role.LEADER
    assert cluster[S1].commit_index < index
    messages: list[Message] = []
    cluster.heal()
    cluster.cut(S1, S3)
    cluster.advance_time(0.15)
    assert (cluster[S2].last_index, cluster[S1].commit_index) == (index, index - 1)
    cluster.heal()

    def record(message: Message) -> bool:
        messages.append(message)
        return True

    cluster.message_filter = record
    cluster.advance_time(0.2)
    assert any(isinstance(message, TimeoutNow) for message in messages)
    assert cluster.leaders in ([S2], [S3])
    cluster.advance_time(10)
    assert (cluster[S1].progress, len(cluster.leaders)) == ({}, 1)
    assert S1 not in cluster.leaders


@covers(150)
def test_entries_after_leader_removal_need_majority_of_others() -> None:
    cluster = settled_leader()
    cluster.isolate(S1)
    cluster.change(S1, REMOVE, S1)
    index, _ = cluster.propose(S1, b"x")
    core = cluster[S1]
    step(core, AppendReply(S2, S1, 1, True, index))
    assert core.commit_index < index - 1
    core.step(AppendReply(S3, S1, 1, True, index), 0.0)
    assert (core.commit_index, core.leader_id) == (index, None)
    step(core, AppendReply(S2, S1, 1, True, index))


@covers(149)
def test_demoted_leader_steps_down() -> None:
    cluster = settled_leader()
    cluster.change(S1, DEMOTE, S1)
    assert cluster[S1].role is Role.FOLLOWER
    assert cluster.leaders in ([S2], [S3])
    cluster.advance_time(1)
    cluster.assert_equal()


def test_demoted_server_receives_entries_but_does_not_count() -> None:
    cluster = settled_leader()
    cluster.change(S1, DEMOTE, S3)
    cluster.isolate(S2)
    index, _ = cluster.propose(S1, b"x")
    assert cluster[S3].last_index == index
    assert cluster[S1].commit_index < index


# --- Unknown servers ---


@covers(73)
def test_messages_of_unknown_servers_are_ignored() -> None:
    cluster = settled_leader()
    before = repr(cluster[S1])
    for message in (
        AppendReply(S9, S1, 1, True, 1),
        HeartbeatReply(S9, S1, 1, 1),
        RequestVote(S9, S1, 99, 99, 99),
        Heartbeat(S9, S1, 0, 1, 1),
    ):
        step(cluster[S1], message)
    assert repr(cluster[S1]) == before


# --- Bootstrap ---


@covers(159)
def test_bootstrap_works_once_on_an_empty_server() -> None:
    core = raft(voters=())
    assert core.configuration == Configuration()
    core.bootstrap(members((S2, S1)))
    (entry,) = process_ready(core).entries
    assert entry == Entry(1, 1, EntryKind.CONFIGURATION, encode_configuration(members((S1, S2))))
    assert core.term == 1
    assert core.configuration.voters() == {S1, S2}
    with pytest.raises(AlreadyBootstrapped):
        core.bootstrap(members((S1,)))


@covers(159)
@pytest.mark.parametrize("data", [{"term": 1}, {"terms": [1]}, {"base": (4, 1)}])
def test_bootstrap_is_refused_on_a_server_with_data(data: dict[str, Any]) -> None:
    with pytest.raises(AlreadyBootstrapped):
        raft(voters=(), **data).bootstrap(members((S1,)))


@covers(159)
def test_bootstrap_refuses_an_invalid_configuration() -> None:
    core = raft(voters=())
    with pytest.raises(ConfigurationRefused):
        core.bootstrap(members((), (S1,)))
    assert (core.term, core.last_index) == (0, 0)


@covers(159)
def test_bootstrap_ignores_the_order_of_members() -> None:
    cluster = Cluster((), spares=NAMES[:3])
    rng = random.Random(1)
    for name in NAMES[:3]:
        order = list(members(NAMES[:3]).servers)
        rng.shuffle(order)
        cluster[name].bootstrap(Configuration(tuple(order)))
    cluster.stabilize()
    cluster.elect(S2)
    cluster.propose(S2, b"x")
    cluster.assert_equal()
    assert {tuple(terms_of(cluster[name])) for name in NAMES[:3]} == {(1, 2, 2)}


@covers(159, 18)
def test_single_bootstrapped_server_becomes_leader_at_once() -> None:
    core = raft(voters=())
    core.bootstrap(members((S1,)))
    process_ready(core)
    core.tick(core.deadline())
    process_ready(core)
    assert (core.role, core.commit_index) == (Role.LEADER, 2)


@covers(160)
def test_isolated_removed_server_causes_no_election_under_load() -> None:
    cluster = settled_leader(5)
    cluster.isolate(S5)
    cluster.change(S1, REMOVE, S5)
    rng = random.Random(5)
    for number in range(30):
        cluster.propose(S1, b"%d" % number)
        cluster.advance_time(rng.uniform(0.1, 0.6))
        cluster.heal() if number == 10 else None
    assert cluster.leaders == [S1]
    assert cluster[S1].term == 1
    cluster.assert_equal(*NAMES[:4])
