"""Tests of whether TCP ports are reachable."""

import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

_TIMEOUT_SECONDS: Final = 5.0
_PARALLEL_CONNECTIONS: Final = 32


def try_connections(addresses: Iterable[tuple[str, int]]) -> list[str]:
    """Return the result of `try_connection` for each address. The attempts run in parallel."""
    with ThreadPoolExecutor(_PARALLEL_CONNECTIONS) as threads:
        return list(threads.map(try_connection, addresses))


def try_connection(address: tuple[str, int]) -> str:
    """Return why a connection fails, or an empty string if it succeeds."""
    try:
        socket.create_connection(address, _TIMEOUT_SECONDS).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""
