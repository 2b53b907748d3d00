"""Conversion of the rules of an `http-route` to routes of a `service-router`, so that both use the same checks and builders."""

from collections.abc import Iterator

from discovery.features.mesh.chains.records import (
    HeaderModifiers,
    RouteDestination,
    RouteHeader,
    RouteHTTP,
    RouteMatch,
    RouteQueryParam,
    ServiceRoute,
)
from discovery.syntax.duration import Duration

from .api_gateway import (
    HeaderMatch,
    HTTPRoute,
    HTTPRouteRule,
    HTTPRouteService,
    PathMatch,
    QueryMatch,
    RequestFilters,
    RequestMatch,
    ResponseFilters,
    RetryFilter,
    TimeoutFilter,
    URLRewrite,
)
from .stored import if_set


def convert_route(entry: HTTPRoute) -> Iterator[ServiceRoute]:
    """Yield one route for each match and one for each service, so that the caller can check their values."""
    for rule in entry.rules or ():
        yield from (ServiceRoute(match=RouteMatch(http=convert_match(match))) for match in rule.matches or ())
        yield from (ServiceRoute(destination=convert_filters(rule, service)) for service in rule.services or ())


def convert_filters(rule: HTTPRouteRule, service: HTTPRouteService) -> RouteDestination:
    """Return the destination settings for one service of a rule. The service's filters apply after those of the rule."""
    common = rule.filters or RequestFilters()
    own = service.filters or RequestFilters()
    path = (if_set(own.url_rewrite) or common.url_rewrite or URLRewrite()).path
    retries = if_set(own.retry_filter) or common.retry_filter or RetryFilter()
    timeouts = if_set(own.timeout_filter) or common.timeout_filter or TimeoutFilter()
    return RouteDestination(
        # Consul accepts a path without the first slash, but no request can have one.
        prefix_rewrite=path and "/" + path.removeprefix("/"),
        request_headers=_merge_header_changes(common, own),
        response_headers=_merge_header_changes(rule.response_filters, service.response_filters),
        num_retries=retries.num_retries,
        retry_on=retries.retry_on,
        retry_on_status_codes=retries.retry_on_status_codes,
        retry_on_connect_failure=retries.retry_on_connect_failure,
        request_timeout=Duration(timeouts.request_timeout or 0),
        idle_timeout=Duration(timeouts.idle_timeout or 0),
    )


def convert_match(match: RequestMatch) -> RouteHTTP:
    """Return the conditions of a match. Raises `ValueError` for an unknown comparison, which would match too many requests."""
    path = match.path or PathMatch()
    values = _assign(path.match or "prefix", path.value, "exact", "prefix", "regex")
    return RouteHTTP(
        path_exact=values["exact"],
        path_prefix=values["prefix"],
        path_regex=values["regex"],
        header=list(map(_convert_header, match.headers or ())),
        query_param=list(map(_convert_parameter, match.query or ())),
        methods=[match.method.upper()] if match.method else [],
    )


def _convert_header(header: HeaderMatch) -> RouteHeader:
    values = _assign(*_get_comparison(header), "present", "exact", "prefix", "suffix", "regex")
    return RouteHeader(
        name=header.name,
        present=header.match.lower() == "present",
        exact=values["exact"],
        prefix=values["prefix"],
        suffix=values["suffix"],
        regex=values["regex"],
        invert=header.invert,
    )


def _convert_parameter(query: QueryMatch) -> RouteQueryParam:
    values = _assign(*_get_comparison(query), "present", "exact", "regex")
    return RouteQueryParam(
        name=query.name, present=query.match.lower() == "present", exact=values["exact"], regex=values["regex"]
    )


def _get_comparison(condition: HeaderMatch | QueryMatch) -> tuple[str, str]:
    """Return the comparison and its value. In a router, an empty value means "not set", so a pattern must replace it."""
    is_empty_text = condition.match.lower() in ("exact", "regex") and not condition.value
    return ("regex", "^$") if is_empty_text else (condition.match, condition.value)


def _assign(comparison: str, value: str, *choices: str) -> dict[str, str]:
    """Return `value` for the choice that `comparison` names, and an empty text for the others. Raises `ValueError`."""
    if comparison.lower() not in choices:
        raise ValueError(f"Match is {comparison!r:.50}, expected one of: {', '.join(choices)}")
    return dict.fromkeys(choices, "") | {comparison.lower(): value}


def _merge_header_changes(*filters: RequestFilters | ResponseFilters | None) -> HeaderModifiers | None:
    """Combine changes as if they were applied in order. Envoy removes headers first, then adds, and then sets."""
    added: dict[str, str] = {}
    replaced: dict[str, str] = {}
    removed: set[str] = set()
    for changes in (changes for each in filters if each for changes in each.headers or ()):
        for name in map(str.lower, changes.remove or ()):
            removed.add(name)
            added.pop(name, None)
            replaced.pop(name, None)
        for name, value in (changes.add or {}).items():
            values = replaced if name.lower() in replaced else added
            values[name.lower()] = f"{values[name.lower()]},{value}" if name.lower() in values else value
        replaced |= {name.lower(): value for name, value in (changes.set or {}).items()}
    return HeaderModifiers(add=added, set=replaced, remove=sorted(removed)) if added or replaced or removed else None
