"""Linearizability checker for the operations on one key, or on several keys whose state is one value.

A history is linearizable if there is an order of all operations, each within its interval, in which every result is correct. The
search follows Wing and Gong, with Lowe's set of visited (finished operations, value) pairs. An operation with an unknown outcome
has no end: it may take effect at any later time, or never. Rejected operations are left out.
"""

import math
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

MAX_VISITED = 100_000


class Checkable(Protocol):
    """What the search needs of an operation. `Operation` explains the members."""

    returned: float

    @property
    def called(self) -> float: ...

    @property
    def known(self) -> bool: ...

    def apply(self, value: Any, /) -> tuple[bool, Hashable]: ...


@dataclass(slots=True)
class Operation:
    """Operation of a client.

    `kind` is read, write, delete or cas. All written values are unique. None means that the key does not exist. `result` is the
    value read, or whether the cas succeeded. `index` is the ModifyIndex of a value read.
    """

    client: int
    key: str
    kind: str
    argument: str | None = None
    expected: str | None = None
    called: int = 0
    returned: float = math.inf
    result: str | bool | None = None
    index: int = 0

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def apply(self, value: str | None) -> tuple[bool, str | None]:
        """Return whether the known result is possible for `value`, and the value afterwards."""
        if self.kind == "read":
            return self.result == value, value
        if self.kind != "cas":
            return True, self.argument
        succeeded = value == self.expected
        return not self.known or self.result == succeeded, self.argument if succeeded else value


class SearchExhausted(Exception):
    """Search that was stopped because the history is too complex."""


def is_linearizable(history: Sequence[Checkable], initial: Hashable = None) -> bool:
    """Return whether the operations on a value that starts as `initial` are linearizable. Raise `SearchExhausted`."""
    operations = sorted(history, key=lambda operation: operation.called)
    required = sum(1 << number for number, operation in enumerate(operations) if operation.known)
    visited: set[tuple[int, Hashable]] = set()
    stack: list[tuple[int, Hashable]] = [(0, initial)]
    while stack:
        done, value = stack.pop()
        if done & required == required:
            return True
        for state in _next_states(operations, done, value):
            if state not in visited:
                visited.add(state)
                stack.append(state)
        if len(visited) > MAX_VISITED:
            raise SearchExhausted(f"{len(operations)} operations")
    return False


def _next_states(operations: Sequence[Checkable], done: int, value: Hashable) -> list[tuple[int, Hashable]]:
    """Return the possible next states. The last one is the most likely: its operation ends first."""
    states = []
    for number, operation in sorted(_candidates(operations, done), key=lambda item: -item[1].returned):
        fits, next_value = operation.apply(value)
        if fits:
            states.append((done | 1 << number, next_value))
    return states


def _candidates(operations: Sequence[Checkable], done: int) -> Iterator[tuple[int, Checkable]]:
    """Yield all open operations that were called before the first of them returned."""
    first_return = math.inf
    first_open = (~done & (done + 1)).bit_length() - 1
    for number in range(first_open, len(operations)):
        operation = operations[number]
        if operation.called > first_return:
            return
        if not done >> number & 1:
            first_return = min(first_return, operation.returned)
            yield number, operation


def stale_read(history: Sequence[Operation]) -> Operation | None:
    """Return a read that returned an older value than an earlier read, or None.

    Values contain the index of their write, so this needs no search. It proves a violation, but not its absence.
    """
    reads = sorted((operation for operation in history if operation.kind == "read" and operation.index), key=_end)
    newest: list[tuple[float, int]] = []
    for read in sorted(reads, key=lambda operation: operation.called):
        while reads and reads[0].returned < read.called:
            ended = reads.pop(0)
            newest.append((ended.returned, max(ended.index, newest[-1][1] if newest else 0)))
        if newest and read.index < newest[-1][1]:
            return read
    return None


def _end(operation: Operation) -> float:
    return operation.returned
