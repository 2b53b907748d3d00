"""Addresses of the network interfaces of this machine."""

import ipaddress
import os
import socket
from pathlib import Path

import msgspec
lazy import psutil

type IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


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
    bridge: bool = False


def list_interfaces() -> list[InterfaceAddress]:
    """Return the addresses of all interfaces, grouped by interface in the system's order. Raises `OSError`."""
    default = _find_default_interface()
    found = []
    try:
        all_flags = {name: state.flags.split(",") for name, state in psutil.net_if_stats().items()}
    except FileNotFoundError:
        # On Linux, psutil needs /proc for the flags.
        all_flags = {"lo": ["up", "loopback"]}
    for label, entries in psutil.net_if_addrs().items():
        # An address with a label, such as eth0:1, belongs to the interface before the colon.
        name = label.partition(":")[0]
        flags = all_flags.get(name, ["up"])
        found += [
            InterfaceAddress(
                name=name,
                address=ipaddress.ip_address(entry.address.partition("%")[0]),
                prefix=int(ipaddress.ip_address(entry.netmask)).bit_count(),
                up="up" in flags,
                loopback="loopback" in flags,
                default=name == default,
                broadcast="broadcast" in flags,
                point_to_point="pointopoint" in flags,
                multicast="multicast" in flags,
                bridge=os.path.exists(f"/sys/class/net/{name}/bridge"),
            )
            for entry in entries
            if entry.family in (socket.AF_INET, socket.AF_INET6) and entry.netmask
        ]
    order = {name: index for index, name in socket.if_nameindex()}
    return sorted(found, key=lambda each: (order.get(each.name, -1), each.address.version))


def _find_default_interface() -> str:
    """Return the interface of the IPv4 default route. Return an empty string if there is none, or if this is not Linux."""
    table = Path("/proc/net/route")
    routes = map(str.split, table.read_text().splitlines()[1:] if table.exists() else ())
    return next((name for name, destination, *_ in routes if int(destination, 16) == 0), "")
