"""Replicated part of a lease. Only the leader knows when it expires."""

import msgspec


class Lease(msgspec.Struct, frozen=True, gc=False):
    id: int
    ttl: int
    """Granted time in seconds."""
    granted_at: int
    """State index of the grant."""
    keys: dict[bytes, None] = {}
    """Attached keys. Their order differs between servers. Unlike a set, this dict costs the garbage collector nothing."""
