"""Search for differences, and their reduction to short cases."""

import itertools
import json
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from .comparison import Difference, Group, Result, compare, describe, have_same_effect, is_refusal, load_intended
from .installation import Installation
from .sequences import MANAGEMENT, Step, create_sequence

_MAX_TRIES: Final = 60
"""Number of shorter cases that are tried for one difference."""


class Recording(msgspec.Struct, frozen=True):
    """Steps with the results that a release of Consul gave."""

    about: str
    release: str
    steps: list[Step]
    results: list[Result]

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a file with one JSON value on each line: `about` and `release`, then each step and its result."""
        head, *rows = map(json.loads, path.read_text().splitlines())
        return msgspec.convert(head | {"steps": rows[::2], "results": rows[1::2]}, cls)

    def write(self, path: Path) -> None:
        rows = [{"about": self.about, "release": self.release}, *itertools.chain(*zip(self.steps, self.results, strict=True))]
        path.write_text("".join(json.dumps(msgspec.to_builtins(row)) + "\n" for row in rows))


class Case(msgspec.Struct, frozen=True):
    """Steps whose last one shows a difference."""

    difference: Difference
    steps: list[Step]
    origin: str

    def __str__(self) -> str:
        group, theirs, ours = self.difference
        lines = [f"    {describe(step)}" for step in self.steps]
        values = [f"  Consul: {json.dumps(theirs)[:700]}", f"  ours:   {json.dumps(ours)[:700]}"]
        return "\n".join([f"{' | '.join(group)}  ({self.origin})", *lines, *values])


def find_differences(
    steps: Sequence[Step],
    ask_consul: Callable[[int], Result],
    ours: Installation,
    release: str,
    patience: float,
    known: Container[Group] = (),
) -> Iterator[tuple[int, Difference]]:
    """Send the steps, and yield each difference that is not intended, with the position of its step.

    Some writes take effect a little later, such as a change of an alias check. So a read with a difference that is not `known`
    is repeated for `patience` seconds. The sequence ends after a write that has taken effect in only one program.
    """
    for position, step in enumerate(steps):
        deadline = time.monotonic() + patience
        while True:
            is_last = step.is_write or time.monotonic() >= deadline
            theirs = ask_consul(position)
            # `ask_consul` may have removed the variant of the step.
            results = theirs, ours.send(steps[position])
            differences = [
                each
                for each in compare(step, *results)
                if not any(entry.covers(each, list(steps[: position + 1]), release) for entry in load_intended())
            ]
            if is_last or all(each.group in known for each in differences):
                break
            time.sleep(patience / 20)
        yield from ((position, each) for each in differences)
        if step.is_write and not have_same_effect(step, *results):
            return


class Search:
    """Comparison of a running Consul with our running agents."""

    def __init__(self, consul: Installation, ours: Installation, release: str, patience: float) -> None:
        self._consul, self._ours, self._release, self._patience = consul, ours, release, patience
        self.sent = Counter[str]()
        """Number of the generated requests that were sent to both programs, by endpoint."""
        self.accepted = Counter[str]()
        """Number of those that Consul has accepted."""
        self.varied = 0
        """Number of those that were sent as a variant."""
        self.found = Counter[Group]()
        """Number of the sequences that have shown each group."""

    def run(self, steps: list[Step], patience: float, known: Container[Group] = ()) -> tuple[dict[Group, Case], list[Result]]:
        """Send the steps and delete what they have created. Return the first case of each group, and the results of Consul.

        A variant that Consul finds invalid is removed from `steps`, because no working program sends it.
        """
        results: dict[int, Result] = {}
        cases: dict[Group, Case] = {}

        def ask_consul(position: int) -> Result:
            results[position] = self._consul.send(steps[position])
            if steps[position].variant and results[position].status in (400, 405, 409, 500):
                steps[position] = replace(steps[position], variant=None)
                return ask_consul(position)
            return results[position]

        try:
            for position, each in find_differences(steps, ask_consul, self._ours, self._release, patience, known):
                cases.setdefault(each.group, Case(each, list(steps[: position + 1]), ""))
            self._consul.clear()
            self._ours.clear()
        except Exception as error:
            error.add_note("\n".join(map(describe, steps[: len(results) + 1])))
            raise
        return cases, list(results.values())

    def explore(self, seed: int, topics: Sequence[str], requests: int, first: int = 0) -> Iterator[Case]:
        """Send the sequences from number `first` on until they add up to `requests`, and yield the first case of each group."""
        limit = self.sent.total() + requests
        for number in itertools.count(first):
            for topic in topics:
                if self.sent.total() >= limit:
                    return
                steps = create_sequence(f"{seed}.{number}", topic, self._release)
                cases, results = self.run(steps, self._patience, self.found)
                for step, result in zip(steps, results, strict=False):
                    self.sent[step.endpoint] += 1
                    self.accepted[step.endpoint] += not is_refusal(step, result)
                    self.varied += step.variant is not None
                new = [case for group, case in cases.items() if group not in self.found]
                self.found.update(cases.keys())
                yield from (replace(case, origin=f"{topic}, sequence {seed}.{number}") for case in new)

    def repeat(self, case: Case, steps: Sequence[Step], patience: float) -> Case | None:
        """Return the case that these steps give for the group of `case`, or None if they do not show it."""
        found = self.run(list(steps), patience)[0].get(case.difference.group)
        return found and replace(found, origin=case.origin)

    def reduce(self, case: Case) -> Case | None:
        """Remove steps and fields while the difference remains. Return None if the difference does not occur again."""
        shortest, position = case, 0
        for _ in range(_MAX_TRIES):
            steps = next(itertools.islice(_simplify(shortest.steps), position, None), None)
            if steps is None:
                break
            if shorter := self.repeat(case, steps, 0):
                shortest = shorter
            else:
                position += 1
        # Without patience, the shorter steps may have shown only a delay.
        return self.repeat(case, shortest.steps, self._patience) or self.repeat(case, case.steps, self._patience)

    def record(self, about: str, steps: list[Step]) -> Recording:
        """Return the steps with the results of Consul. The texts of its errors are left out."""
        _, results = self.run(steps, self._patience)
        kept = [
            Result(result.status) if is_refusal(step, result) else result for step, result in zip(steps, results, strict=False)
        ]
        return Recording(about, self._release, steps[: len(kept)], kept)


def _simplify(steps: list[Step]) -> Iterator[list[Step]]:
    """Yield simpler forms of the steps, first those that remove the most. The last step stays."""
    *earlier, last = steps
    writes = [replace(step, watch=None) for step in earlier if step.is_write]
    yield [*writes, last] if writes != earlier else [last]
    for position in reversed(range(len(earlier))):
        yield [*earlier[:position], *earlier[position + 1 :], last]
    for position, step in reversed(list(enumerate(steps))):
        simpler = [replace(step, watch=None), replace(step, token=MANAGEMENT), replace(step, variant=None)]
        if step.variant:
            simpler += [replace(step, variant=(step.variant[0], body)) for body in _remove_one_part(step.variant[1])]
        else:
            simpler += [replace(step, body=body) for body in _remove_one_part(step.body)]
        yield from ([*steps[:position], each, *steps[position + 1 :]] for each in simpler if each != step)


def _remove_one_part(value: Any) -> Iterator[Any]:
    if isinstance(value, dict):
        # Without these, a step would be another endpoint, or leave a lock-delay behind.
        for name in [name for name in value if name.lower() not in ("kind", "name", "lockdelay")]:
            yield {other: item for other, item in value.items() if other != name}
            yield from (value | {name: smaller} for smaller in _remove_one_part(value[name]))
    elif isinstance(value, list):
        for position, item in enumerate(value):
            if len(value) > 1:
                yield [*value[:position], *value[position + 1 :]]
            yield from ([*value[:position], smaller, *value[position + 1 :]] for smaller in _remove_one_part(item))


def replay(recording: Recording, ours: Installation, patience: float) -> list[Case]:
    """Send the steps of a recording to our agents, and return the differences from the recorded results."""
    try:
        found = find_differences(recording.steps, recording.results.__getitem__, ours, recording.release, patience)
        return [Case(difference, recording.steps[: position + 1], recording.about) for position, difference in found]
    finally:
        ours.clear()
