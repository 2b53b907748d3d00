"""The kinds `api-gateway`, `http-route` and `tcp-route`."""

from msgspec.structs import replace

from discovery.features.mesh.chains.records import HeaderModifiers
from discovery.syntax.duration import Nanoseconds
from discovery.syntax.field_names import always

from .base import (
    HTTP_METHODS,
    PROTOCOLS,
    NewerEntry,
    Part,
    Scoped,
    require,
    require_absolute_paths,
    require_choice,
    require_port,
    require_set,
    require_unique,
)
from .defaults import UpstreamLimits
from .jwt_provider import JWTRequirement
from .routing import RETRY_CONDITIONS
from .tls import GatewayTLS, SecretDiscovery, ServiceTLS, TLSParameters


class EntryReference(Scoped, frozen=True, kw_only=True):
    kind: str = always(str)
    name: str = always(str)
    section_name: str = always(str)

    def validate(self) -> None:
        require_set(self, "name")


class Condition(Part, frozen=True, kw_only=True):
    type: str = ""
    status: str = ""
    reason: str = ""
    message: str = ""
    resource: EntryReference | None = None
    last_transition_time: str = ""


class EntryStatus(Part, frozen=True, kw_only=True):
    conditions: list[Condition] | None = None


class ExternalAuthorization(Part, frozen=True, kw_only=True):
    enabled: bool = always(bool)


class ListenerTLS(Part, frozen=True, kw_only=True):
    certificates: list[EntryReference] | None = None
    sds: SecretDiscovery | None = None
    min_version: str = ""
    max_version: str = ""
    cipher_suites: list[str] | None = None

    def validate(self) -> None:
        TLSParameters(
            tls_min_version=self.min_version, tls_max_version=self.max_version, cipher_suites=self.cipher_suites
        ).validate()
        for certificate in self.certificates or ():
            require_choice(certificate, "kind", "inline-certificate", "file-system-certificate")


class ListenerPolicy(Part, frozen=True, kw_only=True):
    jwt: JWTRequirement | None = None


class APIGatewayListener(Part, frozen=True, kw_only=True):
    name: str = always(str)
    hostname: str = always(str)
    port: int = always(int)
    protocol: str = always(str)
    tls: ListenerTLS = always(ListenerTLS)
    override: ListenerPolicy | None = None
    default: ListenerPolicy | None = None
    max_request_headers_kb: int | None = None

    def validate(self) -> None:
        require_set(self, "name")
        require_port(self.port)
        require_choice(self, "protocol", *PROTOCOLS)
        require(not self.hostname or self.protocol != "tcp", "Hostname is not supported for the tcp protocol")


class APIGateway(NewerEntry, frozen=True, kw_only=True):
    tls: GatewayTLS | None = None
    listeners: list[APIGatewayListener] | None = None
    defaults: UpstreamLimits | None = None
    ext_authz: ExternalAuthorization | None = None
    status: EntryStatus = always(EntryStatus)

    def validate(self) -> None:
        require_set(self, "listeners")
        require_unique("Listeners", (listener.name for listener in self.listeners or ()))
        require_unique("Listeners", (f"{listener.hostname}:{listener.port}" for listener in self.listeners or ()))


class RouteService(Scoped, frozen=True, kw_only=True):
    name: str = always(str)
    tls: ServiceTLS | None = None
    limits: UpstreamLimits | None = None

    def validate(self) -> None:
        require_set(self, "name")


class GatewayRoute(NewerEntry, frozen=True, kw_only=True):
    parents: list[EntryReference] | None = None
    status: EntryStatus = always(EntryStatus)

    def validate(self) -> None:
        for parent in self.parents or ():
            require_choice(parent, "kind", "api-gateway")


class TCPRoute(GatewayRoute, frozen=True, kw_only=True):
    services: list[RouteService] | None = None

    def validate(self) -> None:
        super().validate()
        require(len(self.services or ()) < 2, "tcp-route currently only supports one service")


class HeaderMatch(Part, frozen=True, kw_only=True):
    match: str = ""
    name: str = ""
    value: str = ""
    invert: bool = False

    def validate(self) -> None:
        require_set(self, "match", "name")
        require_choice(self, "match", "exact", "prefix", "present", "regex", "suffix")


class PathMatch(Part, frozen=True, kw_only=True):
    match: str = ""
    value: str = ""

    def validate(self) -> None:
        require_choice(self, "match", "exact", "prefix", "regex")
        if self.match == "exact":
            require_set(self, "value")
        if self.match != "regex":
            require_absolute_paths(self, "value")

    def get_pattern(self) -> str:
        return self.value if self.match == "regex" else ""


class QueryMatch(Part, frozen=True, kw_only=True):
    match: str = ""
    name: str = ""
    value: str = ""

    def validate(self) -> None:
        require_set(self, "match", "name")
        require_choice(self, "match", "exact", "present", "regex")


class RequestMatch(Part, frozen=True, kw_only=True):
    headers: list[HeaderMatch] | None = None
    method: str = ""
    path: PathMatch | None = None
    query: list[QueryMatch] | None = None

    def validate(self) -> None:
        require_choice(self, "method", *HTTP_METHODS)


class URLRewrite(Part, frozen=True, kw_only=True):
    path: str = ""


class RetryFilter(Part, frozen=True, kw_only=True):
    num_retries: int = 0
    retry_on: list[str] | None = None
    retry_on_status_codes: list[int] | None = None
    retry_on_connect_failure: bool = False

    def validate(self) -> None:
        require_choice(self, "retry_on", *RETRY_CONDITIONS)


class TimeoutFilter(Part, frozen=True, kw_only=True):
    request_timeout: Nanoseconds | None = None
    idle_timeout: Nanoseconds | None = None


class ProcessingModes(Part, frozen=True, kw_only=True):
    headers_mode: str = ""
    body_mode: str = ""
    trailers_mode: str = ""
    max_body_bytes: int = 0


class Processing(Part, frozen=True, kw_only=True):
    request: ProcessingModes | None = None
    response: ProcessingModes | None = None


class ProcessorOverrides(Part, frozen=True, kw_only=True):
    processing: Processing | None = None


class ExternalProcessor(Part, frozen=True, kw_only=True):
    stat_prefix: str = ""
    mode: str = ""
    overrides: ProcessorOverrides | None = None


class RequestFilters(Part, frozen=True, kw_only=True):
    headers: list[HeaderModifiers] | None = None
    url_rewrite: URLRewrite | None = None
    retry_filter: RetryFilter | None = None
    timeout_filter: TimeoutFilter | None = None
    jwt: JWTRequirement | None = None
    ext_proc: list[ExternalProcessor] | None = None
    ext_authz: ExternalAuthorization | None = None


class ResponseFilters(Part, frozen=True, kw_only=True):
    headers: list[HeaderModifiers] | None = None


class HTTPRouteService(RouteService, frozen=True, kw_only=True):
    weight: int = 0
    filters: RequestFilters | None = None
    response_filters: ResponseFilters | None = None


class HTTPRouteRule(Part, frozen=True, kw_only=True):
    filters: RequestFilters | None = None
    response_filters: ResponseFilters | None = None
    matches: list[RequestMatch] | None = None
    services: list[HTTPRouteService] | None = None


class HTTPRoute(GatewayRoute, frozen=True, kw_only=True):
    rules: list[HTTPRouteRule] | None = None
    hostnames: list[str] | None = None


def normalize_gateway(entry: APIGateway) -> APIGateway:
    return replace(entry, listeners=list(map(_normalize_listener, entry.listeners or ())))


def _normalize_listener(listener: APIGatewayListener) -> APIGatewayListener:
    certificates = [replace(each, kind=each.kind or "inline-certificate") for each in listener.tls.certificates or ()]
    tls = replace(listener.tls, certificates=certificates or listener.tls.certificates)
    return replace(listener, protocol=listener.protocol.lower() or "tcp", tls=tls)


def normalize_route(entry: GatewayRoute) -> GatewayRoute:
    parents = [replace(parent, kind=parent.kind or "api-gateway") for parent in entry.parents or ()]
    if isinstance(entry, HTTPRoute) and entry.rules:
        entry = replace(entry, rules=list(map(_normalize_rule, entry.rules)))
    return replace(entry, parents=parents or None)


def _normalize_rule(rule: HTTPRouteRule) -> HTTPRouteRule:
    matches = rule.matches and list(map(_normalize_match, rule.matches))
    services = rule.services and [replace(service, weight=service.weight or 1) for service in rule.services]
    return replace(rule, matches=matches, services=services)


def _normalize_match(match: RequestMatch) -> RequestMatch:
    path = match.path or PathMatch()
    if path.match in ("", "prefix"):
        path = PathMatch(match="prefix", value=path.value or "/")
    return replace(match, method=match.method.upper(), path=path)
