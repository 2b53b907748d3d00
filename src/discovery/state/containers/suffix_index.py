"""Index of the names that DNS has below other names."""

from collections.abc import Callable, Iterator

from discovery.base.identifiers import fold

from .ordered_map import OrderedMap
from .tables import Index


class SuffixIndex[R](Index[str, str, R]):
    """Secondary index that finds rows by the last labels of their names. It omits names without a dot."""

    def __init__(self, name_of: Callable[[R], str]) -> None:
        super().__init__(lambda _key, row: (fold(name)[::-1],) if "." in (name := name_of(row)) else ())
        self._reversed_names: OrderedMap[bool] = OrderedMap()

    def find(self, suffix: str) -> Iterator[str]:
        """Yield the keys of the rows whose names end with `suffix`, which is in lower case and has a dot."""
        for name in self._reversed_names.keys_under(suffix[::-1]):
            yield from self[name]

    def _add(self, value: str, key: str) -> None:
        super()._add(value, key)
        self._reversed_names.put(value, True)

    def _remove(self, value: str, key: str) -> None:
        super()._remove(value, key)
        if not self[value]:
            self._reversed_names.remove(value)
