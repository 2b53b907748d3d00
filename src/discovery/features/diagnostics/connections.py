"""Tests of whether TCP ports are reachable."""

import socket
from collections.abc import Iterable
from typing import Final

from .blocking_calls import has_finished, map_in_parallel, start_call

_TIMEOUT_SECONDS: Final = 5.0


def try_connections(addresses: Iterable[tuple[str, int]]) -> list[str]:
    """Return the result of `try_connection` for each address. The attempts run in parallel."""
    return map_in_parallel(try_connection, addresses)


def try_connection(address: tuple[str, int]) -> str:
    """Return why a connection fails, or an empty string if it succeeds."""
    try:
        # The timeout of a connection does not cover the name lookup.
        lookup = start_call(lambda: socket.getaddrinfo(*address))
        if not has_finished(lookup, _TIMEOUT_SECONDS):
            return "the system DNS resolver is not responding"
        lookup.result()
        socket.create_connection(address, _TIMEOUT_SECONDS).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""
