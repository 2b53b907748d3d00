"""Listeners, and their filters for TCP and HTTP."""

from collections.abc import Sequence
from typing import Any, Final

from .values import FROM_AGENT, Json, build_extension, omit_unset

_ROUTER: Final = build_extension("filters.http.router", "filters.http.router.v3.Router")


def build_listener(prefix: str, address: Json, filters: list[Json], tls: Json | None = None, **fields: Any) -> dict[str, Json]:
    """Return a listener by its name. The name contains the address, because Envoy cannot move a listener."""
    location = address["pipe"]["path"] if "pipe" in address else "{address}:{port_value}".format(**address["socket_address"])
    name = f"{prefix}:{location}"
    chain = omit_unset(filters=filters, transport_socket=tls)
    return {name: omit_unset(name=name, address=address, filter_chains=[chain], **fields)}


def build_tcp_proxy(stat_prefix: str, cluster: str, **fields: Any) -> Json:
    return build_network_filter("tcp_proxy", "TcpProxy", stat_prefix=stat_prefix, cluster=cluster, **fields)


def build_http_manager(stat_prefix: str, routes: str | Json, filters: Sequence[Json] = (), **fields: Any) -> Json:
    """Return the filter for all HTTP versions. `routes` is a route table, or the name of one that the agent sends."""
    if isinstance(routes, str):
        fields["rds"] = {"route_config_name": routes, "config_source": FROM_AGENT}
    else:
        fields["route_config"] = routes
    return build_network_filter(
        "http_connection_manager",
        "HttpConnectionManager",
        stat_prefix=stat_prefix,
        http_filters=[*filters, _ROUTER],
        upgrade_configs=[{"upgrade_type": "websocket"}],
        # Envoy then continues the traces of applications, but starts none.
        tracing={"random_sampling": {}},
        **fields,
    )


def build_network_filter(name: str, message: str, **fields: Any) -> Json:
    return build_extension(f"filters.network.{name}", f"filters.network.{name}.v3.{message}", **fields)
