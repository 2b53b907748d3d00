"""A prepared query whose traffic the operator shifts between its parts (docs/guides/canary-releases.md).

- An answer has all instances of one part, and no others.
- A part without weight gets no traffic, once the change has arrived.
- Each part gets its share, which does not depend on its number of instances.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from math import inf, sqrt
from time import monotonic
from typing import Final

from .client import FAILURES, Client, list_addresses
from .fleet import Fleet
from .judge import PROPAGATION_SECONDS, RECOVERY_SECONDS, Judge, Miss

NAME: Final = "app-shop"
PARTS: Final = {"blue": {"198.19.0.1", "198.19.0.2", "198.19.0.3"}, "green": {"198.19.1.1"}, "red": {"198.19.2.1"}}
"""Addresses by tag. They are external instances without checks, so no event changes their health."""
Weights = tuple[int, ...]
"""Percent for each of `PARTS`."""
FIRST_WEIGHTS: Final[Weights] = (50, 50, 0)
_WEIGHTS: Final = (FIRST_WEIGHTS, (90, 10, 0), (0, 100, 0), (20, 0, 80))
_LOOKUP_SECONDS: Final = 0.5
_DEVIATIONS: Final = 5
"""Standard deviations by which a part's count may miss its share. A fair draw does so about once in a million times."""


class SplitJudge:
    def __init__(self, judge: Judge) -> None:
        self.weights = self._former = FIRST_WEIGHTS
        self._judge = judge
        self._changed_at = -inf
        self._draws: defaultdict[tuple[str, Weights], Counter[int]] = defaultdict(Counter)

    def on_change(self, weights: Weights) -> None:
        """Record that the weights may change from now on."""
        self._changed_at = inf
        self._former, self.weights = self.weights, weights

    def on_changed(self, now: float) -> None:
        self._changed_at = now

    def on_answer(self, kind: str, node: str, addresses: Collection[str] | None, sent: float, now: float) -> None:
        kind = f"{kind} of the split"
        misses = None if addresses is None else self._compare(kind, node, set(addresses), sent)
        self._judge.record(kind, node, misses, sent, now)

    def _compare(self, kind: str, node: str, addresses: set[str], sent: float) -> Iterator[Miss]:
        # The operator's thread may begin a change meanwhile, and sets the weights last.
        weights, former, changed_at = self.weights, self._former, self._changed_at
        part = next((number for number, each in enumerate(PARTS.values()) if each == addresses), None)
        if part is None or not (weights[part] or former[part]):
            text = f"{kind} at {node} returned {sorted(addresses)}, which is no part with weight"
            self._judge.problems.setdefault(text, sent)
            yield Miss(sent, text)
        elif not weights[part]:
            if changed_at + PROPAGATION_SECONDS <= sent:
                yield Miss(changed_at, f"{kind} at {node} returned a part that has lost its weight")
        elif changed_at + RECOVERY_SECONDS <= sent:
            # The client agent then draws the part instead of a server.
            self._draws[kind + " in an outage" * self._judge.is_outage(sent), weights][part] += 1

    def describe(self) -> Iterator[str]:
        yield f"\nshares of the split, in percent for {', '.join(PARTS)}"
        for (kind, weights), draws in sorted(self._draws.items()):
            shares = " ".join(f"{100 * draws[part] / draws.total():.1f}" for part in range(len(PARTS)))
            yield f"  {kind} with the weights {weights}: {shares}, of {draws.total()} answers"

    def list_problems(self) -> Iterator[str]:
        for (kind, weights), draws in self._draws.items():
            for part, (tag, weight) in enumerate(zip(PARTS, weights, strict=True)):
                expected = draws.total() * weight / 100
                if abs(draws[part] - expected) > 1 + _DEVIATIONS * sqrt(expected * (1 - weight / 100)):
                    yield f"{kind} gave {tag} {draws[part]} of {draws.total()} answers, expected {weight}%"


async def look_up_split(client: Client, judge: SplitJudge) -> None:
    while True:
        await client.pause(_LOOKUP_SECONDS)
        kind, sent = client.rng.choice(("DNS", "HTTP")), monotonic()
        addresses = await (client.resolve(f"{NAME}.query.consul") if kind == "DNS" else _execute(client))
        if not client.is_down:
            judge.on_answer(kind, client.node, addresses, sent, monotonic())


async def _execute(client: Client) -> set[str] | None:
    try:
        return list_addresses((await client.call("GET", f"query/{NAME}/execute"))[0]["Nodes"])
    except FAILURES:
        return None


def shift_traffic(fleet: Fleet, judge: SplitJudge, rng: random.Random) -> None:
    weights = rng.choice([each for each in _WEIGHTS if each != judge.weights])
    judge.on_change(weights)
    fleet.insist("query", "split", NAME, *(f"{tag}={weight}" for tag, weight in zip(PARTS, weights, strict=True)))
    judge.on_changed(monotonic())
