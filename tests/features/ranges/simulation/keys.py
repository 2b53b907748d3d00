"""The keys that the clients use."""

from typing import Final

from discovery.features.ranges.schema import RangedPrefix

PREFIXES: Final = (RangedPrefix(prefix="t/", depth=1), RangedPrefix(prefix="v/"))
KEY_GROUPS: Final = ("t/a/", "t/b/", "t/c/", "t/d/", "u/", "v/")
"""`u/` is never ranged, and lies between the two ranged prefixes."""
DATA_KEYS: Final = {group: (group + "x", group + "y") for group in KEY_GROUPS}
"""Keys that are never locked. Their histories must be linearizable."""
LOCK_KEYS: Final = tuple(group + "lock" for group in KEY_GROUPS)
ALL_KEYS: Final = tuple(sorted([*LOCK_KEYS, *(key for keys in DATA_KEYS.values() for key in keys)]))
WIDE_TREES: Final = ("", "t", "t/")
"""Prefixes that have several key groups."""
