"""Options of the DNS server: Consul's `dns_config` and the related top-level options."""

import ipaddress
from functools import lru_cache

from discovery.base.identifiers import split_host_port
from discovery.model.records import Locality
from discovery.model.settings.sections import DnsConfig
from discovery.syntax.duration import Duration
from discovery.validation.dns_names import Name, parse_name

_DNS_PORT = 53


class DnsOptions(DnsConfig, frozen=True, kw_only=True):
    """The section `dns_config`, plus the top-level options that affect DNS. A reload replaces them. Durations are in seconds."""

    domain: str = "consul."
    alt_domain: str = ""
    recursors: tuple[str, ...] = ()
    """Addresses in the form `ip[:port]`."""
    translate_wan_addrs: bool = False
    locality: Locality | None = None
    """Place whose instances service lookups prefer. None on a server."""
    token: str = ""
    """ACL token for catalog reads."""
    token_source: str = "acl.tokens.dns"
    """Origin of `token`, for the log."""
    max_cached_responses: int = 32_768
    """Maximum number of cached responses, for UDP and TCP each. 0 disables the cache."""
    max_cached_bytes: int = 48 * 1024 * 1024
    max_recursor_sockets: int = 1024
    """Maximum number of sockets that wait for a recursor's response. One client can use a quarter of them."""
    max_tcp_connections: int = 1024
    """Maximum number of TCP connections from clients. A reload does not change this limit."""

    @property
    def allows_stale_reads(self) -> bool:
        """Whether any server may execute the lookups."""
        return self.allow_stale or self.use_cache

    @property
    def survives_outages(self) -> bool:
        """Whether DNS queries are answered from earlier catalog replies while the catalog cannot be read."""
        return self.use_cache or self.serve_stale_for > 0

    def find_udp_limit(self, client: str) -> int:
        """Return the maximum size in bytes of a UDP response to the IP address `client`.

        An attacker can forge a victim's address in small queries, so that the victim is flooded with large responses. So the
        limit for public addresses is low, and its default is within the limit that RFC 9715 recommends. Private addresses have a
        separate limit that can be higher, because some clients, such as HAProxy, do not retry over TCP after a truncated
        response.
        """
        return self.udp_size_limit if is_public(client) else self.udp_size_limit_private

    def zone(self) -> Name:
        return parse_name(self.domain)

    def alt_zone(self) -> Name:
        """Return the alternative domain, or an empty name if there is none."""
        return parse_name(self.alt_domain)

    def service_ttl_seconds(self, service: str) -> int:
        """Return the TTL of the exact service name, or else of the longest matching `prefix*`, or else 0."""
        service = service.lower()
        best = -1
        ttl = 0
        for pattern, duration in self.service_ttl.items():
            pattern = pattern.lower()
            if pattern == service:
                return to_ttl(duration)
            if pattern.endswith("*") and service.startswith(pattern[:-1]) and len(pattern) > best:
                best = len(pattern)
                ttl = to_ttl(duration)
        return ttl


@lru_cache(4096)
def is_public(client: str) -> bool:
    """Return whether an IP address is public: not a loopback, private, link-local or shared (RFC 6598) address."""
    return ipaddress.ip_address(client).is_global


def to_ttl(seconds: float) -> int:
    """Convert a duration to a TTL: whole seconds within the range of the record field."""
    return max(0, min(int(seconds), 2**31 - 1))


def parse_ttl(text: str) -> int:
    """Parse the TTL of a prepared query, and return it in seconds. Raises `InvalidDuration`."""
    return to_ttl(Duration.parse(text) // 10**9)


def parse_recursor(text: str) -> tuple[str, int]:
    """Parse `ip`, `ip:port` or `[ip6]:port` into host and port. Raises `ValueError`, also for an unspecified address."""
    host, port = split_host_port(text, _DNS_PORT)
    address = ipaddress.ip_address(host)
    if address.is_unspecified:
        raise ValueError(f"recursor {text} is an unspecified address, expected the address of a DNS server")
    if not port:
        raise ValueError(f"recursor {text} has an invalid port, expected a number from 1 to 65535")
    return str(address), port
