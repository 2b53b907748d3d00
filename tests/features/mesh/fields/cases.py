"""For each field, a situation, another value, and what a user then observes."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from typing import Any, Final, NamedTuple

from discovery.validation.unsupported_fields import RAW_OVERRIDES
from tests.framework.agents import Agent

from .observing import PROXY_ID, read_api, read_bootstrap, read_resources
from .paths import SERVICE, join

WARNING: Final = "the write gets a warning"
REFUSAL: Final = "the write gets 400"


class Situation(NamedTuple):
    """`documents` are the entries and the registration by their kind, in the order of their writes."""

    name: str
    documents: Mapping[str, dict[str, Any]]
    observe: Callable[[Agent], list[str]] = read_resources

    def extend(self, name: str, **documents: dict[str, Any]) -> Situation:
        """Return a situation with further or other documents. A keyword has `_` for the `-` of its kind."""
        return Situation(name, {**self.documents, **{key.replace("_", "-"): each for key, each in documents.items()}})


class Row(NamedTuple):
    """`expected` is `WARNING`, `REFUSAL`, or describes the end of a line that only the new value causes.

    In it, a space stands for any text, and `!` at the start for a line that disappears. `others` are fields that the value needs.
    """

    path: str
    value: object
    expected: str
    others: Mapping[str, object] = {}


def _below(path: str, rows: list[Row], place: str = "", **others: object) -> list[Row]:
    """Return the rows for the fields of the object at `path`. `place` precedes the lines that they expect."""
    return [
        Row(
            join(path, row.path),
            row.value,
            row.expected if row.expected in (WARNING, REFUSAL) else f"{place} {row.expected}".lstrip(),
            {join(path, name): value for name, value in {**others, **row.others}.items()},
        )
        for row in rows
    ]


# --- Situations. `test_fields.py` registers the instances, and gives `api` and `other` the protocol HTTP. ---

_UPSTREAM: Final = {"DestinationName": "api", "LocalBindPort": 1234}
_SUBSETS: Final = {"v1": {"Filter": "Service.Meta.version == 1"}, "v2": {}}
_PARENTS: Final = [{"Name": "edge"}]


def _sidecar(**proxy: object) -> dict[str, Any]:
    settings = {"DestinationServiceName": "web", "LocalServicePort": 80, "Upstreams": [_UPSTREAM], **proxy}
    return {"ID": PROXY_ID, "Name": "web-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": settings}


def _gateway(kind: str, **documents: dict[str, Any]) -> Situation:
    tagged = {"wan": {"Address": "10.0.8.1", "Port": 8444}}
    service = {"ID": PROXY_ID, "Name": "edge", "Kind": kind, "Port": 8443, "TaggedAddresses": tagged}
    return Situation(kind, {"proxy-defaults": {"Name": "global"}, SERVICE: service}).extend(kind, **documents)


EMPTY: Final = Situation("nothing", {})
SIDECAR: Final = EMPTY.extend(
    "sidecar", proxy_defaults={"Name": "global"}, mesh={"Name": "mesh"}, service_defaults={"Name": "web"}, service=_sidecar()
)
HTTP_SIDECAR: Final = SIDECAR.extend("HTTP sidecar", service_defaults={"Name": "web", "Protocol": "http"})
BOOTSTRAP: Final = SIDECAR._replace(name="bootstrap", observe=read_bootstrap)
REMOTE: Final = SIDECAR.extend("remote upstream", service=_sidecar(Upstreams=[_UPSTREAM | {"Datacenter": "dc2"}]))
PEERED: Final = SIDECAR.extend("upstream in a peer", service=_sidecar(Upstreams=[_UPSTREAM | {"DestinationPeer": "east"}]))
CALLER: Final = SIDECAR.extend(
    "caller", service_defaults={"Name": "db"}, service=_sidecar(Upstreams=[_UPSTREAM | {"DestinationName": "db"}])
)
TRANSPARENT: Final = CALLER.extend("transparent caller", service=_sidecar(Mode="transparent", Upstreams=None))
_RESOLVER: Final = {"Name": "api", "Subsets": _SUBSETS}
RESOLVER: Final = SIDECAR.extend("resolver", service_resolver=_RESOLVER)
FAILOVER: Final = SIDECAR.extend("failover", service_resolver=_RESOLVER | {"Failover": {"*": {"ServiceSubset": "v2"}}})
ROUTER: Final = RESOLVER.extend("router", service_router={"Name": "api"})
SPLITTER: Final = RESOLVER.extend(
    "splitter", service_splitter={"Name": "api", "Splits": [{"Weight": 60}, {"Weight": 40, "ServiceSubset": "v2"}]}
)
INTENTIONS: Final = HTTP_SIDECAR.extend(
    "intentions",
    service_intentions={"Name": "web", "Sources": [{"Name": "a", "Action": "allow"}, {"Name": "*", "Action": "deny"}]},
)
MESH_GATEWAY: Final = _gateway("mesh-gateway", service_resolver=_RESOLVER)
TERMINATING: Final = _gateway(
    "terminating-gateway",
    mesh={"Name": "mesh"},
    service_defaults={"Name": "bank", "Protocol": "http"},
    service_resolver={"Name": "bank"},
    terminating_gateway={"Name": "edge", "Services": [{"Name": "bank"}]},
)
INGRESS: Final = _gateway(
    "ingress-gateway",
    mesh={"Name": "mesh"},
    service_resolver=_RESOLVER,
    ingress_gateway={"Name": "edge", "Listeners": [{"Port": 8000, "Protocol": "http", "Services": [{"Name": "api"}]}]},
)
_LISTENER: Final = {"Name": "first", "Port": 8000, "Protocol": "http"}
API_GATEWAY: Final = _gateway(
    "api-gateway",
    mesh={"Name": "mesh"},
    service_resolver=_RESOLVER,
    api_gateway={"Name": "edge", "Listeners": [_LISTENER]},
    http_route={"Name": "r", "Parents": _PARENTS, "Rules": [{"Services": [{"Name": "api"}, {"Name": "other"}]}]},
)
TCP_GATEWAY: Final = _gateway(
    "api-gateway",
    api_gateway={"Name": "edge", "Listeners": [_LISTENER | {"Protocol": "tcp"}]},
    tcp_route={"Name": "r", "Parents": _PARENTS, "Services": [{"Name": "db"}]},
)._replace(name="TCP route")
_FILES: Final = {"Kind": "file-system-certificate", "Name": "files"}
TLS_GATEWAY: Final = API_GATEWAY.extend(
    "TLS listener",
    file_system_certificate={"Name": "files", "Certificate": "/a.pem", "PrivateKey": "/a.key"},
    api_gateway={"Name": "edge", "Listeners": [_LISTENER | {"TLS": {"Certificates": [_FILES]}}]},
)
PLAIN: Final = Situation(
    "service", {SERVICE: {"ID": PROXY_ID, "Name": "shop", "Port": 80}}, partial(read_api, path="health/connect/shop")
)

# --- Objects that occur in several places ---

_SCOPE: Final = [Row("Namespace", "team", REFUSAL), Row("Partition", "team", REFUSAL)]
_LIMITS: Final = [
    Row("MaxConnections", 11, "thresholds.max_connections=11"),
    Row("MaxPendingRequests", 12, "thresholds.max_pending_requests=12"),
    Row("MaxConcurrentRequests", 13, "thresholds.max_requests=13"),
]
_PASSIVE_CHECK: Final = _below(
    "PassiveHealthCheck",
    [
        Row("Interval", "21s", "interval=21s"),
        Row("MaxFailures", 22, ".consecutive_5xx=22"),
        Row("EnforcingConsecutive5xx", 23, "enforcing_consecutive_5xx=23"),
        Row("EnforcingConsecutiveGatewayFailure", 24, "enforcing_consecutive_gateway_failure=24"),
        Row("Consecutive5xx", 25, ".consecutive_5xx=25"),
        Row("ConsecutiveGatewayFailure", 26, ".consecutive_gateway_failure=26"),
        Row("MaxEjectionPercent", 27, "max_ejection_percent=27"),
        Row("BaseEjectionTime", "28s", "base_ejection_time=28s"),
    ],
    "outlier_detection",
)
_ALL_LIMITS: Final = _LIMITS + _PASSIVE_CHECK
_CIPHER: Final = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
_SDS: Final = Row("SDS", {"ClusterName": "vault", "CertResource": "a"}, REFUSAL)
_JWT: Final = Row("JWT", {"Providers": [{"Name": "login"}]}, REFUSAL)
_AUTHORIZATION: Final = Row("ExtAuthz", {"Enabled": True}, REFUSAL)
_RAW: Final = '{"name": "raw"}'
_HTTP2: Final = "http2_protocol_options={}"
_BALANCED: Final = "connection_balance_config.exact_balance={}"
_LOCAL_GATEWAY: Final = "endpoints: api.default.dc2. address=10.0.9.1"


def _list_tls_rows(prefix: str = "TLS") -> list[Row]:
    return [
        Row(f"{prefix}MinVersion", "TLSv1_3", "tls_minimum_protocol_version=TLSv1_3"),
        Row(f"{prefix}MaxVersion", "TLSv1_2", "tls_maximum_protocol_version=TLSv1_2"),
        Row("CipherSuites", [_CIPHER], "cipher_suites=ECDHE-RSA-AES128-GCM-SHA256"),
    ]


def _list_header_rows(path: str, direction: str) -> list[Row]:
    rows = [
        Row("Add", {"x-a": "added"}, f"{direction}_headers_to_add.header.value=added"),
        Row("Set", {"x-a": "b"}, f"{direction}_headers_to_add.append_action=OVERWRITE_IF_EXISTS_OR_ADD"),
        Row("Remove", ["x-a"], f"{direction}_headers_to_remove=x-a"),
    ]
    return _below(path, rows)


def _list_text_rows(place: str, *kinds: str) -> list[Row]:
    """Return the rows of a condition on a header or a parameter."""
    rows = [Row(kind, "text", f"{kind.lower()}=text") for kind in kinds]
    rows += [Row("Present", True, "present_match=True"), Row("Name", "x-b", "name=x-b", {"Present": True})]
    return [Row(row.path, row.value, f"{place} {row.expected}", {"Name": "x-a", **row.others}) for row in rows]


_HEADERS: Final = _list_header_rows("RequestHeaders", "request") + _list_header_rows("ResponseHeaders", "response")
_RETRIES: Final = [
    Row("NumRetries", 7, "retry_policy.num_retries=7"),
    Row("RetryOn", ["reset"], "retry_policy.retry_on=reset"),
    Row("RetryOnConnectFailure", True, "retry_policy.retry_on=connect-failure"),
    Row("RetryOnStatusCodes", [502], "retry_policy.retriable_status_codes=502"),
]
_TIMEOUTS: Final = [Row("RequestTimeout", "31s", "route.timeout=31s"), Row("IdleTimeout", "32s", "route.idle_timeout=32s")]

# --- Settings of a proxy: in its registration, in service-defaults and in proxy-defaults ---

_EXPOSED_PATH: Final = [
    Row("ListenerPort", 21501, "listener:exposed port_value=21501"),
    Row("Path", "/metrics", "routes:exposed match.path=/metrics"),
    Row("LocalPathPort", 9102, "cluster:exposed port_value=9102"),
    Row("Protocol", "http2", f"cluster:exposed {_HTTP2}"),
    Row("Protocol", "HTTP2", f"cluster:exposed {_HTTP2}"),
    Row("ParsedFromCheck", True, "listener:exposed source_prefix_ranges.address_prefix=127.0.0.0"),
]
_EXPOSED: Final[dict[str, Any]] = {"Path": "/a", "ListenerPort": 21500, "LocalPathPort": 81}
_PROXY_FIELDS: Final = [
    *_below("Expose.Paths", _EXPOSED_PATH, **_EXPOSED),
    Row("Mode", "transparent", "listener:outbound_listener port_value=15001"),
    Row("TransparentProxy.OutboundListenerPort", 15002, "listener:outbound port_value=15002", {"Mode": "transparent"}),
    Row("EnvoyExtensions", [{"Name": "builtin/lua"}], REFUSAL),
    Row("EnvoyExtensions", [{"Name": "builtin/property-override"}], WARNING),
]
_INBOUND: Final = [
    ("Protocol", "protocol", "http", "listener:public rds.route_config_name=public_listener"),
    ("MaxInboundConnections", "max_inbound_connections", 41, "listener:public max_connections=41"),
    # By default, Envoy opens at most 1,024 connections to a cluster.
    ("MaxInboundConnections", "max_inbound_connections", 5000, "cluster: thresholds.max_connections=5000"),
    ("LocalConnectTimeoutMs", "local_connect_timeout_ms", 42_000, "cluster: connect_timeout=42s"),
    ("LocalRequestTimeoutMs", "local_request_timeout_ms", 43_000, "routes:public route.timeout=43s"),
    ("MaxRequestHeadersKB", "max_request_headers_kb", 44, "listener:public max_request_headers_kb=44"),
    ("BalanceInboundConnections", "balance_inbound_connections", "exact_balance", f"listener:public {_BALANCED}"),
]
_INBOUND_FIELDS: Final = [Row(field, value, expected, {"Protocol": "http"}) for field, _, value, expected in _INBOUND]
_SIDECAR_KEYS: Final = [
    *(Row(key, value, expected, {"protocol": "http"}) for _, key, value, expected in _INBOUND),
    Row("bind_address", "10.0.7.1", "listener:public address=10.0.7.1"),
    Row("bind_port", 20001, "listener:public port_value=20001"),
    Row("local_idle_timeout_ms", 45_000, "listener:public idle_timeout=45s"),
    Row("local_idle_timeout_ms", 45_000, "routes:public route.idle_timeout=45s", {"protocol": "http"}),
    *(Row(key, _RAW, REFUSAL) for key in RAW_OVERRIDES),
    Row("envoy_bootstrap_json_tpl", _RAW, REFUSAL),
    Row("envoy_listener_tracing_json", _RAW, WARNING),
    Row("envoy_telemetry_collector_bind_socket_dir", "/run", WARNING),
    Row("xds_fetch_timeout_ms", 1000, WARNING),
    Row("telemetry", {"statsd_address": "10.0.7.1:8125"}, WARNING),
]
_BOOTSTRAP_KEYS: Final = [
    Row("envoy_statsd_url", "udp://10.0.7.1:8125", "stats_sinks.name=envoy.stat_sinks.statsd"),
    Row("envoy_dogstatsd_url", "udp://10.0.7.1:8125", "stats_sinks.name=envoy.stat_sinks.dog_statsd"),
    Row("envoy_stats_tags", ["team=blue"], "stats_tags.fixed_value=blue"),
    Row("envoy_stats_flush_interval", "7s", "stats_flush_interval=7. s"),
    Row("envoy_stats_config_json", _RAW, "stats_config.name=raw"),
    Row("envoy_prometheus_bind_addr", "0.0.0.0:9102", "listeners.name=envoy_prometheus:0.0.0.0:9102"),
    Row("envoy_prometheus_bind_addr", "0.0.0.0:9102", "stat_prefix=envoy_prometheus_metrics"),
    Row("envoy_stats_bind_addr", "0.0.0.0:9102", "listeners.name=envoy_stats:0.0.0.0:9102"),
    Row("envoy_stats_bind_addr", "0.0.0.0:9102", "stat_prefix=envoy_metrics"),
    Row("envoy_ready_bind_addr", "0.0.0.0:9102", "listeners.name=envoy_ready:0.0.0.0:9102"),
    Row("envoy_extra_static_clusters_json", _RAW, "static_resources.clusters.name=raw"),
    Row("envoy_extra_static_listeners_json", _RAW, "static_resources.listeners.name=raw"),
    Row("envoy_extra_stats_sinks_json", _RAW, "stats_sinks.name=raw"),
    Row("envoy_tracing_json", _RAW, "tracing.name=raw"),
]


def _list_bind_rows(prefix: str) -> list[Row]:
    return [
        Row(f"{prefix}_bind_addresses", {"lan": {"address": "10.0.7.1", "port": 8445}}, "listener: address=10.0.7.1"),
        Row(f"{prefix}_bind_tagged_addresses", True, "listener: address=10.0.8.1"),
        Row(f"{prefix}_no_default_bind", True, "!listener: address=0.0.0.0"),
    ]


_GATEWAY_KEYS: Final = [
    *_list_bind_rows("envoy_gateway"),
    *_list_bind_rows("envoy_mesh_gateway"),
    Row("connect_timeout_ms", 46_000, "cluster:api. connect_timeout=46s"),
    Row("connect_timeout_ms", 46_000, "cluster:dc2. connect_timeout=46s"),
    Row("envoy_dns_discovery_type", "strict_dns", WARNING),
    Row("envoy_gateway_remote_tcp_enable_keepalive", True, WARNING),
    *(Row(f"envoy_gateway_remote_tcp_keepalive_{name}", 5, WARNING) for name in ("time", "interval", "probes")),
]
_UPSTREAM_KEYS: Final = [
    Row("protocol", "http2", f"cluster: api. {_HTTP2}"),
    Row("connect_timeout_ms", 47_000, "cluster: api. connect_timeout=47s"),
    Row("balance_outbound_connections", "exact_balance", f"listener:api {_BALANCED}"),
    *(Row(key, _RAW, REFUSAL) for key in RAW_OVERRIDES),
    Row("limits.max_connections", 11, "cluster:api. thresholds.max_connections=11"),
    Row("limits.max_pending_requests", 12, "cluster:api. thresholds.max_pending_requests=12"),
    Row("limits.max_concurrent_requests", 13, "cluster:api. thresholds.max_requests=13"),
    Row("passive_health_check.interval", "21s", "cluster:api. interval=21s"),
    Row("passive_health_check.max_failures", 22, "cluster:api. .consecutive_5xx=22"),
    Row("passive_health_check.enforcing_consecutive_5xx", 23, "cluster:api. enforcing_consecutive_5xx=23"),
    Row("passive_health_check.max_ejection_percent", 27, "cluster:api. max_ejection_percent=27"),
    Row("passive_health_check.base_ejection_time", "28s", "cluster:api. base_ejection_time=28s"),
]
_UPSTREAM_CONFIG: Final = [
    *_SCOPE,
    Row("EnvoyListenerJSON", _RAW, REFUSAL),
    Row("EnvoyClusterJSON", _RAW, REFUSAL),
    Row("Protocol", "http2", f"cluster: api. {_HTTP2}"),
    Row("ConnectTimeoutMs", 47_000, "cluster: api. connect_timeout=47s"),
    Row("BalanceOutboundConnections", "exact_balance", f"listener:api {_BALANCED}"),
    *_below("Limits", _ALL_LIMITS, "cluster:api."),
    *(row._replace(expected=f"cluster:api. {row.expected}") for row in _PASSIVE_CHECK),
]
_GATEWAY_MODE: Final = [Row("MeshGateway.Mode", "local", _LOCAL_GATEWAY)]
_UPSTREAM_FIELDS: Final = [
    Row("DestinationName", "db", "endpoints:db. address=10.0.2.1"),
    Row("DestinationType", "prepared_query", "cluster: .name=api.default.dc1.query. "),
    Row("Datacenter", "dc2", "endpoints: address=10.2.1.1"),
    Row("LocalBindAddress", "10.0.7.1", "listener:api address=10.0.7.1"),
    Row("LocalBindPort", 1235, "listener:api port_value=1235"),
    Row("LocalBindSocketPath", "/run/api", "listener:api pipe.path=/run/api", {"LocalBindPort": 0}),
    Row("LocalBindSocketMode", "0600", "listener:api pipe.mode=384", {"LocalBindPort": 0, "LocalBindSocketPath": "/run/api"}),
    Row("DestinationName", "*", WARNING, {"CentrallyConfigured": True}),
    Row("DestinationNamespace", "team", WARNING),
    Row("DestinationPartition", "team", WARNING),
    Row("DestinationPeer", "east", "listener:api?peer=east port_value=1234"),
    Row("DestinationPort", "admin", WARNING),
    Row("CentrallyConfigured", True, "!listener:api port_value=1234", {"LocalBindPort": 0}),
    *_below("Config", _UPSTREAM_KEYS),
]
_EXPOSING: Final = {f"Expose.Paths.{name}": value for name, value in _EXPOSED.items()}
_ACCESS_LOGS: Final = [
    Row("Enabled", True, "access_log.name=envoy.access_loggers.stdout"),
    Row("Type", "stderr", "access_log.name=envoy.access_loggers.stderr"),
    Row("Path", "/a.log", "path=/a.log", {"Type": "file"}),
    Row("JSONFormat", '{"a": "b"}', "json_format.a=b"),
    Row("TextFormat", "text", "text_format_source.inline_string=text\n"),
]
_REGISTERED_FIELDS: Final = [
    Row("DestinationServiceName", "other", "listener:public rds.route_config_name=public_listener"),
    Row("LocalServiceAddress", "10.0.7.1", "cluster:local_app address=10.0.7.1"),
    Row("LocalServiceAddress", "10.0.7.1", "cluster:exposed address=10.0.7.1", _EXPOSING),
    Row("LocalServicePort", 82, "cluster:local_app port_value=82"),
    Row("LocalServiceSocketPath", "/run/web", "cluster:local_app pipe.path=/run/web", {"LocalServicePort": 0}),
    Row("LocalServiceSocketPath", "/run/web", "cluster:exposed pipe.path=/run/web", {"LocalServicePort": 0, **_EXPOSING}),
    Row("Config.local_connect_timeout_ms", 42_000, "cluster:exposed connect_timeout=42s", _EXPOSING),
    Row("LocalServicePorts", [{"Name": "admin", "Port": 81, "Default": True}], WARNING),
    *_below("AccessLogs", _ACCESS_LOGS, "listener:public", Enabled=True),
    *_below("Upstreams", _UPSTREAM_FIELDS),
]


def _list_proxy_cases() -> Iterator[tuple[Situation, list[Row]]]:
    for path in ("service/Proxy", "service-defaults/", "proxy-defaults/"):
        yield SIDECAR, _below(path, _PROXY_FIELDS)
        yield REMOTE, _below(path, _GATEWAY_MODE)
        permissive = SIDECAR.extend("permissive mesh", mesh={"Name": "mesh", "AllowEnablingPermissiveMutualTLS": True})
        yield permissive, _below(path, [Row("MutualTLSMode", "permissive", WARNING)])
    for path in ("service/Proxy.Config", "proxy-defaults/Config"):
        yield SIDECAR, _below(path, _SIDECAR_KEYS)
        yield BOOTSTRAP, _below(path, _BOOTSTRAP_KEYS)
        yield MESH_GATEWAY, _below(path, _GATEWAY_KEYS)
        yield TERMINATING, _below(path, [Row("connect_timeout_ms", 46_000, "cluster:bank. connect_timeout=46s")])
    for situation in (TERMINATING, INGRESS, API_GATEWAY):
        yield situation, _below("service/Proxy.Config", _list_bind_rows("envoy_gateway"))
    yield SIDECAR, _below("service/Proxy", _REGISTERED_FIELDS)
    yield REMOTE, _below("service/Proxy.Upstreams", _GATEWAY_MODE)
    logging = SIDECAR.extend("access logs", service=_sidecar(AccessLogs={"Enabled": True}))
    yield logging, [Row("service/Proxy.AccessLogs.DisableListenerLogs", True, "!response_flag_filter.flags=NR")]
    yield MESH_GATEWAY, _below("service/Proxy", [Row("Mode", "transparent", WARNING)])
    for situation, path in product((INGRESS, API_GATEWAY), ("service/Proxy.Config", "proxy-defaults/Config")):
        yield situation, _below(path, [Row("envoy_gateway_trusted_hops", 2, "listener: xff_num_trusted_hops=2")])
    by_id = BOOTSTRAP._replace(name="-sidecar-for", observe=partial(read_bootstrap, flag="-sidecar-for=web-1"))
    yield by_id, [Row("service/Proxy.DestinationServiceID", "web-1", f"node.id={PROXY_ID}")]
    yield PLAIN, [Row("service/Connect.Native", True, "Service.Service=shop")]
    yield PLAIN, [Row("service/Connect.SidecarService", {}, "Service.Service=shop-sidecar-proxy")]


def _list_defaults_cases() -> Iterator[tuple[Situation, list[Row]]]:
    limit = Row("RateLimits", {"InstanceLevel": {"RequestsPerSecond": 10}}, REFUSAL)
    yield SIDECAR, _below("service-defaults/", [*_INBOUND_FIELDS, limit])
    yield TERMINATING, _below("service-defaults/", _INBOUND_FIELDS[1:-1])
    for path, others in (("Defaults", {}), ("Overrides", {"Name": "api"})):
        yield SIDECAR, _below(f"service-defaults/UpstreamConfig.{path}", _UPSTREAM_CONFIG, **others)
        yield REMOTE, _below(f"service-defaults/UpstreamConfig.{path}", _GATEWAY_MODE, **others)
    of_peer = Row("Peer", "east", "cluster: east.external connect_timeout=47s", {"Name": "api", "ConnectTimeoutMs": 47_000})
    yield PEERED, _below("service-defaults/UpstreamConfig.Overrides", [of_peer])
    enforcing = "PassiveHealthCheck.EnforcingConsecutive5xx"
    rows = [
        Row("Defaults.Name", "api", REFUSAL),
        Row("Defaults.Peer", "east", WARNING),
        Row("Overrides.Name", "api", "cluster: api. connect_timeout=47s", {"Overrides.ConnectTimeoutMs": 47_000}),
        Row(f"Overrides.{enforcing}", 0, "enforcing_consecutive_5xx=0", {"Overrides.Name": "api", f"Defaults.{enforcing}": 50}),
    ]
    yield SIDECAR, _below("service-defaults/UpstreamConfig", rows)
    # The setting for one upstream is more specific than that of the whole proxy.
    direct = _sidecar(Upstreams=[_UPSTREAM | {"Datacenter": "dc2"}], MeshGateway={"Mode": "none"})
    situation = REMOTE.extend("proxy with a mode", service=direct)
    yield situation, _below("service-defaults/UpstreamConfig.Overrides", _GATEWAY_MODE, Name="api")
    rows = [Row("ExternalSNI", "db.example.com", "cluster:db. sni=db.example.com"), Row("Protocol", "grpc", f"db. {_HTTP2}")]
    yield CALLER, _below("service-defaults/", rows)
    for kind in ("service-defaults", "proxy-defaults"):
        yield TRANSPARENT, [Row(f"{kind}/TransparentProxy.DialedDirectly", True, "map.10.0.2.1. value=direct:db")]
    rows = [Row("Addresses", ["10.0.7.2"], "endpoints:destination. address=10.0.7.2"), Row("Port", 444, "port_value=444")]
    yield TERMINATING, _below("service-defaults/Destination", rows, Addresses=["10.0.7.1"], Port=443)
    rows = [
        Row("FailoverPolicy", {"Mode": "order-by-locality"}, WARNING),
        Row("PrioritizeByLocality", {"Mode": "failover"}, WARNING),
    ]
    yield SIDECAR, _below("proxy-defaults/", rows)


# --- Routers, splitters and resolvers ---

_PATHS: Final = [
    Row("PathExact", "/a", "match.path=/a"),
    Row("PathPrefix", "/a", "match.prefix=/a"),
    Row("PathRegex", "/a.*", "match.safe_regex.regex=/a.*"),
]
_ROUTE_MATCH: Final = [
    *_PATHS,
    *_below("Header", _list_text_rows("match.headers", "Exact", "Prefix", "Suffix", "Regex")),
    Row("Header.Invert", True, "headers.invert_match=True", {"Header.Name": "x-a", "Header.Present": True}),
    *_below("QueryParam", _list_text_rows("match.query_parameters", "Exact", "Regex")),
    Row("Methods", ["GET", "PUT"], "match.headers regex=GET|PUT"),
    Row("CaseInsensitive", True, "match.case_sensitive=False"),
]
_ROUTE_DESTINATION: Final = [
    Row("Service", "other", "route.cluster=other. "),
    Row("ServiceSubset", "v1", "route.cluster=v1.api. "),
    Row("Namespace", "team", WARNING),
    Row("Partition", "team", REFUSAL),
    *_TIMEOUTS,
    *_RETRIES,
    *_HEADERS,
]
_SPLIT: Final = [
    Row("Service", "other", "name=other. "),
    Row("ServiceSubset", "v1", "name=v1.api. "),
    Row("Namespace", "team", WARNING),
    Row("Partition", "team", REFUSAL),
    *_HEADERS,
]
_TARGET: Final = [
    Row("Service", "other", "endpoints: other. address=10.0.3.1"),
    Row("ServiceSubset", "v1", "endpoints: v1.api. address=10.0.1.1", {"Service": "api"}),
    Row("Datacenter", "dc2", "endpoints: address=10.2.1.1"),
    Row("Peer", "east", "cluster: .name= other.default.east.external.unknown.consul", {"Service": "other"}),
    *_below("", _SCOPE, Service="other"),
]
_FAILOVER: Final = [
    Row("Service", "other", "endpoints: other. address=10.0.3.1", {"ServiceSubset": ""}),
    Row("ServiceSubset", "v1", "cluster:failover~ clusters= ~v1.api. "),
    Row("Namespace", "team", REFUSAL),
    Row("Datacenters", ["dc2"], "endpoints: address=10.2.1.1"),
    Row("Policy", {"Mode": "order-by-locality", "Regions": ["east"]}, WARNING),
    Row("SamenessGroup", "group", WARNING, {"ServiceSubset": ""}),
    *(row._replace(others={**row.others, "ServiceSubset": ""}) for row in _below("Targets", _TARGET)),
]
_COOKIE: Final = {"Field": "cookie", "FieldValue": "a"}
_HASH_POLICY: Final = [
    Row("Field", "header", "header.header_name=a", {"FieldValue": "a"}),
    Row("FieldValue", "b", "query_parameter.name=b", {"Field": "query_parameter"}),
    Row("CookieConfig.Session", True, "cookie.ttl=0s", _COOKIE),
    Row("CookieConfig.TTL", "33s", "cookie.ttl=33s", _COOKIE),
    Row("CookieConfig.Path", "/a", "cookie.path=/a", _COOKIE),
    Row("SourceIP", True, "connection_properties.source_ip=True"),
    Row("Terminal", True, "terminal=True", _COOKIE),
]
_RING: Final = {"LoadBalancer.Policy": "ring_hash"}
_CLUSTER_SETTINGS: Final = [
    Row("ConnectTimeout", "34s", "cluster: connect_timeout=34s"),
    Row("LoadBalancer.Policy", "random", "cluster: lb_policy=RANDOM"),
    Row("LoadBalancer.LeastRequestConfig.ChoiceCount", 5, "choice_count=5", {"LoadBalancer.Policy": "least_request"}),
]
_REQUEST_SETTINGS: Final = [
    Row("RequestTimeout", "31s", "routes: route.timeout=31s"),
    Row("LoadBalancer.RingHashConfig.MinimumRingSize", 2048, "cluster: minimum_ring_size=2048", _RING),
    Row("LoadBalancer.RingHashConfig.MaximumRingSize", 4096, "cluster: maximum_ring_size=4096", _RING),
    *(
        row._replace(others={**row.others, **_RING})
        for row in _below("LoadBalancer.HashPolicies", _HASH_POLICY, "routes: hash_policy")
    ),
]


def _list_routing_cases() -> Iterator[tuple[Situation, list[Row]]]:
    yield ROUTER, _below("service-router/Routes.Match.HTTP", _ROUTE_MATCH, "routes:api")
    yield ROUTER, _below("service-router/Routes.Destination", _ROUTE_DESTINATION, "routes:api")
    rewrite = Row("Destination.PrefixRewrite", "/b", "route.prefix_rewrite=/b", {"Match.HTTP.PathPrefix": "/a"})
    yield ROUTER, _below("service-router/Routes", [rewrite])
    yield SPLITTER, _below("service-splitter/Splits", _SPLIT, "routes:api weighted_clusters")
    splits = {"Splits": [{}, {"Weight": 30, "ServiceSubset": "v2"}]}
    yield SPLITTER, _below("service-splitter/", [Row("Splits.Weight", 70, "weighted_clusters.clusters.weight=7000", splits)])
    chosen = {"DefaultSubset": "v1"}
    rows = [
        Row("DefaultSubset", "v1", "routes:api route.cluster=v1.api. "),
        Row("Subsets.Filter", "Service.Meta.version == 2", "!endpoints: address=10.0.1.1", chosen),
        Row("Subsets.OnlyPassing", True, "endpoints: health_status=UNHEALTHY", chosen),
        Row("PrioritizeByLocality", {"Mode": "failover"}, WARNING),
        *_below("Redirect", [*_TARGET, Row("SamenessGroup", "group", WARNING)]),
    ]
    yield RESOLVER, _below("service-resolver/", [*rows, *_CLUSTER_SETTINGS, *_REQUEST_SETTINGS])
    yield FAILOVER, _below("service-resolver/Failover", _FAILOVER)
    for situation in (TERMINATING, INGRESS, API_GATEWAY):
        yield situation, _below("service-resolver/", [*_CLUSTER_SETTINGS[:2], *_REQUEST_SETTINGS[:4]])
    yield MESH_GATEWAY, _below("service-resolver/", _CLUSTER_SETTINGS)
    # It does not see requests, so it cannot hash them.
    balanced = MESH_GATEWAY.extend("balancing gateway", service_resolver=_RESOLVER | {"LoadBalancer": {"Policy": "random"}})
    yield balanced, [Row("service-resolver/LoadBalancer.Policy", "maglev", "!cluster: lb_policy= ")]
    dialed = TRANSPARENT.extend(
        "direct calls",
        service_defaults={"Name": "db", "TransparentProxy": {"DialedDirectly": True}},
        service_resolver={"Name": "db"},
    )
    yield dialed, [Row("service-resolver/ConnectTimeout", "34s", "cluster:direct:db connect_timeout=34s")]


# --- Intentions and the entry `mesh` ---

_PERMISSION_HTTP: Final = [
    Row("PathExact", "/a", "url_path.path.exact=/a"),
    Row("PathPrefix", "/a", "url_path.path.prefix=/a"),
    Row("PathRegex", "/a.*", "url_path.path.safe_regex.regex=/a.*"),
    *_below("Header", _list_text_rows("header", "Exact", "Prefix", "Suffix", "Contains", "Regex")),
    Row("Header.Invert", True, "not_rule.header.name=x-a", {"Header.Name": "x-a", "Header.Present": True}),
    Row("Header.IgnoreCase", True, "string_match.ignore_case=True", {"Header.Name": "x-a", "Header.Exact": "b"}),
    Row("Methods", ["GET", "PUT"], "header regex=GET|PUT"),
]
_PERMITTING: Final = {"Action": "", "Permissions.Action": "allow"}
_ONE_PATH: Final = {**_PERMITTING, "Permissions.HTTP.PathExact": "/a"}
_SOURCE: Final = [
    *_SCOPE,
    Row("Name", "b", "routes:public principal_name.suffix=/svc/b"),
    Row("Action", "deny", "!routes:public principals.authenticated.principal_name.suffix=/svc/a"),
    Row("Peer", "east", "!routes:public principals.authenticated.principal_name.suffix=/svc/a"),
    Row("SamenessGroup", "group", WARNING),
    Row("LegacyMeta", {"a": "b"}, REFUSAL),
    Row("Permissions.Action", "deny", "routes:public not_rule url_path.path.exact=/a", _ONE_PATH),
    Row("Permissions.JWT", _JWT.value, REFUSAL, _ONE_PATH),
    *(row._replace(others={**row.others, **_PERMITTING}) for row in _below("Permissions.HTTP", _PERMISSION_HTTP, "routes:")),
]
_NORMALIZATION: Final = _below(
    "mesh/HTTP.Incoming.RequestNormalization",
    [
        Row("InsecureDisablePathNormalization", True, "normalize_path=False"),
        Row("MergeSlashes", True, "merge_slashes=True"),
        Row("PathWithEscapedSlashesAction", "REJECT_REQUEST", "path_with_escaped_slashes_action=REJECT_REQUEST"),
        Row("HeadersWithUnderscoresAction", "DROP_HEADER", "headers_with_underscores_action=DROP_HEADER"),
    ],
    "listener:",
)


def _list_security_cases() -> Iterator[tuple[Situation, list[Row]]]:
    yield INTENTIONS, _below("service-intentions/", [*_below("Sources", _SOURCE), _JWT])
    listed = INTENTIONS._replace(name="list of intentions", observe=partial(read_api, path="connect/intentions"))
    yield listed, _below("service-intentions/Sources", [Row("Description", "text", "Description=text")])
    sanitizing = Row("mesh/HTTP.SanitizeXForwardedClientCert", True, "!forward_client_cert_details=APPEND_FORWARD")
    for situation in (HTTP_SIDECAR, TERMINATING):
        yield situation, [*_below("mesh/TLS.Incoming", _list_tls_rows(), "listener:public"), *_NORMALIZATION, sanitizing]
    for situation in (SIDECAR, INGRESS, API_GATEWAY):
        yield situation, _below("mesh/TLS.Outgoing", _list_tls_rows(), "cluster:api.")
    yield API_GATEWAY, _NORMALIZATION
    yield TRANSPARENT, [Row("mesh/TransparentProxy.MeshDestinationsOnly", True, "!cluster: .name=original-destination")]
    rows = [Row("ValidateClusters", True, WARNING), Row("Peering", {"PeerThroughMeshGateways": True}, REFUSAL)]
    yield SIDECAR, _below("mesh/", rows)


# --- Gateways ---

_LINK: Final = [
    Row("Name", "post", "endpoints:post. address=10.0.5.1"),
    Row("Namespace", "team", WARNING),
    Row("CAFile", "/ca.pem", "cluster:bank. trusted_ca.filename=/ca.pem"),
    Row("CertFile", "/b.pem", "certificate_chain.filename=/b.pem", {"CAFile": "/ca.pem", "KeyFile": "/a.key"}),
    Row("KeyFile", "/b.key", "private_key.filename=/b.key", {"CAFile": "/ca.pem", "CertFile": "/a.pem"}),
    Row("SNI", "bank.example.com", "cluster:bank. sni=bank.example.com", {"CAFile": "/ca.pem"}),
    Row("DisableAutoHostRewrite", True, "routes: auto_host_rewrite=False"),
]
_INGRESS_TLS: Final = [
    Row("TLS.Enabled", True, "listener:ingress tls_certificate_sds_secret_configs.name=leaf"),
    *_below("TLS", [*_list_tls_rows(), _SDS], "listener:ingress", Enabled=True),
]
_INGRESS_SERVICE: Final = [
    Row("Name", "other", "routes:8000 route.cluster=other. "),
    Row("Hosts", ["shop.example.com"], "routes:8000 domains=shop.example.com"),
    Row("Namespace", "team", WARNING),
    Row("Partition", "team", REFUSAL),
    Row("TLS.SDS", _SDS.value, REFUSAL, {"Hosts": ["shop.example.com"]}),
    *_HEADERS,
    *_ALL_LIMITS,
]
_INGRESS_LISTENER: Final = [
    Row("Port", 8001, "listener:ingress port_value=8001"),
    Row("Protocol", "tcp", "listener:ingress cluster=db. ", {"Services.Name": "db"}),
    *_INGRESS_TLS,
    *_below("Services", _INGRESS_SERVICE),
]
_API_LISTENER: Final = [
    Row("Hostname", "shop.example.com", "routes:8000 domains=shop.example.com"),
    Row("Port", 8001, "listener:api port_value=8001"),
    Row("Protocol", "tcp", "!listener:api route_config_name=8000"),
    Row("MaxRequestHeadersKB", 44, "listener:api max_request_headers_kb=44"),
    *_below("TLS", [_SDS]),
    *_below("Override", [_JWT]),
    *_below("Default", [_JWT]),
]
_NO_FILES: Final = "!secret: certificate_chain.filename=/a.pem"
_CERTIFICATE: Final = [
    *_SCOPE,
    Row("Kind", "inline-certificate", _NO_FILES),
    Row("Name", "missing", _NO_FILES),
    Row("SectionName", "first", WARNING),
]
_FILTERS: Final = [
    *_list_header_rows("Filters.Headers", "request"),
    *_list_header_rows("ResponseFilters.Headers", "response"),
    Row("Filters.URLRewrite.Path", "/b", "route.prefix_rewrite=/b"),
    *_below("Filters.RetryFilter", _RETRIES),
    *_below("Filters.TimeoutFilter", _TIMEOUTS),
    *_below("Filters", [_JWT, _AUTHORIZATION, Row("ExtProc", [{"StatPrefix": "a"}], REFUSAL)]),
]
_CONDITION: Final = [
    Row("Match", "regex", "safe_regex.regex=a"),
    Row("Name", "x-b", "name=x-b"),
    Row("Value", "b", "string_match.exact=b"),
]
_EXACT: Final = {"Match": "exact", "Name": "x-a", "Value": "a"}
_API_MATCH: Final = [
    *_below("Headers", [*_CONDITION, Row("Invert", True, "invert_match=True")], "match.headers", **_EXACT),
    *_below("Query", _CONDITION, "match.query_parameters", **_EXACT),
    Row("Method", "PUT", "match.headers regex=PUT"),
    Row("Path.Match", "exact", "match.path=/a", {"Path.Value": "/a"}),
    Row("Path.Value", "/b", "match.prefix=/b"),
]
_ROUTE_SERVICE: Final = [*_SCOPE, *_below("TLS", [_SDS]), *_below("Limits", _ALL_LIMITS, "cluster:")]


def _list_parent_rows(unbound: str) -> list[Row]:
    rows = [Row("Kind", "ingress-gateway", REFUSAL), Row("Name", "missing", unbound), Row("SectionName", "missing", unbound)]
    return _below("Parents", [*_SCOPE, *rows])


def _list_gateway_cases() -> Iterator[tuple[Situation, list[Row]]]:
    yield TERMINATING, _below("terminating-gateway/Services", _LINK)
    yield INGRESS, _below("ingress-gateway/", [*_INGRESS_TLS, *_below("Listeners", _INGRESS_LISTENER)])
    yield INGRESS, _below("ingress-gateway/Defaults", _ALL_LIMITS, "cluster:api.")
    own = {"Listeners.Services.PassiveHealthCheck.MaxFailures": 3}
    yield INGRESS, _below("ingress-gateway/", [Row("Defaults.PassiveHealthCheck.Interval", "21s", "interval=21s", own)])
    rows = [*_below("Listeners", _API_LISTENER), *_below("Defaults", _ALL_LIMITS, "cluster:api."), _AUTHORIZATION]
    rows += [Row("TLS.Enabled", True, "!listener:api route_config_name=8000"), *_below("TLS", [_SDS])]
    yield API_GATEWAY, _below("api-gateway/", rows)
    route = {**API_GATEWAY.documents["http-route"], "Parents": [{"Name": "edge", "SectionName": "second"}]}
    situation = API_GATEWAY.extend("route for one listener", http_route=route)
    yield situation, [Row("api-gateway/Listeners.Name", "second", "routes:8000 route.cluster=api. ")]
    rows = [*_below("TLS", _list_tls_rows()), *_below("Listeners.TLS", _list_tls_rows(""))]
    yield (
        TLS_GATEWAY,
        _below("api-gateway/", rows, "listener:api") + _below("api-gateway/Listeners.TLS.Certificates", _CERTIFICATE),
    )
    rows = [Row("Certificate", "/b.pem", "certificate_chain.filename=/b.pem"), Row("PrivateKey", "/b.key", "key.filename=/b.key")]
    yield TLS_GATEWAY, _below("file-system-certificate/", rows, "secret:")
    rows = [Row("Name", "db", "!routes:8000 route.cluster=api. "), Row("Weight", 3, "numerator=750000"), *_ROUTE_SERVICE]
    rows = [*_FILTERS, *_below("Matches", _API_MATCH), *_below("Services", [*rows, *_FILTERS])]
    hosts = Row("Hostnames", ["shop.example.com"], "routes:8000 domains=shop.example.com")
    yield API_GATEWAY, _below("http-route/", [*_below("Rules", rows), hosts, *_list_parent_rows("!route.cluster=api. ")])
    rows = _below("Services", [Row("Name", "post", "listener:api cluster=post. "), *_ROUTE_SERVICE])
    yield TCP_GATEWAY, _below("tcp-route/", [*rows, *_list_parent_rows("!listener:api cluster=db. ")])


def list_cases() -> list[tuple[Situation, Row]]:
    """Return all rows. Those of one situation follow each other, so that it is built only once."""
    groups = [*_list_proxy_cases(), *_list_defaults_cases(), *_list_routing_cases(), *_list_security_cases()]
    cases = [(situation, row) for situation, rows in (*groups, *_list_gateway_cases()) for row in rows]
    return sorted(cases, key=lambda case: case[0].name)
