"""Latest versions of KV keys with their content, so that the history can record every version. A part of the change feed.

A *recorder* is an agent that writes the history of some key prefixes. It fetches new versions from a server. After a change of
leader it may ask a different server, which could not know in advance which keys the recorder wants. To hold all versions of all
keys on every server would take too much memory.

So every server has two buffers. A small one has the latest versions of all keys. A large one has the keys under the prefixes that
a recorder has already requested (the *followed* prefixes), so that writes to other keys cannot displace them. When a buffer is
trimmed, one key may keep only a quarter of it.

For example:

1. A recorder of `app/` loses its server, and requests the versions after index 100 from another one.
2. That server answers from its small buffer. If the buffer no longer reaches back to 100, the result is incomplete.
3. From now on, the server stores the versions under `app/` in its large buffer.
"""

import sys
from bisect import bisect_right
from collections.abc import Iterator
from heapq import merge
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from .containers.recent_items import USUAL_BYTES
from .containers.tables import KeyChange, Steps


class Bound(NamedTuple):
    """Limits of a buffer: the number of versions, and their size in bytes.

    The size of a version is that of its key plus the old value that it replaced. Current values are not counted, because the
    store holds them anyway.
    """

    versions: int
    size: int


FOLLOWED: Final = Bound(32_768, 32 << 20)
OTHERS: Final = Bound(4_096, 4 << 20)
"""Limits to which the two buffers are trimmed. A buffer may grow to twice its limit first, so that trimming is rare."""
KEY_SHARE: Final = 4
"""Divisor for the share of one key: when a buffer is trimmed, a key keeps at most a quarter of the buffer's limits."""

_MAX_PREFIXES: Final = 256
_MAX_PREFIX_LENGTH: Final = 256
_MAX_TRANSFERS: Final = 256
_STEP: Final = 1024

_index: Final = attrgetter("index")


class _Buffer:
    """Versions of keys, in the order of their state indexes.

    The buffer has all versions after the index `complete_after`, except for old versions of keys that exceeded their share. The
    oldest remaining version of such a key has `dropped_index` set.
    """

    def __init__(self, bound: Bound, index: int) -> None:
        self.bound = bound
        self.complete_after = index
        self.versions: list[KeyChange] = []
        self.size = 0

    def reduce(self) -> Steps[None]:
        """Drop the old versions of keys that exceed their share, and the oldest versions beyond the buffer's limits."""
        versions = self.versions
        (free_versions, free_size) = self.bound
        key_versions = free_versions // KEY_SHARE
        key_size = free_size // KEY_SHARE
        kept: list[KeyChange] = []
        # Number and size of the newer versions of a key, and the position of the oldest in `kept`, or -1 once it is marked.
        usage: dict[str, tuple[int, int, int]] = {}
        while versions:
            if not len(versions) % _STEP:
                yield
            version = versions.pop()
            key = version.key
            old = version.old
            # A single value must not displace all others, even if the configuration allows a very large one.
            size = min(sys.getsizeof(key) + (len(old.value or b"") if old else 0), key_size)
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
        self.versions = kept[::-1]
        self.size = self.bound.size - free_size
        while versions:
            del versions[-_STEP:]
            yield

    def iterate_after(self, index: int, prefixes: tuple[str, ...]) -> Iterator[KeyChange]:
        later = self.versions[bisect_right(self.versions, index, key=_index) :]
        return (version for version in later if version.key.startswith(prefixes))


class KeyVersions:
    """Buffers with the latest versions of KV keys.

    A key gets a new version when it is created or deleted, or when its value or flags change.
    """

    def __init__(self, index: int) -> None:
        self._followed_since: dict[str, int] = {}
        self._prefixes: tuple[str, ...] = ()
        self.reset(index)

    def reset(self, index: int) -> None:
        """Drop all versions, because the state was replaced."""
        self._followed = _Buffer(FOLLOWED, index)
        self._others = _Buffer(OTHERS, index)
        self._followed_since = dict.fromkeys(self._prefixes, index)
        self._transfers: list[tuple[int, str]] = []

    def follow(self, prefix: str, index: int) -> None:
        """Store future versions of the keys under `prefix` in the large buffer. `index` is the current state index."""
        if not prefix.startswith(self._prefixes) and len(self._prefixes) < _MAX_PREFIXES:
            self._followed_since[prefix[:_MAX_PREFIX_LENGTH]] = index
            self._prefixes = tuple(self._followed_since)

    def add(self, changes: list[KeyChange]) -> Steps[None]:
        """Move the key changes of one block into the buffers, in steps. `changes` is empty afterwards."""
        changes.reverse()
        while changes:
            change = changes.pop()
            key = change.key
            old = change.old
            new = change.new
            if old is None or new is None or old.value != new.value or old.flags != new.flags:
                buffer = self._followed if key.startswith(self._prefixes) else self._others
                buffer.versions.append(change)
                buffer.size += sys.getsizeof(key) + (len(old.value or b"") if old else 0)
                if len(buffer.versions) > 2 * buffer.bound.versions or buffer.size > 2 * buffer.bound.size:
                    yield from buffer.reduce()
            if changes and not len(changes) % _STEP:
                yield

    def reap(self, index: int) -> None:
        """Drop the versions up to and including `index` from the buffers whose versions are unusually large."""
        for buffer in (self._followed, self._others):
            end = bisect_right(buffer.versions, index, key=_index)
            if end and buffer.size > USUAL_BYTES * len(buffer.versions):
                buffer.complete_after = max(buffer.complete_after, buffer.versions[end - 1].index)
                del buffer.versions[:end]
                buffer.size = sum(sys.getsizeof(each.key) + len((each.old and each.old.value) or b"") for each in buffer.versions)

    def add_transfer(self, index: int, prefix: str) -> None:
        """Record that the keys under `prefix` have moved to or from another Raft group at the state index `index`."""
        self._transfers.append((index, prefix))
        if len(self._transfers) > _MAX_TRANSFERS:
            self._followed.complete_after = max(self._followed.complete_after, self._transfers.pop(0)[0])

    def list_transfers_after(self, index: int, prefixes: tuple[str, ...]) -> list[int]:
        """Return the indexes after `index` at which keys under `prefixes` may have moved between Raft groups, in order."""
        later = ((at, moved) for at, moved in self._transfers if at > index)
        return [at for at, moved in later if moved.startswith(prefixes) or any(each.startswith(moved) for each in prefixes)]

    def is_complete_after(self, index: int, prefixes: tuple[str, ...]) -> bool:
        """Return whether the buffers have all versions after `index` of the keys under `prefixes`.

        Versions that were dropped because one key exceeded its share do not count as missing, because `dropped_index` reports
        them.
        """
        followed = tuple(prefix for prefix, since in self._followed_since.items() if since <= index)
        needs_others = not all(prefix.startswith(followed) for prefix in prefixes)
        return index >= max(self._followed.complete_after, self._others.complete_after if needs_others else 0)

    def iterate_after(self, index: int, prefixes: tuple[str, ...]) -> Iterator[KeyChange]:
        """Iterate over the versions after `index` of the keys under `prefixes`, oldest first.

        One key can have several versions with the same index, if one command has changed the key several times.
        """
        return merge(self._others.iterate_after(index, prefixes), self._followed.iterate_after(index, prefixes), key=_index)
