"""Opening of TCP and TLS connections for checks, with the error texts of Consul."""

import asyncio
import errno
import os
import socket
import ssl as tls
from typing import Final

from discovery.model.identifiers import join_host_port
from discovery.model.limits import MAX_PORT

_ERROR_TEXTS: Final = {errno.ETIMEDOUT: "connection timed out", errno.EHOSTUNREACH: "no route to host"}


class DialError(Exception):
    """Failed connection. The message becomes the output of the check."""


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port`. An IPv6 host has to be in brackets. Raises `DialError`."""
    host, colon, port = address.rpartition(":")
    if not colon or (":" in host and not host.startswith("[")):
        raise DialError(f"dial tcp: address {address}: missing port in address")
    if not port.isdigit() or int(port) > MAX_PORT:
        raise DialError(f"dial tcp: address {port}: invalid port")
    return host.strip("[]"), int(port)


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
    """Resolve `host:port` to one or more IP addresses with port. Raises `DialError`."""
    host, port = split_address(address)
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host or "localhost", port, type=socket_type)
    except OSError as error:
        raise DialError(dial_error(address, error, network)) from None
    return [(str(item[4][0]), port) for item in found]


async def connect(
    address: str, timeout: float, context: tls.SSLContext | None = None, server_name: str | None = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to `host:port`, over TLS if there is a `context`. `timeout` is the total time in seconds. Raises `DialError`."""
    host = split_address(address)[0]
    name = (server_name or host) if context is not None else None
    current = address
    try:
        async with asyncio.timeout(timeout):
            candidates = await resolve(address, socket.SOCK_STREAM)
            for number, (ip, port) in enumerate(candidates, start=1):
                current = join_host_port(ip, port)
                try:
                    return await asyncio.open_connection(ip, port, ssl=context, server_hostname=name)
                except OSError:
                    if number == len(candidates):
                        raise
    except TimeoutError as error:
        raise DialError(dial_error(current, error)) from None
    except tls.SSLError as error:
        raise DialError(f"tls: {error.reason or error}") from None
    except OSError as error:
        raise DialError(dial_error(current, error)) from None
    raise AssertionError(f"{address} resolved to no address")
