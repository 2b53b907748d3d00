"""Replicated part of a lease. Only the leader knows when it expires."""

import msgspec


class Lease(msgspec.Struct, frozen=True, gc=False):
    id: int
    ttl: int
    """Granted time in seconds."""
    granted_at: int
    """State index of the grant."""
    remaining: int = 0
    """Seconds that were left at the last checkpoint. 0: there was none since the grant or the last keep-alive."""
    keys: dict[bytes, None] = {}
    """Attached keys. Their order differs between servers. Unlike a set, this dict costs the garbage collector nothing."""

    @property
    def stored_ttl(self) -> int:
        """Seconds that a new leader gives the lease."""
        return self.remaining or self.ttl
