"""Binding of getifaddrs(3), which the standard library lacks."""

import ctypes
import ipaddress
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .interfaces import InterfaceAddress, IpAddress

_UP: Final = 0x1
_BROADCAST: Final = 0x2
_LOOPBACK: Final = 0x8
_POINT_TO_POINT: Final = 0x10
_MULTICAST: Final = 0x1000 if sys.platform == "linux" else 0x8000
_ROUTE_TABLE: Final = Path("/proc/net/route")


class _InterfaceAddressRecord(ctypes.Structure):
    """First fields of `struct ifaddrs`, see getifaddrs(3)."""


_InterfaceAddressRecord._fields_ = [
    ("next", ctypes.POINTER(_InterfaceAddressRecord)),
    ("name", ctypes.c_char_p),
    ("flags", ctypes.c_uint),
    ("address", ctypes.c_void_p),
    ("netmask", ctypes.c_void_p),
]


def read_interfaces() -> list[InterfaceAddress]:
    """Return the addresses of all interfaces, grouped by interface in the system's order. Raise `OSError`."""
    library = ctypes.CDLL(None, use_errno=True)
    head = ctypes.POINTER(_InterfaceAddressRecord)()
    if library.getifaddrs(ctypes.byref(head)) != 0:
        raise OSError(ctypes.get_errno(), "getifaddrs")
    try:
        names = [name for _, name in socket.if_nameindex()]
        return sorted(
            _iterate_addresses(head, _find_default_interface()),
            key=lambda address: names.index(address.name) if address.name in names else -1,
        )
    finally:
        library.freeifaddrs(head)


def _iterate_addresses(head: "ctypes._Pointer[_InterfaceAddressRecord]", default: str) -> Iterator[InterfaceAddress]:
    while head:
        entry = head.contents
        # An address with a label, such as eth0:1, belongs to the interface before the colon.
        name = entry.name.decode().partition(":")[0]
        address, mask = _read_sockaddr(entry.address), _read_sockaddr(entry.netmask)
        if address is not None and mask is not None:
            yield InterfaceAddress(
                name=name,
                address=address,
                prefix=int(mask).bit_count(),
                up=bool(entry.flags & _UP),
                loopback=bool(entry.flags & _LOOPBACK),
                default=name == default,
                broadcast=bool(entry.flags & _BROADCAST),
                point_to_point=bool(entry.flags & _POINT_TO_POINT),
                multicast=bool(entry.flags & _MULTICAST),
            )
        head = entry.next


def _read_sockaddr(sockaddr: int | None) -> IpAddress | None:
    """Return the IP address in a `struct sockaddr`, or None for other address families."""
    if not sockaddr:
        return None
    head = ctypes.string_at(sockaddr, 2)
    family = int.from_bytes(head, sys.byteorder) if sys.platform == "linux" else head[1]
    if family == socket.AF_INET:
        return ipaddress.IPv4Address(ctypes.string_at(sockaddr + 4, 4))
    if family == socket.AF_INET6:
        return ipaddress.IPv6Address(ctypes.string_at(sockaddr + 8, 16))
    return None


def _find_default_interface() -> str:
    """Return the interface of the IPv4 default route. Return an empty string if there is none, or if this is not Linux."""
    if not _ROUTE_TABLE.exists():
        return ""
    for line in _ROUTE_TABLE.read_text().splitlines()[1:]:
        name, destination, *_ = line.split()
        if int(destination, 16) == 0:
            return name
    return ""
