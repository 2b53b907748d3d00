"""Markers in the KV store for services that were deregistered permanently.

If a service is missing in the catalog, its agent registers it again. It removes the service instead if there is a marker that is
newer than the registration. Consul also stores internal data in the KV store (`_rexec/`).
"""

import hashlib
import math
import re
from typing import Final

from .identifiers import fold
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
    """Return the value of a marker that applies only to a service with this name. Its readers may not know the name."""
    return _VALUE + b" " + hashlib.sha256(fold(service).encode()).hexdigest().encode()


def has_marker_value(entry: DirEntry) -> bool:
    return _VALUE_PATTERN.fullmatch(entry.value or b"") is not None


def applies_to(marker: DirEntry, service: str) -> bool:
    """Return whether a marker may remove the service with this name."""
    return marker.value in (_VALUE, build_limited_value(service))


def parse_marker_key(key: str) -> tuple[str, str] | None:
    """Return the node, in lower case, and the service ID in the key of a marker. None: it is a different key."""
    if not key.startswith(MARKER_PREFIX):
        return None
    node, slash, service_id = key[len(MARKER_PREFIX) :].partition("/")
    return (node, service_id) if slash else None


def parse_marker(entry: DirEntry, node: str) -> tuple[str, float]:
    """Return the service ID and the time, in seconds since the epoch, of a marker."""
    return entry.key.removeprefix(build_marker_prefix(node)), entry.flags / 1000
