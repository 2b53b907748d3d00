"""Opening of TCP and TLS connections for checks, with the error texts of Consul."""

import asyncio
import errno
import os
import re
import socket
import ssl as tls
from collections.abc import Callable
from contextlib import nullcontext
from contextvars import ContextVar
from typing import Final

from discovery.base.identifiers import join_host_port
from discovery.base.limits import MAX_PORT
from discovery.tasks import ThreadPool
from discovery.tasks.resolver import require_free_descriptor, resolve_host
from discovery.validation.check_targets import ADDRESS, is_valid_host

from .result import NotStarted, is_exhaustion, raise_if_exhausted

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
    except (OSError, ValueError):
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


async def resolve(address: str, timeout_seconds: float, network: str = "tcp") -> list[tuple[str, int]]:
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
    if find_refusal := address_rule.get():
        for ip in found:
            if refusal := find_refusal(ip.partition("%")[0]):
                raise DialError(f"dial {network} {address}: {refusal}")
    return [(ip, port) for ip in found]


async def connect(
    protocol: Callable[[], asyncio.Protocol],
    address: str,
    timeout: float,
    context: tls.SSLContext | None = None,
    server_name: str | None = None,
) -> asyncio.Transport:
    """Connect to `host:port`, over TLS if there is a `context`. `timeout` is the total time in seconds.

    Raises `DialError` and `NotStarted`.
    """
    name = (server_name or _split(address, "tcp")[0] or "localhost").removesuffix(".") if context is not None else None
    current = address
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    candidates = await resolve(address, timeout)
    failures: dict[str, OSError] = {}
    try:
        async with asyncio.timeout_at(deadline):
            for number, (ip, port) in enumerate(candidates, start=1):
                current = join_host_port(ip, port)
                try:
                    # An address that does not respond must leave time for the next ones.
                    async with asyncio.timeout(timeout / len(candidates)) if number < len(candidates) else nullcontext():
                        return (await loop.create_connection(protocol, ip, port, ssl=context, server_hostname=name))[0]
                except OSError as error:
                    failures[current] = error
            current = _choose_failure(failures)
            raise failures[current]
    except TimeoutError as error:
        raise ConnectTimeout(dial_error(current, error)) from None
    except tls.SSLError as error:
        raise DialError(f"tls: {error.reason or error}") from None
    except OSError as error:
        raise DialError(dial_error(current, error)) from None
    except ValueError as error:
        raise DialError(f"tls: invalid server name {name!r}: {error}") from None
    finally:
        # Their tracebacks refer to this frame.
        failures.clear()


def _choose_failure(failures: dict[str, OSError]) -> str:
    """Return the address whose error to report."""
    # Without IPv6, its addresses fail as if the local ports were used up. That must not hide the other results.
    usable = [key for key, error in failures.items() if not (key[0] == "[" and error.errno == errno.EADDRNOTAVAIL)] or [*failures]
    return next((address for address in usable if is_exhaustion(failures[address])), usable[-1])
