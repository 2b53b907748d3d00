"""Long lists as iterators over short lists (chunks), so that the caller can pause between two chunks.

Changes to the store during a pause do not affect the list. A chunk may be empty: it then only offers a pause during work, such as
sorting, that has no output yet.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from itertools import islice
from typing import Any, Final

from discovery.model.query_results import QueryResult

type Chunks[T] = Iterator[list[T]]

_SORTED_AT_ONCE: Final = 1024
_CHUNK_SIZE: Final = 256


def join_chunks[T](chunks: Chunks[T]) -> list[T]:
    """Return the whole list."""
    return [item for chunk in chunks for item in chunk]


def join_result[T](result: QueryResult[Chunks[T]]) -> QueryResult[list[T]]:
    """Return `result` with all its chunks joined into one list. This reads all chunks without a pause."""
    return QueryResult(result.index, join_chunks(result.value), result.topics)


def sort_in_chunks[T](rows: Mapping[Any, T], matches: Callable[[T], bool] = lambda row: True) -> Chunks[T]:
    """Return the rows that match, sorted by key."""
    return _sort(dict(rows), matches)


def select_in_chunks[T](rows: Mapping[Any, T], keys: Iterable[Any]) -> Chunks[T]:
    """Return the rows with these keys, sorted by key."""
    return _sort({key: rows[key] for key in keys}, lambda row: True)


def _sort[T](rows: dict[Any, T], matches: Callable[[T], bool]) -> Chunks[T]:
    keys = iter(rows)
    batches: list[list[Any]] = []
    while batch := sorted(islice(keys, _SORTED_AT_ONCE)):
        batches.append(batch)
        yield []
    ordered = iter(batches[0]) if len(batches) == 1 else merge(*batches)
    while chunk := list(islice(ordered, _CHUNK_SIZE)):
        yield [row for key in chunk if matches(row := rows[key])]
