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
- A closed listener, route or service refuses its traffic. `Resources.problems` has the reason.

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

import msgspec

from discovery.features.mesh.chain_records import Chain, ChainRoute, RouteHTTP, ServiceRoute
from discovery.features.mesh.proxy_values import check_route
from discovery.features.mesh.state.api_gateways import covers, find_unsupported, get_host, has_valid_host, list_route_services
from discovery.features.mesh.state.chain_check import MAX_EXPANDED_BYTES, PART_BYTES, Limit, find_excess, measure_bytes
from discovery.model.central_merge import overlay
from discovery.model.duration import decode_duration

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
from .values import HTTP_PROTOCOLS, Json, omit_unset

_MILLION: Final = 10**6
_SPLIT_BYTES: Final = Limit(4 * MAX_EXPANDED_BYTES, "bytes when its Splits and LoadBalancer are repeated for each match")


def list_services(entry: Json) -> list[Json]:
    """Return the services of all routes of a gateway. `entry` is the result of `ApiGateways.read_for_proxy`."""
    routes = (route for listener in entry.get("Listeners") or () for route in listener["Routes"])
    return [dict(service) for route in routes for service in list_route_services(route)]


def build_api_gateway(inputs: IngressInputs) -> Resources:
    resources, common = Resources(secrets=build_secrets(inputs.common)), inputs.common
    if common.refusals:
        return resources
    chains = _add_clusters(resources, inputs)
    by_port: dict[int, dict[str, Json]] = {}
    for listener in inputs.entry.get("Listeners") or ():
        # For an invalid or repeated host name, Envoy would reject all listeners of the port.
        if has_valid_host(listener):
            by_port.setdefault(listener["Port"], {})[get_host(listener)] = listener
        if listener["Problem"]:
            resources.problems.append(f"the listener {listener['Name']} is closed: {listener['Problem']}")
            # Open connections outlive their listener, and use its routes. `_add_chain` replaces the tables that are in use.
            for table in (_name_table(listener["Port"], name) for name in ("", _get_server_name(listener))):
                resources.routes[table] = build_closed_route_table(table)
    # The check of the gateway connects to the port of its registration.
    for port in {*by_port, common.service.port} - {0}:
        listeners, filter_chains = list(by_port.get(port, {}).values()), []
        has_tls = any(listener["Certificates"] for listener in listeners)
        if not all(listener["Problem"] for listener in listeners):
            groups = [[listener] for listener in listeners] if has_tls else [listeners]
            filter_chains = [_add_chain(resources, inputs, chains, group, has_tls=has_tls) for group in groups]
        elif port != common.service.port:
            continue
        inspects = has_tls and listeners[0]["Protocol"] in HTTP_PROTOCOLS
        for address in list_gateway_addresses(common, port):
            resources.listeners |= build_listener(
                "api",
                address,
                filter_chains,
                listener_filters=[TLS_INSPECTOR] if inspects else None,
                traffic_direction="OUTBOUND",
            )
    return resources


def _add_clusters(resources: Resources, inputs: IngressInputs) -> dict[str, Chain]:
    """Add Envoy's clusters for all services of the routes. Return the chains of the usable services, by name."""
    chains, uses = {}, _count_uses(inputs.entry)
    pending = set(inputs.destinations)
    for service in list_services(inputs.entry):
        name = service["Name"]
        if name not in pending:
            continue
        pending.remove(name)
        config = {"limits": overlay(inputs.entry.get("Defaults") or {}, service.get("Limits") or {})}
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


def _count_uses(gateway: Json) -> Counter[str]:
    """Return the number of Envoy's HTTP routes that lead to each service."""
    uses: Counter[str] = Counter()
    for route in (route for listener in gateway.get("Listeners") or () for route in listener["Routes"]):
        for rule in route.get("Rules") or ():
            for service in rule.get("Services") or ():
                uses[service["Name"]] += len(route["Hostnames"]) * len(rule.get("Matches") or [{}])
    return uses


def _find_first_node(chain: Chain) -> str:
    """Return the name of the chain's first splitter or resolver, skipping the service's router.

    A router's last route is its default route, which leads to that node.
    """
    router = chain.nodes[chain.start_node].routes
    return router[-1].next_node if router else chain.start_node


def _measure_action(chain: Chain) -> int:
    """Return the size in bytes of a chain's splits and load balancer settings, which each route to the service repeats."""
    node = chain.nodes[_find_first_node(chain)]
    splits = [(split.definition, chain.nodes[split.next_node].load_balancer) for split in node.splits or ()]
    return len(splits) * PART_BYTES + measure_bytes([splits, node.load_balancer])


def _add_chain(
    resources: Resources, inputs: IngressInputs, chains: dict[str, Chain], listeners: list[Json], *, has_tls: bool
) -> Json:
    """Return the filter chain for one listener with TLS, or for all listeners of a port without TLS.

    The certificates and the route table that the filter chain uses are added to `resources`.
    """
    first, port = listeners[0], listeners[0]["Port"]
    server_name = _get_server_name(first) if has_tls else ""
    try:
        if has_tls and first["Problem"]:
            return build_chain([], server_name=server_name)
        tls = _add_certificates(resources, inputs.entry, first) if has_tls else None
        if first["Protocol"] not in HTTP_PROTOCOLS:
            return build_chain(_build_tcp_filters(first, chains), tls)
    except ValueError as error:
        resources.problems.append(f"the listener {first['Name']} is closed: {error}")
        return build_chain([], server_name=server_name)
    table = _name_table(port, server_name)
    others = [get_host(each) for each in inputs.entry["Listeners"] if each["Port"] == port and has_valid_host(each)]
    hosts = [host for listener in listeners for host in _build_virtual_hosts(resources, listener, chains, others)]
    resources.routes[table] = {"name": table, "virtual_hosts": hosts, "ignore_port_in_host_matching": True}
    header_limit = min(filter(None, (listener.get("MaxRequestHeadersKB") for listener in listeners)), default=None)
    trust = build_client_trust(inputs.common.proxy.config, resources.problems)
    fields = {"max_request_headers_kb": header_limit, **trust, **build_normalization(inputs.common.mesh)}
    is_grpc = any(listener["Protocol"] == "grpc" for listener in listeners)
    return build_chain([build_http_manager(f"ingress_upstream_{port}", table, is_grpc=is_grpc, **fields)], tls, server_name)


def _get_server_name(listener: Json) -> str:
    return get_host(listener).removesuffix("*")


def _name_table(port: int, server_name: str) -> str:
    return f"{port}:{server_name}" if server_name else str(port)


def _add_certificates(resources: Resources, gateway: Json, listener: Json) -> Json:
    secrets = {}
    for entry in listener["Certificates"]:
        name, source = (
            f"{entry['Kind']}:{entry['Name']}",
            "inline_string" if entry["Kind"] == "inline-certificate" else "filename",
        )
        pair = {"certificate_chain": {source: entry["Certificate"]}, "private_key": {source: entry["PrivateKey"]}}
        secrets[name] = {"name": name, "tls_certificate": pair}
    resources.secrets |= secrets
    own = listener["TLS"]
    fields = {"TLSMinVersion": "MinVersion", "TLSMaxVersion": "MaxVersion", "CipherSuites": "CipherSuites"}
    parameters = {name: own.get(field) or (gateway.get("TLS") or {}).get(name) for name, field in fields.items()}
    return build_gateway_tls(parameters, listener["Protocol"], list(secrets))


def _build_tcp_filters(listener: Json, chains: dict[str, Chain]) -> list[Json]:
    if not listener["Routes"]:
        return []
    route = listener["Routes"][0]
    if setting := find_unsupported(route):
        raise ValueError(f"{setting} is not supported")
    chain = chains.get(route["Services"][0]["Name"])
    if chain is None or (node := chain.nodes[chain.start_node]).resolver is None:
        raise ValueError("its service is not available")
    return [build_tcp_proxy(f"ingress_upstream_{listener['Port']}", get_cluster_name(chain, node))]


# --- HTTP routes ------------------------------------------------------------------------------------------------------


def _build_virtual_hosts(resources: Resources, listener: Json, chains: dict[str, Chain], others: list[str]) -> Iterator[Json]:
    """Yield Envoy's virtual hosts for a listener. `others` has the host names of all listeners on the same port.

    A host is left out if a more specific listener covers it. Otherwise a route on `*.example.com` could serve `admin.example.com`
    and bypass the settings of the listener for that name.
    """
    own = get_host(listener)
    if listener["Problem"]:
        yield {"name": own, "domains": [own], "routes": [_respond(ALL_PATHS, 403)]}
        return
    matches: dict[str, list[tuple[Json, Json, Json]]] = {own: []}
    for route in listener["Routes"]:
        for host in route["Hostnames"]:
            if not any(other != own and covers(own, other) and covers(other, host) for other in others):
                rules = route["Rules"]
                matches.setdefault(host, []).extend(
                    (route, rule, match) for rule in rules for match in rule.get("Matches") or [{}]
                )
    for host, items in matches.items():
        routes: list[Json] = []
        for route, rule, match in sorted(items, key=lambda item: _rank(item[2])):
            try:
                routes += _build_rule(resources, route["Name"], rule, match, chains)
            except ValueError as error:
                # The requests of this rule are unknown, and must not reach a later one.
                resources.problems.append(f"the route {route['Name']} and those after it are closed: {error}")
                routes.append(_respond(ALL_PATHS, 503))
        yield {"name": host, "domains": [host], "routes": routes}


def _rank(match: Json) -> tuple[int, ...]:
    path = match.get("Path") or {}
    counts = (len(path.get("Value") or "/"), len(match.get("Headers") or ()), len(match.get("Query") or ()))
    return *(-count for count in counts), path.get("Match") != "exact", not match.get("Method")


def _respond(match: Json, status: int) -> Json:
    return {"match": match, "direct_response": {"status": status}}


def _build_rule(resources: Resources, name: str, rule: Json, match: Json, chains: dict[str, Chain]) -> list[Json]:
    http = _convert_match(match)
    check_route({"Match": {"HTTP": http}})
    condition, services = build_match(msgspec.convert(http, RouteHTTP)), rule.get("Services") or []
    if setting := find_unsupported(rule):
        resources.problems.append(f"{setting} is not supported, so the route {name} refuses the requests that it applies to")
        return [_respond(condition, 403)]
    limits = list(accumulate(max(1, service.get("Weight", 1)) for service in services))
    routes = []
    for service, limit in zip(services, limits, strict=True):
        share = {"default_value": {"numerator": limit * _MILLION // limits[-1], "denominator": "MILLION"}}
        own = condition if limit == limits[-1] else {**condition, "runtime_fraction": share}
        if (chain := chains.get(service["Name"])) is None:
            routes.append(_respond(own, 503))
            continue
        definition = msgspec.convert(_convert_rule(rule, match, service), ServiceRoute, dec_hook=decode_duration)
        route = build_route(chain, ChainRoute(definition=definition, next_node=_find_first_node(chain)))
        if len(services) > 1 and (splits := route["route"].get("weighted_clusters", {}).get("clusters")):
            # A splitter uses the same random number. Its choice is independent only if its total shares no factor with a million.
            for split in splits:
                split["weight"] = split["weight"] * 1000 + (split is splits[0])
        routes += guard_rewrite({**route, "match": own})
    return routes or [_respond(condition, 503)]


def convert_route(entry: Json) -> Iterator[Json]:
    """Yield the matches and services of an `http-route` in the form of `service-router` routes.

    The caller can then validate their values with the checks for a `service-router`.
    """
    for rule in entry.get("Rules") or ():
        yield from ({"Match": {"HTTP": _convert_match(match)}} for match in rule.get("Matches") or ())
        yield from (_convert_rule(rule, {}, service) for service in rule.get("Services") or ())


def _convert_rule(rule: Json, match: Json, service: Json) -> Json:
    """Return the route of a `service-router` for a match and a service of a rule. The filters of the service apply last."""
    filters = [part.get("Filters") or {} for part in (rule, service)]
    settings = filters[0] | {name: value for name, value in filters[1].items() if value}
    path = (settings.get("URLRewrite") or {}).get("Path")
    destination = omit_unset(
        # Consul accepts a path without the first slash, but no request can have one.
        PrefixRewrite=path and "/" + path.removeprefix("/"),
        RequestHeaders=_merge_header_changes(filters),
        ResponseHeaders=_merge_header_changes([part.get("ResponseFilters") or {} for part in (rule, service)]),
        **(settings.get("RetryFilter") or {}),
        **(settings.get("TimeoutFilter") or {}),
    )
    return {"Match": {"HTTP": _convert_match(match)}, "Destination": destination}


def _convert_match(match: Json) -> Json:
    path = match.get("Path") or {}
    return {
        f"Path{(path.get('Match') or 'prefix').title()}": path.get("Value", ""),
        "Header": [_convert_condition(each) | {"Invert": bool(each.get("Invert"))} for each in match.get("Headers") or ()],
        "QueryParam": [_convert_condition(each) for each in match.get("Query") or ()],
        "Methods": [match["Method"].upper()] if match.get("Method") else [],
    }


def _convert_condition(condition: Json) -> Json:
    kind, value = condition["Match"].title(), condition.get("Value", "")
    if kind in ("Exact", "Regex") and not value:
        kind, value = "Regex", "^$"
    return {"Name": condition["Name"], kind: True if kind == "Present" else value}


def _merge_header_changes(filters: list[Json]) -> Json | None:
    """Combine changes as if they were applied in order. Envoy removes headers first, then adds, and then sets."""
    added: dict[str, str] = {}
    replaced: dict[str, str] = {}
    removed: set[str] = set()
    for changes in (changes for each in filters for changes in each.get("Headers") or ()):
        for name in map(str.lower, changes.get("Remove") or ()):
            removed.add(name)
            added.pop(name, None)
            replaced.pop(name, None)
        for name, value in (changes.get("Add") or {}).items():
            values = replaced if name.lower() in replaced else added
            values[name.lower()] = f"{values[name.lower()]},{value}" if name.lower() in values else value
        replaced |= {name.lower(): value for name, value in (changes.get("Set") or {}).items()}
    return {"Add": added, "Set": replaced, "Remove": sorted(removed)} if added or replaced or removed else None
