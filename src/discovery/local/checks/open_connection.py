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

from discovery.model.check_targets import ADDRESS, is_valid_host
from discovery.model.identifiers import join_host_port
from discovery.model.limits import MAX_PORT

_ERROR_TEXTS: Final = {errno.ETIMEDOUT: "connection timed out", errno.EHOSTUNREACH: "no route to host"}

address_rule: Final[ContextVar[Callable[[str], str | None] | None]] = ContextVar("address_rule", default=None)
"""Function that restricts the IP addresses to which checks in the current task may connect. None means no restriction.

The function receives an IP address, and returns the reason for refusing it, or None if it is allowed.
"""


class DialError(Exception):
    """Failed connection. The message becomes the output of the check."""


def split_address(address: str, network: str = "tcp") -> tuple[str, int]:
    """Split `host:port`. An IPv6 host has to be in brackets. The port may be the name of a service. Raises `DialError`."""
    parts = ADDRESS.fullmatch(address)
    if parts is None:
        has_many_colons = address.rpartition("]")[2].count(":") > 1
        raise DialError(
            f"dial {network}: address {address}: {'too many colons' if has_many_colons else 'missing port'} in address"
        )
    host, port = parts[1] or parts[2] or "", parts[3]
    try:
        number = int(port) if re.fullmatch(r"[+-]?[0-9]+", port) else socket.getservbyname(port.lower(), network)
    except (OSError, ValueError):
        number = -1
    if not 0 <= number <= MAX_PORT:
        raise DialError(f"dial {network}: address {port}: invalid port")
    return host, number


def error_text(error: OSError) -> str:
    """Return the text that Go prints for an error of the operating system."""
    if error.errno is None:
        return str(error) or type(error).__name__
    return _ERROR_TEXTS.get(error.errno) or os.strerror(error.errno).lower()


def dial_error(address: str, error: OSError, network: str = "tcp") -> str:
    if isinstance(error, socket.gaierror):
        return f"dial {network}: lookup {address.rpartition(':')[0]}: no such host"
    if isinstance(error, TimeoutError) and error.errno is None:
        return f"dial {network} {address}: i/o timeout"
    return f"dial {network} {address}: connect: {error_text(error)}"


async def resolve(address: str, socket_type: socket.SocketKind, network: str = "tcp") -> list[tuple[str, int]]:
    """Resolve `host:port` to (IP address, port) pairs. Raise `DialError` if that fails or `address_rule` refuses an address."""
    host, port = split_address(address, network)
    name = host or "localhost"
    if not is_valid_host(name):
        raise DialError(f"dial {network}: lookup {host}: no such host")
    try:
        found = await asyncio.get_running_loop().getaddrinfo(name.encode("idna"), port, type=socket_type)
    except OSError as error:
        raise DialError(dial_error(address, error, network)) from None
    if find_refusal := address_rule.get():
        for *_, (ip, *_) in found:
            if refusal := find_refusal(str(ip)):
                raise DialError(f"dial {network} {address}: {refusal}")
    # A link-local IPv6 address is usable only with its zone.
    return [(f"{ip}%{rest[-1]}" if rest and rest[-1] else str(ip), port) for *_, (ip, _, *rest) in found]


async def connect(
    protocol: Callable[[], asyncio.Protocol],
    address: str,
    timeout: float,
    context: tls.SSLContext | None = None,
    server_name: str | None = None,
) -> asyncio.Transport:
    """Connect to `host:port`, over TLS if there is a `context`. `timeout` is the total time in seconds. Raises `DialError`."""
    name = (server_name or split_address(address)[0] or "localhost").removesuffix(".") if context is not None else None
    current, loop = address, asyncio.get_running_loop()
    try:
        async with asyncio.timeout(timeout):
            candidates = await resolve(address, socket.SOCK_STREAM)
            for number, (ip, port) in enumerate(candidates, start=1):
                current = join_host_port(ip, port)
                try:
                    # An address that does not respond must leave time for the next ones.
                    async with asyncio.timeout(timeout / len(candidates)) if number < len(candidates) else nullcontext():
                        return (await loop.create_connection(protocol, ip, port, ssl=context, server_hostname=name))[0]
                except OSError:
                    if number == len(candidates):
                        raise
    except TimeoutError as error:
        raise DialError(dial_error(current, error)) from None
    except tls.SSLError as error:
        raise DialError(f"tls: {error.reason or error}") from None
    except OSError as error:
        raise DialError(dial_error(current, error)) from None
    except ValueError as error:
        raise DialError(f"tls: invalid server name {name!r}: {error}") from None
    raise AssertionError(f"{address} resolved to no address")
