"""Envoy's configuration for an API gateway, built from the gateway's entry and the routes that are bound to it.

Entries and Envoy describe a gateway differently. An entry may have several listeners on one port, but Envoy has one listener for
each address and port. A rule may name several services, each with its own filters, but an Envoy route has only one path rewrite,
timeout and retry policy. In addition, different teams write the routes, so one team's mistake should close as little as possible,
and must never send requests to the wrong service.

Terms:

- A listener is an item of `Listeners` in the `api-gateway` entry, unless the text says "Envoy listener".
- A rule of an `http-route` has matches (conditions for a request) and services with weights.
- A chain is a service's discovery chain: its compiled router, splitter and resolver. A filter chain is the part of an Envoy
  listener that handles a connection.
- A closed listener, route or service rejects its traffic. `Resources.problems` has the reason.

Each port becomes an Envoy listener. With TLS, each listener of the port gets its own filter chain, which Envoy selects by the
server name. Without TLS, they share one. Each combination of a rule's match and service is converted to a route of a
`service-router`, so the code that builds the routes of sidecars builds these too. Envoy uses the first route that matches, so the
most specific matches come first.

For example, a rule for the path `/api` gives `v1` the weight 1 and `v2` the weight 3:

1. The first Envoy route matches `/api` for the lowest 25 % of random numbers. It leads to `v1`, with the filters of `v1`.
2. The second route matches `/api` for all numbers. It leads to `v2`, with the filters of `v2`.
3. Envoy draws one random number for each request, and uses it for all routes. So `v1` gets 25 %, and `v2` the other 75 %.
4. If `v1` is closed, its route stays in place and responds with status 503.

A single route with weighted clusters would be simpler, but all its services would share one path rewrite. Leaving out a route
that cannot be built would be simpler too, but its requests would then reach a later, less specific route.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import Final

from discovery.features.mesh.chains.checker import MAX_EXPANDED_BYTES, PART_BYTES, Limit, find_excess, measure_bytes
from discovery.features.mesh.chains.records import ChainRoute, RouteMatch, ServiceRoute
from discovery.features.mesh.entries.api_gateway import PathMatch, RequestMatch, RouteService
from discovery.features.mesh.entries.replies import BoundGateway, BoundListener, BoundRoute, BoundRule, ProxyChain
from discovery.features.mesh.entries.route_conversion import convert_filters, convert_match
from discovery.features.mesh.entries.stored import to_document
from discovery.features.mesh.entries.tls import TLSParameters
from discovery.features.mesh.gateway_rules import covers
from discovery.features.mesh.proxy_values import check_route
from discovery.model.mesh.central_merge import overlay

from .clusters import build_clusters, get_cluster_name
from .inputs import IngressInputs, Resources
from .listeners import (
    TLS_INSPECTOR,
    build_chain,
    build_client_trust,
    build_http_manager,
    build_listener,
    build_normalization,
    build_tcp_proxy,
    list_gateway_addresses,
)
from .routes import ALL_PATHS, build_closed_route_table, build_match, build_route, guard_rewrite
from .tls import build_gateway_tls, build_secrets
from .values import HTTP_PROTOCOLS, Json

_MILLION: Final = 10**6
_SPLIT_BYTES: Final = Limit(4 * MAX_EXPANDED_BYTES, "bytes when its Splits and LoadBalancer are repeated for each match")


def list_services(entry: BoundGateway) -> list[RouteService]:
    """Return the services of all routes of a gateway."""
    routes = [route for listener in entry.listeners for route in listener.routes]
    lists = (services for route in routes for services in (route.services, *(rule.services for rule in route.rules)))
    return [service for services in lists for service in services or ()]


def build_api_gateway(inputs: IngressInputs[BoundGateway]) -> Resources:
    resources = Resources(secrets=build_secrets(inputs.common))
    common = inputs.common
    if common.refusals:
        return resources
    chains = _add_clusters(resources, inputs)
    by_port: dict[int, dict[str, BoundListener]] = {}
    for listener in inputs.entry.listeners:
        # For an invalid or repeated host name, Envoy would reject all listeners of the port.
        if listener.has_valid_host:
            by_port.setdefault(listener.port, {})[listener.host] = listener
        if listener.problem:
            resources.problems.append(f"the listener {listener.name} is closed: {listener.problem}")
            # Open connections outlive their listener, and use its routes. `_add_chain` replaces the tables that are in use.
            for table in (_name_table(listener.port, name) for name in ("", _get_server_name(listener))):
                resources.routes[table] = build_closed_route_table(table)
    # The check of the gateway connects to the port of its registration.
    for port in {*by_port, common.service.port} - {0}:
        listeners = list(by_port.get(port, {}).values())
        filter_chains = []
        has_tls = any(listener.certificates for listener in listeners)
        if not all(listener.problem for listener in listeners):
            groups = [[listener] for listener in listeners] if has_tls else [listeners]
            filter_chains = [_add_chain(resources, inputs, chains, group, has_tls=has_tls) for group in groups]
        elif port != common.service.port:
            continue
        inspects = has_tls and listeners[0].protocol in HTTP_PROTOCOLS
        for address in list_gateway_addresses(common, port):
            resources.listeners |= build_listener(
                "api",
                address,
                filter_chains,
                listener_filters=[TLS_INSPECTOR] if inspects else None,
                traffic_direction="OUTBOUND",
            )
    return resources


def _add_clusters(resources: Resources, inputs: IngressInputs[BoundGateway]) -> dict[str, ProxyChain]:
    """Add Envoy's clusters for all services of the routes. Return the chains of the usable services, by name."""
    chains = {}
    uses = _count_uses(inputs.entry)
    pending = set(inputs.destinations)
    for service in list_services(inputs.entry):
        name = service.name
        if name not in pending:
            continue
        pending.remove(name)
        config = {"limits": overlay(to_document(inputs.entry.defaults), to_document(service.limits))}
        try:
            # The owner of the service writes its chain, so a large one must close only that service.
            if excess := find_excess({_SPLIT_BYTES: uses[name] * _measure_action(inputs.destinations[name].chain)}):
                raise ValueError(f"it {excess}")
            resources.add(build_clusters(inputs.common, inputs.destinations[name], config))
            chains[name] = chain = inputs.destinations[name].chain
        except ValueError as error:
            resources.problems.append(f"the service {name} is closed: {error}")
        else:
            if chain.nodes[chain.start_node].routes:
                resources.problems.append(f"the service-router of {name} has no effect here, add its rules to the http-route")
    return chains


def _count_uses(gateway: BoundGateway) -> Counter[str]:
    """Return the number of Envoy's HTTP routes that lead to each service."""
    uses: Counter[str] = Counter()
    for route in (route for listener in gateway.listeners for route in listener.routes):
        for rule in route.rules:
            for service in rule.services or ():
                uses[service.name] += len(route.hostnames) * len(rule.matches or [RequestMatch()])
    return uses


def _find_first_node(chain: ProxyChain) -> str:
    """Return the name of the chain's first splitter or resolver, skipping the service's router.

    A router's last route is its default route, which leads to that node.
    """
    router = chain.nodes[chain.start_node].routes
    return router[-1].next_node if router else chain.start_node


def _measure_action(chain: ProxyChain) -> int:
    """Return the size in bytes of a chain's splits and load balancer settings, which each route to the service repeats."""
    node = chain.nodes[_find_first_node(chain)]
    splits = [(split.definition, chain.nodes[split.next_node].load_balancer) for split in node.splits or ()]
    return len(splits) * PART_BYTES + measure_bytes([splits, node.load_balancer])


def _add_chain(
    resources: Resources,
    inputs: IngressInputs[BoundGateway],
    chains: dict[str, ProxyChain],
    listeners: list[BoundListener],
    *,
    has_tls: bool,
) -> Json:
    """Return the filter chain for one listener with TLS, or for all listeners of a port without TLS.

    The certificates and the route table that the filter chain uses are added to `resources`.
    """
    first = listeners[0]
    port = listeners[0].port
    server_name = _get_server_name(first) if has_tls else ""
    try:
        if has_tls and first.problem:
            return build_chain([], server_name=server_name)
        tls = _add_certificates(resources, inputs.entry, first) if has_tls else None
        if first.protocol not in HTTP_PROTOCOLS:
            return build_chain(_build_tcp_filters(first, chains), tls)
    except ValueError as error:
        resources.problems.append(f"the listener {first.name} is closed: {error}")
        return build_chain([], server_name=server_name)
    table = _name_table(port, server_name)
    others = [each.host for each in inputs.entry.listeners if each.port == port and each.has_valid_host]
    hosts = [host for listener in listeners for host in _build_virtual_hosts(resources, listener, chains, others)]
    resources.routes[table] = {"name": table, "virtual_hosts": hosts, "ignore_port_in_host_matching": True}
    header_limit = min(filter(None, (listener.max_request_headers_kb for listener in listeners)), default=None)
    trust = build_client_trust(inputs.common.proxy.config, resources.problems)
    fields = {"max_request_headers_kb": header_limit, **trust, **build_normalization(inputs.common.mesh)}
    is_grpc = any(listener.protocol == "grpc" for listener in listeners)
    return build_chain([build_http_manager(f"ingress_upstream_{port}", table, is_grpc=is_grpc, **fields)], tls, server_name)


def _get_server_name(listener: BoundListener) -> str:
    return listener.host.removesuffix("*")


def _name_table(port: int, server_name: str) -> str:
    return f"{port}:{server_name}" if server_name else str(port)


def _add_certificates(resources: Resources, gateway: BoundGateway, listener: BoundListener) -> Json:
    secrets = {}
    for entry in listener.certificates:
        name = f"{entry.kind}:{entry.name}"
        source = "inline_string" if entry.kind == "inline-certificate" else "filename"
        pair = {"certificate_chain": {source: entry.certificate}, "private_key": {source: entry.private_key}}
        secrets[name] = {"name": name, "tls_certificate": pair}
    resources.secrets |= secrets
    own = listener.tls
    common = gateway.tls
    parameters = TLSParameters(
        tls_min_version=own.min_version or common.tls_min_version,
        tls_max_version=own.max_version or common.tls_max_version,
        cipher_suites=own.cipher_suites or common.cipher_suites,
    )
    return build_gateway_tls(parameters, listener.protocol, list(secrets))


def _build_tcp_filters(listener: BoundListener, chains: dict[str, ProxyChain]) -> list[Json]:
    if not listener.routes:
        return []
    route = listener.routes[0]
    if setting := route.unsupported:
        raise ValueError(f"{setting} is not supported")
    chain = chains.get(route.services[0].name)
    if chain is None or (node := chain.nodes[chain.start_node]).resolver is None:
        raise ValueError("its service is not available")
    return [build_tcp_proxy(f"ingress_upstream_{listener.port}", get_cluster_name(chain, node))]


# --- HTTP routes ------------------------------------------------------------------------------------------------------


def _build_virtual_hosts(
    resources: Resources, listener: BoundListener, chains: dict[str, ProxyChain], others: list[str]
) -> Iterator[Json]:
    """Yield Envoy's virtual hosts for a listener. `others` has the host names of all listeners on the same port.

    A host is left out if a more specific listener covers it. Otherwise a route on `*.example.com` could serve `admin.example.com`
    and bypass the settings of the listener for that name.
    """
    own = listener.host
    if listener.problem:
        yield {"name": own, "domains": [own], "routes": [_respond(ALL_PATHS, 403)]}
        return
    matches: dict[str, list[tuple[BoundRoute, BoundRule, RequestMatch]]] = {own: []}
    for route in listener.routes:
        for host in route.hostnames:
            if not any(other != own and covers(own, other) and covers(other, host) for other in others):
                rules = route.rules
                matches.setdefault(host, []).extend(
                    (route, rule, match) for rule in rules for match in rule.matches or [RequestMatch()]
                )
    for host, items in matches.items():
        routes: list[Json] = []
        for route, rule, match in sorted(items, key=lambda item: _rank(item[2])):
            try:
                routes += _build_rule(resources, route.name, rule, match, chains)
            except ValueError as error:
                # The requests of this rule are unknown, and must not reach a later one.
                resources.problems.append(f"the route {route.name} and those after it are closed: {error}")
                routes.append(_respond(ALL_PATHS, 503))
        yield {"name": host, "domains": [host], "routes": routes}


def _rank(match: RequestMatch) -> tuple[int, ...]:
    path = match.path or PathMatch()
    counts = (len(path.value or "/"), len(match.headers or ()), len(match.query or ()))
    return *(-count for count in counts), path.match != "exact", not match.method


def _respond(match: Json, status: int) -> Json:
    return {"match": match, "direct_response": {"status": status}}


def _build_rule(
    resources: Resources, name: str, rule: BoundRule, match: RequestMatch, chains: dict[str, ProxyChain]
) -> list[Json]:
    http = convert_match(match)
    check_route(to_document(ServiceRoute(match=RouteMatch(http=http))))
    condition = build_match(http)
    services = rule.services or []
    if setting := rule.unsupported:
        resources.problems.append(f"{setting} is not supported, so the route {name} rejects the requests that it applies to")
        return [_respond(condition, 403)]
    limits = list(accumulate(max(1, service.weight) for service in services))
    routes = []
    for service, limit in zip(services, limits, strict=True):
        share = {"default_value": {"numerator": limit * _MILLION // limits[-1], "denominator": "MILLION"}}
        own = condition if limit == limits[-1] else {**condition, "runtime_fraction": share}
        if (chain := chains.get(service.name)) is None:
            routes.append(_respond(own, 503))
            continue
        definition = ServiceRoute(match=RouteMatch(http=http), destination=convert_filters(rule, service))
        route = build_route(chain, ChainRoute(definition=definition, next_node=_find_first_node(chain)))
        if len(services) > 1 and (splits := route["route"].get("weighted_clusters", {}).get("clusters")):
            # A splitter uses the same random number. Its choice is independent only if its total shares no factor with a million.
            for split in splits:
                split["weight"] = split["weight"] * 1000 + (split is splits[0])
        routes += guard_rewrite({**route, "match": own})
    return routes or [_respond(condition, 503)]
