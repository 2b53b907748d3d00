"""Operations on the data keys of one key group, for the linearizability checker of the Raft simulation."""

import math
from dataclasses import dataclass, field

from tests.framework.workloads.linearizability import is_linearizable

from .environment import Violation
from .keys import DATA_KEYS

Values = dict[str, bytes | None]
"""Value of each key. None: it does not exist. All written values are unique."""


@dataclass
class Operation:
    """Atomic comparison and change. A read only compares; an unconditional write only changes."""

    called: int
    expected: Values = field(default_factory=dict)
    written: Values = field(default_factory=dict)
    succeeded: bool = True
    returned: float = math.inf

    @property
    def known(self) -> bool:
        return self.returned < math.inf

    def apply(self, value: tuple[tuple[str, bytes | None], ...]) -> tuple[bool, tuple[tuple[str, bytes | None], ...]]:
        values = dict(value)
        matches = self.expected.items() <= values.items()
        return not self.known or matches == self.succeeded, tuple((values | self.written).items()) if matches else value


class Histories:
    def __init__(self) -> None:
        self._operations: dict[str, list[Operation]] = {group: [] for group in DATA_KEYS}

    def add(self, operation: Operation) -> None:
        """Add the part of an operation that concerns each key group."""
        for group, keys in DATA_KEYS.items():
            expected = {key: operation.expected[key] for key in keys if key in operation.expected}
            written = {key: operation.written[key] for key in keys if key in operation.written}
            if expected or written:
                part = Operation(operation.called, expected, written, operation.succeeded, operation.returned)
                self._operations[group].append(part)

    def check(self) -> None:
        for group, operations in self._operations.items():
            if not is_linearizable(operations, tuple((key, None) for key in DATA_KEYS[group])):
                raise Violation(2, f"the history of {group} is not linearizable:\n" + "\n".join(map(str, operations)))
