"""Simulated clusters: failure detection, gossip, packet loss, partitions and stalls. Each test case names its seed."""

import pytest

from discovery.gossip import serf_messages
from discovery.gossip.events import MemberFailed, MemberJoined, MemberLeft, MemberStatus, UserEvent
from discovery.gossip.serf_messages import SerfState
from discovery.gossip.suspicion import suspicion_timeout
from discovery.gossip.timing import LAN, LOCAL, Timing

from .measurements import PLAIN_SWIM, measure_crash, measure_pause, measure_slow_members, measure_traffic
from .simulated_pool import Peer, SimulatedPool, have_converged

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))]


def names(peers: list[Peer]) -> set[str]:
    return {peer.name for peer in peers}


@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_member_that_missed_a_prune_learns_of_it(seed: int, has_left: bool) -> None:
    pool = SimulatedPool(seed)
    victim, absent, *others = peers = pool.start_cluster(5)
    assert pool.run_until(lambda: have_converged(peers, peers), 60)
    pool.crash(victim)
    assert pool.run_until(lambda: have_converged(peers[1:], peers[1:]), 60)
    if has_left:
        others[0].core.force_leave(victim.name, False, pool.now)
        pool.process_output(others[0])
    pool.run(60)
    pool.split([absent], others)
    others[0].core.force_leave(victim.name, True, pool.now)
    pool.process_output(others[0])
    pool.run(2)
    pool.heal()
    assert victim.name in absent.statuses()
    assert pool.run_until(lambda: all(victim.name not in peer.statuses() for peer in peers[1:]), 2 * LAN.push_pull_interval)
    returned = pool.restart(victim)
    pool.join(returned, others[0])
    pool.run(60)
    pool.crash(returned)
    pool.run(120)
    assert {peer.statuses()[victim.name] for peer in peers[1:]} == {MemberStatus.FAILED}


@pytest.mark.parametrize("size", [5, 20, 50])
@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_converges_and_detects_crash(seed: int, size: int) -> None:
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(size)
    # Gossip may miss a member with a small probability. The next push/pull then delivers the change.
    assert pool.run_until(lambda: have_converged(peers, peers), LAN.push_pull_interval + 5)
    victim, rest = peers[size // 2], [*peers[: size // 2], *peers[size // 2 + 1 :]]
    pool.crash(victim)
    # One round of probes with its timeout, the longest suspicion timeout, and time for gossip.
    bound = size + 1 + 6 * suspicion_timeout(4, size, 1.0) + 5
    assert pool.run_until(lambda: have_converged(rest, rest), bound)
    for peer in rest:
        assert peer.event_names(MemberFailed) == [victim.name]
        assert peer.event_names(MemberLeft) == []


@pytest.mark.parametrize("round_trip", [0.33, 0.66, 1.6])
@pytest.mark.parametrize("seed", SEEDS)
def test_lost_packets_cause_no_suspicion_of_distant_members(seed: int, round_trip: float) -> None:
    pool = SimulatedPool(seed, loss=0.02)
    pool.latency = (0.45 * round_trip, 0.5 * round_trip)
    *peers, victim = everyone = pool.start_cluster(5)
    pool.run(120)
    failed_probes = sum(peer.core.swim.counters["failed probes"] for peer in everyone)
    pool.run(120)
    assert sum(peer.core.swim.counters["failed probes"] for peer in everyone) == failed_probes
    pool.crash(victim)
    assert pool.run_until(lambda: have_converged(peers, peers), 60)


@pytest.mark.parametrize("seed", SEEDS)
def test_graceful_leave_is_not_reported_as_failure(seed: int) -> None:
    pool = SimulatedPool(seed, loss=0.05)
    peers = pool.start_cluster(12)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    for leaver in peers[9:]:
        leaver.core.leave(pool.now)
        pool.process_output(leaver)
    assert pool.run_until(lambda: all(leaver.core.has_left for leaver in peers[9:]), 20)
    for leaver in peers[9:]:
        pool.crash(leaver)
    pool.run(90)
    for peer in peers[:9]:
        assert peer.members_with_status(MemberStatus.LEFT) == names(peers[9:])
        assert peer.event_names(MemberFailed) == []


@pytest.mark.parametrize("loss", [0.1, 0.25])
@pytest.mark.parametrize("seed", SEEDS)
def test_packet_loss_causes_no_failures(seed: int, loss: float) -> None:
    pool = SimulatedPool(seed, loss=loss)
    peers = pool.start_cluster(20)
    assert pool.run_until(lambda: have_converged(peers, peers), 30)
    pool.run(120)
    assert [name for peer in peers for name in peer.event_names(MemberFailed)] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_user_events_reach_all_members_once_despite_packet_loss(seed: int) -> None:
    pool = SimulatedPool(seed, loss=0.2)
    peers = pool.start_cluster(30)
    assert pool.run_until(lambda: have_converged(peers, peers), 30)
    for number in range(10):
        peers[number].core.send_user_event(f"event{number}", bytes(number), False, pool.now)
        pool.process_output(peers[number])
    pool.run(90)
    for peer in peers:
        received = sorted(event.name for _, event in peer.events if isinstance(event, UserEvent))
        assert received == [f"event{number}" for number in range(10)]


@pytest.mark.parametrize("seed", SEEDS)
def test_cluster_recovers_from_partition(seed: int) -> None:
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(11)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    left, right = peers[:5], peers[5:]
    pool.split(left, right)
    assert pool.run_until(lambda: have_converged(left, left) and have_converged(right, right), 90)
    pool.heal()
    assert pool.run_until(lambda: have_converged(peers, peers), 180)
    for peer in peers:
        assert peer.event_names(MemberLeft) == []


@pytest.mark.parametrize("seed", SEEDS)
def test_node_that_receives_nothing_does_not_fail_others(seed: int) -> None:
    """The node sends but does not receive. The other nodes refute its suspicions."""
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(15)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    isolated, rest = peers[0], peers[1:]
    pool.can_deliver = lambda sender, receiver: receiver is not isolated
    pool.run(60)
    for peer in rest:
        assert set(peer.event_names(MemberFailed)) <= {isolated.name}
    assert isolated.core.swim.awareness.score >= 4


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("seconds", [2.0, 7.0, 60.0])
def test_stalled_process_declares_no_member_dead(seed: int, seconds: float) -> None:
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(8)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    stalled = peers[3]
    pool.stall(stalled, seconds)
    pool.run(seconds + 40)
    assert stalled.event_names(MemberFailed) == []
    assert have_converged(peers, peers)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("seconds", [7.0, 60.0, 600.0])
def test_gossip_resumes_right_after_a_stall(seed: int, seconds: float) -> None:
    pool = SimulatedPool(seed)
    stalled, *others = pool.start_cluster(4)
    pool.run(30)
    pool.stall(stalled, seconds)
    pool.run(seconds + 2)
    stalled.core.send_user_event("deploy", b"", False, pool.now)
    pool.process_output(stalled)
    pool.run(2 * LAN.gossip_interval)
    assert all(any(isinstance(event, UserEvent) for _, event in peer.events) for peer in others)


def test_crash_during_stall_is_detected() -> None:
    pool = SimulatedPool(4)
    peers = pool.start_cluster(8)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    for peer in peers[:6]:
        pool.stall(peer, 20.0)
    pool.crash(peers[7])
    pool.run(20)
    assert pool.run_until(lambda: have_converged(peers[:7], peers[:7]), 60)


@pytest.mark.parametrize("seed", SEEDS)
def test_restarted_node_overrides_its_old_incarnation(seed: int) -> None:
    pool = SimulatedPool(seed, key=bytes(16))
    peers = pool.start_cluster(5)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    first = peers[4]
    for number in range(5):
        first.core.update_tags({"number": str(number)}, pool.now)
        pool.process_output(first)
    pool.run(5)
    pool.crash(first)
    assert pool.run_until(lambda: have_converged(peers[:4], peers[:4]), 60)
    again = pool.restart(first, tags={"life": "second"})
    pool.join(again, peers[0])
    all_peers = [*peers[:4], again]
    assert pool.run_until(lambda: have_converged(all_peers, all_peers), 10)
    assert pool.run_until(lambda: all(peer.core.member("n4").tags == {"life": "second"} for peer in all_peers), 10)


def test_member_can_rejoin_after_leave() -> None:
    pool = SimulatedPool(1)
    peers = pool.start_cluster(4)
    assert pool.run_until(lambda: have_converged(peers, peers), 15)
    leaver = peers[3]
    leaver.core.leave(pool.now)
    pool.process_output(leaver)
    assert pool.run_until(lambda: leaver.core.has_left, 15)
    pool.crash(leaver)
    pool.run(5)
    again = pool.restart(leaver)
    pool.join(again, peers[1])
    all_peers = [*peers[:3], again]
    assert pool.run_until(lambda: have_converged(all_peers, all_peers), 10)
    pool.run(60)
    assert have_converged(all_peers, all_peers)


@pytest.mark.parametrize("seed", SEEDS)
def test_live_member_does_not_stay_leaving_after_an_outdated_report(seed: int) -> None:
    """A peer that has missed the return of a member reports it as left, with the time of its newest join intent."""
    pool = SimulatedPool(seed)
    peers = pool.start_cluster(5)
    pool.run(60)
    misled, returned = peers[:2]
    time = 1000
    report = SerfState(l_time=time + 1, status_l_times={returned.name: time}, left_members=[returned.name])
    misled.core.merge_state(serf_messages.encode(report), pool.now, skip_events=False)
    assert misled.statuses()[returned.name] is MemberStatus.LEAVING
    assert pool.run_until(lambda: have_converged(peers, peers), 35)
    pool.crash(returned)
    pool.run(60)
    assert misled.statuses()[returned.name] is MemberStatus.FAILED


def test_idle_cluster_sends_only_probes() -> None:
    """No message is forwarded forever. Each node only sends one ping and one ack per second."""
    pool = SimulatedPool(2)
    peers = pool.start_cluster(10)
    for peer in peers[:5]:
        peer.core.send_user_event("event", b"", False, pool.now)
    peers[9].core.leave(pool.now)
    pool.process_output(peers[9])
    pool.run(60)
    before = pool.packets
    pool.run(60)
    assert pool.packets - before <= 60 * 2 * 10 * 1.05


def test_local_timing_detects_crash_faster() -> None:
    pool = SimulatedPool(3, timing=LOCAL)
    peers = pool.start_cluster(5)
    assert pool.run_until(lambda: have_converged(peers, peers), 3)
    pool.crash(peers[0])
    assert pool.run_until(lambda: have_converged(peers[1:], peers[1:]), 5)


def test_each_member_is_reported_as_joined_once() -> None:
    pool = SimulatedPool(5)
    peers = pool.start_cluster(10)
    pool.run(60)
    for peer in peers:
        assert sorted(peer.event_names(MemberJoined)) == sorted(names(peers))


def test_coordinates_converge() -> None:
    pool = SimulatedPool(6)
    peers = pool.start_cluster(6)
    pool.run(200)
    for peer in peers:
        assert peer.core.coordinate().error < 0.8
        assert peer.core.coordinate().is_valid()
    distance = peers[0].core.coordinate().distance(peers[1].core.coordinate())
    assert 0.001 < distance < 0.02


@pytest.mark.parametrize("seed", [*SEEDS, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 8))])
def test_simultaneous_crashes_are_detected_within_ten_seconds(seed: int) -> None:
    assert measure_crash(seed, 30, victims=5).known_by_all <= 10.0


@pytest.mark.parametrize("seed", SEEDS)
def test_five_second_pause_causes_suspicion_but_no_failure(seed: int) -> None:
    suspected, declared_dead = measure_pause(seed, 30, 5.0)
    assert suspected
    assert declared_dead == 0


def test_lifeguard_reduces_false_positives_of_slow_members() -> None:
    def false_positives(timing: Timing) -> float:
        return measure_slow_members(1, 16, 3, hours=0.02, blocked_seconds=10.0, active_seconds=1.0, timing=timing).by_any_member

    with_lifeguard, without_lifeguard = false_positives(LAN), false_positives(PLAIN_SWIM)
    assert without_lifeguard > 1000
    assert with_lifeguard < without_lifeguard / 50


def test_traffic_per_member_is_independent_of_cluster_size() -> None:
    assert measure_traffic(1, 30) < 1.1 * measure_traffic(1, 10)
