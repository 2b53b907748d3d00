"""Validation and normalization of single config entries.

This module has the rules of Consul 1.8.7, in its order and with its errors. Newer fields are checked by the `validate` methods of
their records. `admission.py` applies the rules that depend on other entries, and those that stored entries may break.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from discovery.base.errors import InvalidRequest
from discovery.features.mesh.chains.records import RouteHTTP, RouteMatch, ServiceRoute
from discovery.features.mesh.entry_sizes import find_size_problems, measure_entry
from discovery.features.mesh.proxy_values import check_entry
from discovery.model.mesh.config_entries import FIXED_NAMES, WILDCARD, round_weight
from discovery.model.records import is_empty
from discovery.syntax.duration import decode_duration
from discovery.syntax.field_names import match_names
from discovery.syntax.filters.expressions import Comparison, Expression, Not
from discovery.syntax.filters.syntax import FilterError, parse_filter
from discovery.syntax.regular_expressions import InvalidPattern, PatternBudget
from discovery.validation.problems import refuse_added

from . import api_gateway
from .base import PROTOCOLS, NewerEntry, find_duplicate, require, validate_parts
from .defaults import ProxyDefaults, ServiceDefaults, UpstreamConfig
from .gateways import IngressGateway, IngressListener, TerminatingGateway
from .intentions import normalize_intentions
from .jwt_provider import normalize_provider
from .kinds import KINDS
from .route_conversion import convert_route
from .routing import ResolverFailover, ResolverRedirect, ServiceResolver, ServiceRouter, ServiceSplitter
from .stored import to_document

_SUBSET: Final = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?")
_MAX_SUBSET: Final = 63
MAX_FILTER: Final = 2048
_MAX_ALL_FILTERS: Final = 65_536
_WEIGHTS: Final = 100
HOST: Final = re.compile(r"(\*|[^.]{1,63})(\.[^.]{1,63})*\.?")


def normalize_config_entry(
    kind: str, name: str, document: Mapping[str, Any], stored: Mapping[str, Any] | None = None
) -> tuple[str, dict[str, Any]]:
    """Return the name and content that replace `stored`. Raises `InvalidRequest` if the entry is invalid."""
    if kind not in KINDS:
        raise InvalidRequest(f"invalid config entry kind: {kind}")
    if kind == "proxy-defaults" and name not in ("", "global"):
        raise InvalidRequest(f'invalid name ("{name}"), only "global" is supported')
    try:
        entry = msgspec.convert(
            {**document, "Kind": kind, "Name": FIXED_NAMES.get(kind, name)}, KINDS[kind], dec_hook=decode_duration
        )
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"malformed config entry: {error}") from None
    if isinstance(entry, ServiceRouter | ServiceSplitter | ServiceResolver | NewerEntry):
        require(entry.name, "Name is required")
    entry = fill_defaults(entry)
    if isinstance(entry, api_gateway.APIGateway | api_gateway.GatewayRoute):
        # Clients cannot write the status.
        entry = replace(entry, status=api_gateway.EntryStatus())
    normalize = _NORMALIZERS.get(kind)
    if normalize is not None:
        entry = normalize(entry)
    validate_parts(entry)
    normalized: dict[str, Any] = msgspec.to_builtins(entry, enc_hook=str)
    if isinstance(entry, ServiceDefaults):
        for field in _list_needless_fields(entry):
            if normalized.get(field) != (stored or {}).get(field):
                normalized.pop(field, None)
    try:
        check_entry(kind, normalized)
        if isinstance(entry, api_gateway.HTTPRoute):
            refuse_added(find_size_problems(kind, entry.name, measure_entry(normalized)))
            check_entry("service-router", {"Routes": list(map(to_document, convert_route(entry)))})
    except ValueError as error:
        raise InvalidRequest(str(error)) from None
    return entry.name, normalized


def _list_needless_fields(entry: ServiceDefaults) -> list[str]:
    """Return the empty fields that only remain in an entry that already has them, because they can change `find_protocol`."""
    # Consul's agents add the first two to each entry, and so do our responses.
    empty = {
        "TransparentProxy": is_empty(entry.transparent_proxy),
        "EnvoyExtensions": not entry.envoy_extensions,
        "UpstreamConfig": is_empty(entry.upstream_config) and not entry.protocol,
        "RateLimits": is_empty(entry.rate_limits) and not entry.protocol,
    }
    return [field for field, is_needless in empty.items() if is_needless]


def fill_defaults(entry: Any) -> Any:
    """Return the record of an entry with the values that Consul fills in at a write, but not in a restore."""
    return _FILLERS[entry.kind](entry) if entry.kind in _FILLERS else entry


def _normalize_defaults(entry: ServiceDefaults) -> ServiceDefaults:
    upstreams = entry.upstream_config
    if upstreams is not None:
        overrides = upstreams.overrides and list(map(_lower_protocol, upstreams.overrides))
        upstreams = replace(upstreams, overrides=overrides, defaults=upstreams.defaults and _lower_protocol(upstreams.defaults))
    return replace(entry, protocol=entry.protocol.lower(), upstream_config=upstreams)


def _lower_protocol(upstream: UpstreamConfig) -> UpstreamConfig:
    return replace(upstream, protocol=upstream.protocol.lower())


def _normalize_proxy_defaults(entry: ProxyDefaults) -> ProxyDefaults:
    """Spell `protocol` as the store reads it. A store that accepted other spellings would differ from those of older servers."""
    return replace(entry, config=entry.config and match_names(entry.config, ["protocol"]))


# --- service-router ---------------------------------------------------------------------------------------------------


def _normalize_router(entry: ServiceRouter) -> ServiceRouter:
    routes = [_normalize_route(f"Route[{number}]", route) for number, route in enumerate(entry.routes or ())]
    return replace(entry, routes=routes if entry.routes is not None else None)


def _normalize_route(location: str, route: ServiceRoute) -> ServiceRoute:
    http = route.match.http if route.match is not None else None
    rewrites = route.destination is not None and bool(route.destination.prefix_rewrite)
    if http is not None:
        http = _normalize_http(location, http)
        route = replace(route, match=RouteMatch(http=http))
    require(
        not rewrites or (http is not None and bool(http.path_exact or http.path_prefix)),
        f"{location} cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix",
    )
    return route


def _normalize_http(location: str, http: RouteHTTP) -> RouteHTTP:
    given = [path for path in (http.path_exact, http.path_prefix, http.path_regex) if path]
    require(len(given) < 2, f"{location} should only contain at most one of PathExact, PathPrefix, or PathRegex")
    for name, path in (("PathExact", http.path_exact), ("PathPrefix", http.path_prefix)):
        require(path[:1] in ("", "/"), f"{location} {name} doesn't start with '/': \"{path}\"")
    for number, header in enumerate(http.header or ()):
        require(bool(header.name), f"{location} Header[{number}] missing required Name field")
        tests = (header.present, header.exact, header.prefix, header.suffix, header.regex)
        problem = f"{location} Header[{number}] should only contain one of Present, Exact, Prefix, Suffix, or Regex"
        require(sum(map(bool, tests)) == 1, problem)
    for number, parameter in enumerate(http.query_param or ()):
        require(bool(parameter.name), f"{location} QueryParam[{number}] missing required Name field")
        given_tests = (parameter.present, parameter.exact, parameter.regex)
        problem = f"{location} QueryParam[{number}] should only contain one of Present, Exact, or Regex"
        require(sum(map(bool, given_tests)) == 1, problem)
    methods = [method.upper() for method in http.methods or ()]
    duplicate = find_duplicate(methods)
    require(duplicate is None, f'{location} Methods contains "{duplicate}" more than once')
    return replace(http, methods=methods or None)


# --- service-splitter -------------------------------------------------------------------------------------------------


def _normalize_splitter(entry: ServiceSplitter) -> ServiceSplitter:
    require(bool(entry.splits), "no splits configured")
    splits = [replace(split, weight=round_weight(split.weight)) for split in entry.splits or ()]
    duplicate = find_duplicate((split.service or entry.name, split.service_subset, split.namespace) for split in splits)
    if duplicate is not None:
        service, subset, namespace = duplicate
        where = f'service="{service}", subset="{subset}", namespace="{namespace}"'
        raise InvalidRequest(f"split destination occurs more than once: {where}")
    total = round(sum(split.weight for split in splits), 2)
    require(total == _WEIGHTS, f"the sum of all split weights must be {_WEIGHTS}, not {total:f}")
    return replace(entry, splits=splits)


# --- service-resolver -------------------------------------------------------------------------------------------------


def _validate_resolver(entry: ServiceResolver) -> ServiceResolver:
    subsets = entry.subsets or {}
    for name in subsets:
        _validate_subset(name)
    known = entry.default_subset in ("", *subsets)
    require(known, f'DefaultSubset "{entry.default_subset}" is not a valid subset')
    if entry.redirect is not None:
        _validate_redirect(entry, entry.redirect)
    names = {"", *subsets}
    for subset, failover in sorted((entry.failover or {}).items()):
        _validate_failover(entry, subset, failover, names)
    for field, timeout in (("ConnectTimeout", entry.connect_timeout), ("RequestTimeout", entry.request_timeout)):
        require(timeout is None or timeout >= 0, f"Bad {field} '{timeout}', must be >= 0")
    _limit_filters([subset.filter for subset in subsets.values()])
    return entry


def _limit_filters(filters: list[str]) -> None:
    """Reject expensive filters, because agents compile each one again whenever the instances of the service change."""
    longest = max(map(len, filters), default=0)
    total = sum(map(len, filters))
    require(longest <= MAX_FILTER, f"the Filter of a subset has {longest} characters, and the limit is {MAX_FILTER}")
    require(total <= _MAX_ALL_FILTERS, f"the Filters of all Subsets have {total} characters, and the limit is {_MAX_ALL_FILTERS}")
    budget = PatternBudget()
    for text in filters:
        try:
            for pattern in _list_patterns(parse_filter(text)) if "matches" in text else ():
                budget.compile(pattern)
        except FilterError:
            # A stored entry may keep its syntax error (`problems`). Agents compile none of its patterns, and warn about it.
            continue
        except InvalidPattern as error:
            raise InvalidRequest(f"invalid Filter in Subsets: {error}") from None


def _list_patterns(expression: Expression) -> list[str]:
    if isinstance(expression, Comparison):
        return [expression.value] if expression.operator.endswith("Matches") else []
    parts = [expression.part] if isinstance(expression, Not) else expression.parts
    return [pattern for part in parts for pattern in _list_patterns(part)]


def _validate_subset(name: str) -> None:
    require(bool(name), "Subset defined with empty name")
    require(len(name) <= _MAX_SUBSET, f'Subset "{name}" is invalid: must be non-empty and {_MAX_SUBSET} characters or fewer')
    rule = (
        f"must be {_MAX_SUBSET} characters or fewer, begin or end with lower case alphanumeric characters, "
        "and contain lower case alphanumeric characters or '-' in between"
    )
    require(_SUBSET.fullmatch(name) is not None, f'Subset "{name}" is invalid: {rule}')


def _validate_redirect(entry: ServiceResolver, redirect: ResolverRedirect) -> None:
    require(not entry.failover, "Redirect and Failover cannot both be set")
    require(redirect != ResolverRedirect(), "Redirect is empty")
    if not redirect.service:
        require(not redirect.service_subset, "Redirect.ServiceSubset defined without Redirect.Service")
        require(not redirect.namespace, "Redirect.Namespace defined without Redirect.Service")
    elif redirect.service == entry.name:
        known = redirect.service_subset in ("", *(entry.subsets or {}))
        problem = f'Redirect.ServiceSubset "{redirect.service_subset}" is not a valid subset of "{redirect.service}"'
        require(known, problem)


def _validate_failover(entry: ServiceResolver, subset: str, failover: ResolverFailover, known: set[str]) -> None:
    location = f'Bad Failover["{subset}"]'
    require(subset == WILDCARD or subset in known, f"{location}: not a valid subset")
    problem = f"{location} one of Service, ServiceSubset, Namespace, or Datacenters is required"
    require(failover != ResolverFailover(), problem)
    if failover.service in ("", entry.name):
        problem = f'{location}.ServiceSubset "{failover.service_subset}" is not a valid subset of "{failover.service}"'
        require(failover.service_subset in known, problem)
    for number, target in enumerate(failover.targets or ()):
        problem = f'{location}.Targets[{number}].ServiceSubset "{target.service_subset}" is not a valid subset of "{entry.name}"'
        require(target.service not in ("", entry.name) or target.service_subset in known, problem)
    require("" not in (failover.datacenters or ()), f"{location}.Datacenters: found empty datacenter")


# --- ingress-gateway and terminating-gateway --------------------------------------------------------------------------


def _normalize_ingress(entry: IngressGateway) -> IngressGateway:
    require(bool(entry.name), "failed inserting config entry: object missing primary index")
    listeners = [replace(listener, protocol=listener.protocol.lower() or "tcp") for listener in entry.listeners or ()]
    ports = set()
    for listener in listeners:
        require(listener.port not in ports, f"port {listener.port} declared on two listeners")
        ports.add(listener.port)
        _validate_listener(listener, tls=entry.tls.enabled)
    return replace(entry, listeners=listeners if entry.listeners is not None else None)


def _validate_listener(listener: IngressListener, *, tls: bool) -> None:
    protocol = listener.protocol
    services = listener.services or []
    location = f"(listener on port {listener.port})"
    supported = f"protocol must be 'tcp', 'http', 'http2', or 'grpc'. '{protocol}' is an unsupported protocol"
    require(protocol in PROTOCOLS, supported)
    require(bool(services), f"No service declared for listener with port {listener.port}")
    problem = f"Multiple services per listener are only supported for protocol = 'http' {location}"
    require(len(services) == 1 or protocol != "tcp", problem)
    for service in services:
        problem = f"Wildcard service name is only valid for protocol = 'http' {location}"
        require(service.name != WILDCARD or protocol != "tcp", problem)
        require(bool(service.name), f"Service name cannot be blank {location}")
        if not (is_empty(service.request_headers) and is_empty(service.response_headers)):
            require(protocol != "tcp", f"Headers cannot be modified for the tcp protocol {location}")
        if service.hosts:
            problem = f"Associating hosts to a wildcard service is not supported {location}"
            require(service.name != WILDCARD, problem)
            problem = f"Associating hosts to a service is not supported for the tcp protocol {location}"
            require(protocol != "tcp", problem)
    hosts = [host for service in services for host in service.hosts or ()]
    require(find_duplicate(hosts) is None, f"Hosts must be unique within a specific listener {location}")
    for host in hosts:
        _validate_host(host, tls=tls)


def _validate_host(host: str, *, tls: bool) -> None:
    if host == WILDCARD:
        problem = "Host '*' is not allowed when TLS is enabled, all hosts must be valid DNS records to add as a DNSSAN"
        require(not tls, problem)
        return
    require(HOST.fullmatch(host) is not None, f'Host "{host}" must be a valid DNS hostname')
    problem = f'Host "{host}" is not valid, a wildcard specifier is only allowed as the leftmost label'
    require(WILDCARD not in host.removeprefix("*."), problem)


def _validate_terminating(entry: TerminatingGateway) -> TerminatingGateway:
    require(bool(entry.name), "serviceName is required")
    names = set()
    for service in entry.services or ():
        require(bool(service.name), "Service name cannot be blank.")
        problem = f'Service "{service.name}" was specified more than once within a namespace'
        require(service.name not in names, problem)
        names.add(service.name)
        files = (service.ca_file, service.cert_file, service.key_file)
        problem = f'Service "{service.name}" must have a CertFile, CAFile, and KeyFile specified for TLS origination'
        require(all(files) or not any(files[1:]), problem)
    return entry


_NORMALIZERS: Final[dict[str, Callable[[Any], Any]]] = {
    "proxy-defaults": _normalize_proxy_defaults,
    "service-router": _normalize_router,
    "service-splitter": _normalize_splitter,
    "service-resolver": _validate_resolver,
    "ingress-gateway": _normalize_ingress,
    "terminating-gateway": _validate_terminating,
    "service-intentions": normalize_intentions,
}
_FILLERS: Final[dict[str, Callable[[Any], Any]]] = {
    "service-defaults": _normalize_defaults,
    "api-gateway": api_gateway.normalize_gateway,
    "http-route": api_gateway.normalize_route,
    "tcp-route": api_gateway.normalize_route,
    "jwt-provider": normalize_provider,
}
