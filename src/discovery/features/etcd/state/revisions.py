"""The revision from which a store continues after it has lost writes that clients may have seen.

A new cluster does not know how far the lost one has counted, and a fixed step would repeat revisions if a backup is restored
twice. So the revision comes from the clock, which counts faster than any cluster writes.
"""

from typing import Final

_START_SECONDS: Final = 1_735_689_600
"""Unix time of 2025-01-01. With this start, revisions have at most 14 digits until 2056. Lua rounds longer numbers."""
_REVISIONS_PER_SECOND: Final = 100_000
_MAX_FROM_CLOCK: Final = 2**52
"""Half of the greatest integer that is exact in JavaScript."""
_MARGIN: Final = 10**9


def choose_revision(known: int, unix_seconds: float) -> int:
    """Return a revision above `known`, and above those that may have followed it. `unix_seconds` is 0 if there is no clock."""
    from_clock = int((unix_seconds - _START_SECONDS) * _REVISIONS_PER_SECOND)
    # The margin is only for a wrong clock. If it were always added, revisions would be ahead of the clock at the next restore.
    return from_clock if max(known, _MARGIN) < from_clock < _MAX_FROM_CLOCK else known + _MARGIN
