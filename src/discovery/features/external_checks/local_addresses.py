"""Addresses that external checks must not reach, because programs there trust requests from this machine."""

import ipaddress
from collections.abc import Iterable
from typing import Final

from discovery.config.interfaces import list_interfaces

_LOCAL_NETWORKS: Final = tuple(
    ipaddress.ip_network(text)
    for text in (
        "0.0.0.0/8", "127.0.0.0/8", "::/96",  # unspecified and loopback
        "169.254.0.0/16", "fe80::/10",  # link-local
        "224.0.0.0/4", "255.255.255.255/32", "ff00::/8",  # multicast and broadcast, which this machine receives too
        "100.100.100.200/32", "168.63.129.16/32", "fd00:ec2::/32", "fd20:ce::254/128",  # metadata services of clouds
    )
)  # fmt: skip


class LocalAddresses:
    """Addresses of this machine, including the `advertised` ones. `allowed_networks` are exceptions in CIDR notation."""

    def __init__(self, advertised: Iterable[str], allowed_networks: Iterable[str]) -> None:
        self._advertised = set(map(_parse_address, advertised))
        self._allowed = [ipaddress.ip_network(text, strict=False) for text in allowed_networks]

    def find_refusal(self, ip: str) -> str | None:
        """Return why an external check may not connect to the IP address `ip`, or None if it may."""
        address = _parse_address(ip)
        if any(address in network for network in self._allowed):
            return None
        if (
            any(address in network for network in _LOCAL_NETWORKS)
            or address in self._advertised
            or any(address == interface.address for interface in list_interfaces())
        ):
            return f"{address} is local to the agent that runs this check, and is not in its external_checks_allow_local"
        return None


def _parse_address(ip: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    address = ipaddress.ip_address(ip.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address
