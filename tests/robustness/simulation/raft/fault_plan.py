"""Fault plan of a simulated cluster. Each seed selects the kinds of faults, their strength, and the size limits.

Small limits make rare code paths frequent.
"""

import random
from dataclasses import dataclass

from discovery.raft.core import Options

FAULT_KINDS = (
    "crash",
    "isolate",
    "split",
    "one-way",
    "pause",
    "stall",
    "members",
    "transfer",
    "false-report",
    "replay",
    "forge",
    "full-disk",
    "clock-jump",
    "lost-log",
    "depose",
)

MAX_SLOWNESS = 1 / 3
"""Longest round trip and longest fsync with which a cluster must make progress, as a share of the election timeout."""


@dataclass(frozen=True)
class FaultPlan:
    """Parameters of one simulated cluster. Times are in seconds, `loss` and `duplication` are probabilities.

    `batch_delay` is the time for which a server collects requests for one log entry. `faults` contains the kinds of injected
    faults. With `late_cluster_id`, no server creates the cluster id before a restart, so that this happens during faults.

    `slow_network` is the time of a round trip and `slow_disk` that of an fsync, as a share of the election timeout. They are 0
    for a fast network or disk, and apply also in the phase without faults. With `varying_delays`, they are only upper limits.
    """

    servers: int
    spares: int
    clients: int
    keys: int
    think_time: float
    batch_delay: float
    loss: float
    duplication: float
    delay: float
    ordered: bool
    fsync: float
    overlapping_writes: bool
    apply_page: int
    clock_skew: float
    lease_reads: bool
    snapshot_threshold: int
    trailing: int
    faults: tuple[str, ...]
    fault_interval: float
    late_cluster_id: bool
    options: Options
    slow_network: float
    slow_disk: float
    varying_delays: bool

    @property
    def has_exact_clocks(self) -> bool:
        """Whether the clocks are accurate enough for leases."""
        return "clock-jump" not in self.faults

    @classmethod
    def draw(cls, rng: random.Random) -> FaultPlan:
        slow_disk = rng.choice((0.12, MAX_SLOWNESS)) if rng.random() < 0.2 else 0
        return cls(
            servers=rng.choice((1, 2, 3, 3, 3, 3, 4, 5, 5)),
            spares=rng.choice((0, 0, 1, 2)),
            clients=rng.randint(2, 5),
            keys=rng.randint(1, 3),
            think_time=rng.choice((0.02, 0.1, 0.3, 1.0, 4.0)),
            batch_delay=rng.choice((0, 0.002, 0.02)),
            loss=rng.choice((0, 0, 0.02, 0.1, 0.25)),
            duplication=rng.choice((0, 0.05, 0.3)),
            delay=rng.choice((0.001, 0.005, 0.02, 0.06)),
            ordered=rng.random() < 0.4,
            fsync=rng.choice((0.0005, 0.005, 0.03)),
            # A slow disk keeps up only with group commits, which real servers always use.
            overlapping_writes=rng.random() < 0.5 and not slow_disk,
            apply_page=rng.choice((0, 0, 1, 3)),
            clock_skew=rng.choice((0, 0.05, 0.25)),
            lease_reads=rng.random() < 0.5,
            snapshot_threshold=rng.choice((5, 15, 50, 10_000)),
            trailing=rng.choice((0, 1, 10)),
            faults=tuple(kind for kind in FAULT_KINDS if rng.random() < 0.6) or ("crash",),
            fault_interval=rng.choice((0.3, 0.8, 2.0)),
            late_cluster_id=rng.random() < 0.25,
            options=_draw_options(rng),
            slow_network=rng.choice((0.12, 0.22, MAX_SLOWNESS, MAX_SLOWNESS)) if rng.random() < 0.3 else 0,
            slow_disk=slow_disk,
            varying_delays=rng.random() < 0.5,
        )

    def fsync_time(self, rng: random.Random, *, fault_free: bool) -> float:
        is_stalled = not fault_free and rng.random() < 0.005
        seconds = self._draw_slow_time(rng, self.slow_disk) if self.slow_disk else rng.expovariate(1 / self.fsync)
        return seconds + (rng.uniform(0.1, 2) if is_stalled else 0)

    def network_delay(self, rng: random.Random, *, fault_free: bool) -> float:
        if self.slow_network:
            return self._draw_slow_time(rng, self.slow_network / 2) + (0 if fault_free else rng.expovariate(1 / self.delay))
        mean = min(self.delay, 0.005) if fault_free else self.delay
        return 0.0005 + rng.expovariate(1 / mean)

    def _draw_slow_time(self, rng: random.Random, share: float) -> float:
        """Return a time of up to `share` of the election timeout of the fastest clock. Varying times favor both extremes."""
        limit = share * self.options.timings().election_timeout / (1 + self.clock_skew)
        return limit * rng.choice((0.01, rng.random(), 1)) if self.varying_delays else limit


def _draw_options(rng: random.Random) -> Options:
    return Options(
        max_inflight_messages=rng.choice((1, 2, 8, 64)),
        min_inflight_bytes=rng.choice((50, 512 << 10)),
        max_inflight_bytes=rng.choice((100, 1000, 8 << 20)),
        max_message_bytes=rng.choice((1, 200, 1 << 20)),
        max_uncommitted_bytes=rng.choice((200, 2000, 1 << 20)),
        max_apply_bytes=rng.choice((1, 300, 1 << 20)),
        commit_notice_delay=rng.choice((0.0, 0.005, 0.05)),
        heartbeats_per_timeout=rng.choice((5, 10, 10, 10, 10, 25)),
        recent_bytes=rng.choice((0, 500, 1 << 20)),
    )
