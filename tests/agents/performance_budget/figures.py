"""The file with the budget of each operation, and the comparison with it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from .counting import Figures

FILE: Final = Path(__file__).with_suffix(".txt")
_MAX_GROWTH_PERCENT: Final = Figures(calls=2, messages=0, bytes=10, syncs=0)
_MAX_IDLE_GROWTH_PERCENT: Final = Figures(calls=10, messages=10, bytes=10, syncs=0)
"""Limits for `idle_minute`, whose counts depend on timers with random periods."""
_HEADING: Final = "# Work per operation, from `scripts/dev/budget --write` (docs/contributing/testing.md#performance-budget)."


def format_figures(figures: Mapping[str, Figures]) -> str:
    rows = [("# operation", *Figures._fields), *((name, *values) for name, values in figures.items())]
    return "".join(f"{line}\n" for line in (_HEADING, *("{:36}{:>8}{:>10}{:>10}{:>7}".format(*row) for row in rows)))


def read_figures() -> dict[str, Figures]:
    rows = (line.split() for line in FILE.read_text().splitlines() if not line.startswith("#"))
    return {name: Figures(*map(int, values)) for name, *values in rows}


def list_deviations(name: str, figures: Figures) -> list[str]:
    """Describe each figure of an operation that exceeds the one in the file by too much, or is less than half of it.

    After such a fall, either the work is no longer counted, or the budget would let it double unnoticed.
    """
    budget = read_figures().get(name)
    if budget is None:
        return [f"{name} has no budget"]
    limits = _MAX_IDLE_GROWTH_PERCENT if name == "idle_minute" else _MAX_GROWTH_PERCENT
    return [
        f"{name}: {found} {unit} instead of {allowed}"
        for unit, found, allowed, percent in zip(Figures._fields, figures, budget, limits, strict=True)
        if 100 * found > (100 + percent) * allowed or 2 * found < allowed
    ]
