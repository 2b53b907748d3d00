"""Limits that several interfaces share."""

from typing import Final

MAX_NESTING: Final = 64
"""Levels of lists and maps in a request. The deepest structures of Consul's API have about ten."""
MAX_PORT: Final = 65535
