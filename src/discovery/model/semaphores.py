"""Convention by which Consul's clients build a semaphore from keys."""

from typing import Final

SEMAPHORE_FLAGS: Final = 0xE0F69A2BAA414DE0
"""Value of `Flags` in the keys of a semaphore."""
