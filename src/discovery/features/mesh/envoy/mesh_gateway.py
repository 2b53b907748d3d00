"""Resources of a mesh gateway, which forwards TLS connections by their server name (SNI) and does not decrypt them.

Each name has a filter chain. Envoy could also select any cluster by the name, but that would include those of the bootstrap file,
which lead to the agent and to the admin interface.
"""

from discovery.features.mesh.entries.routing import ServiceResolver
from discovery.features.mesh.proxy_values import HOST_NAME

from .clusters import HASHING_POLICIES, build_cluster
from .inputs import Endpoint, MeshGatewayInputs, Resources
from .listeners import TLS_INSPECTOR, build_chain, build_listener, build_tcp_proxy, list_gateway_addresses
from .values import Json, get_number_or_warn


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
    for address in list_gateway_addresses(inputs.common):
        resources.listeners |= build_listener("mesh_gateway", address, list(chains.values()), listener_filters=[TLS_INSPECTOR])
    return resources


def _build_target(name: str, endpoints: list[Endpoint] | None, resolver: ServiceResolver, default_timeout: int) -> Resources:
    """Return a cluster with the settings of its resolver. The gateway sees no requests, so it cannot hash them."""
    timeout, balancer = resolver.connect_timeout or default_timeout, resolver.load_balancer
    try:
        return build_cluster(
            name, endpoints, timeout=timeout, balancer=None if balancer and balancer.policy in HASHING_POLICIES else balancer
        )
    except ValueError as error:
        # The entry of one service must not close the gateway for the others.
        return Resources(problems=[f"{name} is not forwarded: {error}"])
