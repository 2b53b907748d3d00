"""Tombstones of deleted KV entries, which record the state index of each deletion.

When a key is deleted, reads of the key and of its prefixes must return a higher index. Every deleted key therefore leaves a
tombstone. A very large deleted tree leaves a single tombstone at its prefix, which also raises the index of keys under it that
did not exist. The leader removes old tombstones (`ReapTombstones`). Writing a key removes its tombstone at once.
"""

import sys
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from .containers.ordered_map import OrderedMap
from .containers.tables import Changes, Steps
from .lookup import PrefixLengths

LARGE_TREE: Final = 10_000
"""Number of deleted keys above which a tree gets a single tombstone."""
MAX_OUTDATED_BYTES: Final = 1 << 20
_TOMBSTONES_PER_STEP: Final = 256
_BYTES_PER_PAIR: Final = 32
"""Outdated bytes for each pair that justify a visit of all pairs."""


class Tombstones:
    """Tombstones: the state index at which each key or prefix was deleted. Methods call the key or prefix `name`."""

    def __init__(self, changes: Changes) -> None:
        self.ordered: OrderedMap[int] = OrderedMap()
        self.rows = self.ordered.rows
        self._changes = changes
        self._lengths = PrefixLengths()
        self._oldest_first: deque[tuple[int, str]] = deque()
        """Index and name of each tombstone. Also contains outdated pairs, whose tombstone was removed or replaced."""
        self.outdated_bytes = 0
        """Memory of the names in the pairs that have become outdated since the last `compact`."""

    def put(self, name: str) -> None:
        """Add a tombstone for `name` with the index of the current command."""
        old = self.rows.get(name)
        index = self._changes.index
        if self._changes.recording:
            self._changes.journal.append((self, name, old))
        self._set_row(name, old, index)
        self._oldest_first.append((index, name))

    def remove(self, name: str) -> None:
        old = self.rows.get(name)
        if old is not None:
            if self._changes.recording:
                self._changes.journal.append((self, name, old))
            self._set_row(name, old, None)

    def revert(self, name: str, index: int | None) -> None:
        self._set_row(name, self.rows.get(name), index)

    def _set_row(self, name: str, old: int | None, new: int | None) -> None:
        if old is not None:
            self.outdated_bytes += sys.getsizeof(name)
        if new is None:
            self.ordered.remove(name)
            self._lengths.remove(name)
            return
        self.ordered.put(name, new)
        if old is None:
            self._lengths.add(name)

    def latest_under(self, prefix: str) -> int:
        return max(self.ordered.rows_under(prefix), default=0)

    def latest_of_prefixes(self, name: str) -> int:
        """Return the highest index of the tombstones whose name is a prefix of `name`."""
        rows = self.rows
        return max((rows.get(prefix) or 0 for prefix in self._lengths.possible_prefixes(name)), default=0) if self.ordered else 0

    def has_tombstones(self, index: int) -> bool:
        """Return whether there is a tombstone with `index` or lower."""
        queue = self._oldest_first
        while queue and self.rows.get(queue[0][1]) != queue[0][0]:
            queue.popleft()
        return bool(queue) and queue[0][0] <= index

    def reap(self, index: int) -> Steps[None]:
        while self.has_tombstones(index):
            self.remove(self._oldest_first.popleft()[1])
            yield

    def compact(self) -> Steps[None]:
        """Drop the outdated pairs if they use much memory. Call it only between commands, because an undo needs these pairs.

        A key that is written and deleted again and again would otherwise leave a copy of its name each time.
        """
        queue = self._oldest_first
        if self.outdated_bytes > _BYTES_PER_PAIR * len(queue):
            self.outdated_bytes = 0
            for position in range(len(queue)):
                index, name = pair = queue.popleft()
                if self.rows.get(name) == index:
                    queue.append(pair)
                if position % _TOMBSTONES_PER_STEP == 0:
                    yield

    def load(self, tombstones: Iterable[tuple[str, int]]) -> None:
        """Add tombstones of a snapshot. Raises `ValueError` if their names are not in ascending order."""
        added = list(tombstones)
        self.ordered.load(added)
        for name, index in added:
            self._lengths.add(name)
            self._oldest_first.append((index, name))

    def finish_load(self) -> None:
        """Sort the loaded tombstones by index."""
        self._oldest_first = deque(sorted(self._oldest_first))


class Graveyard:
    """Tombstones of single keys and of large trees."""

    def __init__(self, changes: Changes) -> None:
        self.keys = Tombstones(changes)
        self.trees = Tombstones(changes)

    def add(self, key: str) -> None:
        self.keys.put(key)

    def add_tree(self, prefix: str, keys: Sequence[str]) -> Steps[None]:
        """Record that all keys under `prefix` were deleted.

        `keys` has the deleted keys. The list may be incomplete if it is longer than `LARGE_TREE`, because the tree then gets a
        single tombstone.
        """
        if len(keys) > LARGE_TREE:
            self.trees.put(prefix)
            return
        for position, key in enumerate(keys):
            self.keys.put(key)
            if position % _TOMBSTONES_PER_STEP == 0:
                yield

    def remove(self, key: str) -> None:
        """Remove the tombstone of a key that was written again.

        The key's new modify index is higher, so the tombstone is not needed.
        """
        if self.keys.ordered:
            self.keys.remove(key)

    def latest_deletion(self, key: str) -> int:
        """Return the state index at which `key` was last deleted, alone or with a tree, or 0 if there is no tombstone."""
        return max(self.keys.rows.get(key) or 0, self.trees.latest_of_prefixes(key))

    def latest_deletion_under(self, prefix: str) -> int:
        """Return the state index of the last deletion under `prefix`, or 0 if there is no tombstone.

        The deletion of a larger tree that contains `prefix` counts too.
        """
        return max(self.keys.latest_under(prefix), self.latest_tree_deletion(prefix))

    def latest_tree_deletion(self, prefix: str) -> int:
        """Return the latest index at which a large tree was deleted that contains `prefix` or lies under it, or 0."""
        return max(self.trees.latest_under(prefix), self.trees.latest_of_prefixes(prefix))

    def finish_load(self) -> None:
        self.keys.finish_load()
        self.trees.finish_load()

    def reap(self, index: int) -> Steps[None]:
        yield from self.keys.reap(index)
        yield from self.trees.reap(index)

    def has_tombstones(self, index: int) -> bool:
        """Return whether `reap(index)` would remove anything."""
        return self.keys.has_tombstones(index) or self.trees.has_tombstones(index)
