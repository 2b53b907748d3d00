"""Spans of keys, key groups, and the keys that a Raft group owns."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from discovery.base.identifiers import prefix_end
from discovery.model.records import Record

MAIN: Final = 0
"""Group id of the main group. A range's group id is its range id."""
MAX_BOUNDARY_BYTES: Final = 512


class Span(Record, frozen=True, order=True):
    """Keys from `start` (inclusive) to `end` (exclusive). A span is never empty, and lies within one ranged prefix."""

    start: str
    end: str

    def __contains__(self, key: str) -> bool:
        return self.start <= key < self.end

    def __str__(self) -> str:
        return f'from "{self.start}" to "{self.end}"'

    def intersect(self, other: Span) -> Span | None:
        """Return the overlap of the two spans, or None if they do not overlap."""
        start = max(self.start, other.start)
        end = min(self.end, other.end)
        return Span(start, end) if start < end else None

    def under(self, prefix: str) -> Span | None:
        """Return the part of the span whose keys start with `prefix`, or None. `prefix` can be any string."""
        return self.intersect(Span(prefix, prefix_end(prefix) or self.end))

    def covers(self, prefix: str) -> bool:
        """Return whether the span contains all keys that start with `prefix`."""
        end = prefix_end(prefix)
        return end is not None and self.start <= prefix and end <= self.end


def span_of(prefix: str) -> Span:
    """Return the span of all keys under a prefix that ends with a slash."""
    return Span(prefix, prefix_end(prefix) or prefix)


def join_spans(spans: Iterable[Span]) -> tuple[Span, ...]:
    """Merge overlapping and adjacent spans, and return the result in ascending order."""
    joined: list[Span] = []
    for span in sorted(spans):
        if joined and span.start <= joined[-1].end:
            joined[-1] = Span(joined[-1].start, max(joined[-1].end, span.end))
        else:
            joined.append(span)
    return tuple(joined)


def subtract_span(spans: Iterable[Span], removed: Span) -> tuple[Span, ...]:
    """Return `spans` without the keys of `removed`."""
    parts = (
        part
        for span in spans
        for part in (Span(span.start, min(span.end, removed.start)), Span(max(span.start, removed.end), span.end))
    )
    return tuple(part for part in parts if part.start < part.end)


def key_group(prefix: str, depth: int, key: str) -> str:
    """Return the name of the key group that contains `key`. The name is also the lowest key in that key group.

    It consists of the ranged prefix and the next `depth` path segments, with their slashes. A key with fewer segments forms its
    own key group.
    """
    end = len(prefix)
    for _ in range(depth):
        end = key.find("/", end) + 1
        if not end:
            return key
    return key[:end]


def is_too_long(boundary: str) -> bool:
    """Return whether a key is too long for a range boundary. Every table update writes all boundaries to the main group's log."""
    return len(boundary.encode(errors="replace")) > MAX_BOUNDARY_BYTES


def is_within_key_group(prefix: str, depth: int, tree: str) -> bool:
    """Return whether all keys that start with `tree` belong to one key group of a ranged prefix."""
    return tree.startswith(prefix) and tree.count("/", len(prefix)) >= depth


class Ownership(Record, frozen=True):
    """Keys that a group serves. A range owns `spans`. The main group owns everything except `spans`."""

    is_main: bool = False
    spans: tuple[Span, ...] = ()

    def owns(self, key: str) -> bool:
        for span in self.spans:
            if span.start <= key < span.end:
                return not self.is_main
        return self.is_main

    def owns_tree(self, prefix: str) -> bool:
        """Return whether the group owns all keys that start with `prefix`."""
        if self.is_main:
            return not any(span.under(prefix) for span in self.spans)
        return any(span.covers(prefix) for span in self.spans)

    def owns_span(self, wanted: Span) -> bool:
        if self.is_main:
            return not any(span.intersect(wanted) for span in self.spans)
        return any(span.intersect(wanted) == wanted for span in self.spans)

    def is_outside(self, span: Span) -> bool:
        """Return whether the group owns no key of `span`."""
        return Ownership(not self.is_main, self.spans).owns_span(span)

    def under(self, prefix: str) -> Ownership:
        """Return this ownership with its spans clipped to the keys that start with `prefix`."""
        return replace(self, spans=tuple(part for span in self.spans if (part := span.under(prefix))))

    def add(self, span: Span) -> Ownership:
        """Return a copy that also owns `span`."""
        return replace(self, spans=subtract_span(self.spans, span) if self.is_main else join_spans((*self.spans, span)))

    def remove(self, span: Span) -> Ownership:
        """Return a copy that does not own `span`."""
        return replace(self, spans=join_spans((*self.spans, span)) if self.is_main else subtract_span(self.spans, span))
