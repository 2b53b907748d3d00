"""The nftables rules that send the TCP connections of a network namespace through its sidecar.

The rules are built from numbers and addresses only, so no text of a flag or of a registration can become a command.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Final, NamedTuple

TABLE: Final = "inet discovery_mesh"
_OPENS: Final = "tcp flags & (syn | ack) == syn"
_CONTINUES: Final = "tcp flags & (syn | ack) != syn"
_LOOPBACK: Final = "ip daddr 127.0.0.0/8"
_REFUSE: Final = "reject with tcp reset"
_NAT_PRIORITY: Final = -100

type Ports = tuple[int, int]
"""First and last port of a range."""


class Redirection(NamedTuple):
    """Settings of the rules: the sidecar's ports, and the traffic that is not sent through the sidecar."""

    inbound_port: int
    outbound_port: int
    users: Sequence[int]
    """IDs of the sidecar's user and of the excluded ones."""
    inbound_exclusions: Sequence[Ports] = ()
    outbound_exclusions: Sequence[Ports] = ()
    networks: Sequence[IPv4Network | IPv6Network] = ()
    dns: tuple[IPv4Address, int] | None = None


def build_script(settings: Redirection) -> str:
    """Return the input for `nft -f`, which replaces the table in one transaction.

    The NAT rules redirect only new IPv4 connections. So filter rules reject the traffic that would otherwise bypass the sidecar:
    IPv6, connections that were already open, and connections that another table has translated first.
    """
    open_ports = [f"{settings.inbound_port:d}", *map(_format_ports, settings.inbound_exclusions)]
    users = [f"meta skuid {user:d} accept" for user in settings.users]
    incoming = [f"tcp dport {ports} accept" for ports in open_ports]
    outgoing = [
        f"{_LOOPBACK} accept",
        *(f"tcp dport {_format_ports(ports)} accept" for ports in settings.outbound_exclusions),
        *(f"{_match_destination(network)} accept" for network in settings.networks),
    ]
    dns_nat, dns_filter = _build_dns_rules(*settings.dns) if settings.dns else ([], [])
    chains = {
        ("nat", "prerouting"): [*incoming, f"meta nfproto ipv4 {_OPENS} redirect to :{settings.inbound_port:d}"],
        ("nat", "output"): [*users, *dns_nat, *outgoing, f"meta nfproto ipv4 {_OPENS} redirect to :{settings.outbound_port:d}"],
        # An incoming packet has a user only if its connection is established, such as an earlier xDS stream of the sidecar.
        ("filter", "input"): _build_filter(
            ["iif lo accept", "ct direction reply accept", *incoming, *users], [f"meta l4proto tcp {_REFUSE}"]
        ),
        ("filter", "output"): _build_filter(
            ["oif lo accept", *users, *dns_filter, *outgoing, *(f"tcp sport {each} {_CONTINUES} accept" for each in open_ports)],
            # The last packets of a socket that the sidecar has closed have no user, and must pass.
            [f"{_OPENS} {_REFUSE}", f"meta l4proto tcp meta skuid >= 0 {_REFUSE}"],
        ),
    }
    # Only a table that exists can be deleted.
    lines = [f"add table {TABLE}", f"delete table {TABLE}", f"table {TABLE} {{"]
    for (kind, hook), rules in chains.items():
        header = f"type {kind} hook {hook} priority {_NAT_PRIORITY if kind == 'nat' else 0};"
        lines += [f"  chain {kind}_{hook} {{", *(f"    {rule}" for rule in (header, *rules)), "  }"]
    return "\n".join([*lines, "}", ""])


def _build_filter(exceptions: list[str], refusals: list[str]) -> list[str]:
    # A late packet of an accepted connection is invalid. A reset would end that connection.
    return ["meta l4proto != tcp accept", *exceptions, "ct state invalid drop", *refusals]


def _build_dns_rules(address: IPv4Address, port: int) -> tuple[list[str], list[str]]:
    """Return the rules for NAT and for the filter."""
    # A packet from a loopback address cannot leave the namespace. The queries of a local resolver are redirected instead.
    source = "meta nfproto ipv4" if address.is_loopback else "ip saddr != 127.0.0.0/8"
    nat = [f"{source} {protocol} dport 53 dnat ip to {address}:{port:d}" for protocol in ("udp", "tcp")]
    return nat, [f"ip daddr {address} tcp dport {port:d} accept"]


def _format_ports(ports: Ports) -> str:
    first, last = ports
    return f"{first:d}" if first == last else f"{first:d}-{last:d}"


def _match_destination(network: IPv4Network | IPv6Network) -> str:
    # The zone of an IPv6 address, after `%`, may be any text.
    address = type(network.network_address)(int(network.network_address))
    return f"{'ip' if network.version == 4 else 'ip6'} daddr {address}/{network.prefixlen:d}"
