"""Addresses of the network interfaces of this machine."""

import ipaddress
from typing import TypeAlias

import msgspec

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address


class InterfaceAddress(msgspec.Struct, frozen=True):
    name: str
    address: IpAddress
    prefix: int
    """Length of the network part in bits."""
    up: bool = True
    loopback: bool = False
    default: bool = False
    """Whether the default route uses this interface."""
    broadcast: bool = False
    point_to_point: bool = False
    multicast: bool = False


def list_interfaces() -> list[InterfaceAddress]:
    """Return the addresses of all interfaces, grouped by interface in the system's order. Raise `OSError`."""
    # Imported here, because an agent with explicit addresses starts without ctypes.
    from .getifaddrs import read_interfaces

    return read_interfaces()
