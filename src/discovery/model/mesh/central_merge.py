"""Merging of `proxy-defaults` and `service-defaults` into a proxy's registration. The registration overrides both entries.

Source: Consul documentation, "service defaults" and "proxy defaults".
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from discovery.model.records import MeshGateway, NodeService, Proxy, Upstream
from discovery.syntax.field_names import fold_key

from .config_entries import SERVICE_DEFAULTS, WILDCARD

type Entry = Mapping[str, Any]
type EntryName = tuple[str, str]
"""Kind and name of a config entry."""

_PROXY_DEFAULTS: Final = ("proxy-defaults", "global")
_PROXY_FIELDS: Final = ("MeshGateway", "Expose", "Mode", "TransparentProxy", "MutualTLSMode", "AccessLogs")
_CONFIG_FIELDS: Final = (
    "Protocol", "MaxInboundConnections", "LocalConnectTimeoutMs", "LocalRequestTimeoutMs", "BalanceInboundConnections",
    "MaxRequestHeadersKB",
)  # fmt: skip
_UPSTREAM_CONFIG_FIELDS: Final = (
    "Protocol", "ConnectTimeoutMs", "Limits", "PassiveHealthCheck", "BalanceOutboundConnections", "EnvoyListenerJSON",
    "EnvoyClusterJSON",
)  # fmt: skip
_PERCENTAGES: Final = ("EnforcingConsecutive5xx", "EnforcingConsecutiveGatewayFailure", "MaxEjectionPercent")
"""Percentage fields. An explicit 0 in them overrides a default, while in other fields 0 means "not set"."""
_LOG_ALTERNATIVES: Final = (("JSONFormat", "TextFormat"), ("Type", "Path"))
"""Groups of related fields in `AccessLogs`.

If a registration sets one field of a group, the defaults of the whole group are dropped.
"""
_WORD_START: Final = re.compile(r"(?<=[a-z])(?=[A-Z0-9])")


def list_entry_names(service: NodeService) -> set[EntryName]:
    """Return the kind and name of each config entry that `merge_defaults` needs for a proxy or a gateway."""
    upstreams = [upstream.destination_name for upstream in service.proxy.upstreams or () if _is_service(upstream)]
    return {_PROXY_DEFAULTS, *((SERVICE_DEFAULTS, name) for name in (_get_name(service), *upstreams))}


def list_overrides(service: NodeService, entries: Mapping[EntryName, Entry]) -> Sequence[Entry]:
    """Return the `UpstreamConfig.Overrides` in a proxy's service-defaults, or nothing if the proxy has no upstreams."""
    settings = entries[SERVICE_DEFAULTS, _get_name(service)].get("UpstreamConfig") or {}
    return settings.get("Overrides") or () if service.proxy.upstreams else ()


def merge_defaults(service: NodeService, entries: Mapping[EntryName, Entry]) -> Proxy:
    """Return the settings of a proxy, with the defaults from its config entries merged in.

    `entries` must have every key from `list_entry_names`. For an entry that does not exist, pass an empty mapping.
    """
    common = entries[_PROXY_DEFAULTS]
    own = entries[SERVICE_DEFAULTS, _get_name(service)]
    registered = msgspec.to_builtins(service.proxy)
    merged = overlay(_select(common, _PROXY_FIELDS), _select(own, _PROXY_FIELDS), registered)
    merged["EnvoyExtensions"] = [
        each for layer in (common, own, registered) for each in layer.get("EnvoyExtensions") or ()
    ] or None
    for group in _LOG_ALTERNATIVES:
        if logs := _select(registered.get("AccessLogs") or {}, group):
            merged["AccessLogs"] = {name: value for name, value in merged["AccessLogs"].items() if name not in group} | logs
    proxy = msgspec.convert(merged, Proxy)
    config = _merge_configs(common.get("Config") or {}, _to_config(_select(own, _CONFIG_FIELDS)), service.proxy.config or {})
    overrides: dict[tuple[str, str], Entry] = {}
    names = {upstream.destination_name for upstream in service.proxy.upstreams or ()}
    for each in list_overrides(service, entries):
        if each["Name"] in names:
            key = (each["Name"], each.get("Peer", ""))
            overrides[key] = overlay(overrides.get(key, {}), each)
    upstreams = [_merge_upstream(each, service, proxy.mesh_gateway, entries, overrides) for each in service.proxy.upstreams or ()]
    return msgspec.structs.replace(proxy, config=config or service.proxy.config, upstreams=upstreams or service.proxy.upstreams)


def add_wildcard_upstream(merged: Proxy, service: NodeService, entries: Mapping[EntryName, Entry]) -> Proxy:
    """Add to a result of `merge_defaults` the upstream `*`, with which Consul shows the defaults of a transparent proxy.

    Our proxies do not need it: they merge the defaults into each upstream that they find.
    """
    upstreams = merged.upstreams or []
    if merged.mode != "transparent" or any(each.destination_name == WILDCARD for each in upstreams):
        return merged
    own = entries[SERVICE_DEFAULTS, _get_name(service)].get("UpstreamConfig") or {}
    if not merged.mesh_gateway.mode and own.get("Defaults") is None:
        return merged
    wildcard = Upstream(
        destination_name=WILDCARD, destination_namespace="default", destination_partition="default", centrally_configured=True
    )
    # It has no protocol from other entries, because that would override the protocol of each destination.
    without_protocols = {**entries, _PROXY_DEFAULTS: {}, (SERVICE_DEFAULTS, WILDCARD): {}}
    wildcard = _merge_upstream(wildcard, service, merged.mesh_gateway, without_protocols, {})
    return msgspec.structs.replace(merged, upstreams=[*upstreams, wildcard])


def _merge_upstream(
    upstream: Upstream,
    service: NodeService,
    gateway: MeshGateway,
    entries: Mapping[EntryName, Entry],
    overrides: Mapping[tuple[str, str], Entry],
) -> Upstream:
    if not _is_service(upstream):
        return upstream
    own = entries[SERVICE_DEFAULTS, _get_name(service)].get("UpstreamConfig") or {}
    destination = (upstream.destination_name, upstream.destination_peer)
    central = overlay(
        {"Protocol": (entries[_PROXY_DEFAULTS].get("Config") or {}).get("protocol")},
        {"Protocol": entries[SERVICE_DEFAULTS, upstream.destination_name].get("Protocol")},
        own.get("Defaults") or {},
        {"MeshGateway": {"Mode": service.proxy.mesh_gateway.mode}},
        overrides.get(destination, {}),
    )
    config = _merge_configs(_to_config(_select(central, _UPSTREAM_CONFIG_FIELDS)), upstream.config or {})
    mode = upstream.mesh_gateway.mode or central["MeshGateway"].get("Mode")
    return msgspec.structs.replace(upstream, config=config or upstream.config, mesh_gateway=MeshGateway(mode or gateway.mode))


def _get_name(service: NodeService) -> str:
    return service.proxy.destination_service_name or service.service


def _is_service(upstream: Upstream) -> bool:
    return upstream.destination_type != "prepared_query"


def _select(entry: Entry, names: tuple[str, ...]) -> dict[str, Any]:
    return {name: entry[name] for name in names if entry.get(name)}


def overlay(*layers: Entry) -> dict[str, Any]:
    """Merge JSON objects recursively. A field of a later layer overrides that of an earlier layer, unless it is empty."""
    result: dict[str, Any] = {}
    for layer in layers:
        for name, value in layer.items():
            if isinstance(value, dict) and isinstance(result.get(name), dict):
                result[name] = overlay(result[name], value)
            elif value or (value is not None and (name not in result or name in _PERCENTAGES)):
                result[name] = value
    return result


def _merge_configs(*layers: Entry) -> dict[str, Any]:
    """Merge several `Config` maps of a proxy.

    A later key replaces an earlier one, even if it is spelled differently (`BindPort`).
    """
    result: dict[str, Any] = {}
    for layer in layers:
        spellings = {fold_key(key): key for key in layer}
        result = {**{spellings.get(fold_key(key), key): value for key, value in result.items()}, **layer}
    return result


def _to_config(entry: Entry) -> dict[str, Any]:
    """Rename fields to the keys of `Proxy.Config`, such as `ConnectTimeoutMs` to `connect_timeout_ms`."""
    return {
        _WORD_START.sub("_", name).lower(): _to_config(value) if isinstance(value, dict) else value
        for name, value in entry.items()
    }
