"""HTTP routes for the routers and splitters of a discovery chain."""

from typing import Final

from msgspec.structs import replace

from discovery.features.mesh.chains.records import ChainRoute, RouteDestination, RouteHTTP
from discovery.features.mesh.entries.gateways import IngressService
from discovery.features.mesh.entries.replies import ProxyChain, ProxyNode
from discovery.features.mesh.entries.routing import CookieConfig, HashPolicy, LoadBalancer, ServiceSplit
from discovery.features.mesh.entries.stored import to_document
from discovery.features.mesh.proxy_values import check_header_changes, check_route, check_split, escape_variables

from .clusters import get_cluster_name
from .inputs import Resources
from .listeners import build_http_manager, build_tcp_proxy
from .matchers import match_header, match_methods, match_parameter
from .values import HTTP_PROTOCOLS, Json, format_duration, omit_unset

ALL_PATHS: Final[Json] = {"prefix": "/"}


def build_route_table(name: str, routes: list[Json]) -> Json:
    """Return a `RouteConfiguration` with the same routes for all hosts."""
    return {"name": name, "virtual_hosts": [{"name": name, "domains": ["*"], "routes": routes}]}


def build_closed_route_table(name: str) -> Json:
    return build_route_table(name, [{"match": ALL_PATHS, "direct_response": {"status": 403}}])


def build_routes(chain: ProxyChain) -> list[Json]:
    """Return the routes of a chain. Raises `ValueError` for a value that is not allowed."""
    start = chain.nodes[chain.start_node]
    if start.routes is None:
        return [{"match": ALL_PATHS, "route": _build_action(chain, start)}]
    return [each for route in start.routes for each in guard_rewrite(build_route(chain, route))]


def guard_rewrite(route: Json) -> list[Json]:
    """Return the route, after a route that rejects the paths which its rewrite would move out of the target directory.

    For example, a rewrite from `/a` to `/b/` would turn `/a../x` into `/b/../x`.
    """
    prefix = route["match"].get("prefix", "/")
    if prefix.endswith("/") or not route["route"].get("prefix_rewrite", "").endswith("/"):
        return [route]
    return [{"match": {**route["match"], "prefix": f"{prefix}.."}, "direct_response": {"status": 404}}, route]


def build_upstream_filter(resources: Resources, chain: ProxyChain, table: str) -> Json:
    """Return the filter that sends the traffic of an application to a chain. For HTTP, add its routes under the name `table`."""
    stat_prefix = f"upstream.{chain.service_name}.default.default.{chain.datacenter}"
    if not chain.datacenter:
        [target] = chain.targets.values()
        stat_prefix = f"upstream_peered.{chain.service_name}.default.{target.peer}"
    if chain.protocol not in HTTP_PROTOCOLS:
        return build_tcp_proxy(stat_prefix, get_cluster_name(chain, chain.nodes[chain.start_node]))
    resources.routes[table] = build_route_table(table, build_routes(chain))
    return build_http_manager(stat_prefix, table, is_grpc=chain.protocol == "grpc")


def build_header_changes(owner: RouteDestination | ServiceSplit | IngressService) -> Json:
    """Return the fields for `RequestHeaders` and `ResponseHeaders`, which routes, splits and virtual hosts share."""
    check_header_changes(to_document(owner))
    fields: Json = {}
    for direction, changes in (("request", owner.request_headers), ("response", owner.response_headers)):
        if changes:
            fields[f"{direction}_headers_to_remove"] = changes.remove or []
            fields[f"{direction}_headers_to_add"] = [
                {"header": {"key": name, "value": escape_variables(value)}, "append_action": action}
                for headers, action in ((changes.add, "APPEND_IF_EXISTS_OR_ADD"), (changes.set, "OVERWRITE_IF_EXISTS_OR_ADD"))
                for name, value in sorted((headers or {}).items())
            ]
    return fields


def build_route(chain: ProxyChain, route: ChainRoute) -> Json:
    check_route(to_document(route.definition))
    match = route.definition.match
    destination = route.definition.destination or RouteDestination()
    options = omit_unset(
        prefix_rewrite=destination.prefix_rewrite or None,
        timeout=format_duration(destination.request_timeout or None),
        idle_timeout=format_duration(destination.idle_timeout or None),
        retry_policy=_build_retry_policy(destination),
    )
    return {
        "match": build_match(match.http) if match and match.http else ALL_PATHS,
        "route": _build_action(chain, chain.nodes[route.next_node]) | options,
        **build_header_changes(destination),
    }


def build_match(http: RouteHTTP) -> Json:
    path: Json = {"prefix": http.path_prefix or "/"}
    if http.path_exact:
        path = {"path": http.path_exact}
    elif http.path_regex:
        path = {"safe_regex": {"regex": http.path_regex}}
    headers = [match_header(header) | {"invert_match": header.invert} for header in http.header or ()]
    return {
        **path,
        "case_sensitive": not http.case_insensitive,
        "headers": [*headers, match_methods(http.methods)] if http.methods else headers,
        "query_parameters": [match_parameter(parameter) for parameter in http.query_param or ()],
    }


def _build_retry_policy(destination: RouteDestination) -> Json | None:
    conditions = set(destination.retry_on or ())
    if destination.retry_on_connect_failure:
        conditions.add("connect-failure")
    if destination.retry_on_status_codes:
        conditions.add("retriable-status-codes")
    if not conditions and not destination.num_retries:
        return None
    return omit_unset(
        retry_on=",".join(sorted(conditions)),
        num_retries=destination.num_retries or None,
        retriable_status_codes=destination.retry_on_status_codes,
    )


def _build_action(chain: ProxyChain, node: ProxyNode) -> Json:
    """Return the `RouteAction` for a splitter or a resolver."""
    if node.splits is None:
        return {"cluster": get_cluster_name(chain, node), **_build_resolver_options(node)}
    clusters: list[Json] = []
    options: Json = {}
    for split in node.splits:
        check_split(to_document(replace(split.definition, weight=split.weight)))
        resolver = chain.nodes[split.next_node]
        options = _build_resolver_options(resolver) | options
        if weight := round(split.weight * 100):
            headers = build_header_changes(split.definition)
            clusters.append({"name": get_cluster_name(chain, resolver), "weight": weight, **headers})
    return {"weighted_clusters": {"clusters": clusters}, **options}


def _build_resolver_options(node: ProxyNode) -> Json:
    assert node.resolver is not None
    return omit_unset(timeout=format_duration(node.resolver.request_timeout), hash_policy=build_hash_policy(node.load_balancer))


def build_hash_policy(balancer: LoadBalancer | None) -> list[Json] | None:
    policies = (balancer.hash_policies if balancer else None) or ()
    return [_build_hash_source(policy) | {"terminal": policy.terminal} for policy in policies] or None


def _build_hash_source(policy: HashPolicy) -> Json:
    name = policy.field_value
    match policy.field:
        case "header":
            return {"header": {"header_name": name}}
        case "query_parameter":
            return {"query_parameter": {"name": name}}
        case "cookie":
            cookie = policy.cookie_config or CookieConfig()
            lifetime = format_duration(0 if cookie.session else cookie.ttl)
            return {"cookie": omit_unset(name=name, ttl=lifetime, path=cookie.path or None)}
    return {"connection_properties": {"source_ip": policy.source_ip}}
