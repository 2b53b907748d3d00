"""All stored versions in the order of their revisions.

They are kept in tuples (chunks), which iterators share. So an iterator is cheap to create and unaffected by later changes.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final

from discovery.state.containers.tables import Steps

from .pairs import VERSION_OVERHEAD_BYTES, Pair, revision_of

_CHUNK_SIZE: Final = 512


class History:
    def __init__(self) -> None:
        self.size = 0
        """Bytes of all versions, with their overhead."""
        self._chunks: list[tuple[Pair, ...]] = []
        self._newest: list[Pair] = []

    def append(self, pair: Pair) -> None:
        self.size += len(pair.encoded) + VERSION_OVERHEAD_BYTES
        self._newest.append(pair)
        if len(self._newest) >= _CHUNK_SIZE:
            self._close_chunk()

    def _close_chunk(self) -> None:
        if self._newest:
            self._chunks.append(tuple(self._newest))
            self._newest = []

    def copy(self) -> History:
        copied = History()
        copied.size = self.size
        copied._chunks = self._chunks.copy()
        copied._newest = self._newest.copy()
        return copied

    def between(self, first: int, last: int) -> Iterator[Pair]:
        """Iterate over the versions of the revisions from `first` to `last`, both included."""
        newest = _select(self._newest, first, last)
        if not self._chunks or self._chunks[-1][-1].mod_revision < first:
            return iter(newest)
        start = bisect_left(self._chunks, first, key=lambda chunk: chunk[-1].mod_revision)
        return chain(_iterate(self._chunks[start:], first, last), newest)

    def remove_compacted(self, last: int) -> Steps[None]:
        """Remove the versions that are obsolete at the revision `last`."""
        self._close_chunk()
        chunks = self._chunks
        for position in reversed(range(bisect_right(chunks, last, key=lambda chunk: chunk[0].mod_revision))):
            if sizes := [len(pair.encoded) for pair in chunks[position] if pair.obsolete_at <= last]:
                self.size -= sum(sizes) + len(sizes) * VERSION_OVERHEAD_BYTES
                chunks[position] = tuple(pair for pair in chunks[position] if pair.obsolete_at > last)
            if not chunks[position]:
                del chunks[position]
            elif position + 1 < len(chunks) and len(chunks[position]) + len(chunks[position + 1]) <= _CHUNK_SIZE:
                chunks[position] += chunks.pop(position + 1)
            yield

    def release(self) -> Steps[None]:
        while self._chunks:
            self._chunks.pop()
            yield


def _select(pairs: Sequence[Pair], first: int, last: int) -> Sequence[Pair]:
    return pairs[bisect_left(pairs, first, key=revision_of) : bisect_right(pairs, last, key=revision_of)]


def _iterate(chunks: list[tuple[Pair, ...]], first: int, last: int) -> Iterator[Pair]:
    """Empty `chunks` on the way. After a compaction it may be the last owner of many versions, too many to free at once."""
    chunks.reverse()
    while chunks and chunks[-1][0].mod_revision <= last:
        yield from _select(chunks.pop(), first, last)
