"""Addresses of the collectors to which the agent sends its metrics."""

from typing import Final
from urllib.parse import urlsplit

from .addresses import UNIX_PREFIX
from .options import Telemetry

COLLECTOR_KEYS: Final = {"statsd": "statsd_address", "statsite": "statsite_address", "dogstatsd": "dogstatsd_addr"}
"""Keys of the section `telemetry`, by protocol."""


def read_collector(telemetry: Telemetry, protocol: str) -> tuple[str, int] | str | None:
    """Return host and port of a collector, the path of its socket file, or None if there is none. Raises `ValueError`."""
    key = COLLECTOR_KEYS[protocol]
    text: str = getattr(telemetry, key)
    if not text:
        return None
    if protocol == "dogstatsd" and text.startswith(UNIX_PREFIX) and text != UNIX_PREFIX:
        return text.removeprefix(UNIX_PREFIX)
    problem = f'telemetry.{key} cannot be "{text}", expected a host and a port such as "127.0.0.1:8125"'
    try:
        url = urlsplit(f"//{text}")
        port = url.port
    except ValueError:
        raise ValueError(problem) from None
    if not port or url.netloc != text:
        raise ValueError(problem)
    return url.hostname or "127.0.0.1", port
