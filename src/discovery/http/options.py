"""Options of the HTTP API that an operator can configure."""

import ipaddress
import random
from functools import cached_property

import msgspec

KIB = 1024
DEFAULT_BODY_SIZE = 512 * KIB


class HttpOptions(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Options that `HttpServer.reconfigure` can replace. Sizes are in bytes, durations in nanoseconds."""

    response_headers: dict[str, str] = {}
    allow_write_http_from: tuple[str, ...] = ()
    """Networks (CIDR) whose clients may write, that is, use methods other than GET, HEAD and OPTIONS. Empty: all clients."""
    allowed_origins: tuple[str, ...] = ()
    """Origins whose web pages may write, such as `https://ui.example.com`, or `*`. Pages of this agent always may."""
    has_newer_api: bool = False
    """Whether the responses are those of Consul 2.1 where they contradict those of 1.8."""
    block_endpoints: tuple[str, ...] = ()
    """Path prefixes for which the API returns 403."""
    max_connections_per_client: int = 200
    """Maximum number of open connections from one address. 0: no limit."""
    client_request_rate: float = -1.0
    """Requests per second from one address, beyond which they wait. A negative value means no limit. Read at the start."""
    kv_max_value_size: int = 512 * KIB
    txn_max_request_size: int = 512 * KIB
    use_cache: bool = True
    """If false, `?cached` is ignored."""
    discovery_max_stale: int = 0
    """If above 0, catalog and health queries without a consistency mode accept stale replies of at most this age."""
    default_query_time: int = 300 * 10**9
    max_query_time: int = 600 * 10**9
    translate_wan_addrs: bool = False
    """Adds the header `X-Consul-Translate-Addresses`. The servers translate the addresses."""
    prometheus: bool = False
    """Serves the metrics for Prometheus (`telemetry.prometheus_retention_time` above 0)."""
    enable_debug: bool = False
    """Serves the profiles at `/debug/pprof/`."""
    coordinates: bool = True
    dns_domain: str = "consul"
    filter_unprintable_paths: bool = True
    ui_path: str = ""
    """Path of the web interface, with a slash at both ends. Empty: the web interface is off."""
    ui_dir: str = ""
    """Folder whose files replace those of the web interface."""
    ui_service_dashboard: str = ""
    """Template for the address of a service's dashboard."""
    response_cache_entries: int = 16384
    """Maximum number of encoded responses in the cache of the fast path. 0 disables the cache."""
    response_cache_bytes: int = 32 * KIB * KIB

    @property
    def max_body_size(self) -> int:
        """Limit for a body whose endpoint has no limit of its own."""
        return max(DEFAULT_BODY_SIZE, self.txn_max_request_size)

    @property
    def body_budget(self) -> int:
        """Limit for the bodies of all requests in progress."""
        return max(128 * KIB * KIB, 4 * self.max_body_size, 4 * self.kv_max_value_size)

    @cached_property
    def _write_networks(self) -> list[ipaddress.IPv4Network | ipaddress.IPv6Network]:
        return [ipaddress.ip_network(network, strict=False) for network in self.allow_write_http_from]

    def can_write(self, client_address: str | None) -> bool:
        """Return whether `allow_write_http_from` lets this client write.

        Clients of a Unix socket have no address. The permissions of the socket file apply to them.
        """
        if not client_address or not self.allow_write_http_from:
            return True
        address = ipaddress.ip_address(client_address.partition("%")[0])
        if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
            address = address.ipv4_mapped
        return any(address in network for network in self._write_networks)

    def wait_seconds(self, requested_ns: int) -> float:
        """Return the time in seconds after which a blocking query returns without a change.

        This is the requested time (0: the default), limited to `max_query_time`, plus a random part of at most a sixteenth. The
        random part prevents that many clients repeat their queries at the same moment.
        """
        wait_ns = min(requested_ns, self.max_query_time) if requested_ns > 0 else self.default_query_time
        return (wait_ns + random.uniform(0, wait_ns / 16)) / 1e9
