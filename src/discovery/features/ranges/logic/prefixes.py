"""Rules that decide which ranges a prefix needs, and which keys move between them.

A split moves keys into a *spare* range, which has all its replicas but no keys yet. Spare ranges that are not needed are dropped.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from discovery.features.ranges.schema import Move, RangedPrefix, RangeTable
from discovery.features.ranges.schema.spans import MAIN, Span, span_of

from .actions import Action, add_range, list_candidates, put_prefix, remove_range
from .survey import RangeView, Survey

_MAX_SPARE_RANGES: Final = 2
_MERGE_FRACTION: Final = 4


def choose_prefix_action(survey: Survey, prefix: RangedPrefix) -> Action | None:
    views = survey.list_ranges(prefix.prefix)
    if prefix.deleting:
        return _delete(survey, prefix, views)
    if not any(view.has_data for view in views):
        return _fill_spare_ranges(survey, prefix, views, [(MAIN, span_of(prefix.prefix))])
    return (
        _mark_full(survey, prefix, views)
        or _fill_spare_ranges(survey, prefix, views, _list_splits(survey, prefix, views))
        or _merge(survey, prefix)
    )


def list_blocked_prefixes(survey: Survey) -> list[str]:
    """Return the prefixes that need a first range or a split, but are blocked because too few servers can take a replica."""
    candidates = len(list_candidates(survey, ()))
    blocked = []
    for prefix in survey.table.prefixes:
        if candidates < prefix.replicas and not prefix.deleting:
            views = survey.list_ranges(prefix.prefix)
            if not views or (all(view.row.span for view in views) and _list_splits(survey, prefix, views)):
                blocked.append(prefix.prefix)
    return blocked


def list_small_neighbours(survey: Survey, prefix: RangedPrefix) -> list[tuple[str, RangeView, RangeView]]:
    """Return the boundary key, lower range and upper range of each adjacent pair that is small enough to merge."""
    spans = {view.row.span: view for view in survey.list_ranges(prefix.prefix) if view.row.span}
    pairs = ((upper.start, spans[lower], spans[upper]) for lower, upper in pairwise(sorted(spans)) if lower.end == upper.start)
    return [
        (key, lower, upper)
        for key, lower, upper in pairs
        if key not in prefix.boundaries
        and lower.has_figures
        and upper.has_figures
        and lower.figures.size + upper.figures.size < prefix.split_size / _MERGE_FRACTION
    ]


def _list_splits(survey: Survey, prefix: RangedPrefix, views: Iterable[RangeView]) -> list[tuple[int, Span]]:
    """Return the id and the span to split off for each range that is too large or contains a manual boundary."""
    splits = []
    for view in views:
        span = view.row.span
        leader = view.leader
        if span and leader and not survey.table.find_move(view.row.id):
            wanted = (*prefix.boundaries, leader.split_key if leader.size > prefix.split_size > 0 else "")
            if keys := [key for key in wanted if span.start < key < span.end]:
                splits.append((view.row.id, Span(keys[0], span.end)))
    return splits


def _fill_spare_ranges(
    survey: Survey, prefix: RangedPrefix, views: Iterable[RangeView], parts: Sequence[tuple[int, Span]]
) -> Action | None:
    """Return the next step toward moving each of `parts` into a new range. A part is a source group id and a span."""
    spares = [view for view in views if not view.has_data]
    if len(spares) > len(parts):
        return _drop_empty(survey, spares[-1])
    if spare := next((view for view in spares if view.is_settled), None):
        source, span = parts[0]
        return _start_move(survey.table, source, spare.row.id, prefix.prefix, span)
    if len(spares) < min(len(parts), _MAX_SPARE_RANGES) and (table := add_range(survey, prefix)):
        return Action(table, "creating range", {"range": table.ranges[-1].id, "prefix": prefix.prefix})
    return None


def _merge(survey: Survey, prefix: RangedPrefix) -> Action | None:
    for key, lower, upper in list_small_neighbours(survey, prefix):
        source, target = sorted((upper, lower), key=lambda view: view.figures.size)
        is_due = key in survey.needless_boundaries and source.is_settled and target.is_settled
        span = source.row.span
        if is_due and span and (action := _start_move(survey.table, source.row.id, target.row.id, prefix.prefix, span)):
            return action
    return None


def _mark_full(survey: Survey, prefix: RangedPrefix, views: Iterable[RangeView]) -> Action | None:
    """Update a prefix's `is_full` flag. Each range knows only its own size, so it cannot tell when the total hits the limit."""
    used = [view for view in views if view.row.span]
    is_full = prefix.depth > 0 and 0 < prefix.max_size <= sum(view.figures.size for view in used)
    # The total is also unreliable while keys are moving.
    is_known = all(view.has_figures and not survey.table.find_move(view.row.id) for view in used)
    if is_full == prefix.is_full or not (is_full or is_known or not prefix.max_size):
        return None
    event = "ranged prefix is full" if is_full else "ranged prefix accepts new data again"
    return Action(put_prefix(survey.table, replace(prefix, is_full=is_full)), event, {"prefix": prefix.prefix})


def _delete(survey: Survey, prefix: RangedPrefix, views: Sequence[RangeView]) -> Action | None:
    table = survey.table
    if not views:
        remaining = tuple(each for each in table.prefixes if each.prefix != prefix.prefix)
        return Action(replace(table, prefixes=remaining), "ranged prefix deleted", {"prefix": prefix.prefix})
    for view in views:
        if not view.has_data:
            return _drop_empty(survey, view)
        if view.row.span and view.leader and (action := _start_move(table, view.row.id, MAIN, prefix.prefix, view.row.span)):
            return action
    return None


def _drop_empty(survey: Survey, view: RangeView) -> Action:
    return Action(remove_range(survey.table, view.row.id), "dropping empty range", {"range": view.row.id})


def _start_move(table: RangeTable, source: int, target: int, prefix: str, span: Span) -> Action | None:
    if table.find_move(source) or table.find_move(target):
        return None
    move = Move(id=table.next_id, source=source, target=target, prefix=prefix, span=span)
    details: dict[str, object] = {"move": move.id, "source": source, "target": target, "start": span.start, "end": span.end}
    return Action(replace(table, next_id=move.id + 1, moves=(*table.moves, move)), "moving keys between groups", details)
