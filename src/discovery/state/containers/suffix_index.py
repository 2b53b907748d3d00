"""Index of the names that DNS has below other names."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator

from discovery.base.identifiers import fold

from .tables import Index


class SuffixIndex[R](Index[str, str, R]):
    """Secondary index that finds rows by the last labels of their names. It omits names without a dot."""

    def __init__(self, name_of: Callable[[R], str]) -> None:
        super().__init__(lambda _key, row: (fold(name)[::-1],) if "." in (name := name_of(row)) else ())
        self._reversed_names: list[str] = []

    def find(self, suffix: str) -> Iterator[str]:
        """Yield the keys of the rows whose names end with `suffix`, which is in lower case and has a dot."""
        names = self._reversed_names
        prefix = suffix[::-1]
        for position in range(bisect_left(names, prefix), len(names)):
            if not names[position].startswith(prefix):
                return
            yield from self[names[position]]

    def _add(self, value: str, key: str) -> None:
        if not self[value]:
            insort(self._reversed_names, value)
        super()._add(value, key)

    def _remove(self, value: str, key: str) -> None:
        super()._remove(value, key)
        if not self[value]:
            del self._reversed_names[bisect_left(self._reversed_names, value)]
