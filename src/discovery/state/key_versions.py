"""Latest versions of keys with their entries, from which the history reads each version. They are a part of the change feed.

A server cannot know which keys a recorder will ask it for after a change of leader. So every server holds a few versions of all
keys. Keys under the prefixes that a recorder has asked for have a larger buffer of their own, which other keys cannot fill.
"""

from bisect import bisect_right
from collections.abc import Iterator
from heapq import merge
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from .tables import KeyChange, Steps


class Bound(NamedTuple):
    """Number of versions, and bytes of their keys and of the values that they have replaced. Present values cost nothing."""

    versions: int
    size: int


FOLLOWED: Final = Bound(32_768, 32 << 20)
OTHERS: Final = Bound(4_096, 4 << 20)
"""What a buffer retains at least. It grows to twice as much, so that it is seldom reduced."""
KEY_SHARE: Final = 4
"""One key retains this fraction of a bound."""

_MAX_PREFIXES: Final = 256
_MAX_PREFIX_LENGTH: Final = 256
_MAX_TRANSFERS: Final = 256
_STEP: Final = 1024

_index: Final = attrgetter("index")


class _Buffer:
    """Versions in the order of their indexes. After `complete_after`, only those before a `dropped_index` are missing."""

    def __init__(self, bound: Bound, index: int) -> None:
        self.bound = bound
        self.complete_after = index
        self.versions: list[KeyChange] = []
        self.size = 0

    def reduce(self) -> Steps[None]:
        """Drop the versions beyond the share of their key, and then the oldest ones beyond the bound."""
        versions, (free_versions, free_size) = self.versions, self.bound
        key_versions, key_size = free_versions // KEY_SHARE, free_size // KEY_SHARE
        kept: list[KeyChange] = []
        # Number and size of the newer versions of a key, and the position of the oldest in `kept`, or -1 once it is marked.
        usage: dict[str, tuple[int, int, int]] = {}
        while versions:
            if not len(versions) % _STEP:
                yield
            version = versions.pop()
            key, old = version.key, version.old
            # A single value must not displace all others, also if the configuration allows a very large one.
            size = min(len(key) + len(old.value or b"") if old else len(key), key_size)
            count, total, position = usage.get(key) or (0, 0, -1)
            if count >= key_versions or total + size > key_size:
                if position >= 0:
                    kept[position] = replace(kept[position], dropped_index=version.index)
                    usage[key] = (key_versions, total, -1)
            elif len(kept) < free_versions and size <= free_size:
                usage[key] = (count + 1, total + size, len(kept))
                kept.append(version)
                free_size -= size
            else:
                self.complete_after = max(self.complete_after, version.index)
                break
        self.versions, self.size = kept[::-1], self.bound.size - free_size
        while versions:
            del versions[-_STEP:]
            yield

    def iterate_after(self, index: int, prefixes: tuple[str, ...]) -> Iterator[KeyChange]:
        later = self.versions[bisect_right(self.versions, index, key=_index) :]
        return (version for version in later if version.key.startswith(prefixes))


class KeyVersions:
    """Changes of the value, the flags or the existence of keys."""

    def __init__(self, index: int) -> None:
        self._followed_since: dict[str, int] = {}
        self._prefixes: tuple[str, ...] = ()
        self.reset(index)

    def reset(self, index: int) -> None:
        """Drop all versions, because the state was replaced."""
        self._followed, self._others = _Buffer(FOLLOWED, index), _Buffer(OTHERS, index)
        self._followed_since = dict.fromkeys(self._prefixes, index)
        self._transfers: list[tuple[int, str]] = []

    def follow(self, prefix: str, index: int) -> None:
        """Hold more versions of the keys under `prefix` after the present state index `index`."""
        if not prefix.startswith(self._prefixes) and len(self._prefixes) < _MAX_PREFIXES:
            self._followed_since[prefix[:_MAX_PREFIX_LENGTH]] = index
            self._prefixes = tuple(self._followed_since)

    def add(self, changes: list[KeyChange]) -> Steps[None]:
        """Take the changes of a block of commands out of `changes`."""
        changes.reverse()
        while changes:
            change = changes.pop()
            key, old, new = change.key, change.old, change.new
            if old is None or new is None or old.value != new.value or old.flags != new.flags:
                buffer = self._followed if key.startswith(self._prefixes) else self._others
                buffer.versions.append(change)
                buffer.size += len(key) + len(old.value or b"") if old else len(key)
                if len(buffer.versions) > 2 * buffer.bound.versions or buffer.size > 2 * buffer.bound.size:
                    yield from buffer.reduce()
            if changes and not len(changes) % _STEP:
                yield

    def add_transfer(self, index: int, prefix: str) -> None:
        """Record that keys under `prefix` have come from another store or gone to one."""
        self._transfers.append((index, prefix))
        if len(self._transfers) > _MAX_TRANSFERS:
            self._followed.complete_after = max(self._followed.complete_after, self._transfers.pop(0)[0])

    def list_transfers_after(self, index: int, prefixes: tuple[str, ...]) -> list[int]:
        """Return the indexes of the transfers that may concern keys under `prefixes`, oldest first."""
        later = ((at, moved) for at, moved in self._transfers if at > index)
        return [at for at, moved in later if moved.startswith(prefixes) or any(each.startswith(moved) for each in prefixes)]

    def is_complete_after(self, index: int, prefixes: tuple[str, ...]) -> bool:
        """Return whether each version after `index` is present, or comes before one of its key that has a `dropped_index`."""
        followed = tuple(prefix for prefix, since in self._followed_since.items() if since <= index)
        needs_others = not all(prefix.startswith(followed) for prefix in prefixes)
        return index >= max(self._followed.complete_after, self._others.complete_after if needs_others else 0)

    def iterate_after(self, index: int, prefixes: tuple[str, ...]) -> Iterator[KeyChange]:
        """Iterate over the versions after `index` under `prefixes`, oldest first. A command may have several of one key."""
        return merge(self._others.iterate_after(index, prefixes), self._followed.iterate_after(index, prefixes), key=_index)
