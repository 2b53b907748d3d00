"""Waiting for other processes."""

import math
import socket
import time
from collections.abc import Callable
from typing import Final

from discovery.api_client.client import RequestError
from discovery.base.identifiers import join_host_port, split_host_port
from discovery.cli.errors import CommandError

TIMEOUT_SECONDS: Final = 120.0
"""Limit for everything that needs no action of the operator."""
_INTERVAL_SECONDS: Final = 0.02
_CONNECT_SECONDS: Final = 2.0


def wait_until(is_done: Callable[[], object], what: str, *, needs_operator: bool = False) -> None:
    """Call `is_done` until its result is true, even after failed requests. Raises `CommandError`, which names `what`."""
    deadline = math.inf if needs_operator else time.monotonic() + TIMEOUT_SECONDS
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if is_done():
                return
        except RequestError as error:
            last_error = f": {error}"
        time.sleep(_INTERVAL_SECONDS)
    raise CommandError(f"waited {TIMEOUT_SECONDS:g} s for {what}{last_error}")


def probe(address: str) -> OSError | None:
    """Return why a TCP connection to `host:port` fails, or None if it succeeds."""
    try:
        socket.create_connection(split_host_port(address), _CONNECT_SECONDS).close()
    except OSError as error:
        return error
    return None


def resolve(host: str, port: int) -> set[str]:
    """Return all pairs of IP address and port, or none if the name is unknown."""
    try:
        return {join_host_port(str(info[4][0]), port) for info in socket.getaddrinfo(host, None)}
    except OSError:
        return set()


def is_closed(address: str) -> bool:
    """Return whether no process listens at `host:port`. A timeout does not prove that."""
    return isinstance(probe(address), ConnectionRefusedError)
