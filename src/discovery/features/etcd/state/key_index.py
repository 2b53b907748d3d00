"""The versions of each key, ordered by key.

The keys are divided into short sorted lists (runs). A deleted key stays in its run until a compaction removes it. Each run knows
how many of its keys exist, so counting a range looks at its runs and not at its keys.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from functools import cache
from importlib.util import find_spec
from operator import attrgetter
from typing import Final
lazy import ctypes

from discovery.state.containers.tables import Steps

from .pairs import Pair, revision_of

_RUN_SIZE: Final = 128
"""Number of keys in a run after a split. A run is split when it reaches twice this number."""
_RUNS_PER_STEP: Final = 16
_VERSIONS_PER_STEP: Final = 4096
_obsolete_at: Final = attrgetter("obsolete_at")
_encoded: Final = attrgetter("encoded")


class _Run:
    """Neighbouring keys. The three lists have one entry for each key."""

    __slots__ = ("count_changed_at", "existing", "keys", "newest", "old_count", "older")

    def __init__(self, newest: list[Pair], older: list[list[Pair] | None], count_changed_at: int) -> None:
        self.keys = [pair.key for pair in newest]
        self.newest = newest
        self.older = older
        # An empty run is the first one. The runs that replace it come from a split.
        if newest:
            untrack(self.keys)
            untrack(newest)
            untrack(older)
        self.existing = sum(1 for pair in newest if pair.version)
        self.count_changed_at = count_changed_at
        """Revision from which on `existing` is valid."""
        self.old_count = (0, 0)
        """Revision and result of the last count before that. All pages of a list ask for the same revision."""

    def find_older(self, place: int, revision: int) -> Pair | None:
        older = self.older[place] or ()
        end = bisect_right(older, revision, key=revision_of)
        return older[end - 1] if end else None

    def read(self, start: bytes, stop: bytes | None, revision: int) -> list[Pair]:
        if not self.existing and revision >= self.count_changed_at:
            return []
        first = bisect_left(self.keys, start)
        end = None if stop is None else bisect_left(self.keys, stop)
        return [
            pair
            for place, newest in enumerate(self.newest[first:end], first)
            if (pair := newest if newest.mod_revision <= revision else self.find_older(place, revision)) and pair.version
        ]

    def count(self, revision: int) -> int:
        if revision >= self.count_changed_at:
            return self.existing
        if self.old_count[0] != revision:
            self.old_count = (revision, len(self.read(b"", None, revision)))
        return self.old_count[1]

    def remove_obsolete(self, revision: int) -> bool:
        """Free a limited number of versions that are obsolete at `revision`. Return whether none are left."""
        if self.existing == len(self.keys) and not any(self.older):
            return True
        allowed = _VERSIONS_PER_STEP
        for place in reversed(range(len(self.keys))):
            if older := self.older[place]:
                count = bisect_right(older, revision, key=_obsolete_at)
                del older[: min(count, allowed)]
                if count > allowed:
                    return False
                allowed -= count
                self.older[place] = older or None
            if self.newest[place].obsolete_at <= revision:
                del self.keys[place], self.newest[place], self.older[place]
        return True


class KeyIndex:
    """Index for reads at any revision. Ranges exclude `stop`; None means no end. The index may change during an iteration."""

    def __init__(self) -> None:
        self._runs = [_Run([], [], 0)]
        self._bounds: list[bytes] = []
        """Lowest possible key of each run except the first."""

    def get(self, key: bytes, revision: int) -> Pair | None:
        """Return the version of `key` at `revision`, if the key existed then."""
        run = self._runs[bisect_right(self._bounds, key)]
        place = bisect_right(run.keys, key) - 1
        if place < 0 or run.keys[place] != key:
            return None
        newest = run.newest[place]
        pair = newest if newest.mod_revision <= revision else run.find_older(place, revision)
        return pair if pair is not None and pair.version else None

    def scan(self, start: bytes, stop: bytes | None, revision: int) -> Iterator[list[Pair]]:
        """Yield the versions of a range at `revision` in short lists, which may be empty."""
        cursor: bytes | None = start
        while cursor is not None:
            position = bisect_right(self._bounds, cursor)
            pairs = self._runs[position].read(cursor, stop, revision)
            cursor = self._bounds[position] if position < self._find_last_run(stop) else None
            yield pairs

    def count(self, start: bytes, stop: bytes | None, revision: int) -> Steps[int]:
        """Count the keys of a range at `revision`."""
        total = 0
        while True:
            position = bisect_right(self._bounds, start)
            last = self._find_last_run(stop)
            if position >= last:
                return total + len(self._runs[position].read(start, stop, revision))
            if not position or self._bounds[position - 1] != start:
                total += len(self._runs[position].read(start, stop, revision))
                position += 1
            end = min(position + _RUNS_PER_STEP, last)
            total += sum([run.count(revision) for run in self._runs[position:end]])
            start = self._bounds[end - 1]
            yield

    def measure(self, start: bytes, stop: bytes | None, *, reads_history: bool) -> int:
        """Return how many keys a `scan` visits, including deleted ones. At the newest revision, it skips runs with only those."""
        runs = self._runs[bisect_right(self._bounds, start) : self._find_last_run(stop) + 1]
        total = sum([len(run.keys) if run.existing or reads_history else 1 for run in runs[1:-1]])
        for run in runs[:1] + runs[1:][-1:]:
            total += (len(run.keys) if stop is None else bisect_left(run.keys, stop)) - bisect_left(run.keys, start)
        return total

    def measure_bytes(self, start: bytes, stop: bytes | None, *, reads_history: bool) -> tuple[int, int]:
        """Return the encoded size of a range, and of its largest pair. With history, each key counts with its largest version."""
        total = largest = 0
        for run in self._runs[bisect_right(self._bounds, start) : self._find_last_run(stop) + 1]:
            if not (run.existing or reads_history):
                continue
            places = slice(bisect_left(run.keys, start), None if stop is None else bisect_left(run.keys, stop))
            sizes = [len(pair.encoded) if pair.version else 0 for pair in run.newest[places]]
            for place, older in enumerate(run.older[places] if reads_history else ()):
                if older:
                    sizes[place] = max(sizes[place], max(map(len, map(_encoded, older))))
            total = total + sum(sizes)
            largest = max(largest, max(sizes, default=0))
        return total, largest

    def _find_last_run(self, stop: bytes | None) -> int:
        return len(self._bounds) if stop is None else bisect_left(self._bounds, stop)

    def add(self, pair: Pair) -> Pair | None:
        """Add the newest version of a key. Return the one before it, which may be a deletion."""
        key = pair.key
        position = bisect_right(self._bounds, key)
        run = self._runs[position]
        place = bisect_left(run.keys, key)
        if place == len(run.keys) or run.keys[place] != key:
            self._insert(position, place, pair)
            return None
        replaced = run.newest[place]
        run.newest[place] = pair
        if replaced.version:
            # A put that its own transaction deletes is still an event of that revision.
            replaced.obsolete_at = pair.mod_revision if replaced.mod_revision < pair.mod_revision else pair.mod_revision + 1
        # All versions share one copy of the key.
        pair.key = replaced.key
        if older := run.older[place]:
            older.append(replaced)
        else:
            run.older[place] = untrack([replaced])
        if not pair.version or not replaced.version:
            run.existing += bool(pair.version) - bool(replaced.version)
            run.count_changed_at = pair.mod_revision
        return replaced

    def _insert(self, position: int, place: int, pair: Pair) -> None:
        run = self._runs[position]
        run.keys.insert(place, pair.key)
        run.newest.insert(place, pair)
        run.older.insert(place, None)
        run.existing += pair.version != 0
        run.count_changed_at = pair.mod_revision
        if len(run.keys) >= 2 * _RUN_SIZE:
            halves = (slice(_RUN_SIZE), slice(_RUN_SIZE, None))
            self._runs[position : position + 1] = [_Run(run.newest[half], run.older[half], pair.mod_revision) for half in halves]
            self._bounds.insert(position, run.keys[_RUN_SIZE])

    def remove_obsolete(self, start: bytes, revision: int) -> bytes | None:
        """Free some versions that are obsolete at `revision`, from the key `start` on. Return where to continue, or None."""
        position = bisect_right(self._bounds, start)
        run = self._runs[position]
        if not run.remove_obsolete(revision):
            return start
        following = self._bounds[position] if position < len(self._bounds) else None
        if position and not run.keys:
            del self._runs[position], self._bounds[position - 1]
        return following

    def release(self) -> Steps[None]:
        while self._bounds:
            del self._runs[-1], self._bounds[-1]
            yield
        self._runs = [_Run([], [], 0)]


# Lists that the garbage collector does not visit, like a Struct with `gc=False`.
#
# A full collection reads every element of every list. With a million keys it would stop the server for half a second, which is as
# long as the leader's lease. Tuples are not visited, but each write would have to copy them.
#
# Source: Python/C API, "Supporting Cyclic Garbage Collection".


def untrack[T](items: list[T]) -> list[T]:
    """Hide a list from the garbage collector, and return it. A reference cycle through the list would never be freed."""
    _load_untrack()(items)
    return items


@cache
def _load_untrack() -> Callable[[object], None]:
    # Python can be built without ctypes. The collections then only take longer.
    if find_spec("_ctypes") is None:
        return lambda _: None
    return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
