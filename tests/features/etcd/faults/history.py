"""Model of transactions on a few keys, and the checks of their history. Source: etcd's documentation (API guarantees)."""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Literal, NamedTuple

from tests.framework.workloads.linearizability import SearchExhausted, is_linearizable


class Pair(NamedTuple):
    """Version of a key. Version 0 is a deletion or a missing key."""

    key: bytes
    mod_revision: int = 0
    version: int = 0
    value: bytes = b""


class Step(NamedTuple):
    """Operation of a transaction. `list` reads all keys, and has their prefix as `key`."""

    kind: Literal["get", "list", "put", "delete"]
    key: bytes


class Condition(NamedTuple):
    key: bytes
    field: str
    equals: int | bytes


type Pairs = tuple[Pair, ...]
type Result = tuple[bool, list[Pairs]]
"""Whether the conditions held, and what each step has read or deleted."""


@dataclass(slots=True)
class Transaction:
    """Request with its outcome. Each branch that changes keys has a put, so the unique `value` shows whether it took effect."""

    value: bytes
    success: Sequence[Step]
    conditions: Sequence[Condition] = ()
    failure: Sequence[Step] = ()
    called: int = 0
    returned: float = math.inf
    revision: int = 0
    result: Result | None = None
    has_written: bool = False
    previous_revision: int = 0
    """For a write, the next lower revision of all writes. It fixes their order, so the search need not try the others."""

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def apply(self, state: Pairs) -> tuple[bool, Pairs]:
        """Return whether the outcome is possible in `state`, and the state afterwards."""
        if self.has_written and self.previous_revision != max((pair.mod_revision for pair in state), default=0):
            return False, state
        result, events, state = self.execute(state)
        return self.result in (None, result) and self.has_written == bool(events), state

    def execute(self, state: Pairs) -> tuple[Result, list[Pair], Pairs]:
        """Return the correct result, the events for watchers, and the new state."""
        pairs = {pair.key: pair for pair in state}
        succeeded = all(getattr(pairs.get(key, Pair(key)), field) == equals for key, field, equals in self.conditions)
        responses, events = [], []
        for kind, key in self.success if succeeded else self.failure:
            responses.append(tuple(sorted(pair for pair in pairs.values() if kind != "put" and pair.key.startswith(key))))
            if kind == "put":
                pairs[key] = Pair(key, self.revision, pairs.get(key, Pair(key)).version + 1, self.value)
                events.append(pairs[key])
            elif kind == "delete" and key in pairs:
                del pairs[key]
                events.append(Pair(key, self.revision))
        return (succeeded, responses), events, tuple(sorted(pairs.values()))


def check_history(history: Sequence[Transaction], watched: Sequence[list[Pair]]) -> None:
    """Fail the test unless the history is linearizable in the order of its revisions, and each watcher has exactly its events."""
    effective = _resolve_unknown(history, watched[0])
    ordered = sorted(effective, key=lambda each: (each.revision, not each.has_written, each.called))
    for previous, write in pairwise(each for each in ordered if each.has_written):
        assert previous.revision < write.revision, f"two writes have one revision: {previous} and {write}"
        write.previous_revision = previous.revision
    # Slow responses can exhaust the search. The next two checks are stricter: they prove that `ordered` is a linearization.
    with suppress(SearchExhausted):
        assert is_linearizable(ordered, initial=()), "the history is not linearizable"
    _check_real_time(ordered)
    committed = _replay(ordered)
    for number, events in enumerate(watched):
        assert events == committed, f"watcher {number} has wrong events; missing or invented: {set(events) ^ set(committed)}"


def _resolve_unknown(history: Sequence[Transaction], events: list[Pair]) -> list[Transaction]:
    """Drop the transactions without a response that no event shows. The others had ended when a client saw their revision.

    This only removes possible orders, so it hides no violation. Without it, each such transaction would double the search.
    """
    revisions = {event.value: event.mod_revision for event in events if event.version}
    answered, resolved = [each for each in history if each.known], []
    for each in history:
        if not each.known and (revision := revisions.get(each.value)):
            returned = min(later.returned for later in answered if later.revision >= revision)
            resolved.append(replace(each, revision=revision, returned=returned, has_written=True))
    return answered + resolved


def _check_real_time(ordered: Sequence[Transaction]) -> None:
    last_called = ordered[0]
    for each in ordered:
        assert each.returned >= last_called.called, f"revisions contradict real time: {each} ended before {last_called}"
        last_called = each if each.called > last_called.called else last_called


def _replay(ordered: Sequence[Transaction]) -> list[Pair]:
    """Check each result against the state at its revision. Return the events of all transactions."""
    state: Pairs = ()
    committed: list[Pair] = []
    for each in ordered:
        assert each.apply(state)[0], f"wrong result at its revision: {each} in {state}"
        _, events, state = each.execute(state)
        committed += events
    return committed
