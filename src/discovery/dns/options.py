"""Options of the DNS server: Consul's `dns_config` and the related top-level options."""

import ipaddress

import msgspec

from discovery.model.dns_name import Name, parse_name
from discovery.model.duration import Duration

_SECOND = 10**9
_DNS_PORT = 53


class SoaOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Fields of the SOA record, in seconds."""

    refresh: int = 3600
    retry: int = 600
    expire: int = 86400
    min_ttl: int = 0


class DnsOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options that apply until the next `reconfigure`. Durations are in nanoseconds."""

    domain: str = "consul."
    alt_domain: str = ""
    recursors: tuple[str, ...] = ()
    """Addresses in the form `ip[:port]`."""
    recursor_timeout: int = 2 * _SECOND
    recursor_strategy: str = "sequential"
    allow_stale: bool = True
    max_stale: int = 87600 * 3600 * _SECOND
    node_ttl: int = 0
    service_ttl: dict[str, int] = {}
    enable_truncate: bool = False
    only_passing: bool = False
    disable_compression: bool = False
    udp_answer_limit: int = 3
    udp_size_limit: int = 1232
    """Size in bytes of the largest response over UDP to a client with a public address."""
    udp_size_limit_private: int = 4096
    """The same for all other clients."""
    a_record_limit: int = 0
    enable_additional_node_meta_txt: bool = True
    use_cache: bool = False
    cache_max_age: int = 0
    serve_stale_for: int = 0
    """Maximum age of catalog data that responses may contain while the catalog cannot be read. 0: respond SERVFAIL instead."""
    serve_stale_ttl: int = 5 * _SECOND
    """TTL of the records in such responses."""
    soa: SoaOptions = SoaOptions()
    translate_wan_addrs: bool = False
    token: str = ""
    """ACL token for catalog reads."""
    max_cached_responses: int = 8192
    """Queries whose responses are cached, for UDP and TCP each. 0: no cache."""
    max_cached_bytes: int = 16 * 1024 * 1024
    max_recursor_sockets: int = 1024
    """Sockets that may wait for recursors. One client can use a quarter of them."""
    max_tcp_connections: int = 1024
    """Connections of clients over TCP. A reload does not change this limit."""

    @property
    def allows_stale_reads(self) -> bool:
        """Whether any server may execute the lookups."""
        return self.allow_stale or self.use_cache

    def zone(self) -> Name:
        return parse_name(self.domain)

    def alt_zone(self) -> Name:
        """Return the alternative domain, or an empty name if there is none."""
        return parse_name(self.alt_domain)

    def service_ttl_seconds(self, service: str) -> int:
        """Return the TTL of the exact service name, or else of the longest matching `prefix*`, or else 0."""
        service = service.lower()
        best, ttl = -1, 0
        for pattern, duration in self.service_ttl.items():
            pattern = pattern.lower()
            if pattern == service:
                return to_ttl(duration)
            if pattern.endswith("*") and service.startswith(pattern[:-1]) and len(pattern) > best:
                best, ttl = len(pattern), to_ttl(duration)
        return ttl


def to_ttl(duration: int) -> int:
    """Convert nanoseconds to a TTL: whole seconds within the range of the record field."""
    return max(0, min(duration // _SECOND, 2**31 - 1))


def parse_ttl(text: str) -> int:
    """Parse the TTL of a prepared query, and return it in seconds. Raises `InvalidDuration`."""
    return to_ttl(Duration.parse(text))


def parse_recursor(text: str) -> tuple[str, int]:
    """Parse `ip`, `ip:port` or `[ip6]:port` into host and port. Raises `ValueError`, also for an unspecified address."""
    host, port = text, str(_DNS_PORT)
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":") or port
    elif text.count(":") == 1:
        host, _, port = text.partition(":")
    address = ipaddress.ip_address(host)
    if address.is_unspecified:
        raise ValueError(f"recursor {text} is an unspecified address, expected the address of a DNS server")
    if not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"recursor {text} has an invalid port, expected a number from 1 to 65535")
    return str(address), int(port)
