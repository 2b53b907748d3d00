"""The file with the budget of each operation, and the comparison with it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from .counting import Figures

FILE: Final = Path(__file__).with_suffix(".txt")
_MAX_GROWTH_PERCENT: Final = 10
_HEADING: Final = (
    "# Work of all agents for one operation. `scripts/dev/budget --write` writes this file (docs/testing.md#budget)."
)


def format_figures(figures: Mapping[str, Figures]) -> str:
    rows = [("# operation", *Figures._fields), *((name, *values) for name, values in figures.items())]
    return "".join(f"{line}\n" for line in (_HEADING, *("{:36}{:>8}{:>10}{:>10}{:>7}".format(*row) for row in rows)))


def read_figures() -> dict[str, Figures]:
    rows = (line.split() for line in FILE.read_text().splitlines() if not line.startswith("#"))
    return {name: Figures(*map(int, values)) for name, *values in rows}


def list_deviations(name: str, figures: Figures) -> list[str]:
    """Describe each figure of an operation that exceeds the one in the file by more than a tenth, or is less than half of it.

    After such a fall, either the work is no longer counted, or the budget would let it double unnoticed.
    """
    budget = read_figures().get(name)
    if budget is None:
        return [f"{name} has no budget"]
    return [
        f"{name}: {found} {unit} instead of {allowed}"
        for unit, found, allowed in zip(Figures._fields, figures, budget, strict=True)
        if 100 * found > (100 + _MAX_GROWTH_PERCENT) * allowed or 2 * found < allowed
    ]
