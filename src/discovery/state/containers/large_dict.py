"""Dict for a million keys.

When a plain dict grows, it moves all its entries at once. With 700,000 entries this takes 40 to 120 ms. This class distributes
the entries over several dicts, which are small and seldom grow at the same time.
"""

from collections.abc import Iterable, Iterator, MutableMapping
from itertools import chain, repeat
from operator import rshift
from typing import Any, Final, overload

HASH_SHIFT: Final = 60
"""Shift that turns the hash of a key into the index of its part.

The high bits are used, because each part uses the low bits itself. The index may be negative, which a list accepts.
"""
_PARTS: Final = 1 << 64 - HASH_SHIFT
_get: Final[Any] = dict.get


class LargeDict[K, R](MutableMapping[K, R]):
    """Dict that is split into several smaller dicts, so that it grows without long pauses. Its keys have no defined order."""

    __slots__ = ("parts",)

    def __init__(self) -> None:
        self.parts: list[dict[K, R]] = [{} for _ in range(_PARTS)]
        """The part of a key is `parts[hash(key) >> HASH_SHIFT]`."""

    @overload
    def get(self, key: K, /) -> R | None: ...
    @overload
    def get[Default](self, key: K, /, default: R | Default) -> R | Default: ...
    def get(self, key: K, /, default: object = None) -> object:
        return self.parts[hash(key) >> HASH_SHIFT].get(key, default)

    def get_all(self, keys: Iterable[K]) -> list[R | None]:
        """Return a list with the row of each key. The list has None for a key that does not exist."""
        names = tuple(keys)
        # This is twice as fast as a loop.
        parts = map(self.parts.__getitem__, map(rshift, map(hash, names), repeat(HASH_SHIFT)))
        return list(map(_get, parts, names))

    def __getitem__(self, key: K) -> R:
        return self.parts[hash(key) >> HASH_SHIFT][key]

    def __setitem__(self, key: K, row: R) -> None:
        self.parts[hash(key) >> HASH_SHIFT][key] = row

    def __delitem__(self, key: K) -> None:
        del self.parts[hash(key) >> HASH_SHIFT][key]

    def __contains__(self, key: object) -> bool:
        return key in self.parts[hash(key) >> HASH_SHIFT]

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self.parts)

    def __len__(self) -> int:
        return sum(map(len, self.parts))
