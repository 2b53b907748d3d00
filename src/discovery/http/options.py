"""Options of the HTTP API that an operator can configure."""

import ipaddress
from functools import lru_cache

from discovery.base.identifiers import parse_ip
from discovery.model.blocking_waits import DEFAULT_WAIT_SECONDS, draw_wait
from discovery.model.records import Locality
from discovery.model.settings.sections import HttpConfig, Limits
from discovery.tasks import runtime

KIB = 1024
DEFAULT_BODY_SIZE = 512 * KIB


class HttpOptions(HttpConfig, frozen=True, kw_only=True):
    """Options that `HttpServer.reconfigure` replaces: the section `http_config` and related options. Durations are in seconds."""

    limits: Limits = Limits()
    """The configuration section `limits`. A reload does not change its `client_request_rate`, which is read only at the start."""
    discovery_max_stale: float = 0.0
    """If above 0, catalog and health queries without a consistency mode accept stale replies of at most this age."""
    default_query_time: float = DEFAULT_WAIT_SECONDS
    max_query_time: float = 600.0
    translate_wan_addrs: bool = False
    """Whether responses about other datacenters have WAN addresses. All responses then have `X-Consul-Translate-Addresses`."""
    locality: Locality | None = None
    """Place whose instances `?prefer-zone` selects. None on a server."""
    prometheus: bool = False
    """Whether metrics are served in the format of Prometheus (`telemetry.prometheus_retention_time` is above 0)."""
    enable_debug: bool = False
    """Whether profiles are served at `/debug/pprof/`."""
    coordinates: bool = True
    dns_domain: str = "consul"
    alt_domain: str = ""
    filter_unprintable_paths: bool = True
    ui_path: str = ""
    """Path of the web UI, with a slash at both ends. Empty: the web UI is disabled."""
    ui_dir: str = ""
    """Directory whose files replace those of the web UI."""
    ui_service_dashboard: str = ""
    """Template for the address of a service's dashboard."""
    enabled_features: tuple[str, ...] = ()
    """Names of the features that run in this agent, for the web UI."""
    response_cache_entries: int = 16384
    """Maximum number of encoded responses in the cache of the fast path. 0 disables the cache."""
    response_cache_bytes: int = 32 * KIB * KIB

    @property
    def max_body_size(self) -> int:
        """Limit in bytes for a body whose endpoint has no limit of its own."""
        return max(DEFAULT_BODY_SIZE, self.limits.txn_max_req_len)

    def can_write(self, client_address: str | None) -> bool:
        """Return whether `allow_write_http_from` lets this client write.

        Clients of a Unix socket have no address. The permissions of the socket file apply to them.
        """
        if not client_address or not self.allow_write_http_from:
            return True
        return _is_in_networks(client_address, self.allow_write_http_from)

    def wait_seconds(self, requested_ns: int) -> float:
        """Return the time in seconds after which a blocking query returns without a change."""
        return draw_wait(requested_ns / 1e9, runtime.current().rng, default=self.default_query_time, limit=self.max_query_time)


@lru_cache(maxsize=4096)
def _is_in_networks(client_address: str, networks: tuple[str, ...]) -> bool:
    address = parse_ip(client_address)
    return any(address in _parse_network(network) for network in networks)


@lru_cache(maxsize=4096)
def _parse_network(network: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    return ipaddress.ip_network(network, strict=False)
