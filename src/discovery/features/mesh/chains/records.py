"""Compiled discovery chains: the routers, splitters and resolvers that apply to requests for a service.

Source: Consul's documentation of the discovery chain API. Field order and omitted fields are those of Consul 1.16.4.
"""

from typing import Any

import msgspec

from discovery.model.records import MeshGateway, Record, TransparentProxy
from discovery.syntax.duration import Duration, Nanoseconds
from discovery.syntax.field_names import always, null


class HeaderModifiers(Record, frozen=True, kw_only=True):
    add: dict[str, str] | None = None
    set: dict[str, str] | None = None
    remove: list[str] | None = None


class RouteHeader(Record, frozen=True, kw_only=True):
    name: str = always(str)
    present: bool = False
    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    regex: str = ""
    invert: bool = False


class RouteQueryParam(Record, frozen=True, kw_only=True):
    name: str = always(str)
    present: bool = False
    exact: str = ""
    regex: str = ""


class RouteHTTP(Record, frozen=True, kw_only=True):
    path_exact: str = ""
    path_prefix: str = ""
    path_regex: str = ""
    header: list[RouteHeader] | None = None
    query_param: list[RouteQueryParam] | None = None
    methods: list[str] | None = None
    case_insensitive: bool = False


class RouteMatch(Record, frozen=True, kw_only=True):
    http: RouteHTTP | None = None


class RouteDestination(Record, frozen=True, kw_only=True):
    request_timeout: Duration | None = None
    service: str = ""
    service_subset: str = ""
    namespace: str = ""
    prefix_rewrite: str = ""
    num_retries: int = 0
    retry_on_connect_failure: bool = False
    retry_on_status_codes: list[int] | None = None
    partition: str = ""
    idle_timeout: Duration | None = None
    retry_on: list[str] | None = None
    request_headers: HeaderModifiers | None = None
    response_headers: HeaderModifiers | None = None


class ServiceRoute(Record, frozen=True, kw_only=True):
    match: RouteMatch | None = None
    destination: RouteDestination | None = None


class ResolverSubset(Record, frozen=True, kw_only=True):
    filter: str = ""
    only_passing: bool = False


class ChainTarget(Record, frozen=True, kw_only=True):
    """Set of service instances that a resolver can select."""

    id: str
    service: str
    service_subset: str = ""
    namespace: str
    partition: str = ""
    datacenter: str
    mesh_gateway: MeshGateway
    subset: ResolverSubset
    transparent_proxy: TransparentProxy = always(TransparentProxy)
    peer: str = ""
    connect_timeout: Duration | None = None
    external: bool = False
    sni: str = msgspec.field(name="SNI")
    name: str


class ChainFailover(Record, frozen=True, kw_only=True):
    targets: list[str]
    policy: dict[str, Any] | None = None


class ChainResolver(Record, frozen=True, kw_only=True):
    connect_timeout: Duration
    request_timeout: Nanoseconds | None = None
    default: bool = False
    target: str
    failover: ChainFailover | None = None


class ChainRoute(Record, frozen=True, kw_only=True):
    definition: ServiceRoute
    next_node: str


class ChainSplit(Record, frozen=True, kw_only=True):
    """One branch of a splitter: `weight` percent of the requests go to `next_node`.

    `definition` is the split from the config entry, plus the header changes of any outer splits that lead to it.
    """

    weight: int | float
    next_node: str
    definition: dict[str, Any] | None = None


class ChainNode(Record, frozen=True, kw_only=True):
    """Router, splitter or resolver, depending on `type`. Only the field for this type is set."""

    type: str
    name: str
    routes: list[ChainRoute] | None = None
    splits: list[ChainSplit] | None = None
    resolver: ChainResolver | None = None
    load_balancer: dict[str, Any] | None = None


class Chain(Record, frozen=True, kw_only=True):
    service_name: str
    namespace: str
    partition: str = ""
    datacenter: str
    customization_hash: str = ""
    default: bool = False
    protocol: str
    service_meta: dict[str, str] | None = None
    envoy_extensions: list[dict[str, Any]] | None = None
    start_node: str
    nodes: dict[str, ChainNode]
    targets: dict[str, ChainTarget]
    auto_virtual_ips: list[str] | None = always(null, name="AutoVirtualIPs")
    manual_virtual_ips: list[str] | None = always(null, name="ManualVirtualIPs")


class ChainOverrides(Record, frozen=True, kw_only=True):
    """Settings of a request that replace those of the config entries."""

    override_mesh_gateway: MeshGateway = always(MeshGateway)
    override_protocol: str = always(str)
    override_connect_timeout: Duration | None = always(null)
