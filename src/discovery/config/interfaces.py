"""Addresses of the network interfaces of this machine."""

import ipaddress
from typing import Final, TypeAlias

import msgspec

IpAddress: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

_DOCUMENTATION_NETWORK: Final = ipaddress.ip_network("192.0.2.0/24")


class InterfaceAddress(msgspec.Struct, frozen=True):
    name: str
    address: IpAddress
    prefix: int
    """Length of the network part in bits."""
    up: bool = True
    loopback: bool = False
    default: bool = False
    """Whether the default route uses this interface."""

    @property
    def is_private(self) -> bool:
        """Whether the address belongs to a special-purpose range of RFC 6890."""
        return not self.address.is_global

    @property
    def is_forwardable(self) -> bool:
        """Whether routers forward packets to the address: it is not loopback, link-local or reserved for documentation."""
        return not (self.loopback or self.address.is_loopback or self.address.is_link_local or self.address.is_unspecified) and (
            self.address.version == 6 or self.address not in _DOCUMENTATION_NETWORK
        )


def list_interfaces() -> list[InterfaceAddress]:
    """Return the addresses of all interfaces, grouped by interface in the system's order. Raise `OSError`."""
    # Imported here, because an agent with explicit addresses starts without ctypes.
    from .getifaddrs import read_interfaces

    return read_interfaces()
