"""Listeners, and their filters for TCP and HTTP."""

from collections.abc import Sequence
from typing import Any, Final

from discovery.features.mesh.entries.cluster import Mesh, RequestNormalization

from .inputs import Inputs
from .values import (
    ALL_ADDRESSES,
    FROM_AGENT,
    Json,
    build_address,
    build_extension,
    get_flag,
    get_number,
    get_number_or_warn,
    get_setting,
    omit_unset,
)

TLS_INSPECTOR: Final = build_extension("filters.listener.tls_inspector", "filters.listener.tls_inspector.v3.TlsInspector")
"""Listener filter that reads the server name (SNI), by which a listener selects a filter chain."""
_ROUTER: Final = build_extension("filters.http.router", "filters.http.router.v3.Router")
_GRPC_STATS: Final = build_extension(
    "filters.http.grpc_stats", "filters.http.grpc_stats.v3.FilterConfig", stats_for_all_methods=True
)
_MAX_HEADERS_KB: Final = 8192
"""Maximum size of request headers. Above it, Envoy would reject the listener, which may belong to other services too."""


def build_listener(prefix: str, address: Json, chains: list[Json], **fields: Any) -> dict[str, Json]:
    """Return a listener by its name. The name contains the address, because Envoy cannot move a listener."""
    location = address["pipe"]["path"] if "pipe" in address else "{address}:{port_value}".format(**address["socket_address"])
    name = f"{prefix}:{location}"
    return {name: omit_unset(name=name, address=address, filter_chains=chains or [build_chain([])], **fields)}


def build_chain(filters: list[Json], tls: Json | None = None, server_name: str = "") -> Json:
    """Return a filter chain. Without filters, it closes its connections."""
    match = {"server_names": [server_name.lower()]} if server_name else None
    return omit_unset(filters=filters, transport_socket=tls, filter_chain_match=match)


def list_gateway_addresses(inputs: Inputs, port: int = 0) -> list[Json]:
    """Return the addresses on which a gateway listens. A `port` other than 0 replaces the ports of its registration."""
    service = inputs.service
    config = inputs.proxy.config
    pairs: list[tuple[object, int | None]] = (
        [] if get_flag(config, "envoy_gateway_no_default_bind") else [(service.address, service.port)]
    )
    if get_flag(config, "envoy_gateway_bind_tagged_addresses"):
        pairs += [(tagged.address, tagged.port) for tagged in (service.tagged_addresses or {}).values()]
    named = get_setting(config, "envoy_gateway_bind_addresses")
    for block in named if isinstance(named, list) else [named]:
        if isinstance(block, dict):
            pairs += [(get_setting(each, "address"), get_number(each, "port")) for each in block.values()]
    unique = {(str(host or ALL_ADDRESSES), port or own or service.port) for host, own in pairs}
    return [build_address(*pair) for pair in sorted(unique)]


def build_tcp_proxy(stat_prefix: str, cluster: str, **fields: Any) -> Json:
    return build_network_filter("tcp_proxy", "TcpProxy", stat_prefix=stat_prefix, cluster=cluster, **fields)


def build_http_manager(
    stat_prefix: str, routes: str | Json, filters: Sequence[Json] = (), *, is_grpc: bool = False, **fields: Any
) -> Json:
    """Return the filter for all HTTP versions. `routes` is a route table, or the name of one that the agent sends.

    With `is_grpc`, it counts the calls that pass `filters`. Each new name of a method takes memory, so denied calls do not.
    """
    if isinstance(routes, str):
        fields["rds"] = {"route_config_name": routes, "config_source": FROM_AGENT}
    else:
        fields["route_config"] = routes
    fields["max_request_headers_kb"] = min(fields.get("max_request_headers_kb") or 0, _MAX_HEADERS_KB) or None
    return build_network_filter(
        "http_connection_manager",
        "HttpConnectionManager",
        stat_prefix=stat_prefix,
        http_filters=[*filters, _GRPC_STATS, _ROUTER] if is_grpc else [*filters, _ROUTER],
        upgrade_configs=[{"upgrade_type": "websocket"}],
        # Envoy then continues the traces of applications, but starts none.
        tracing={"random_sampling": {}},
        **fields,
    )


def build_client_trust(config: Json | None, problems: list[str]) -> Json:
    """Return the fields of an HTTP manager whose clients are outside the mesh. `config` is the gateway's `Config`.

    Envoy trusts none of their headers for retries and timeouts. It accepts the address and the protocol of a client only from
    declared load balancers, and then does not add their address.
    """
    hops = get_number_or_warn(config, "envoy_gateway_trusted_hops", problems)
    return {"use_remote_address": True} | ({"xff_num_trusted_hops": hops, "skip_xff_append": True} if hops else {})


def build_normalization(mesh: Mesh) -> Json:
    """Return the fields with which an HTTP manager normalizes paths. Otherwise `/public/../admin` would not match `/admin`."""
    incoming = mesh.http.incoming if mesh.http else None
    settings = (incoming.request_normalization if incoming else None) or RequestNormalization()
    return omit_unset(
        normalize_path=not settings.insecure_disable_path_normalization,
        merge_slashes=settings.merge_slashes or None,
        path_with_escaped_slashes_action=settings.path_with_escaped_slashes_action or None,
        common_http_protocol_options=omit_unset(headers_with_underscores_action=settings.headers_with_underscores_action or None),
    )


def build_network_filter(name: str, message: str, **fields: Any) -> Json:
    return build_extension(f"filters.network.{name}", f"filters.network.{name}.v3.{message}", **fields)
