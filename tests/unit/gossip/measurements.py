"""Measurements of simulated clusters, as in the SWIM and Lifeguard papers. The seed determines every result.

SWIM (Das, Gupta, Motivala 2002): on average, the first suspicion occurs e/(e-1), about 1.6, probe intervals after a crash, and
at the latest after two rounds of probes. Gossip reaches all members within a number of rounds that grows with the logarithm of
the cluster size. Lifeguard (Dadgar, Phillips, Currey 2017): if some members are slow, far fewer healthy members are declared
dead than without it. `PLAIN_SWIM` disables Lifeguard's extensions.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import mean, median

from msgspec.structs import replace

from discovery.gossip.events import MemberFailed
from discovery.gossip.timing import LAN, Timing

from .simulated_pool import Peer, SimulatedPool, have_converged

PLAIN_SWIM = replace(LAN, suspicion_max_timeout_mult=1, awareness_max_multiplier=1)
"""Timing with a constant suspicion timeout and without local health awareness."""

_SETTLE_SECONDS = 120.0


@dataclass(frozen=True)
class Detection:
    """Times in seconds from a crash to the first suspicion, the first declaration as dead, and the knowledge of all members."""

    suspected: float
    declared: float
    known_by_all: float


def start_settled_cluster(pool: SimulatedPool, size: int) -> list[Peer]:
    """Start a cluster and wait until all members see each other."""
    peers = pool.start_cluster(size)
    if not pool.run_until(lambda: have_converged(peers, peers), _SETTLE_SECONDS):
        raise AssertionError(f"a cluster of {size} is not complete after {_SETTLE_SECONDS:g} s")
    return peers


def measure_crash(seed: int, size: int, *, victims: int = 1, loss: float = 0.0, timing: Timing = LAN) -> Detection:
    """Measure the detection of members that crash at the same time."""
    pool = SimulatedPool(seed, timing=timing)
    peers = start_settled_cluster(pool, size)
    pool.loss = loss
    pool.run(pool.rng.uniform(0, 10))
    dead, rest = peers[:victims], peers[victims:]
    started_at = pool.now
    for peer in dead:
        pool.crash(peer)
    suspected = pool.run_until(lambda: _is_any_suspected(rest, dead), _SETTLE_SECONDS)
    first_suspicion = pool.now
    known = pool.run_until(lambda: have_converged(rest, rest), 3 * _SETTLE_SECONDS)
    if not (suspected and known):
        raise AssertionError(
            f"seed {seed}: {victims} of {size} members crashed, but not all others know it after {pool.now - started_at:g} s"
        )
    declared = [when for peer in rest for when, event in peer.events if isinstance(event, MemberFailed) and when >= started_at]
    return Detection(first_suspicion - started_at, min(declared) - started_at, pool.now - started_at)


def _is_any_suspected(rest: Sequence[Peer], dead: Sequence[Peer]) -> bool:
    for victim in dead:
        for peer in rest:
            node = peer.core.swim.members.get(victim.name)
            if node is not None and node.suspicion is not None:
                return True
    return False


@dataclass(frozen=True)
class FalsePositives:
    """Number of times per hour that a healthy member was declared dead, by any member and by a healthy member."""

    by_any_member: float
    by_healthy_member: float


def measure_slow_members(
    seed: int, size: int, slow: int, *, hours: float, blocked_seconds: float, active_seconds: float, timing: Timing = LAN
) -> FalsePositives:
    """Measure false positives with `slow` members.

    Their packets are alternately blocked and delivered.
    """
    pool = SimulatedPool(seed, timing=timing)
    peers = start_settled_cluster(pool, size)
    slow_peers, healthy = peers[:slow], peers[slow:]
    names = {peer.name for peer in healthy}

    def block(peer: Peer) -> None:
        pool.block(peer, blocked_seconds)
        pool.call_at(pool.now + blocked_seconds + active_seconds, lambda: block(peer))

    for peer in slow_peers:
        pool.call_at(pool.now + pool.rng.uniform(0, blocked_seconds + active_seconds), partial(block, peer))
    pool.run(hours * 3600)

    def count_per_hour(observers: Sequence[Peer]) -> float:
        return sum(name in names for peer in observers for name in peer.event_names(MemberFailed)) / hours

    return FalsePositives(count_per_hour(peers), count_per_hour(healthy))


def measure_packet_loss(seed: int, size: int, loss: float, *, hours: float = 0.5, timing: Timing = LAN) -> float:
    """Return how often per hour a member is declared dead if packets are lost but all members are healthy."""
    pool = SimulatedPool(seed, timing=timing)
    peers = start_settled_cluster(pool, size)
    pool.loss = loss
    pool.run(hours * 3600)
    return sum(len(peer.event_names(MemberFailed)) for peer in peers) / hours


@dataclass(frozen=True)
class PartitionTimes:
    """Times in seconds until both sides of a partition know of it, and from its end until all members see each other again."""

    detected: float
    healed: float


def measure_partition(seed: int, size: int) -> PartitionTimes:
    """Measure how long a partition of one third of the members takes to be detected and healed."""
    pool = SimulatedPool(seed)
    peers = start_settled_cluster(pool, size)
    minority, majority = peers[: size // 3], peers[size // 3 :]
    pool.split(minority, majority)
    started_at = pool.now
    if not pool.run_until(lambda: have_converged(minority, minority) and have_converged(majority, majority), 5 * _SETTLE_SECONDS):
        raise AssertionError(f"seed {seed}: a partition in a cluster of {size} was not detected by all members")
    detected = pool.now - started_at
    pool.heal()
    started_at = pool.now
    if not pool.run_until(lambda: have_converged(peers, peers), 10 * _SETTLE_SECONDS):
        raise AssertionError(f"seed {seed}: a cluster of {size} did not recover from a partition")
    return PartitionTimes(detected, pool.now - started_at)


def measure_pause(seed: int, size: int, seconds: float) -> tuple[bool, int]:
    """Stall one process. Return whether it was suspected, and how many members declared any member dead."""
    pool = SimulatedPool(seed)
    peers = start_settled_cluster(pool, size)
    pool.run(pool.rng.uniform(0, 5))
    pool.stall(peers[0], seconds)
    suspected = pool.run_until(lambda: _is_any_suspected(peers[1:], peers[:1]), seconds)
    pool.run(60)
    if not have_converged(peers, peers):
        raise AssertionError(f"seed {seed}: not all members see each other after a pause of {seconds:g} s")
    return suspected, sum(bool(peer.event_names(MemberFailed)) for peer in peers)


def measure_traffic(seed: int, size: int) -> float:
    """Return the bytes per second that each member of an idle cluster sends in packets."""
    pool = SimulatedPool(seed)
    start_settled_cluster(pool, size)
    pool.run(60)
    before = pool.bytes
    pool.run(120)
    return (pool.bytes - before) / 120 / size


def measure_event_spread(seed: int, size: int, loss: float = 0.0) -> float:
    """Return the seconds until a user event has reached all members."""
    pool = SimulatedPool(seed)
    peers = start_settled_cluster(pool, size)
    pool.run(30)
    pool.loss = loss
    peers[0].core.send_user_event("news", b"", False, pool.now)
    pool.process_output(peers[0])
    started_at = pool.now
    if not pool.run_until(lambda: all(peer.core.clocks()[1] for peer in peers), _SETTLE_SECONDS):
        raise AssertionError(f"seed {seed}: an event did not reach all {size} members")
    return pool.now - started_at


def format_median_and_max(values: Sequence[float]) -> str:
    return f"{median(values):.1f} / {max(values):.1f}"


def detection_rows(seeds: range, sizes: Sequence[int]) -> Iterator[str]:
    yield "| members | loss | killed | first suspicion, s | first declared, s | known by all, s |"
    yield "|---|---|---|---|---|---|"
    cases = [(size, 0.0, 1) for size in sizes] + [(30, 0.0, 5), (50, 0.1, 1), (50, 0.3, 1)]
    for size, loss, victims in cases:
        results = [
            measure_crash(seed, size, victims=victims, loss=loss) for seed in (seeds if size <= 100 else seeds[: len(seeds) // 4])
        ]
        columns = zip(*((result.suspected, result.declared, result.known_by_all) for result in results), strict=True)
        yield f"| {size} | {loss:.0%} | {victims} | {' | '.join(map(format_median_and_max, map(list, columns)))} |"


def false_positive_rows(seeds: range, *, hours: float) -> Iterator[str]:
    yield "| 30 members, all healthy except | plain SWIM, by any / healthy member | with Lifeguard, by any / healthy member |"
    yield "|---|---|---|"
    for blocked_seconds, active_seconds in ((6.0, 1.0), (16.0, 2.0)):
        cells = []
        for timing in (PLAIN_SWIM, LAN):
            results = [
                measure_slow_members(
                    seed, 30, 3, hours=hours, blocked_seconds=blocked_seconds, active_seconds=active_seconds, timing=timing
                )
                for seed in seeds
            ]
            by_any = mean(result.by_any_member for result in results)
            by_healthy = mean(result.by_healthy_member for result in results)
            cells.append(f"{by_any:.0f} / {by_healthy:.0f}")
        period = blocked_seconds + active_seconds
        yield f"| 3 whose packets are blocked for {blocked_seconds:g} of every {period:g} s | {' | '.join(cells)} |"
    for loss in (0.1, 0.3):
        cells = [
            f"{mean(measure_packet_loss(seed, 30, loss, hours=hours, timing=timing) for seed in seeds):.0f}"
            for timing in (PLAIN_SWIM, LAN)
        ]
        yield f"| {loss:.0%} of packets lost | {' | '.join(cells)} |"


def other_rows(seeds: range) -> Iterator[str]:
    yield "| measurement | members | median / maximum of the seeds |"
    yield "|---|---|---|"
    for size, loss in ((50, 0.0), (50, 0.3), (100, 0.0)):
        seconds = [measure_event_spread(seed, size, loss) for seed in seeds]
        yield f"| a user event reaches all, {loss:.0%} loss, s | {size} | {format_median_and_max(seconds)} |"
    partitions = [measure_partition(seed, 30) for seed in seeds]
    detected = format_median_and_max([times.detected for times in partitions])
    healed = format_median_and_max([times.healed for times in partitions])
    yield f"| a third is partitioned: detected by both sides, s | 30 | {detected} |"
    yield f"| the partition ends: all members see each other, s | 30 | {healed} |"
    pauses = [measure_pause(seed, 30, 5.0) for seed in seeds]
    suspected = sum(was_suspected for was_suspected, _ in pauses)
    declared_dead = sum(count for _, count in pauses)
    yield f"| one process stalls for 5 s: suspected in {suspected} of {len(pauses)} runs; declared dead | 30 | {declared_dead} |"
    for size in (10, 30, 100):
        sent = [measure_traffic(seed, size) for seed in seeds]
        yield f"| bytes/s that one member sends in packets | {size} | {format_median_and_max(sent)} |"
