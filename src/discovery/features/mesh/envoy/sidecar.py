"""Resources of a sidecar: the public listener, a listener for each upstream, and exposed paths."""

from typing import Final

from discovery.features.mesh.ca.identity import gateway_uri, peer_host
from discovery.features.mesh.entries.cluster import Mesh
from discovery.model.mesh.peers import MeshPeer
from discovery.model.records import ExposePath, Upstream

from .clusters import build_circuit_breakers, build_clusters, build_static_cluster
from .inputs import Destination, Inbound, Inputs, Resources, SidecarInputs
from .listeners import (
    TLS_INSPECTOR,
    build_chain,
    build_http_manager,
    build_listener,
    build_network_filter,
    build_normalization,
    build_tcp_proxy,
)
from .rbac import (
    CALLER_HEADER,
    DENY_ALL,
    build_rules,
    identify_by_handshake,
    identify_by_header,
    identify_requests,
    match_services,
    match_tcp_callers,
)
from .routes import ALL_PATHS, build_route_table, build_upstream_filter
from .tls import LEAF, build_inbound_tls, build_peer_secret, build_secrets
from .transparent import build_outbound
from .values import (
    ALL_ADDRESSES,
    HTTP_PROTOCOLS,
    LOOPBACK,
    Json,
    build_address,
    build_extension,
    get_number,
    get_protocol,
    get_setting,
    get_timeout,
    omit_unset,
    pack,
)

PUBLIC_LISTENER: Final = "public_listener"
_LOCAL_APP: Final = "local_app"
_DEFAULT_MAX_CONNECTIONS: Final = 1024


def build_sidecar(inputs: SidecarInputs) -> Resources:
    """Return all resources. Raises `ValueError` for an invalid setting of the public listener."""
    common = inputs.common
    resources = _build_public_listener(inputs)
    resources.secrets |= build_secrets(common)
    if common.refusals:
        return resources
    for upstream, destination in inputs.upstreams:
        try:
            resources.add(_build_upstream(common, upstream, destination))
        except ValueError as error:
            resources.problems.append(f"the upstream {upstream.destination_name} is closed: {error}")
    if inputs.transparent is not None:
        resources.add(build_outbound(common, inputs.transparent))
    for path in (*(common.proxy.expose.paths or ()), *inputs.checks.paths):
        resources.add(_build_exposed_path(common, path, inputs.checks.agent_address))
    return resources


# --- Inbound ----------------------------------------------------------------------------------------------------------


def build_inbound(
    common: Inputs,
    inbound: Inbound,
    name: str,
    cluster: str,
    *,
    secret: str = LEAF,
    server_name: str = "",
    peer: MeshPeer | None = None,
    **action: object,
) -> tuple[Json, Json]:
    """Return the filter chain that applies the intentions of a service, and its route table `name`. Raises `ValueError`.

    With `peer`, the chain is for the connections of that cluster peer, which a mesh gateway passes on. `action` has further
    fields of the route. After a change of the protocol to TCP, open HTTP connections still use the table.
    """
    config = inbound.config
    protocol = get_protocol(inbound.config)
    peers = inbound.intentions.peers
    source, domain = (peer.name, peer.trust_domain) if peer else ("", common.roots.trust_domain)
    is_http = protocol in HTTP_PROTOCOLS
    is_open = not common.refusals and not inbound.intentions.requires_jwt
    matches = inbound.intentions.matches if is_open else []
    by_default = is_open and inbound.allows_by_default
    is_sanitized = bool(common.mesh.http and common.mesh.http.sanitize_x_forwarded_client_cert)
    if not is_http:
        callers = [match_tcp_callers(matches, domain, source, allows_by_default=by_default)]
        rules = build_rules(matches, [identify_by_handshake(source)], allows_by_default=by_default, is_http=False)
        filters = [
            build_network_filter("rbac", "RBAC", stat_prefix="connect_authz", rules=rules),
            build_tcp_proxy(name, cluster, idle_timeout=get_timeout(config, "local_idle_timeout_ms")),
        ]
    elif peer:
        callers = [match_services(domain)]
        filters = [_build_inbound_http(common.mesh, config, name, "SANITIZE_SET")]
    else:
        callers = [match_services(domain), {"prefix": gateway_uri(domain, "")}] if peers else [match_services(domain)]
        # The rules need the gateway's header. The route removes it afterwards.
        forwarding = "SANITIZE" if is_sanitized and not peers else "APPEND_FORWARD"
        filters = [_build_inbound_http(common.mesh, config, name, forwarding)]
    if limit := get_number(config, "max_inbound_connections"):
        filters.insert(
            0, build_network_filter("connection_limit", "ConnectionLimit", stat_prefix="inbound", max_connections=limit)
        )
    route = omit_unset(**action) | omit_unset(
        cluster=cluster,
        timeout=get_timeout(config, "local_request_timeout_ms"),
        idle_timeout=get_timeout(config, "local_idle_timeout_ms"),
    )
    groups = [identify_by_header(peer, via_gateway=False)] if peer else identify_requests(peers)
    rules = build_rules(matches, groups, allows_by_default=by_default, is_http=is_http)
    # Unlike a new listener, a new route applies to open connections.
    rbac = {"envoy.filters.http.rbac": pack("extensions.filters.http.rbac.v3.RBACPerRoute", rbac={"rules": rules})}
    chain = build_chain(filters, build_inbound_tls(common, protocol, secret, callers, peer), server_name)
    removal = {"request_headers_to_remove": [CALLER_HEADER]} if is_sanitized else {}
    return chain, build_route_table(name, [{"match": ALL_PATHS, "route": route, "typed_per_filter_config": rbac, **removal}])


def build_service_limits(config: Json | None) -> Json:
    """Return the limits for the connections to a service. Envoy's default must not be lower than that of the listener."""
    limit = get_number(config, "max_inbound_connections") or 0
    return {"max_connections": limit} if limit > _DEFAULT_MAX_CONNECTIONS else {}


def _build_public_listener(inputs: SidecarInputs) -> Resources:
    common = inputs.common
    config = inputs.common.proxy.config
    protocol = get_protocol(config)
    resources = Resources()
    chain, resources.routes[PUBLIC_LISTENER] = build_inbound(common, inputs.inbound, PUBLIC_LISTENER, _LOCAL_APP)
    chains = [chain]
    for peer in inputs.inbound.intentions.peers:
        table = f"{PUBLIC_LISTENER}:{peer.name}:{peer.trust_domain}"
        host = f"*.{peer_host(common.roots.trust_domain, peer.name)}"
        chain, resources.routes[table] = build_inbound(common, inputs.inbound, table, _LOCAL_APP, server_name=host, peer=peer)
        chains.append(chain)
        resources.secrets |= build_peer_secret(peer)
    resources.listeners = build_listener(
        PUBLIC_LISTENER,
        build_address(_get_bind_address(common), get_number(config, "bind_port") or common.service.port),
        chains,
        listener_filters=[TLS_INSPECTOR] if len(chains) > 1 else None,
        traffic_direction="INBOUND",
        connection_balance_config=_build_balancing(config, "balance_inbound_connections"),
    )
    cluster = _build_local_cluster(common, _LOCAL_APP, common.proxy.local_service_port, protocol)
    cluster["circuit_breakers"] = build_circuit_breakers(build_service_limits(config))
    resources.clusters[_LOCAL_APP] = cluster
    return resources


def _get_bind_address(inputs: Inputs) -> str:
    return str(get_setting(inputs.proxy.config, "bind_address") or inputs.service.address or ALL_ADDRESSES)


def _build_balancing(config: Json | None, setting: str) -> Json | None:
    return {"exact_balance": {}} if get_setting(config, setting) == "exact_balance" else None


def _build_local_cluster(inputs: Inputs, name: str, port: int, protocol: str) -> Json:
    proxy = inputs.proxy
    address = build_address(proxy.local_service_address or LOOPBACK, port)
    if proxy.local_service_socket_path:
        address = {"pipe": {"path": proxy.local_service_socket_path}}
    return build_static_cluster(name, address, protocol, get_number(proxy.config, "local_connect_timeout_ms"))


def _build_inbound_http(mesh: Mesh, config: Json | None, name: str, forwarding: str) -> Json:
    return build_http_manager(
        name,
        name,
        [build_extension("filters.http.rbac", "filters.http.rbac.v3.RBAC", rules=DENY_ALL)],
        is_grpc=get_protocol(config) == "grpc",
        forward_client_cert_details=forwarding,
        set_current_client_cert_details=dict.fromkeys(("subject", "cert", "chain", "dns", "uri"), True),
        max_request_headers_kb=get_number(config, "max_request_headers_kb") or None,
        **build_normalization(mesh),
    )


def _match_agent(inputs: Inputs, agent_address: str) -> Json:
    """Return the condition for connections from the agent or from loopback."""
    lengths = {"127.0.0.0": 8, agent_address: 128 if ":" in agent_address else 32}
    # On a machine without IPv6, Envoy rejects a listener that names such an address.
    if ":" in _get_bind_address(inputs):
        lengths["::1"] = 128
    return {"source_prefix_ranges": [{"address_prefix": address, "prefix_len": length} for address, length in lengths.items()]}


def _build_exposed_path(inputs: Inputs, path: ExposePath, agent_address: str) -> Resources:
    """Return a listener without TLS for one path of the service. That of a check is only for the agent."""
    name = f"exposed_path_{path.listener_port}"
    address = build_address(_get_bind_address(inputs), path.listener_port)
    sources = _match_agent(inputs, agent_address or LOOPBACK) if path.parsed_from_check else None
    chain = build_chain([build_http_manager(name, name)]) | omit_unset(filter_chain_match=sources)
    return Resources(
        clusters={name: _build_local_cluster(inputs, name, path.local_path_port, path.protocol.lower())},
        listeners=build_listener(name, address, [chain], traffic_direction="INBOUND"),
        routes={name: build_route_table(name, [{"match": {"path": path.path}, "route": {"cluster": name}}])},
    )


# --- Outbound ---------------------------------------------------------------------------------------------------------


def _build_upstream(inputs: Inputs, upstream: Upstream, destination: Destination) -> Resources:
    chain = destination.chain
    resources = build_clusters(inputs, destination, upstream.config)
    host = upstream.local_bind_address or LOOPBACK
    path = upstream.local_bind_socket_path
    address = build_address(host, upstream.local_bind_port)
    if path:
        address = {"pipe": {"path": path, "mode": int(upstream.local_bind_socket_mode or "0", 8)}}
    proxy = build_upstream_filter(resources, chain, f"{upstream.destination_name}:{path or host}:{upstream.local_bind_port}")
    balancing = _build_balancing(upstream.config, "balance_outbound_connections")
    resources.listeners = build_listener(
        upstream.destination_name + (f"?peer={upstream.destination_peer}" if upstream.destination_peer else ""),
        address,
        [build_chain([proxy])],
        traffic_direction="OUTBOUND",
        connection_balance_config=balancing,
    )
    return resources
