"""Markers in the KV store for services that were deregistered permanently.

Normally, an agent registers a service again if it is missing from the catalog. A *marker* is a KV entry that prevents this: if
the marker is newer than the service's registration, the agent removes the service instead. Consul also stores internal data in
the KV store (`_rexec/`).
"""

import hashlib
import math
import re
from typing import Final

from discovery.base.identifiers import fold

from .records import DirEntry

MARKER_PREFIX: Final = "_dismissed/"
_VALUE: Final = b"deregistered everywhere"
_VALUE_PATTERN: Final = re.compile(_VALUE + rb"( [0-9a-f]{64})?")
MARKER_LIFETIME_SECONDS: Final = 72 * 3600
"""Time for which a marker is valid: as long as gossip remembers a failed node."""


def build_marker_prefix(node: str) -> str:
    """Return the key prefix of all markers for services of `node`."""
    return f"{MARKER_PREFIX}{fold(node)}/"


def build_marker(node: str, service_id: str, deregistered_at: float) -> DirEntry:
    """Return the KV entry of a marker. Its flags contain the time in milliseconds.

    `deregistered_at` is in seconds since the epoch.
    """
    return DirEntry(key=build_marker_prefix(node) + service_id, flags=math.ceil(deregistered_at * 1000), value=_VALUE)


def build_limited_value(service: str) -> bytes:
    """Return the value of a marker that removes an instance only if its service has this name.

    The value contains a hash instead of the name, because tokens that can read the marker may not be allowed to see the name.
    """
    return _VALUE + b" " + hashlib.sha256(fold(service).encode()).hexdigest().encode()


def has_marker_value(entry: DirEntry) -> bool:
    return _VALUE_PATTERN.fullmatch(entry.value or b"") is not None


def applies_to(marker: DirEntry, service: str) -> bool:
    """Return whether a marker applies to `service`. It does unless it is limited to a service with another name."""
    return marker.value in (_VALUE, build_limited_value(service))


def parse_marker_key(key: str) -> tuple[str, str] | None:
    """Return the node name (in lower case) and the service ID from a marker's key, or None for any other key."""
    if not key.startswith(MARKER_PREFIX):
        return None
    node, slash, service_id = key[len(MARKER_PREFIX) :].partition("/")
    return (node, service_id) if slash else None


def parse_marker(entry: DirEntry, node: str) -> tuple[str, float]:
    """Return the service ID and the time, in seconds since the epoch, of a marker."""
    return entry.key.removeprefix(build_marker_prefix(node)), entry.flags / 1000
