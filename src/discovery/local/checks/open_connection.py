"""Opening of TCP and TLS connections for all kinds of checks, with the error texts of Consul.

If a host has several addresses, the first one that accepts the connection and completes the TLS handshake is used (Happy
Eyeballs, RFC 8305). Each attempt may take until the check's deadline. The next one starts when an attempt fails, or after
`_NEXT_ADDRESS_SECONDS`. Dividing the timeout between the addresses instead would fail a slow host for having many of them.
"""

import asyncio
import errno
import os
import re
import socket
import ssl as tls
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from itertools import zip_longest
from typing import Any, Final

from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.tasks import ThreadPool, cancel_task, start_task
from discovery.tasks.resolver import get_family, require_free_descriptor, resolve_host
from discovery.validation.check_targets import ADDRESS, is_valid_host

from .result import NotStarted, is_exhaustion, raise_if_exhausted

Target = tuple[str, int]
"""IP address and port."""

_NEXT_ADDRESS_SECONDS: Final = 0.25
_RESETS: Final = ConnectionResetError | BrokenPipeError
_PORT_NAMES: Final = ThreadPool("port-names", 4)
_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,100}")
_ERROR_TEXTS: Final = {errno.ETIMEDOUT: "connection timed out", errno.EHOSTUNREACH: "no route to host"}

address_rule: Final[ContextVar[Callable[[str], str | None] | None]] = ContextVar("address_rule", default=None)
"""Function that restricts the IP addresses to which checks in the current task may connect. None means no restriction.

The function receives an IP address, and returns the reason for rejecting it, or None if it is allowed.
"""


class DialError(Exception):
    """Failed connection. The message becomes the output of the check."""


class ConnectTimeout(DialError):
    """Timeout after the target's name was resolved."""


class ConnectReset(DialError):
    """Reset of a connection that the target had already accepted."""


def split_address(address: str, network: str = "tcp") -> tuple[str, int]:
    """Split `host:port` with a numeric port. An IPv6 host has to be in brackets. Raises `DialError`."""
    host, port = _split(address, network)
    return host, _parse_port(port, network)


def _split(address: str, network: str) -> tuple[str, str]:
    parts = ADDRESS.fullmatch(address)
    if parts is None:
        has_many_colons = address.rpartition("]")[2].count(":") > 1
        raise DialError(
            f"dial {network}: address {address}: {'too many colons' if has_many_colons else 'missing port'} in address"
        )
    return parts[1] or parts[2] or "", parts[3]


def _parse_port(port: str, network: str) -> int:
    if not _NUMBER.fullmatch(port) or not 0 <= int(port) <= MAX_PORT:
        raise DialError(f"dial {network}: address {port}: invalid port")
    return int(port)


def _look_up_port(name: str, network: str) -> int:
    try:
        return socket.getservbyname(name.lower(), network)
    except OSError, ValueError:
        require_free_descriptor()
        raise DialError(f"dial {network}: address {name}: invalid port") from None


def error_text(error: OSError) -> str:
    """Return the text that Go prints for an error of the operating system."""
    if error.errno is None:
        return str(error) or type(error).__name__
    return _ERROR_TEXTS.get(error.errno) or os.strerror(error.errno).lower()


def dial_error(address: str, error: OSError, network: str = "tcp") -> str:
    """Return the check's output for a failed connection. Raises `NotStarted` if the agent itself is the cause."""
    raise_if_exhausted(error, f"dial {network} {address}")
    if isinstance(error, socket.gaierror):
        return f"dial {network}: lookup {address.rpartition(':')[0]}: no such host"
    if isinstance(error, TimeoutError) and error.errno is None:
        return f"dial {network} {address}: i/o timeout"
    return f"dial {network} {address}: connect: {error_text(error)}"


async def resolve(address: str, timeout_seconds: float, network: str = "tcp") -> list[Target]:
    """Resolve `host:port` to (IP address, port) pairs. The port may be a service name.

    Raises `DialError` if that fails or `address_rule` rejects an address, and `NotStarted`. Do not wrap the call in the check's
    timeout, or the output would not say that the lookup was too slow.
    """
    host, service = _split(address, network)
    name = host or "localhost"
    try:
        if _NUMBER.fullmatch(service):
            port = _parse_port(service, network)
        else:
            async with asyncio.timeout(timeout_seconds):
                port = await _PORT_NAMES.run(_look_up_port, service, network)
        if not is_valid_host(name):
            raise DialError(f"dial {network}: lookup {host}: no such host")
        found = await resolve_host(name, timeout_seconds)
    except TimeoutError:
        raise DialError(f"dial {network}: lookup {name}: i/o timeout (the system resolver did not respond in time)") from None
    except OSError as error:
        raise DialError(dial_error(address, error, network)) from None
    except RuntimeError as error:
        raise NotStarted(f"dial {network} {address}: {error}") from None
    if found == ["::"]:
        # As in Go, this means the local machine, whichever IP version the service uses.
        found = ["::", "0.0.0.0"]
    if find_refusal := address_rule.get():
        for ip in found:
            if refusal := find_refusal(ip.partition("%")[0]):
                raise DialError(f"dial {network} {address}: {refusal}")
    return [(ip, port) for ip in found]


async def connect[P: asyncio.Protocol](
    protocol: Callable[[], P], address: str, timeout: float, context: tls.SSLContext | None = None, server_name: str = ""
) -> tuple[asyncio.Transport, P]:
    """Connect to `host:port`, over TLS if there is a `context`. `timeout` is the total time in seconds.

    Each attempt gets its own `protocol`. Raises `DialError` and `NotStarted`.
    """
    name = normalize_server_name(server_name or _split(address, "tcp")[0] or "localhost") if context else None
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    targets = await resolve(address, timeout)
    failures: dict[Target, OSError] = {}

    async def attempt(target: Target) -> tuple[asyncio.Transport, P] | None:
        try:
            async with asyncio.timeout_at(deadline):
                return await loop.create_connection(protocol, *target, ssl=context, server_hostname=name)
        except OSError as error:
            # The event loop stores the error in variables of the frames that raise it, which is a reference cycle.
            failures[target] = error.with_traceback(None)
        except ValueError as error:
            failures[target] = tls.SSLError(0, f"invalid server name {name!r}: {error}")
        return None

    try:
        # A single address needs no task.
        if connection := await (attempt(targets[0]) if len(targets) == 1 else _race(attempt, targets, deadline)):
            return connection
        failed = choose_failure(failures)
        raise convert_error(join_host_port(*failed), failures[failed])
    finally:
        # The causes of the errors refer to the frames of `attempt`.
        failures.clear()


async def _race[P: asyncio.Protocol](
    attempt: Callable[[Target], Coroutine[Any, Any, tuple[asyncio.Transport, P] | None]], targets: list[Target], deadline: float
) -> tuple[asyncio.Transport, P] | None:
    """Return the first connection that `attempt` opens, or None if all attempts fail. Close all other connections."""
    # The IP versions take turns, because often all addresses of one version are unreachable.
    preferred = [target for target in targets if get_family(target[0]) == get_family(targets[0][0])]
    others = [target for target in targets if get_family(target[0]) != get_family(targets[0][0])]
    waiting = [target for pair in zip_longest(preferred, others) for target in pair if target]
    running = [start_task(attempt(waiting.pop(0)))]
    try:
        while running:
            await asyncio.wait(running, timeout=_NEXT_ADDRESS_SECONDS if waiting else None, return_when=asyncio.FIRST_COMPLETED)
            for task in [task for task in running if task.done()]:
                running.remove(task)
                if connection := task.result():
                    return connection
            if waiting and asyncio.get_running_loop().time() < deadline:
                running.append(start_task(attempt(waiting.pop(0))))
        return None
    finally:
        for task in running:
            if not task.done():
                cancel_task(task)
            elif not task.cancelled() and (unused := task.result()):
                unused[0].abort()


def normalize_server_name(host: str) -> str:
    """Return the name for SNI and for the certificate, which has neither a trailing dot nor an IPv6 zone."""
    return host.partition("%")[0].removesuffix(".") or host


def choose_failure(failures: Mapping[Target, OSError]) -> Target:
    """Return the target whose error to report."""

    def rank(target: Target) -> int:
        error = failures[target]
        # Without IPv6, its addresses fail as if the local ports were used up. That must not hide the other results.
        if ":" in target[0] and error.errno == errno.EADDRNOTAVAIL:
            return 3
        # This address may be healthy, so the run has no result.
        if is_exhaustion(error):
            return 0
        # An address that accepted the connection says more about the service than one that did not.
        return 1 if isinstance(error, tls.SSLError | _RESETS) else 2

    return min(failures, key=rank)


def convert_error(address: str, error: OSError) -> DialError:
    """Return the exception for a failed TCP connection or TLS handshake. Raises `NotStarted` if the agent is the cause."""
    if isinstance(error, tls.SSLError):
        return DialError(f"{'x509' if isinstance(error, tls.SSLCertVerificationError) else 'tls'}: {error}")
    text = dial_error(address, error)
    if isinstance(error, TimeoutError):
        return ConnectTimeout(text)
    return ConnectReset(text) if isinstance(error, _RESETS) else DialError(text)
