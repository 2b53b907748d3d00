"""Resources of a terminating gateway, which is the sidecar of services that have none.

Callers name the service in their TLS handshake (SNI). For each name, the listener has a filter chain with the certificate and the
intentions of that service. No chain accepts other names. An exported service has a further name for each cluster peer.
"""

from discovery.features.mesh.ca.identity import exported_host, service_host
from discovery.features.mesh.proxy_values import HOST_NAME

from .clusters import build_cluster
from .inputs import Endpoint, Inputs, LinkedService, Resources, TerminatingInputs
from .listeners import TLS_INSPECTOR, build_listener, list_gateway_addresses
from .routes import build_hash_policy
from .sidecar import PUBLIC_LISTENER, build_inbound, build_service_limits
from .tls import build_external_tls, build_leaf_secret, build_peer_secret, build_secrets
from .values import Json, format_duration, get_number, get_number_or_warn, get_protocol, is_ip_address


def build_terminating(inputs: TerminatingInputs) -> Resources:
    common = inputs.common
    resources = Resources(secrets=build_secrets(common))
    if common.refusals:
        return resources
    chains: dict[str, Json] = {}
    # The subset `a` of `b` has the same server name as the service `a.b`, which takes precedence.
    names = [(service, name) for service in inputs.services for name in service.endpoints]
    for service, name in sorted(names, key=lambda pair: not pair[1].startswith(f"{pair[0].name}.default.")):
        try:
            if not HOST_NAME.fullmatch(name) or name.lower() in chains:
                raise ValueError(f"{name!r:.300} is not a valid host name, or that of another service")
            chains |= _add_target(resources, common, service, name)
        except ValueError as error:
            resources.problems.append(f"the service {service.name} is closed: {error}")
    for address in list_gateway_addresses(common):
        resources.listeners |= build_listener(
            PUBLIC_LISTENER, address, list(chains.values()), listener_filters=[TLS_INSPECTOR], traffic_direction="INBOUND"
        )
    return resources


def _add_target(resources: Resources, common: Inputs, service: LinkedService, name: str) -> dict[str, Json]:
    """Add the resources of one cluster, and return the filter chains that lead to it, by server name. Raises `ValueError`."""
    config = service.inbound.config
    resolver = service.resolver
    protocol = get_protocol(service.inbound.config)
    secret = f"leaf:{service.name}"
    balancer = resolver.load_balancer
    domain = common.roots.trust_domain
    timeout = (get_number(config, "local_connect_timeout_ms") or 0) * 10**6 or resolver.connect_timeout
    timeout = timeout or get_number_or_warn(common.proxy.config, "connect_timeout_ms", resources.problems) * 10**6
    is_default = name == service_host(domain, common.datacenter, service.name, resolver.default_subset)
    peers = {exported_host(domain, peer.name, service.name): peer for peer in service.inbound.intentions.peers if is_default}
    chains = {}
    added = Resources(secrets=build_leaf_secret(secret, service.leaf))
    for host, peer in {name: None, **peers}.items():
        table = f"{PUBLIC_LISTENER}:{host}"
        chains[host.lower()], added.routes[table] = build_inbound(
            common,
            service.inbound,
            table,
            name,
            secret=secret,
            server_name=host,
            peer=peer,
            auto_host_rewrite=not service.link.disable_auto_host_rewrite,
            timeout=format_duration(resolver.request_timeout or None),
            hash_policy=build_hash_policy(balancer),
        )
        added.secrets |= build_peer_secret(peer) if peer else {}
    endpoints = service.endpoints[name]
    tls = _build_tls(resources, service, endpoints)
    limits = {"limits": build_service_limits(config)}
    resources.add(
        build_cluster(
            name, endpoints, timeout=timeout, tls=tls, protocol=protocol, balancer=balancer, config=limits, resolves=True
        )
    )
    resources.add(added)
    return chains


def _build_tls(resources: Resources, service: LinkedService, endpoints: list[Endpoint]) -> Json | None:
    """Return the transport socket for the connections to a service. The host name of a destination is its default `SNI`."""
    link = service.link
    name = service.link.sni
    if not link.ca_file:
        if name:
            resources.problems.append(f"the SNI of {service.name} has no effect, set CAFile to connect with TLS")
        return None
    if not name and service.is_destination and not is_ip_address(endpoints[0].host):
        name = endpoints[0].host
    if not name:
        resources.problems.append(f"any certificate of the CAFile is accepted for {service.name}, set SNI to the name in it")
    return build_external_tls(name, link.ca_file, link.cert_file, link.key_file)
