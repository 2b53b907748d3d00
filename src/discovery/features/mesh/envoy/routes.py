"""HTTP routes for the routers and splitters of a discovery chain."""

from typing import Final

import msgspec

from discovery.features.mesh.chain_records import Chain, ChainNode, ChainRoute, RouteDestination, RouteHTTP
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


def build_routes(chain: Chain) -> list[Json]:
    """Return the routes of a chain. Raises `ValueError` for a value that is not allowed."""
    start = chain.nodes[chain.start_node]
    if start.routes is None:
        return [{"match": ALL_PATHS, "route": _build_action(chain, start)}]
    return [each for route in start.routes for each in guard_rewrite(build_route(chain, route))]


def guard_rewrite(route: Json) -> list[Json]:
    """Put a route before a rewrite that refuses paths which leave its folder: from `/a` to `/b/`, `/a../x` is `/b/../x`."""
    prefix = route["match"].get("prefix", "/")
    if prefix.endswith("/") or not route["route"].get("prefix_rewrite", "").endswith("/"):
        return [route]
    return [{"match": {**route["match"], "prefix": f"{prefix}.."}, "direct_response": {"status": 404}}, route]


def build_upstream_filter(resources: Resources, chain: Chain, table: str) -> Json:
    """Return the filter that sends the traffic of an application to a chain. For HTTP, add its routes under the name `table`."""
    stat_prefix = f"upstream.{chain.service_name}.default.default.{chain.datacenter}"
    if chain.protocol not in HTTP_PROTOCOLS:
        return build_tcp_proxy(stat_prefix, get_cluster_name(chain, chain.nodes[chain.start_node]))
    resources.routes[table] = build_route_table(table, build_routes(chain))
    return build_http_manager(stat_prefix, table, is_grpc=chain.protocol == "grpc")


def build_header_changes(owner: Json) -> Json:
    """Return the fields for `RequestHeaders` and `ResponseHeaders`, which routes, splits and virtual hosts share."""
    check_header_changes(owner)
    fields: Json = {}
    for direction, changes in (("request", owner.get("RequestHeaders")), ("response", owner.get("ResponseHeaders"))):
        if changes:
            fields[f"{direction}_headers_to_remove"] = changes.get("Remove") or []
            fields[f"{direction}_headers_to_add"] = [
                {"header": {"key": name, "value": escape_variables(value)}, "append_action": action}
                for kind, action in (("Add", "APPEND_IF_EXISTS_OR_ADD"), ("Set", "OVERWRITE_IF_EXISTS_OR_ADD"))
                for name, value in sorted((changes.get(kind) or {}).items())
            ]
    return fields


def build_route(chain: Chain, route: ChainRoute) -> Json:
    check_route(msgspec.to_builtins(route.definition, enc_hook=str))
    match, destination = route.definition.match, route.definition.destination or RouteDestination()
    options = omit_unset(
        prefix_rewrite=destination.prefix_rewrite or None,
        timeout=format_duration(destination.request_timeout or None),
        idle_timeout=format_duration(destination.idle_timeout or None),
        retry_policy=_build_retry_policy(destination),
    )
    return {
        "match": build_match(match.http) if match and match.http else ALL_PATHS,
        "route": _build_action(chain, chain.nodes[route.next_node]) | options,
        **build_header_changes(msgspec.to_builtins(destination, enc_hook=str)),
    }


def build_match(http: RouteHTTP) -> Json:
    path: Json = {"prefix": http.path_prefix or "/"}
    if http.path_exact:
        path = {"path": http.path_exact}
    elif http.path_regex:
        path = {"safe_regex": {"regex": http.path_regex}}
    headers = [match_header(msgspec.to_builtins(header)) | {"invert_match": header.invert} for header in http.header or ()]
    return {
        **path,
        "case_sensitive": not http.case_insensitive,
        "headers": [*headers, match_methods(http.methods)] if http.methods else headers,
        "query_parameters": [match_parameter(msgspec.to_builtins(parameter)) for parameter in http.query_param or ()],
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


def _build_action(chain: Chain, node: ChainNode) -> Json:
    """Return the `RouteAction` for a splitter or a resolver."""
    if node.splits is None:
        return {"cluster": get_cluster_name(chain, node), **_build_resolver_options(node)}
    clusters: list[Json] = []
    options: Json = {}
    for split in node.splits:
        check_split({**(split.definition or {}), "Weight": split.weight})
        resolver = chain.nodes[split.next_node]
        options = _build_resolver_options(resolver) | options
        if weight := round(split.weight * 100):
            headers = build_header_changes(split.definition or {})
            clusters.append({"name": get_cluster_name(chain, resolver), "weight": weight, **headers})
    return {"weighted_clusters": {"clusters": clusters}, **options}


def _build_resolver_options(node: ChainNode) -> Json:
    assert node.resolver is not None
    return omit_unset(timeout=format_duration(node.resolver.request_timeout), hash_policy=build_hash_policy(node.load_balancer))


def build_hash_policy(balancer: Json | None) -> list[Json] | None:
    policies = (balancer or {}).get("HashPolicies") or ()
    return [_build_hash_source(policy) | {"terminal": bool(policy.get("Terminal"))} for policy in policies] or None


def _build_hash_source(policy: Json) -> Json:
    name = policy.get("FieldValue")
    match policy.get("Field"):
        case "header":
            return {"header": {"header_name": name}}
        case "query_parameter":
            return {"query_parameter": {"name": name}}
        case "cookie":
            cookie = policy.get("CookieConfig") or {}
            lifetime = format_duration(0 if cookie.get("Session") else cookie.get("TTL"))
            return {"cookie": omit_unset(name=name, ttl=lifetime, path=cookie.get("Path"))}
    return {"connection_properties": {"source_ip": bool(policy.get("SourceIP"))}}
