"""Resources of gRPC clients that balance their calls themselves, without a proxy.

gRPC understands a part of Envoy's API. It skips most fields that it does not know, but rejects some values that Envoy accepts.
Sources: gRFC A27 (clusters and endpoints), A28 (routes), A31 (timeouts), A42 (hashing) and A44 (retries).
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from discovery.features.mesh.chains.records import ChainRoute
from discovery.features.mesh.entries.replies import ProxyChain, ProxyNode
from discovery.features.mesh.entries.stored import if_set

from .clusters import HASHING_POLICIES, build_endpoint, get_cluster_name, list_targets, select_endpoints
from .inputs import Destination, Endpoint, Resources
from .listeners import build_http_manager
from .routes import ALL_PATHS, build_route_table, build_routes
from .values import FROM_AGENT, Json, format_duration

_RETRIED_STATUSES: Final = {"cancelled", "deadline-exceeded", "internal", "resource-exhausted", "unavailable"}


def get_timeout_margin(user_agent: str) -> float:
    """Return the seconds to add to the timeouts of a client, by the `user_agent_name` of its node.

    gRPC's C core, which Python uses, ends a call one to two seconds before a timeout that the resolver has given it
    (grpc/grpc#34547). Without the margin, a timeout of one second fails every call at once.
    """
    return 2.0 if user_agent.startswith("gRPC C-core") else 0.0


def build_resources(name: str, destination: Destination, timeout_margin: float) -> Resources:
    """Return the resources of `xds:///NAME`. Omit the endpoints that are not known. Raises `ValueError`."""
    if destination.chain.error:
        raise ValueError(destination.chain.error)
    # Names with different tags have the same chain, but need clusters of their own.
    chain = replace(destination.chain, customization_hash=quote(name))
    chain = replace(chain, nodes={key: _lower_hashed_headers(_resolve_methods(node)) for key, node in chain.nodes.items()})
    routes = [_limit_duration(route, timeout_margin) for route in build_routes(chain)]
    resources = Resources(listeners={name: _build_listener(name, routes)})
    resources.problems += [f"{setting} has no effect without a proxy" for setting in sorted(set(_find_ignored_settings(chain)))]
    for node in chain.nodes.values():
        if node.resolver is None:
            continue
        cluster = get_cluster_name(chain, node)
        is_hashed = node.load_balancer.policy in HASHING_POLICIES
        resources.clusters[cluster] = build_cluster(cluster, is_hashed=is_hashed)
        targets = {target.id: destination.endpoints[target.id] for target in list_targets(chain, node)}
        # As in prepared queries, a target with a healthy instance precedes one that has only those of the panic threshold.
        keys = sorted(targets, key=lambda key: not any(endpoint.is_healthy for endpoint in targets[key] or ()))
        usable = zip(keys, select_endpoints(resources, cluster, [targets[key] or [] for key in keys]), strict=True)
        # gRPC rejects a gap between priorities.
        groups = [
            {**group, "priority": priority}
            for priority, (key, endpoints) in enumerate(pair for pair in usable if pair[1])
            for group in _group_by_weight(key, endpoints, is_hashed=is_hashed)
        ]
        if groups or None not in targets.values():
            resources.endpoints[cluster] = {"cluster_name": cluster, "endpoints": groups}
    return resources


def build_closed_resources(name: str) -> Resources:
    """Return resources with which calls fail at once. Without a listener, they would fail only after 15 s."""
    cluster = f"{quote(name)}~refused"
    return Resources(
        listeners={name: _build_listener(name, [{"match": ALL_PATHS, "route": {"cluster": cluster}}])},
        clusters={cluster: build_cluster(cluster)},
        endpoints={cluster: {"cluster_name": cluster}},
    )


def build_cluster(name: str, *, is_hashed: bool = False) -> Json:
    policy = "RING_HASH" if is_hashed else "ROUND_ROBIN"
    # Without a threshold, a client fails the calls beyond 1,024 open ones.
    limits = {"thresholds": [{"max_requests": 2**31 - 1}]}
    source = {"eds_config": FROM_AGENT}
    return {"name": name, "type": "EDS", "eds_cluster_config": source, "lb_policy": policy, "circuit_breakers": limits}


def _build_listener(name: str, routes: list[Json]) -> Json:
    manager = build_http_manager(name, build_route_table(name, routes))
    return {"name": name, "api_listener": {"api_listener": manager["typed_config"]}}


def _group_by_weight(target: str, endpoints: list[Endpoint], *, is_hashed: bool) -> Iterator[Json]:
    """Yield the localities of a target. Round robin considers only their weights, and hashing also those of the endpoints."""

    def get_weight(endpoint: Endpoint) -> int:
        return 1 if is_hashed else endpoint.weight

    for weight, group in groupby(sorted(endpoints, key=get_weight), get_weight):
        members = [build_endpoint(endpoint._replace(is_healthy=True)) for endpoint in group]
        locality = {"zone": target, "sub_zone": f"weight-{weight}"}
        yield {"locality": locality, "load_balancing_weight": weight * len(members), "lb_endpoints": members}


def _resolve_methods(node: ProxyNode) -> ProxyNode:
    """Decide the conditions on the HTTP method, which not all clients evaluate. A call is always a POST."""

    def resolve(route: ChainRoute) -> Iterator[ChainRoute]:
        match = route.definition.match
        if match is None or match.http is None or not match.http.methods:
            yield route
        elif "POST" in match.http.methods:
            match = replace(match, http=replace(match.http, methods=None))
            yield replace(route, definition=replace(route.definition, match=match))

    return node if node.routes is None else replace(node, routes=[each for route in node.routes for each in resolve(route)])


def _lower_hashed_headers(node: ProxyNode) -> ProxyNode:
    """Convert the names of hashed headers to lower case, as in gRPC. Otherwise grpcio chooses a random instance."""
    if not (policies := node.load_balancer.hash_policies):
        return node
    policies = [replace(each, field_value=each.field_value.lower()) for each in policies]
    return replace(node, load_balancer=replace(node.load_balancer, hash_policies=policies))


def _limit_duration(route: Json, margin: float) -> Json:
    """Copy the timeout of a route to the field that gRPC reads. Zero means no limit, so it gets no margin."""
    if (timeout := route.get("route", {}).get("timeout")) is None:
        return route
    seconds = float(timeout.removesuffix("s"))
    limit = format_duration(round((seconds + margin) * 1e9) if seconds else 0)
    return {**route, "route": {**route["route"], "max_stream_duration": {"max_stream_duration": limit}}}


def _find_ignored_settings(chain: ProxyChain) -> Iterator[str]:
    for node in chain.nodes.values():
        balancer = node.load_balancer
        settings: dict[str, object] = {
            "the Policy least_request": balancer.policy == "least_request",
            "RingHashConfig": if_set(balancer.ring_hash_config),
            "hashing by other fields than headers": any(each.field != "header" for each in balancer.hash_policies or ()),
            "RequestHeaders": any(split.definition.request_headers for split in node.splits or ()),
            "ResponseHeaders": any(split.definition.response_headers for split in node.splits or ()),
        }
        yield from (name for name, value in settings.items() if value)
        for route in node.routes or ():
            match = route.definition.match
            for header in (match.http.header if match and match.http else None) or ():
                # Clients choose the route before they add these headers.
                if header.name.lower() == "host" or header.name.startswith(":"):
                    yield f"a match of the header {header.name}"
            if (to := route.definition.destination) is not None:
                settings = {
                    "PrefixRewrite": to.prefix_rewrite,
                    "IdleTimeout": to.idle_timeout,
                    "RequestHeaders": to.request_headers,
                    "ResponseHeaders": to.response_headers,
                    "NumRetries without a status of gRPC in RetryOn": to.num_retries
                    and _RETRIED_STATUSES.isdisjoint(to.retry_on or ()),
                    "RetryOnConnectFailure": to.retry_on_connect_failure,
                    "RetryOnStatusCodes": to.retry_on_status_codes,
                    "RetryOn with other values than statuses of gRPC": set(to.retry_on or ()) - _RETRIED_STATUSES,
                }
                yield from (name for name, value in settings.items() if value)
