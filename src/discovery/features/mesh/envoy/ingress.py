"""Resources of an ingress gateway: a listener for each port of its config entry."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from discovery.features.mesh.entries.gateways import IngressGateway, IngressListener, IngressService
from discovery.features.mesh.entries.stored import if_set, to_document
from discovery.features.mesh.entries.tls import GatewayTLS
from discovery.features.mesh.proxy_values import HOST_NAME
from discovery.model.mesh.central_merge import overlay
from discovery.model.mesh.config_entries import WILDCARD

from .clusters import build_clusters, get_cluster_name
from .inputs import IngressInputs, Resources
from .listeners import (
    build_chain,
    build_client_trust,
    build_http_manager,
    build_listener,
    build_tcp_proxy,
    list_gateway_addresses,
)
from .routes import build_header_changes, build_routes
from .tls import build_gateway_tls, build_secrets
from .values import HTTP_PROTOCOLS, Json


def list_services(entry: IngressGateway) -> list[IngressService]:
    """Return the services of all listeners in an `ingress-gateway` entry."""
    return [service for listener in entry.listeners or () for service in listener.services or ()]


def list_certificate_names(entry: IngressGateway, datacenter: str, dns_domains: Sequence[str]) -> tuple[str, ...]:
    """Return the DNS names that the certificate of the gateway needs."""
    if not any(_merge_tls(entry, listener).enabled for listener in entry.listeners or ()):
        return ()
    hosts = {host.partition(":")[0] for service in list_services(entry) for host in service.hosts or () if host.isascii()}
    wildcards = {name for domain in dns_domains for name in (f"*.ingress.{domain}", f"*.ingress.{datacenter}.{domain}")}
    return tuple(sorted(wildcards | (hosts - {"*"})))


def build_ingress(inputs: IngressInputs[IngressGateway]) -> Resources:
    resources = Resources(secrets=build_secrets(inputs.common))
    if inputs.common.refusals:
        return resources
    for listener in inputs.entry.listeners or ():
        try:
            resources.add(_build_port(inputs, listener))
        except ValueError as error:
            resources.problems.append(f"the port {listener.port} is closed: {error}")
    return resources


def _build_port(inputs: IngressInputs[IngressGateway], listener: IngressListener) -> Resources:
    resources = Resources()
    port = listener.port
    protocol = listener.protocol
    tls = _build_tls(inputs.entry, listener)
    services = list(_select_services(inputs, listener))
    routes: dict[str, list[Json]] = {}
    for service in services:
        name = service.name
        destination = inputs.destinations[service.name]
        config = {"limits": overlay(to_document(inputs.entry.defaults), to_document(service))}
        try:
            resources.add(build_clusters(inputs.common, destination, config))
            routes[name] = build_routes(destination.chain)
        except ValueError as error:
            # The entries of one service must not close the port for the others.
            resources.problems.append(f"the service {name} is closed: {error}")
    if protocol in HTTP_PROTOCOLS:
        resources.routes[str(port)] = {"name": str(port), "virtual_hosts": list(_build_virtual_hosts(services, routes, port))}
        trust = build_client_trust(inputs.common.proxy.config, resources.problems)
        proxy = build_http_manager(f"ingress_upstream_{port}", str(port), is_grpc=protocol == "grpc", **trust)
    elif services:
        chain = inputs.destinations[services[0].name].chain
        if chain.nodes[chain.start_node].resolver is None:
            raise ValueError(
                f"{chain.service_name} has a router or splitter, set the Protocol of the listener to {chain.protocol}"
            )
        proxy = build_tcp_proxy(f"ingress_upstream_{port}", get_cluster_name(chain, chain.nodes[chain.start_node]))
    else:
        return resources
    for address in list_gateway_addresses(inputs.common, port):
        resources.listeners |= build_listener("ingress", address, [build_chain([proxy], tls)], traffic_direction="OUTBOUND")
    return resources


def _merge_tls(entry: IngressGateway, listener: IngressListener) -> GatewayTLS:
    """Return the TLS settings of a listener. They can replace those of the gateway, but cannot disable TLS."""
    common = entry.tls
    own = listener.tls or GatewayTLS()
    return GatewayTLS(
        enabled=own.enabled or common.enabled,
        sds=if_set(own.sds) or if_set(common.sds),
        tls_min_version=own.tls_min_version or common.tls_min_version,
        tls_max_version=own.tls_max_version or common.tls_max_version,
        cipher_suites=own.cipher_suites or common.cipher_suites,
    )


def _build_tls(entry: IngressGateway, listener: IngressListener) -> Json | None:
    settings = _merge_tls(entry, listener)
    if settings.sds or any(service.tls and if_set(service.tls.sds) for service in listener.services or ()):
        raise ValueError("TLS.SDS is not supported, remove it and set TLS.Enabled")
    return build_gateway_tls(settings, listener.protocol) if settings.enabled else None


def _select_services(inputs: IngressInputs[IngressGateway], listener: IngressListener) -> Iterator[IngressService]:
    """Yield the known services of a listener. A wildcard stands for all others that have the protocol of the listener.

    Their names become domains, so the wildcard omits those that are not host names.
    """
    services = listener.services or ()
    named = {service.name for service in services}
    yield from (service for service in services if service.name in inputs.destinations)
    for wildcard in (service for service in services if service.name == WILDCARD):
        for name, destination in inputs.destinations.items():
            if name not in named and HOST_NAME.fullmatch(name) and destination.chain.protocol == listener.protocol:
                yield replace(wildcard, name=name)


def _build_virtual_hosts(services: list[IngressService], routes: dict[str, list[Json]], port: int) -> Iterator[Json]:
    # Envoy rejects all routes if a domain occurs twice, in any letter case.
    used: set[str] = set()
    for service in services:
        hosts = {host.lower() for host in service.hosts or [f"{service.name}.ingress.*"] if host.isprintable()}
        domains = (hosts | {f"{host}:{port}" for host in hosts if ":" not in host and not host.endswith("*")}) - used
        used |= domains
        if domains:
            yield {
                "name": service.name,
                "domains": sorted(domains),
                "routes": routes.get(service.name, []),
                **build_header_changes(service),
            }
