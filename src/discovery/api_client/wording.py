"""Short forms of name lists and durations, for sentences that describe API responses."""

from collections.abc import Sequence
from typing import Final

_MAX_NAMES: Final = 3
_TIME_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60))


def format_names(names: Sequence[str]) -> str:
    """Return a text such as `a and b`, or `a, b, c and 2 more`."""
    if len(names) > _MAX_NAMES:
        return f"{', '.join(names[:_MAX_NAMES])} and {len(names) - _MAX_NAMES} more"
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else "".join(names)


def format_seconds(seconds: float) -> str:
    """Return a length of time, rounded down to one unit, such as `5 min`."""
    whole = max(0, int(seconds))
    return next((f"{whole // size} {unit}" for unit, size in _TIME_UNITS if whole >= 2 * size), f"{whole} s")
