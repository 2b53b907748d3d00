"""Judge of what the applications see, with the rules of the fleet simulation. All times are seconds of one monotonic clock.

- Live instances stay. Once an observer has seen one, each later answer must have it, unless its node is exempt.
- Changes arrive. An answer that misses a new instance or has a dead one is wrong, and must not be wrong for long.
- A lock never has two holders.

An error is acceptable, but it does not count as a correct answer.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final

PROPAGATION_SECONDS: Final = 2.0
"""Time after a change in which both the old and the new answer are correct."""
MAX_WRONG_SECONDS: Final = 60.0
RECOVERY_SECONDS: Final = 30.0
"""Time after the return of a node in which its instances are still exempt, because stale reads may show its failure late."""


@dataclass
class Instance:
    """Instance that is certainly live from `live_since` to `live_until`, and certainly dead from `dead_since`."""

    service: str
    address: str
    node: str
    live_since: float = inf
    live_until: float = -inf
    dead_since: float = inf
    seen_by: set[str] = field(default_factory=set)


def format_time(moment: float) -> str:
    """Return the time of day of a moment on the monotonic clock, to find it in the logs."""
    return time.strftime("%H:%M:%S", time.localtime(moment + time.time() - time.monotonic()))


class Judge:
    def __init__(self) -> None:
        self.outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """Numbers of `correct`, `wrong` and `failed` answers, by kind of lookup."""
        self.longest_wrong = (0.0, "", 0.0)
        """Longest time for which an application has missed a change, its description, and the time of that answer."""
        self.problems: dict[str, float] = {}
        """Time of the first occurrence of each violation."""
        self.lock_handovers = 0
        self._instances: defaultdict[str, dict[str, Instance]] = defaultdict(dict)
        self._by_node: defaultdict[str, list[Instance]] = defaultdict(list)
        self._exempt_until: dict[str, float] = {}
        self._up_since: dict[str, float] = {}
        self._holder = ("", -inf)

    def add(self, instance: Instance) -> None:
        self._instances[instance.service][instance.address] = instance
        self._by_node[instance.node].append(instance)

    def on_heartbeat(self, instance: Instance, sent: float, now: float, ttl: float) -> None:
        """Record that the agent has acknowledged a heartbeat."""
        if now >= instance.live_until:
            instance.live_since = now
            instance.seen_by.clear()
        instance.live_until = sent + ttl
        instance.dead_since = now + ttl

    def on_node_down(self, node: str, now: float, *, is_dead: bool) -> None:
        """Exempt the instances of a node that is paused or lost. Those of a lost one must leave."""
        self._exempt_until[node] = inf
        # The list is copied, because the applications add to it in another thread.
        for instance in list(self._by_node[node]):
            instance.live_until = -inf
            if is_dead:
                instance.dead_since = min(instance.dead_since, now)

    def on_node_up(self, node: str, now: float) -> None:
        self._exempt_until[node] = now + RECOVERY_SECONDS
        self._up_since[node] = now

    def is_down(self, node: str) -> bool:
        return self._exempt_until.get(node) == inf

    def on_answer(self, kind: str, node: str, service: str, addresses: Collection[str] | None, sent: float, now: float) -> None:
        """Judge the healthy `addresses` that `node` has returned. They are None after an error."""
        if addresses is None:
            self.outcomes[kind]["failed"] += 1
            return
        wrong = list(self._compare(f"{kind} at {node}", service, addresses, sent, now))
        self.outcomes[kind]["wrong" if wrong else "correct"] += 1
        for age, text in wrong:
            # An application sees no answers while its own machine is paused or lost.
            seconds = min(age, now - self._up_since.get(node, -inf))
            self.longest_wrong = max(self.longest_wrong, (seconds, text, now))
            if seconds > MAX_WRONG_SECONDS:
                self.problems.setdefault(f"{text} for more than {MAX_WRONG_SECONDS:.0f} s", now)

    def _compare(
        self, observer: str, service: str, addresses: Collection[str], sent: float, now: float
    ) -> Iterator[tuple[float, str]]:
        """Yield the age and the description of each change that an answer does not have."""
        for address, instance in self._instances[service].items():
            exempt_until = self._exempt_until.get(instance.node, -inf)
            since = max(instance.live_since, exempt_until)
            is_required = since + PROPAGATION_SECONDS <= sent and now < instance.live_until
            if address in addresses:
                if is_required:
                    instance.seen_by.add(observer)
                elif instance.dead_since + PROPAGATION_SECONDS <= sent:
                    yield sent - instance.dead_since, f"{observer} returned a dead instance on {instance.node}"
            elif is_required and observer in instance.seen_by:
                self.problems.setdefault(text := f"{observer} dropped a live instance on {instance.node}", now)
                yield 0.0, text
            elif is_required:
                yield sent - since, f"{observer} omitted a new instance on {instance.node}"

    def on_lock(self, node: str, now: float, until: float) -> None:
        """Record that the application on `node` acts as the holder of the lock from `now` to `until`."""
        holder, held_until = self._holder
        if holder != node:
            if until <= now:
                return
            self.lock_handovers += 1
            if held_until > now:
                self.problems.setdefault(f"{holder} and {node} both held the lock", now)
        self._holder = (node, until)

    def describe(self) -> Iterator[str]:
        """Yield the lines of the report."""
        for kind, counts in self.outcomes.items():
            shares = ", ".join(f"{counts[outcome] / counts.total():.3%} {outcome}" for outcome in ("correct", "wrong", "failed"))
            yield f"  {kind}: {counts.total()} answers, {shares}"
        seconds, text, at = self.longest_wrong
        yield f"  longest wrong answer: {seconds:.1f} s, {text} at {format_time(at)}"
        yield f"  handovers of the lock: {self.lock_handovers}"
