"""Resources of a mesh gateway, which forwards TLS connections by their server name (SNI) without decrypting them.

Each name has a filter chain. Envoy could also select any cluster by the name, but that would include those of the bootstrap file,
which lead to the agent and to the admin interface.

The exception is an HTTP service that is exported to a cluster peer. The gateway applies its routes, so it must end the peer's
connection. It then calls the service with a certificate of its own, and names the caller in a header (`rbac.py`).
"""

from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.ca.identity import exported_host
from discovery.features.mesh.entries.routing import ServiceResolver
from discovery.features.mesh.proxy_values import HOST_NAME

from .clusters import HASHING_POLICIES, build_cluster, build_clusters, get_cluster_name
from .inputs import Endpoint, ExportedService, Inputs, MeshGatewayInputs, Resources
from .listeners import TLS_INSPECTOR, build_chain, build_http_manager, build_listener, build_tcp_proxy, list_gateway_addresses
from .rbac import build_rules, identify_by_header, match_services
from .routes import build_route_table, build_routes
from .tls import LEAF, build_inbound_tls, build_peer_secret, build_secrets
from .values import HTTP_PROTOCOLS, Json, build_extension, get_number_or_warn

EXPORTED: Final = "exported"
"""Beginning of the names of the clusters and route tables for cluster peers."""


def build_mesh_gateway(inputs: MeshGatewayInputs) -> Resources:
    resources = Resources()
    if inputs.common.refusals:
        return resources
    chains: dict[str, Json] = {}
    timeout = get_number_or_warn(inputs.common.proxy.config, "connect_timeout_ms", resources.problems) * 10**6
    for name, endpoints in inputs.endpoints.items():
        cluster = name.removeprefix("*.")
        if HOST_NAME.fullmatch(cluster) and name.lower() not in chains:
            resources.add(_build_target(cluster, endpoints, inputs.resolvers.get(name) or ServiceResolver(), timeout))
            chains[name.lower()] = build_chain([build_tcp_proxy("mesh_gateway", cluster)], server_name=name)
        else:
            resources.problems.append(f"{name!r:.300} is not forwarded: it is not a valid host name, or that of another service")
    for service in inputs.exports:
        try:
            chains |= _add_export(resources, inputs.common, service)
        except ValueError as error:
            resources.problems.append(f"the exported service {service.name} is closed: {error}")
    for address in list_gateway_addresses(inputs.common):
        resources.listeners |= build_listener("mesh_gateway", address, list(chains.values()), listener_filters=[TLS_INSPECTOR])
    return resources


def _add_export(resources: Resources, common: Inputs, service: ExportedService) -> dict[str, Json]:
    """Add the resources of an exported service, and return its filter chains by server name. Raises `ValueError`."""
    chain = replace(service.destination.chain, customization_hash=EXPORTED)
    chains = {}
    is_http = chain.protocol in HTTP_PROTOCOLS
    prefix = f"mesh_gateway_local_peered.{service.name}"
    added = build_clusters(common, replace(service.destination, chain=chain), None, has_tls=is_http)
    routes = build_routes(chain) if is_http else []
    for peer in service.peers:
        host = exported_host(common.roots.trust_domain, peer.name, service.name).lower()
        if not HOST_NAME.fullmatch(host):
            raise ValueError("its name is not a valid host name")
        if not is_http:
            proxy = build_tcp_proxy(prefix, get_cluster_name(chain, chain.nodes[chain.start_node]))
            chains[host] = build_chain([proxy], server_name=host)
            continue
        # Open connections keep their table. It is closed when the export or the peering ends.
        table = f"{EXPORTED}:{service.name}:{peer.name}:{peer.trust_domain}"
        added.routes[table] = build_route_table(table, routes)
        added.secrets |= build_secrets(common) | build_peer_secret(peer)
        rules = build_rules([], [identify_by_header(peer, via_gateway=False)], allows_by_default=True, is_http=True)
        manager = build_http_manager(
            prefix,
            table,
            [build_extension("filters.http.rbac", "filters.http.rbac.v3.RBAC", rules=rules)],
            forward_client_cert_details="SANITIZE_SET",
            # Consul's sidecars would take a URI in the subject for the caller's.
            set_current_client_cert_details=dict.fromkeys(("cert", "chain", "uri"), True),
        )
        tls = build_inbound_tls(common, chain.protocol, LEAF, [match_services(peer.trust_domain)], peer)
        chains[host] = build_chain([manager], tls, host)
    resources.add(added)
    return chains


def _build_target(name: str, endpoints: list[Endpoint] | None, resolver: ServiceResolver, default_timeout: int) -> Resources:
    """Return a cluster with the settings of its resolver. The gateway sees no requests, so it cannot hash them."""
    timeout = resolver.connect_timeout or default_timeout
    balancer = resolver.load_balancer
    try:
        return build_cluster(
            name, endpoints, timeout=timeout, balancer=None if balancer and balancer.policy in HASHING_POLICIES else balancer
        )
    except ValueError as error:
        # The entry of one service must not close the gateway for the others.
        return Resources(problems=[f"{name} is not forwarded: {error}"])
