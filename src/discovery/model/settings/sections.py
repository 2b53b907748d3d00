"""Configuration sections that lower-level packages need, which may not import `config`.

All other sections are in `config/options.py`.
"""

from typing import Annotated

import msgspec

from .value_types import ValueType

Seconds = Annotated[float, ValueType.DURATION]
"""A duration, configured as text such as `1h30m`."""
SecondsByName = Annotated[dict[str, float], ValueType.DURATIONS]


class Section(msgspec.Struct, frozen=True, kw_only=True):
    """A section of the configuration."""


class Soa(Section, frozen=True, kw_only=True):
    """Fields of the SOA record, in whole seconds."""

    refresh: int = 3600
    retry: int = 600
    expire: int = 86400
    min_ttl: int = 0


class DnsConfig(Section, frozen=True, kw_only=True):
    allow_stale: bool = True
    max_stale: Seconds = 87600 * 3600.0
    node_ttl: Seconds = 0.0
    service_ttl: SecondsByName = {}
    enable_truncate: bool = False
    only_passing: bool = False
    disable_compression: bool = False
    udp_answer_limit: int = 3
    udp_size_limit: int = 1232
    """Maximum size in bytes of a UDP response to a client with a public address.

    Consul has neither this option nor `udp_size_limit_private`: its responses are as large as the client allows.
    """
    udp_size_limit_private: int = 4096
    """Maximum size in bytes of a UDP response to a client with a loopback or private address."""
    a_record_limit: int = 0
    recursor_timeout: Seconds = 2.0
    recursor_strategy: str = "sequential"
    enable_additional_node_meta_txt: bool = True
    use_cache: bool = False
    cache_max_age: Seconds = 0.0
    serve_stale_for: Seconds = 0.0
    """Maximum age of cached data that DNS may answer from while no server is reachable.

    The value 0 disables such answers. Consul does not have this option.
    """
    serve_stale_ttl: Seconds = 5.0
    reuse_port: bool = False
    """Whether several agents may listen on the same DNS address. Consul does not have this option."""
    soa: Soa = Soa()


class HttpConfig(Section, frozen=True, kw_only=True):
    block_endpoints: tuple[str, ...] = ()
    """Prefixes of the HTTP paths for which requests are rejected with status 403."""
    response_headers: dict[str, str] = {}
    allow_write_http_from: tuple[str, ...] = ()
    """Networks, in CIDR notation, from which HTTP clients may send writes."""
    use_cache: bool = True
    allowed_origins: tuple[str, ...] = ()
    """Origins of the web pages that may send writes through a browser. Consul has no such option."""


class RequestLimits(Section, frozen=True, kw_only=True):
    """Limits for the requests that this server executes, per second. A negative value means no limit."""

    mode: str = "disabled"
    """`enforcing` rejects requests above the limits, `permissive` only logs them."""
    read_rate: float = -1.0
    write_rate: float = -1.0


class Limits(Section, frozen=True, kw_only=True):
    """Limits for clients. Sizes are in bytes."""

    grpc_max_conns_per_client: int = 100
    xds_max_streams: int = 700
    http_max_conns_per_client: int = 200
    https_handshake_timeout: Seconds = 5.0
    rpc_handshake_timeout: Seconds = 5.0
    rpc_max_conns_per_client: int = 100
    rpc_client_timeout: Seconds = 60.0
    rpc_rate: float = -1.0
    """Maximum number of requests per second that this agent sends to servers. A negative value means no limit."""
    rpc_max_burst: int = 1000
    request_limits: RequestLimits = RequestLimits()
    client_request_rate: float = -1.0
    """Maximum number of requests per second from one client address. Further requests wait.

    A negative value means no limit. Consul has no such option.
    """
    max_memory: str = ""
    """Memory that a server may use, such as `2GiB`. Empty means that of its cgroup or machine. Consul has no such option."""
    kv_max_value_size: int = 512 * 1024
    txn_max_req_len: int = 512 * 1024
