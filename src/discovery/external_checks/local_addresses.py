"""Addresses that external checks must not reach, because programs there trust requests from this machine."""

import ipaddress
from typing import Final

from discovery.config.interfaces import list_interfaces
from discovery.config.options import Options

_LOCAL_NETWORKS: Final = tuple(
    ipaddress.ip_network(text)
    for text in (
        "0.0.0.0/8", "127.0.0.0/8", "::/96",  # unspecified and loopback
        "169.254.0.0/16", "fe80::/10",  # link-local
        "224.0.0.0/4", "255.255.255.255/32", "ff00::/8",  # multicast and broadcast, which this machine receives too
        "100.100.100.200/32", "168.63.129.16/32", "fd00:ec2::/32", "fd20:ce::254/128",  # metadata services of clouds
    )
)  # fmt: skip


def find_refusal(options: Options, ip: str) -> str | None:
    """Return why an external check may not connect to the IP address `ip`, or None if it may."""
    address = _parse_address(ip)
    if any(address in ipaddress.ip_network(text, strict=False) for text in options.external_checks_allow_local):
        return None
    if (
        any(address in network for network in _LOCAL_NETWORKS)
        or address in map(_parse_address, (options.advertise_addr, options.advertise_addr_wan))
        or any(address == interface.address for interface in list_interfaces())
    ):
        return f"{address} is local to the agent that runs this check, and is not in its external_checks_allow_local"
    return None


def _parse_address(ip: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    address = ipaddress.ip_address(ip.partition("%")[0])
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address
