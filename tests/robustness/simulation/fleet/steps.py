"""Decorators that make a method of a `Part` a step of histories.

A step draws all its choices from the random numbers that it gets, so its name and their seed repeat it. It must be harmless in
every state, because a reduction removes other steps. It returns False if it does not apply, and is then not counted.
"""

import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple


class Kind(NamedTuple):
    action: Callable[[Any, random.Random], bool | None]
    weight: float
    is_fault: bool

    @property
    def part(self) -> str:
        return self.action.__qualname__.partition(".")[0]


KINDS: Final[dict[str, Kind]] = {}


def operation[Action: Callable[[Any, random.Random], bool | None]](
    weight: float, *, is_fault: bool = False
) -> Callable[[Action], Action]:
    """Declare something that users or operators do. `weight` is its relative frequency, which each seed varies.

    A step with the weight 0 has a fixed place in generated histories.
    """

    def declare(action: Action) -> Action:
        assert action.__name__ not in KINDS, f"two steps have the name {action.__name__}"
        KINDS[action.__name__] = Kind(action, weight, is_fault)
        return action

    return declare


def fault[Action: Callable[[Any, random.Random], bool | None]](weight: float) -> Callable[[Action], Action]:
    """Declare something that goes wrong."""
    return operation(weight, is_fault=True)
