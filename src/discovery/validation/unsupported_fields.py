"""Fields of registrations and config entries that Consul implements, and that this binary stores but does not implement.

Such a field is called a *gap*, and `GAPS` is the only list of them. To ignore all gaps would be unsafe: an operator could rely on
a check of tokens that never happens. To reject all gaps would break migrations from Consul. So there are two sorts:

- A *protection* is a field that would reject or secure traffic in Consul. A write that adds a protection is rejected. A
  protection that is already stored, or arrives by replication, a restore or a migration, stays stored. Proxies then reject the
  traffic that it applies to.
- Any other gap has no effect, and the client that writes it gets a warning.

For example, intentions can require a JSON Web Token (`JWT`):

1. A client adds `JWT` to the intentions of `web`. The write is rejected.
2. A migration from Consul brings intentions of `db` that have `JWT`. They are stored, and the proxies of `db` reject the requests
   that would need a token.
3. A client changes another field in the intentions of `db`. The write is accepted, because it adds no protection.

The rejections, the warnings, the logs of proxies and the reference of the entries all come from this table. The searched
documents have the field names of the HTTP API. They may come from another application, so no value is assumed to have the right
type.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import Enum
from typing import Any, Final, NamedTuple

import msgspec

from discovery.model.mesh.service_kinds import API_GATEWAY, CONNECT_PROXY, GATEWAYS, INGRESS_GATEWAY
from discovery.model.records import NO_PROXY, NodeService
from discovery.syntax.field_names import fold_key

from .problems import Problem
from .services import WAN_FEDERATION_KEY

SERVICE: Final = "service"
SIDECAR: Final = "sidecar"
_EDGE: Final = "gateway (API or ingress)"
_INNER: Final = "gateway (mesh or terminating)"
REGISTRATIONS: Final = (SERVICE, SIDECAR, _EDGE, _INNER)
"""Values of `Gap.owners` that stand for kinds of registered services. All other values are kinds of config entries."""
_OWNER_OF_KIND: Final = {**dict.fromkeys(GATEWAYS, _INNER), API_GATEWAY: _EDGE, INGRESS_GATEWAY: _EDGE, CONNECT_PROXY: SIDECAR}


class Effect(Enum):
    """What happens if an unimplemented field is stored.

    Every value except `NONE` marks a field that would protect traffic in Consul.
    """

    NONE = "has no effect"
    CLOSES_PROXY = "the proxy rejects all traffic"
    PREVENTS_START = "`connect envoy` refuses to start"
    CLOSES_PORT = "the port stays closed"
    REFUSES_REQUESTS = "the requests that it applies to are rejected"
    LIMITS_NOTHING = "no request is limited"
    AVOIDS_GATEWAYS = "the servers of peers still connect directly"


class Gap(NamedTuple):
    """Declaration of a field that is stored but not implemented. It covers only the values for which `applies` is true.

    `owners` has the kinds of services or config entries that have the field. `path` leads to the field, with dots between the
    names. It passes through all items of a list, and `*` stands for each key of an object that is not among `known_keys`.
    `reason` explains why the field has no effect, or gives advice if the field is rejected.
    """

    owners: tuple[str, ...]
    path: str
    reason: str
    effect: Effect = Effect.NONE
    applies: Callable[[Any], object] = bool
    condition: str = ""
    """Description of the values or keys that this gap covers, for the reference documentation."""
    known_keys: tuple[str, ...] = ()


class Finding(NamedTuple):
    """Unimplemented field that was found in a document.

    `field` is its path with list items, as in `Sources[web].Permissions.JWT`.
    """

    field: str
    gap: Gap

    @property
    def is_protection(self) -> bool:
        return self.gap.effect is not Effect.NONE

    def __str__(self) -> str:
        if self.is_protection:
            return f"{self.field} is not supported, so {self.gap.effect.value}. {self.gap.reason}"
        return f"{self.field} has no effect: {self.gap.reason}"


# --- Keys of `Config` that a proxy reads ---

RAW_OVERRIDES: Final = ("envoy_public_listener_json", "envoy_local_cluster_json", "envoy_listener_json", "envoy_cluster_json")
"""Keys of a proxy's `Config` that replace an Envoy listener or cluster with raw JSON, which may have its own filters or TLS."""
_TEMPLATE: Final = "envoy_bootstrap_json_tpl"
BOOTSTRAP_KEYS: Final = (
    "envoy_prometheus_bind_addr", "envoy_stats_bind_addr", "envoy_ready_bind_addr", "envoy_statsd_url", "envoy_dogstatsd_url",
    "envoy_stats_tags", "envoy_stats_flush_interval", "envoy_stats_config_json", "envoy_extra_stats_sinks_json",
    "envoy_extra_static_clusters_json", "envoy_extra_static_listeners_json", "envoy_tracing_json", _TEMPLATE,
)  # fmt: skip
_SIDECAR_KEYS: Final = (
    "protocol", "bind_address", "bind_port", "local_connect_timeout_ms", "local_request_timeout_ms", "local_idle_timeout_ms",
    "max_inbound_connections", "max_request_headers_kb", "balance_inbound_connections", "local_service_address",
    "handshake_timeout_ms",
)  # fmt: skip
_BIND_KEYS: Final = (
    "envoy_gateway_bind_addresses", "envoy_gateway_bind_tagged_addresses", "envoy_gateway_no_default_bind",
    "envoy_mesh_gateway_bind_addresses", "envoy_mesh_gateway_bind_tagged_addresses", "envoy_mesh_gateway_no_default_bind",
)  # fmt: skip
_EDGE_KEYS: Final = (*_BIND_KEYS, "envoy_gateway_trusted_hops")
_INNER_KEYS: Final = (*_BIND_KEYS, "connect_timeout_ms", "envoy_gateway_no_imported_services")
_PROXY_KEYS: Final = tuple(dict.fromkeys((*_SIDECAR_KEYS, *_EDGE_KEYS, *_INNER_KEYS)))
_UPSTREAM_KEYS: Final = ("protocol", "connect_timeout_ms", "limits", "passive_health_check", "balance_outbound_connections")
_LIMIT_KEYS: Final = ("max_connections", "max_pending_requests", "max_concurrent_requests", "passive_health_check")
_PASSIVE_CHECK_KEYS: Final = (
    "interval", "max_failures", "consecutive_5xx", "enforcing_consecutive_5xx", "consecutive_gateway_failure",
    "enforcing_consecutive_gateway_failure", "max_ejection_percent", "base_ejection_time",
)  # fmt: skip

# --- The table ---

_OPTIONAL_EXTENSIONS: Final = ("builtin/aws/lambda", "builtin/otel-access-logging", "builtin/property-override")
"""Envoy extensions that never reject a request, and so are safe to ignore.

Any other extension may reject requests, whether or not it is `Required`.
"""
_DEFAULTS: Final = ("proxy-defaults", "service-defaults")
_REMOVE: Final = "Remove it."
_CHECK_TOKENS: Final = "Remove it, and check the tokens in the service."
_USE_CERTIFICATE: Final = "Remove it, and use an inline-certificate with an API gateway."
_USE_LIMITS: Final = "Use limits.request_limits in the configuration of the servers."
_USE_ADDRESSES: Final = "Remove it, and give the peer addresses of the servers that it can reach."
_NO_GROUPS: Final = "sameness groups are not available"
_NO_LOCALITY: Final = "instances are not preferred by their locality"
_ONE_NAMESPACE: Final = "only the default namespace and partition exist, and the service is looked up there"
_IN_ORDER: Final = "failover always uses its targets in their order"


def _is_protective(extension: Any) -> bool:
    if not isinstance(extension, Mapping):
        return True
    return bool(extension.get("Required")) or (_has_values(extension) and extension.get("Name") not in _OPTIONAL_EXTENSIONS)


def _has_values(value: Any) -> bool:
    return any(map(_has_values, value.values())) if isinstance(value, Mapping) else bool(value)


def _having(field: str) -> Callable[[Any], object]:
    return lambda value: isinstance(value, Mapping) and value.get(field)


def _build_peer_gap(owner: str, path: str) -> Gap:
    """Return the gap for a peer's name that can never match. Lookups ignore its case, so a writer may expect that here too."""
    reason = "the names of peerings are in lower case"
    return Gap(
        (owner,),
        path,
        reason,
        applies=lambda name: isinstance(name, str) and name != name.lower(),
        condition="with a capital letter",
    )


def _build_scope_gap(owners: tuple[str, ...], path: str) -> Gap:
    return Gap(owners, path, _ONE_NAMESPACE, applies=lambda name: name not in ("", "default"), condition="other than `default`")


def _list_proxy_gaps(owners: tuple[str, ...], prefix: str) -> Iterator[Gap]:
    """Yield the rows of `GAPS` for fields that a registration's `Proxy` shares with proxy-defaults and service-defaults."""
    path = f"{prefix}EnvoyExtensions"
    optional = ", ".join(f"`{name}`" for name in _OPTIONAL_EXTENSIONS)
    yield Gap(owners, path, _REMOVE, Effect.CLOSES_PROXY, _is_protective, f"with `Required`, or other than {optional}")
    yield Gap(owners, path, "extensions are not applied", applies=lambda each: not _is_protective(each), condition=optional)
    yield Gap(
        owners,
        f"{prefix}MutualTLSMode",
        "proxies always require mTLS",
        applies=lambda mode: mode == "permissive",
        condition="`permissive`",
    )


def _list_config_gaps(owners: tuple[str, ...], path: str, keys: tuple[str, ...], reader: str) -> Iterator[Gap]:
    yield from (Gap(owners, f"{path}.{key}", _REMOVE, Effect.CLOSES_PROXY) for key in RAW_OVERRIDES)
    yield Gap(owners, f"{path}.{_TEMPLATE}", "Remove it, and edit the output of -bootstrap.", Effect.PREVENTS_START)
    yield _build_unread_keys(owners, path, (*keys, *BOOTSTRAP_KEYS, *RAW_OVERRIDES), reader)


def _build_unread_keys(owners: tuple[str, ...], path: str, keys: tuple[str, ...], reader: str) -> Gap:
    return Gap(owners, f"{path}.*", f"no {reader} reads this key", condition="any key that is not read", known_keys=keys)


def _list_route_gaps(path: str) -> Iterator[Gap]:
    owners = ("http-route",)
    effect = Effect.REFUSES_REQUESTS
    yield Gap(owners, f"{path}.JWT", _CHECK_TOKENS, effect, _having("Providers"))
    yield Gap(owners, f"{path}.ExtAuthz", _REMOVE, effect, _having("Enabled"))
    yield Gap(owners, f"{path}.ExtProc", _REMOVE, effect)


PROXY_WITHOUT_KIND: Final = Gap(
    (SERVICE,),
    "Proxy",
    "the service has no Kind; for its sidecar, use Connect.SidecarService.Proxy",
    applies=_has_values,
    condition="without a `Kind`",
)
GAPS: Final = (
    # Registrations
    *_list_proxy_gaps(REGISTRATIONS, "Proxy."),
    *_list_config_gaps((SERVICE,), "Proxy.Config", _PROXY_KEYS, "proxy"),
    *_list_config_gaps((SIDECAR,), "Proxy.Config", _SIDECAR_KEYS, "sidecar"),
    *_list_config_gaps((_EDGE,), "Proxy.Config", _EDGE_KEYS, "API or ingress gateway"),
    *_list_config_gaps((_INNER,), "Proxy.Config", _INNER_KEYS, "mesh or terminating gateway"),
    *(Gap(REGISTRATIONS, f"Proxy.Upstreams.Config.{key}", _REMOVE, Effect.CLOSES_PORT) for key in RAW_OVERRIDES),
    _build_unread_keys(REGISTRATIONS, "Proxy.Upstreams.Config", (*_UPSTREAM_KEYS, *RAW_OVERRIDES), "upstream"),
    _build_unread_keys(REGISTRATIONS, "Proxy.Upstreams.Config.limits", _LIMIT_KEYS, "upstream"),
    _build_unread_keys(REGISTRATIONS, "Proxy.Upstreams.Config.passive_health_check", _PASSIVE_CHECK_KEYS, "upstream"),
    Gap(REGISTRATIONS, "Proxy.Upstreams.DestinationPort", "the mesh has no named ports, and the upstream stays closed"),
    Gap(REGISTRATIONS, "Proxy.LocalServicePorts", "a sidecar forwards only to LocalServicePort"),
    *(_build_scope_gap(REGISTRATIONS, f"Proxy.Upstreams.Destination{scope}") for scope in ("Namespace", "Partition")),
    Gap(
        REGISTRATIONS,
        "Proxy.Upstreams.DestinationName",
        "set the defaults of all upstreams in UpstreamConfig.Defaults of service-defaults",
        applies=lambda name: name == "*",
        condition="`*`",
    ),
    Gap((_INNER,), f"Meta.{WAN_FEDERATION_KEY}", "servers connect to those of other datacenters directly"),
    Gap((_EDGE, _INNER), "Proxy.Expose", "only sidecars expose paths", applies=_has_values),
    Gap(
        (_EDGE, _INNER),
        "Proxy.Mode",
        "only sidecars can be transparent",
        applies=lambda mode: mode == "transparent",
        condition="`transparent`",
    ),
    PROXY_WITHOUT_KIND,
    # Defaults
    *_list_proxy_gaps(_DEFAULTS, ""),
    *_list_config_gaps(("proxy-defaults",), "Config", _PROXY_KEYS, "proxy"),
    Gap(("proxy-defaults",), "FailoverPolicy", _IN_ORDER),
    Gap(("proxy-defaults", "service-resolver"), "PrioritizeByLocality", _NO_LOCALITY),
    Gap(("service-defaults",), "RateLimits", _REMOVE, Effect.CLOSES_PROXY, _having("InstanceLevel")),
    *(
        Gap(("service-defaults",), f"UpstreamConfig.{part}.{field}", _REMOVE, Effect.CLOSES_PORT)
        for part in ("Defaults", "Overrides")
        for field in ("EnvoyListenerJSON", "EnvoyClusterJSON")
    ),
    Gap(("service-defaults",), "UpstreamConfig.Defaults.Peer", "the defaults apply to all upstreams; name a peer in Overrides"),
    # Routers and splitters
    _build_scope_gap(("service-router",), "Routes.Destination.Namespace"),
    _build_scope_gap(("service-splitter",), "Splits.Namespace"),
    # Resolvers
    Gap(("service-resolver",), "Failover.*.Policy", _IN_ORDER),
    *(Gap(("service-resolver",), f"{path}.SamenessGroup", _NO_GROUPS) for path in ("Redirect", "Failover.*")),
    # Intentions
    Gap(("service-intentions",), "JWT", _CHECK_TOKENS, Effect.REFUSES_REQUESTS),
    Gap(("service-intentions",), "Sources.Permissions.JWT", _CHECK_TOKENS, Effect.REFUSES_REQUESTS),
    Gap(("service-intentions",), "Sources.SamenessGroup", _NO_GROUPS),
    _build_peer_gap("service-intentions", "Sources.Peer"),
    # Gateways and their routes
    _build_scope_gap(("ingress-gateway",), "Listeners.Services.Namespace"),
    _build_scope_gap(("terminating-gateway",), "Services.Namespace"),
    Gap(("api-gateway",), "Listeners.TLS.Certificates.SectionName", "a certificate has no sections"),
    Gap(("ingress-gateway", "api-gateway"), "TLS.SDS", _USE_CERTIFICATE, Effect.CLOSES_PORT),
    Gap(("ingress-gateway", "api-gateway"), "Listeners.TLS.SDS", _USE_CERTIFICATE, Effect.CLOSES_PORT),
    Gap(("ingress-gateway",), "Listeners.Services.TLS.SDS", _USE_CERTIFICATE, Effect.CLOSES_PORT),
    Gap(("api-gateway",), "ExtAuthz", _REMOVE, Effect.CLOSES_PORT, _having("Enabled")),
    Gap(("api-gateway",), "Listeners.Override.JWT", _CHECK_TOKENS, Effect.CLOSES_PORT, _having("Providers")),
    Gap(("api-gateway",), "Listeners.Default.JWT", _CHECK_TOKENS, Effect.CLOSES_PORT, _having("Providers")),
    *_list_route_gaps("Rules.Filters"),
    *_list_route_gaps("Rules.Services.Filters"),
    Gap(("http-route",), "Rules.Services.TLS.SDS", _USE_CERTIFICATE, Effect.REFUSES_REQUESTS),
    Gap(("tcp-route",), "Services.TLS.SDS", _USE_CERTIFICATE, Effect.REFUSES_REQUESTS),
    # The whole cluster
    Gap(("mesh",), "Peering.PeerThroughMeshGateways", _USE_ADDRESSES, Effect.AVOIDS_GATEWAYS),
    Gap(("mesh",), "ValidateClusters", "Envoy does not check that the clusters of its routes exist"),
    _build_scope_gap(("exported-services",), "Services.Namespace"),
    Gap(("exported-services",), "Services.Consumers.Partition", "there are no partitions to export to"),
    Gap(("exported-services",), "Services.Consumers.SamenessGroup", _NO_GROUPS),
    _build_peer_gap("exported-services", "Services.Consumers.Peer"),
    Gap(("sameness-group",), "Members", _NO_GROUPS),
    Gap(("jwt-provider",), "JSONWebKeySet", "proxies do not verify JSON Web Tokens"),
    Gap(("control-plane-request-limit",), "Mode", _USE_LIMITS, Effect.LIMITS_NOTHING, lambda m: m == "enforcing", "`enforcing`"),
    Gap(
        ("control-plane-request-limit",),
        "Mode",
        "servers count requests only for limits.request_limits",
        applies=lambda mode: mode in ("", "permissive"),
        condition="`permissive` or empty",
    ),
    # The rate 0 rejects all requests.
    *(
        Gap(("rate-limit",), f"Config.{rate}", _USE_LIMITS, Effect.LIMITS_NOTHING, lambda value: value is not None)
        for rate in ("ReadRate", "WriteRate")
    ),
)

# --- Search ---

_ITEM_NAMES: Final = ("Name", "DestinationName", "Port")
_MAX_NAME_LENGTH: Final = 80


def find_gaps(owner: str, document: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the fields of a document that are not implemented. `owner` is the kind of an entry, or in `REGISTRATIONS`."""
    for gap, steps in _BY_OWNER.get(owner, ()):
        if steps[0] in document:
            yield from (Finding(field, gap) for field, value in _walk(gap, document, steps, "") if gap.applies(value))


def find_definition_gaps(definition: Mapping[str, Any]) -> Iterator[Finding]:
    """Yield the unimplemented fields in a service definition, including those in the definition of its sidecar."""
    yield from find_gaps(_OWNER_OF_KIND.get(str(definition.get("Kind")), SERVICE), definition)
    if isinstance(sidecar := (definition.get("Connect") or {}).get("SidecarService"), Mapping):
        yield from (Finding(f"Connect.SidecarService.{field}", gap) for field, gap in find_gaps(SIDECAR, sidecar))


def find_service_gaps(service: NodeService | None) -> Iterator[Finding]:
    """Yield the unimplemented fields of a registered service. Skip its sidecar, which is registered separately."""
    # All rows for registrations are below `Proxy` or for gateways, and most services have none.
    if service is not None and (service.proxy != NO_PROXY or service.kind in GATEWAYS):
        yield from find_definition_gaps(msgspec.to_builtins(service, enc_hook=str) | {"Connect": None})


def list_protections(findings: Iterable[Finding]) -> Iterator[Problem]:
    """Yield a problem for each unimplemented field that would protect traffic in Consul.

    A field that is already stored may stay, change its value, or move within a list.
    """
    for field, gap in _select_protections(findings):
        text = f"{field} is not supported, and cannot be added: with it, {gap.effect.value}. {gap.reason}"
        yield Problem(text, fold_key(field), amount=1)


def _select_protections(findings: Iterable[Finding]) -> Iterator[Finding]:
    return (each for each in findings if each.is_protection)


def _walk(gap: Gap, value: Any, steps: list[str], field: str) -> Iterator[tuple[str, Any]]:
    """Follow the path `steps` from `value`, and yield the full path and the value of each field that it leads to.

    `field` is the path from the top of the document to `value`.
    """
    # The value of a key in `Config` may be a list, but is one setting.
    if isinstance(value, list | tuple) and (steps or "Config." not in gap.path):
        for item in value:
            name = next(filter(None, map(item.get, _ITEM_NAMES)), "") if isinstance(item, Mapping) else ""
            yield from _walk(gap, item, steps, f"{field}[{str(name)[:_MAX_NAME_LENGTH]}]" if name else field)
    elif not steps:
        yield field, value
    elif isinstance(value, Mapping):
        if steps[0] == "*":
            known = set(map(fold_key, gap.known_keys))
            keys = [key for key in value if fold_key(key) not in known]
        elif field.endswith("Config"):
            keys = [key for key in value if fold_key(key) == fold_key(steps[0])]
        else:
            keys = [steps[0]] if steps[0] in value else []
        for key in keys:
            yield from _walk(gap, value[key], steps[1:], f"{field}.{key[:_MAX_NAME_LENGTH]}" if field else key)


_BY_OWNER: Final = {
    owner: [(gap, gap.path.split(".")) for gap in GAPS if owner in gap.owners] for gap in GAPS for owner in gap.owners
}
