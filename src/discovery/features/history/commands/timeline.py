"""Output of changes from several tables as one list, interleaved with gaps."""

import heapq
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from operator import itemgetter
from typing import Final

from discovery.cli.flags import Arguments
from discovery.cli.output import escape_unprintable, format_table, is_json, print_json
from discovery.features.history.records import KV, Reason

from .reader import Reader, Row

_MAX_DETAIL_CHARACTERS: Final = 100


def with_type(name: str, rows: Iterable[Row]) -> Iterator[Row]:
    """Yield `rows` with an added `Type` field, which lets scripts tell the tables apart."""
    return ({"Type": name, **row} for row in rows)


def merge(*tables: Iterable[Row], field: str = "Sequence") -> Iterator[Row]:
    """Merge lists of rows that are each sorted newest first."""
    return heapq.merge(*tables, key=itemgetter(field), reverse=True)


def count_needed_rows(args: Arguments) -> int:
    """Return how many rows to read. This is one more than `-limit`, to detect whether the list was truncated."""
    return min(args.number("limit") + 1, sys.maxsize) if args.number("limit") else sys.maxsize


def print_timeline(
    args: Arguments,
    reader: Reader,
    changes: Iterable[Row],
    header: tuple[str, ...],
    to_cells: Callable[[Row], tuple[str, ...]],
    *,
    is_one_key: bool = False,
    more_fields: Row | None = None,
) -> None:
    """Print the newest `changes` and the gaps in the same period.

    `header` and `to_cells` define the columns that follow the time and the author. `more_fields` are added to the JSON output.
    """
    rows = list(islice(changes, count_needed_rows(args)))
    oldest = rows.pop()["Time"] if len(rows) == count_needed_rows(args) else ""
    gaps = reader.list_gaps({"since": oldest} if oldest else {})
    if is_one_key:
        gaps = _list_gaps_of_key(rows, gaps, oldest or reader.start)
    gaps = [{"Type": "gap", "Time": gap["EndTime"], **gap} for gap in gaps]
    rows = list(merge(rows, gaps, field="Time"))
    if is_json(args):
        print_json({"Node": reader.agent, "Start": reader.start, "More": bool(oldest), "Rows": rows, **(more_fields or {})})
        return
    if rows:
        _print_table(rows, header, to_cells)
    if oldest:
        note("There are older changes. To see them, raise -limit or set -until.")
    elif len(rows) == len(gaps):
        note(f"No changes found that this token can read. The history of {reader.agent} begins at {format_time(reader.start)}.")


def _list_gaps_of_key(versions: list[Row], gaps: list[Row], start: str) -> list[Row]:
    """Return the gaps to show in one key's history, newest first.

    Stored `OVERWRITTEN` gaps are omitted, because they do not say which key lost versions. Instead, an `OVERWRITTEN` gap is
    generated before each version that has `AfterGap`, unless another gap already explains the missing versions.
    """
    common = [gap for gap in gaps if gap["Reason"] != Reason.OVERWRITTEN]
    own = [
        {"StartTime": min(since, row["Time"]), "EndTime": row["Time"], "Reason": Reason.OVERWRITTEN.value, "Tables": [KV]}
        for row, since in zip(versions, [*(older["Time"] for older in versions[1:]), start], strict=False)
        if row["AfterGap"] and not any(since < gap["EndTime"] <= row["Time"] for gap in common)
    ]
    return sorted([*common, *own], key=itemgetter("EndTime"), reverse=True)


def _print_table(rows: list[Row], header: tuple[str, ...], to_cells: Callable[[Row], tuple[str, ...]]) -> None:
    changes = [(format_time(row["Time"]), *_describe_author(row), *to_cells(row)) for row in rows if row["Type"] != "gap"]
    table = [("Time", "Token", "Agent", *header), *changes]
    has_authors = any("Author" in row for row in rows)
    lines = iter(format_table(table if has_authors else [(cells[0], *cells[3:]) for cells in table]).split("\n"))
    print(next(lines))
    for row in rows:
        print(f"{format_time(row['Time'])}  -- {describe_gap(row)}" if row["Type"] == "gap" else next(lines).rstrip())


def _describe_author(row: Row) -> tuple[str, str]:
    """Return the Token and Agent cells for a change."""
    author = row.get("Author") or {}
    token = author.get("AccessorID") or "-"
    description = author.get("Description")
    return f"{token} ({shorten(description)})" if description else token, author.get("Agent") or "-"


def describe_gap(gap: Row) -> str:
    details = escape_unprintable(f"in {', '.join(gap['Tables'])} ({gap['Reason']})")
    return f"gap: changes since {format_time(gap['StartTime'])} may be missing {details}"


def format_time(text: str) -> str:
    """Return an API timestamp without its fractional seconds."""
    return f"{text.partition('.')[0]}Z"


def shorten(text: str) -> str:
    return text if len(text) <= _MAX_DETAIL_CHARACTERS else f"{text[:_MAX_DETAIL_CHARACTERS]}..."


def note(text: str) -> None:
    """Print a message to stderr, so that it stays out of the command's result."""
    print(escape_unprintable(text), file=sys.stderr)
