"""Checks of the clocks. The validity of certificates and tokens depends on them."""

import ctypes
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from typing import Final

from discovery.api_client.client import Client, RequestError
from discovery.api_client.endpoint import Endpoint

from .findings import Finding, Findings, Level, format_names
from .target import Target

_MAX_OFFSET_SECONDS: Final = 2.0
_SERVER_TIMEOUT_SECONDS: Final = 3.0
_TIME_ERROR: Final = 5
"""Result of adjtimex(2) for a clock that is not synchronized."""
_TIMEX_BYTES: Final = 512
"""More than the size of `struct timex`. With all fields zero, the call changes nothing."""
_SYNCHRONIZE: Final = "Run a time service such as chrony on all machines. The expiry of certificates and tokens depends on it."


def check_clocks(target: Target) -> Findings:
    if sys.platform == "linux" and ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES)) == _TIME_ERROR:
        yield Finding(Level.WARNING, "The clock of this machine is not synchronized.", _SYNCHRONIZE)
    clients = _create_clients(target) if target.is_responding else {}
    with ThreadPoolExecutor() as threads:
        offsets = dict(zip(clients, threads.map(_measure_offset_seconds, clients.values()), strict=True))
    close = []
    unknown = []
    for name, offset in offsets.items():
        if offset is None:
            unknown.append(name)
        elif abs(offset) <= _MAX_OFFSET_SECONDS:
            close.append(name)
        else:
            text = f"The clock of {name} is {abs(offset):.0f} s {'ahead of' if offset > 0 else 'behind'} this machine."
            yield Finding(Level.WARNING, text, _SYNCHRONIZE)
    if close:
        yield Finding(Level.OK, f"This machine has the same time as {format_names(close)}.")
    if unknown:
        yield Finding(Level.SKIPPED, f"Cannot read the time of {format_names(unknown)} over HTTP.")


def _create_clients(target: Target) -> dict[str, Client]:
    """Return clients for the agent and the servers by name. Addresses from gossip get no token, because they can be forged."""
    own = target.client.endpoint
    servers = {
        server["Name"]: Client(Endpoint(server["Addr"], own.port, tls=own.tls), timeout_seconds=_SERVER_TIMEOUT_SECONDS)
        for server in target.list_servers()
    }
    return {**servers, target.description["Config"]["NodeName"] if target.description else "the agent": target.client}


def _measure_offset_seconds(client: Client) -> float | None:
    """Return the smallest offset that explains the `Date` of a response, or None if there is no such response."""
    before = time.time()
    try:
        remote = parsedate_to_datetime(client.get("/v1/agent/version", accept=range(200, 600)).date).timestamp()
    except (RequestError, ValueError):
        return None
    # The header is rounded down to whole seconds.
    return remote - min(max(remote, int(before)), time.time())
