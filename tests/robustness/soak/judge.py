"""Judge of what the applications see, with the rules of the fleet simulation. All times are seconds of one monotonic clock.

- Live instances stay. Once an observer has seen one, each later answer must have it, unless its node is exempt.
- Changes arrive. An answer that misses a new instance or has a dead one is wrong, and must not be wrong for long.
- A lock never has two holders.

An answer is *undetected* instead of wrong if its dead instances are on a machine that stopped within the documented detection
time. An error is acceptable unless it is frequent, but it does not count as a correct answer.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

PROPAGATION_SECONDS: Final = 2.0
"""Time after a change in which both the old and the new answer are correct."""
DETECTION_SECONDS: Final = 20.0
"""Bound for a dead machine in docs/concepts/health-and-failure-detection.md. It is for seven agents, and so is strict here."""
MAX_WRONG_SECONDS: Final = 60.0
"""Limit for the age of a missed change. It includes the detection time."""
RECOVERY_SECONDS: Final = 30.0
"""Time after the return of a node in which its instances are still exempt, because stale reads may show its failure late."""
MAX_FAILED: Final = 0.25
"""Fraction of the lookups of one kind, or of the runs of a step, that may fail."""
_OUTCOMES: Final = ("correct", "undetected", "wrong", "failed")
_NO_EVENT: Final = "no event"


@dataclass
class Instance:
    """Instance that is certainly live from `live_since` to `live_until`, and certainly dead from `dead_since`."""

    service: str
    address: str
    node: str
    live_since: float = inf
    live_until: float = -inf
    dead_since: float = inf
    undetected_until: float = -inf
    """End of the detection time, if its agent has stopped before it could report the death."""
    seen_by: set[str] = field(default_factory=set)


class Miss(NamedTuple):
    """Change at the time `since` that an answer does not have. It may be missing for `max_seconds`."""

    since: float
    text: str
    is_undetected: bool = False
    max_seconds: float = MAX_WRONG_SECONDS


def format_time(moment: float) -> str:
    """Return the time of day of a moment on the monotonic clock, to find it in the logs."""
    return time.strftime("%H:%M:%S", time.localtime(moment + time.time() - time.monotonic()))


class Judge:
    def __init__(self) -> None:
        self.outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """Number of answers with each of `_OUTCOMES`, by kind of lookup."""
        self.wrong_by_event: Counter[str] = Counter()
        self.longest: dict[str, tuple[float, str, float]] = {}
        """Longest time for which a change was missed, its description, and the time of that answer, by event."""
        self.calm_since = -inf
        """Time from which the fleet has recovered from the last event."""
        self._event = _NO_EVENT
        self._outage = (-inf, -inf)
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

    def list_instances(self, service: str) -> Collection[Instance]:
        return self._instances[service].values()

    def on_event(self, name: str) -> None:
        self._event, self.calm_since = name, inf

    def on_event_end(self, now: float) -> None:
        self.calm_since = now + RECOVERY_SECONDS

    def on_outage(self, start: float, end: float) -> None:
        """Record a time in which no server runs. No change can arrive then, so it does not count towards the age of one."""
        self._outage = (start, end)

    def is_outage(self, moment: float) -> bool:
        return self._outage[0] <= moment < self._outage[1]

    def on_heartbeat(self, instance: Instance, sent: float, now: float, ttl: float) -> None:
        """Record that the agent has acknowledged a heartbeat."""
        if now >= instance.live_until:
            instance.live_since = now
            instance.seen_by.clear()
        instance.live_until = sent + ttl
        instance.dead_since = now + ttl
        instance.undetected_until = -inf

    def on_node_down(self, node: str, now: float, *, is_dead: bool) -> None:
        """Exempt the instances of a node that is paused or lost. Those of a lost one must leave."""
        self._exempt_until[node] = inf
        # The list is copied, because the applications add to it in another thread.
        for instance in list(self._by_node[node]):
            instance.live_until = -inf
            if now < instance.dead_since + PROPAGATION_SECONDS:
                instance.undetected_until = now + DETECTION_SECONDS
            if is_dead:
                instance.dead_since = min(instance.dead_since, now)

    def on_node_up(self, node: str, now: float) -> None:
        self._exempt_until[node] = now + RECOVERY_SECONDS
        self._up_since[node] = now

    def is_down(self, node: str) -> bool:
        return self._exempt_until.get(node) == inf

    def on_answer(self, kind: str, node: str, service: str, addresses: Collection[str] | None, sent: float, now: float) -> None:
        """Judge the healthy `addresses` that `node` has returned. They are None after an error."""
        misses = None if addresses is None else self._compare(f"{kind} at {node}", service, addresses, sent, now)
        self.record(kind, node, misses, sent, now)

    def record(self, kind: str, node: str, misses: Iterable[Miss] | None, sent: float, now: float) -> None:
        """Count an answer, and judge the age of what it has missed. `misses` is None after an error."""
        if misses is None:
            self.outcomes[kind]["failed"] += 1
            return
        misses = list(misses)
        wrong = [miss for miss in misses if not miss.is_undetected]
        self.outcomes[kind]["wrong" if wrong else "undetected" if misses else "correct"] += 1
        event = self._event if sent < self.calm_since else _NO_EVENT
        self.wrong_by_event[event] += bool(wrong)
        for miss in wrong:
            # An application sees no answers while its own machine is paused or lost.
            since = max(miss.since, self._up_since.get(node, -inf))
            start, end = self._outage
            seconds = sent - since - max(0.0, min(end, sent) - max(start, since))
            self.longest[event] = max(self.longest.get(event, (-inf, "", now)), (seconds, miss.text, now))
            if seconds > miss.max_seconds:
                self.problems.setdefault(f"{miss.text} for more than {miss.max_seconds:.0f} s", now)

    def find_required_since(self, instance: Instance, sent: float, now: float) -> float | None:
        """Return the time from which an instance has been live and not exempt, or None if an answer may omit it."""
        since = max(instance.live_since, self._exempt_until.get(instance.node, -inf))
        return since if since + PROPAGATION_SECONDS <= sent and now < instance.live_until else None

    def _compare(self, observer: str, service: str, addresses: Collection[str], sent: float, now: float) -> Iterator[Miss]:
        for address, instance in self._instances[service].items():
            since = self.find_required_since(instance, sent, now)
            if address in addresses:
                if since is not None:
                    instance.seen_by.add(observer)
                elif instance.dead_since + PROPAGATION_SECONDS <= sent:
                    text = f"{observer} returned a dead instance on {instance.node}"
                    yield Miss(instance.dead_since, text, sent <= instance.undetected_until)
            elif since is not None and observer in instance.seen_by:
                self.problems.setdefault(text := f"{observer} dropped a live instance on {instance.node}", now)
                yield Miss(sent, text)
            elif since is not None:
                yield Miss(since, f"{observer} omitted a new instance on {instance.node}")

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
        yield "\nanswers to applications"
        for kind, counts in self.outcomes.items():
            shares = ", ".join(f"{counts[outcome] / counts.total():.3%} {outcome}" for outcome in _OUTCOMES)
            yield f"  {kind}: {counts.total()} answers, {shares}"
        yield f"  handovers of the lock: {self.lock_handovers}"
        yield f"\nwrong answers during each event and the {RECOVERY_SECONDS:.0f} s after it, and the oldest missed change"
        if _NO_EVENT not in self.longest:
            yield f"  {_NO_EVENT}: 0"
        for event, (seconds, text, at) in sorted(self.longest.items()):
            yield f"  {event}: {self.wrong_by_event[event]}; {seconds:.1f} s, {text} at {format_time(at)}"

    def list_problems(self) -> Iterator[str]:
        for text, at in self.problems.items():
            yield f"{text}, first at {format_time(at)}"
        for kind, counts in self.outcomes.items():
            if counts["failed"] > MAX_FAILED * counts.total():
                yield f"{kind} failed {counts['failed']} of {counts.total()} times"
