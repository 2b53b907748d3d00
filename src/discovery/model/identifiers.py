"""Types of identifiers that are easy to confuse. They exist only for the type checker."""

from typing import NewType

from .errors import DiscoveryError

ServerId = NewType("ServerId", str)
"""Node id of a server, under which Raft knows it."""
Address = NewType("Address", str)
"""`host:port` of a server; an IPv6 host is in brackets."""
RaftIndex = NewType("RaftIndex", int)
"""Position of an entry in the Raft log. One entry contains many commands."""
StateIndex = NewType("StateIndex", int)
"""Number of a command that changed the state, as clients see it (`X-Consul-Index`, `ModifyIndex`)."""


def join_host_port(host: str, port: int) -> Address:
    """Return the address of `port` at `host`, with an IPv6 host in brackets."""
    return Address(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")


def compute_event_index(event_id: str) -> int:
    """Return the index that Consul derives from an event ID: the XOR of its two halves, or 1 if that is 0."""
    digits = event_id.replace("-", "")
    try:
        return (int(digits[:16], 16) ^ int(digits[16:32], 16)) or 1
    except ValueError:
        raise DiscoveryError(f"event ID {event_id} is not a UUID") from None
