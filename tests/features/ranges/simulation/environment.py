"""What all parts of one run share: time, randomness, the kinds of faults, counters and the trace."""

import random
from collections import Counter, deque
from dataclasses import dataclass

from .scheduler import Scheduler


class Violation(Exception):
    """Broken invariant. `number` is its number in `invariants.py`."""

    def __init__(self, number: int, text: str) -> None:
        super().__init__(f"invariant {number}: {text}")
        self.number = number


@dataclass(frozen=True)
class FaultPlan:
    """Settings that a seed selects. Rates are probabilities."""

    latency_seconds: float
    """Longest normal delay of a message, and of a commit."""
    loss_rate: float
    """For each call: the caller gets an error, and the request arrives in time, late or never."""
    step_fault_rate: float
    """For each command of a move: a fault follows at once."""
    fault_pause_seconds: float
    """Mean time between the other faults."""
    chunk_keys: int
    split_keys: int
    large_tree_keys: int
    """Number of deleted keys above which a tree leaves a single tombstone."""

    @classmethod
    def draw(cls, rng: random.Random) -> FaultPlan:
        return cls(
            latency_seconds=rng.choice((0.005, 0.02, 0.05)),
            loss_rate=rng.choice((0, 0.01, 0.05)),
            step_fault_rate=rng.choice((0, 0.03, 0.1)),
            fault_pause_seconds=rng.choice((0.7, 2, 20)),
            chunk_keys=rng.choice((2, 4, 16)),
            split_keys=rng.choice((1, 3, 5)),
            large_tree_keys=rng.choice((1, 100)),
        )


class Environment(Scheduler):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.rng = random.Random(seed)
        self.plan = FaultPlan.draw(self.rng)
        self.has_faults = True
        self.disturbed_until = 0.0
        """End of the last fault that may delay the release of a lock."""
        self.counters: Counter[str] = Counter()
        self.trace: deque[tuple[float, tuple[object, ...]]] = deque(maxlen=60)

    def note(self, *details: object) -> None:
        self.trace.append((self.now, details))

    def draw_latency(self) -> float:
        return self.rng.random() * self.plan.latency_seconds

    def draw_fault(self, rate: float) -> bool:
        return self.has_faults and self.rng.random() < rate

    def disturb(self, seconds: float) -> None:
        self.disturbed_until = max(self.disturbed_until, self.now + seconds)
