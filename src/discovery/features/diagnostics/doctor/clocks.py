"""Checks of the clocks. The validity of certificates and tokens depends on them."""

import ctypes
import sys
import time
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from functools import partial
from typing import Final

from discovery.api_client.client import Client, RequestError
from discovery.api_client.endpoint import Endpoint
from discovery.api_client.members import Member
from discovery.features.diagnostics.blocking_calls import map_in_parallel

from .findings import Finding, Findings, Level, format_names
from .gossip import read_ack
from .target import Target

_MAX_OFFSET_SECONDS: Final = 2.0
_HARMFUL_OFFSET_SECONDS: Final = 3600.0
"""Offset from which a clock is an error, because it can explain rejected certificates and tokens."""
_SERVER_TIMEOUT_SECONDS: Final = 3.0
_TIME_ERROR: Final = 5
"""Result of adjtimex(2) for a clock that is not synchronized."""
_TIMEX_BYTES: Final = 512
"""More than the size of `struct timex`. With all fields zero, the call changes nothing."""
_SYNCHRONIZE: Final = "Run a time service such as chrony on all machines. Certificate and token expiry depend on accurate clocks."


def check_clocks(target: Target) -> Findings:
    if sys.platform == "linux" and ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES)) == _TIME_ERROR:
        yield Finding(Level.WARNING, "This machine's clock is not synchronized.", _SYNCHRONIZE)
    if not target.is_responding:
        yield Finding(Level.SKIPPED, "The clocks cannot be compared unless the agent is running.")
        return
    own_name = target.description["Config"]["NodeName"] if target.description else "the agent"
    readers = {server.name: partial(_read_server_time, target, server) for server in target.list_servers()}
    if not readers:
        yield Finding(Level.SKIPPED, "No running server is known, so the servers' clocks were not compared.")
    readers[own_name] = partial(_read_http_time, target.client)
    results = zip(readers, map_in_parallel(_measure_offset_seconds, readers.values()), strict=True)
    offsets = {name: offset for name, offset in results if offset is not None}
    wrong = {name: offset for name, offset in offsets.items() if abs(offset) > _MAX_OFFSET_SECONDS}
    is_outvoted = len(wrong) > len(offsets.keys() - wrong.keys() - {own_name}) + 1
    if is_outvoted and max(wrong.values()) - min(wrong.values()) <= _MAX_OFFSET_SECONDS:
        yield _describe_offset("this machine", -min(wrong.values()), format_names(wrong))
    else:
        yield from (_describe_offset(name, offset, "this machine") for name, offset in wrong.items())
    if close := offsets.keys() - wrong.keys():
        yield Finding(Level.OK, f"This machine's clock is in sync with {format_names(close)}.")
    if unknown := readers.keys() - offsets.keys():
        action = "" if target.options else "Pass the agent's options, such as -config-dir."
        yield Finding(Level.SKIPPED, f"Cannot read the time on {format_names(unknown)}.", action)


def _describe_offset(name: str, seconds: float, reference: str) -> Finding:
    level = Level.ERROR if abs(seconds) >= _HARMFUL_OFFSET_SECONDS else Level.WARNING
    text = f"The clock on {name} is {abs(seconds):.0f} s {'ahead of' if seconds > 0 else 'behind'} {reference}."
    return Finding(level, text, _SYNCHRONIZE, is_failure=True)


def _read_server_time(target: Target, server: Member) -> float | None:
    """Ask over gossip, and then over HTTP. Addresses from gossip get no token, because they can be forged."""
    if ack := read_ack(target, server):
        return ack.unix_seconds
    own = target.client.endpoint
    client = Client(Endpoint(server.addr, own.port, tls=own.tls), timeout_seconds=_SERVER_TIMEOUT_SECONDS)
    return _read_http_time(client)


def _read_http_time(client: Client) -> float | None:
    try:
        return parsedate_to_datetime(client.get("/v1/agent/version", accept=range(200, 600)).date).timestamp()
    except RequestError, ValueError:
        return None


def _measure_offset_seconds(read_time: Callable[[], float | None]) -> float | None:
    """Return the smallest offset that explains a remote time, or None if that time cannot be read."""
    before = time.time()
    if (remote := read_time()) is None:
        return None
    # The remote time is rounded down to whole seconds.
    return remote - min(max(remote, int(before)), time.time())
