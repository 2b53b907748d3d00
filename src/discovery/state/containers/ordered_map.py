"""Map from text keys to rows, ordered by key, with cheap immutable views.

A snapshot or a long list needs the rows as they were at one moment, while writes continue. To copy a million rows would block the
event loop. A *view* gives the same result without that copy.

The keys are stored in many short sorted tuples, called *runs*, and the rows in a `LargeDict`. A view shares both with the map.
Runs never change: to add or remove a key, the map creates a new run. Before the map changes a row, it saves the old row in each
existing view. For example:

1. The map has `a = 1`, and a snapshot takes a view. This copies only the list of runs.
2. A write sets `a = 2`. The map first saves `a = 1` in the view.
3. The snapshot reads `a` from the view, which prefers the saved row, and gets 1.

Another thread may read a view while the map changes. Runs are tuples also because the garbage collector does not visit tuples of
text.
"""

import weakref
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, cast

from discovery.base.identifiers import prefix_end

from .large_dict import HASH_SHIFT, LargeDict
from .tables import release_dict

_RUN_SIZE: Final = 128
"""Number of keys in a run after a split. A run is split when it reaches twice this number."""

Run = tuple[str, ...]


class View[R]:
    """Rows of an `OrderedMap` at the time the view was taken."""

    __slots__ = ("__weakref__", "_last_keys", "_rows", "_runs", "saved")

    def __init__(self, rows: LargeDict[str, R], runs: list[Run]) -> None:
        self._rows = rows
        self._runs = runs
        self._last_keys = [run[-1] for run in runs]
        self.saved: LargeDict[str, R | None] = LargeDict()
        """Old row of each key that has changed since the view was taken. The row is None if the key did not exist then."""

    def __len__(self) -> int:
        return sum(map(len, self._runs))

    def items(self) -> Iterator[tuple[str, R]]:
        return chain.from_iterable(zip(run, rows, strict=True) for run, rows in zip(self._runs, self.chunks(), strict=True))

    def rows(self) -> Iterator[R]:
        return chain.from_iterable(self.chunks())

    def chunks(self) -> Iterator[list[R]]:
        """Yield the rows in key order, in lists that are short enough to process without a pause."""
        for run in self._runs:
            # The map may change in another thread. It saves a row before it changes it, so the rows must be read first.
            rows = self._rows.get_all(run)
            saved = self.saved.parts
            if any(saved):
                rows = [saved[hash(key) >> HASH_SHIFT].get(key, row) for key, row in zip(run, rows, strict=True)]
            yield cast(list[R], rows)

    def release(self) -> Iterator[None]:
        """Empty the view in steps.

        It may hold the last references to a million deleted rows, and freeing them at once takes long.
        """
        while self._runs:
            self._runs.pop()
            yield
        yield from release_dict(self.saved)

    def key_chunks(self) -> Iterator[list[str]]:
        """Yield the keys in order, in lists that are short enough to process without a pause."""
        return map(list, self._runs)

    def some_keys_from(self, start: str) -> Run:
        """Return the first few keys that are `start` or greater, in order. The result is empty only if there is no such key."""
        return _cut_run(self._runs, self._last_keys, start)


class OrderedMap[R]:
    """Map whose keys are sorted by their UTF-8 bytes, as in Consul.

    The keys need not be encoded for this, because Python compares strings by code point, which gives the same order.
    """

    __slots__ = ("_last_keys", "_runs", "_views", "rows")

    def __init__(self) -> None:
        self.rows: LargeDict[str, R] = LargeDict()
        """Rows by key. Read-only for callers."""
        self._runs: list[Run] = []
        self._last_keys: list[str] = []
        """Last key of each run."""
        self._views: list[weakref.ref[View[R]]] = []

    def __len__(self) -> int:
        return len(self.rows)

    def __bool__(self) -> bool:
        return bool(self._runs)

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._runs)

    def view(self, prefix: str = "") -> View[R]:
        """Return a view of the rows whose key starts with `prefix`."""
        view = View(self.rows, [run for run in self._runs_under(prefix) if run] if prefix else self._runs.copy())
        self._views.append(weakref.ref(view))
        return view

    # --- Changes ------------------------------------------------------------------------------------------------------

    def put(self, key: str, row: R) -> None:
        if self._views:
            self._save_for_views(key)
        part = self.rows.parts[hash(key) >> HASH_SHIFT]
        if key not in part:
            self._add_key(key)
        part[key] = row

    def remove(self, key: str) -> None:
        if self._views:
            self._save_for_views(key)
        del self.rows[key]
        self._remove_key(key)

    def remove_some_under(self, prefix: str) -> list[R]:
        """Remove and return one batch of the rows whose key starts with `prefix`. Repeat until the result is empty."""
        return self.remove_some_between(prefix, prefix_end(prefix))

    def remove_some_between(self, first: str, stop: str | None) -> list[R]:
        """Remove and return one batch of the rows with `first <= key < stop`. Call it again until it returns an empty list.

        If `stop` is None, the range has no upper end.
        """
        position = bisect_left(self._last_keys, first)
        if position == len(self._runs):
            return []
        run = self._runs[position]
        start = bisect_left(run, first)
        end = len(run) if stop is None or run[-1] < stop else bisect_left(run, stop)
        if start == end:
            return []
        keys = run[start:end]
        if self._views:
            for key in keys:
                self._save_for_views(key)
        self._set_run(position, run[:start] + run[end:])
        parts = self.rows.parts
        return [parts[hash(key) >> HASH_SHIFT].pop(key) for key in keys]

    def take_all(self, other: OrderedMap[R]) -> Iterator[None]:
        """Move all rows of `other` into this map, in steps.

        This map must have no key between the first and the last key of `other`.
        """
        if not other:
            return
        first = other._runs[0][0]
        position = bisect_left(self._last_keys, first)
        following = self._runs[position] if position < len(self._runs) else ()
        place = bisect_left(following, first)
        # Existing views do not contain the new keys, so nothing needs to be saved for them.
        for part, added in zip(self.rows.parts, other.rows.parts, strict=True):
            part.update(added)
            yield
        runs = [run for run in (following[:place], *other._runs, following[place:]) if run]
        self._runs[position : position + 1] = runs
        self._last_keys[position : position + 1] = [run[-1] for run in runs]
        # The views of `other` keep its former dict, which no longer changes.
        other.rows = LargeDict()
        other._runs = []
        other._last_keys = []
        other._views = []

    def load(self, rows: Iterable[tuple[str, R]]) -> None:
        """Append rows. Raises `ValueError` if a key is not greater than all keys before it."""
        last_key = self._last_keys[-1] if self._last_keys else None
        added: list[str] = []
        for key, row in rows:
            if last_key is not None and key <= last_key:
                raise ValueError(f"keys are not in ascending order: {key!r} follows {last_key!r}")
            last_key = key
            self.rows[key] = row
            added.append(key)
        runs = [tuple(added[start : start + _RUN_SIZE]) for start in range(0, len(added), _RUN_SIZE)]
        self._runs += runs
        self._last_keys += [run[-1] for run in runs]

    def _save_for_views(self, key: str) -> None:
        """Save the current row of `key`, which is about to change, in all views."""
        row = self.rows.get(key)
        for reference in self._views:
            view = reference()
            if view is not None:
                view.saved.parts[hash(key) >> HASH_SHIFT].setdefault(key, row)
            else:
                self._views = [reference for reference in self._views if reference() is not None]

    def _add_key(self, key: str) -> None:
        if not self._runs:
            self._runs.append((key,))
            self._last_keys.append(key)
            return
        position = min(bisect_left(self._last_keys, key), len(self._runs) - 1)
        run = self._runs[position]
        place = bisect_left(run, key)
        run = (*run[:place], key, *run[place:])
        if len(run) >= 2 * _RUN_SIZE:
            self._runs.insert(position, run[:_RUN_SIZE])
            self._last_keys.insert(position, run[_RUN_SIZE - 1])
            position = position + 1
            run = run[_RUN_SIZE:]
        self._set_run(position, run)

    def _remove_key(self, key: str) -> None:
        position = bisect_left(self._last_keys, key)
        run = self._runs[position]
        place = bisect_left(run, key)
        self._set_run(position, run[:place] + run[place + 1 :])

    def _set_run(self, position: int, run: Run) -> None:
        """Replace the sorted tuple of keys at `position` by `run`, or remove it if `run` is empty."""
        if run:
            self._runs[position] = run
            self._last_keys[position] = run[-1]
        else:
            del self._runs[position], self._last_keys[position]

    # --- Reads --------------------------------------------------------------------------------------------------------

    def keys_under(self, prefix: str) -> Iterator[str]:
        """Iterate over the keys that start with `prefix`, in order."""
        return chain.from_iterable(self._runs_under(prefix)) if prefix else iter(self)

    def keys_between(self, first: str, stop: str) -> Iterator[str]:
        """Iterate over the keys with `first <= key < stop`, in order."""
        return chain.from_iterable(self._runs_between(first, stop))

    def _runs_under(self, prefix: str) -> Iterator[Run]:
        return self._runs_between(prefix, prefix_end(prefix))

    def _runs_between(self, first: str, stop: str | None) -> Iterator[Run]:
        for position in range(bisect_left(self._last_keys, first), len(self._runs)):
            run = self._runs[position]
            begins_within = run[0] >= first
            ends_within = stop is None or run[-1] < stop
            if begins_within and ends_within:
                yield run
            else:
                yield run[bisect_left(run, first) : len(run) if stop is None else bisect_left(run, stop)]
            if not ends_within:
                return

    def is_large(self, prefix: str, min_rows: int) -> bool:
        """Return whether at least `min_rows` keys start with `prefix`. The result is only a fast estimate."""
        return self.estimate_count(prefix) >= min_rows

    def estimate_count(self, prefix: str) -> int:
        """Return roughly how many keys start with `prefix`, without visiting them."""
        stop = prefix_end(prefix)
        last = len(self._runs) if stop is None else bisect_left(self._last_keys, stop)
        return (last - bisect_left(self._last_keys, prefix)) * _RUN_SIZE

    def rows_under(self, prefix: str) -> list[R]:
        return cast(list[R], self.rows.get_all(self.keys_under(prefix)))

    def some_keys_from(self, start: str) -> Run:
        """Return the first few keys that are `start` or greater, in order. The result is empty only if there is no such key."""
        return _cut_run(self._runs, self._last_keys, start)

    def first_key_from(self, start: str) -> str | None:
        """Return the first key that is `start` or greater."""
        keys = _cut_run(self._runs, self._last_keys, start)
        return keys[0] if keys else None


def _cut_run(runs: list[Run], last_keys: list[str], start: str) -> Run:
    position = bisect_left(last_keys, start)
    if position == len(runs):
        return ()
    run = runs[position]
    return run[bisect_left(run, start) :]
