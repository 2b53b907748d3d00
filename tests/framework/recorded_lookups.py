"""Receiver of the lookups of services that keeps each of them."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from discovery.model.lookups import Use


class Counted(NamedTuple):
    use: Use
    address: str
    accessor: str
    found: bool


class RecordingCounter:
    """Implements `LookupCounter`. `counted` has all lookups in their order, and `open` those that have not ended."""

    def __init__(self) -> None:
        self.counted: list[Counted] = []
        self.open: list[Counted] = []

    def count(self, use: Use, address: str, accessor: str, found: bool) -> None:
        self.counted.append(Counted(use, address, accessor, found))

    def hold(self, use: Use, address: str, accessor: str, found: bool) -> Callable[[], None]:
        self.count(use, address, accessor, found)
        self.open.append(self.counted[-1])
        return partial(self.open.remove, self.counted[-1])
