"""Records as the HTTP API shows them, where that differs from how they are stored and sent in RPC.

The stored encoding must not change, but Consul has since added fields that it always sends, and omits others if they are empty.
`to_json` applies `present` to every response. Source: responses of Consul 1.16.4.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final, get_args

from msgspec.structs import asdict, astuple, fields, replace

from discovery.model.records import (
    NO_DEFINITION,
    NO_PROXY,
    AccessLogs,
    AiRole,
    CheckDefinition,
    CheckServiceNode,
    Connect,
    EnvoyExtension,
    Expose,
    ExposePath,
    FailoverTarget,
    HealthCheck,
    Locality,
    MeshGateway,
    NodeService,
    Proxy,
    QueryFailover,
    QueryService,
    Record,
    ServiceAddress,
    ServiceNode,
    ServicePort,
    TransparentProxy,
    Upstream,
    Weights,
)
from discovery.syntax.field_names import always, new_list, null


class UpstreamView(Upstream, frozen=True):
    config: dict[str, Any] | None = None


class ExposePathView(ExposePath, frozen=True):
    parsed_from_check: bool = False


class ProxyView(Record, frozen=True, kw_only=True):
    envoy_extensions: list[EnvoyExtension] | None = None
    destination_service_name: str = ""
    destination_service_id: str = ""
    local_service_address: str = ""
    local_service_port: int = 0
    local_service_ports: list[ServicePort] | None = None
    local_service_socket_path: str = ""
    mode: str
    config: dict[str, Any] | None = None
    upstreams: list[UpstreamView] | None = None
    mesh_gateway: MeshGateway
    expose: Expose
    transparent_proxy: TransparentProxy | None = None
    mutual_tls_mode: str = ""
    access_logs: AccessLogs | None = None


class ServiceView(Record, frozen=True):
    """Service as the HTTP API shows it. Create it with positional arguments: with so many fields, keywords are much slower."""

    kind: str = ""
    id: str = always(str)
    service: str = always(str)
    tags: list[str] = always(new_list)
    address: str = always(str)
    tagged_addresses: dict[str, ServiceAddress] | None = None
    meta: dict[str, str] | None = always(null)
    port: int = 0
    ports: list[ServicePort] | None = None
    socket_path: str = ""
    weights: Weights | None = always(null)
    enable_tag_override: bool = always(bool)
    locality: Locality | None = None
    ai: AiRole | None = None
    proxy: ProxyView = always(lambda: _NO_PROXY_VIEW)
    connect: Connect = always(Connect)
    peer_name: str = always(str)
    create_index: int = always(int)
    modify_index: int = always(int)


class CheckView(Record, frozen=True):
    node: str
    check_id: str
    name: str
    status: str
    notes: str
    output: str
    service_id: str
    service_name: str
    service_tags: list[str] | None
    type: str
    interval: str
    timeout: str
    exposed_port: int
    definition: CheckDefinition
    create_index: int
    modify_index: int
    status_changed_at: str = ""
    peer_name: str = ""


class ServiceNodeView(ServiceNode, frozen=True):
    service_socket_path: str = always(str)
    service_locality: Locality | None = always(null)


class QueryFailoverView(QueryFailover, frozen=True):
    targets: list[FailoverTarget] | None = always(null)


class QueryServiceView(QueryService, frozen=True):
    sameness_group: str = always(str)
    peer: str = always(str)


ADDED_FIELDS: Final[dict[type, tuple[str, ...]]] = {QueryService: ("SamenessGroup",)}
"""Names of string fields that the HTTP API adds to a stored record. The OpenAPI document needs them."""


def _build_proxy_view(proxy: Proxy) -> ProxyView:
    paths = [ExposePathView(**asdict(path)) for path in proxy.expose.paths or ()]
    upstreams = [UpstreamView(**{**asdict(each), "config": each.config or None}) for each in proxy.upstreams or ()]
    changed = {
        "envoy_extensions": proxy.envoy_extensions or None,
        "config": proxy.config or None,
        "upstreams": upstreams or None,
        "expose": replace(proxy.expose, paths=paths or None),
        "transparent_proxy": None if proxy.transparent_proxy == TransparentProxy() else proxy.transparent_proxy,
        "access_logs": None if proxy.access_logs == AccessLogs() else proxy.access_logs,
    }
    return ProxyView(**{**asdict(proxy), **changed})


_NO_PROXY_VIEW: Final[ProxyView] = _build_proxy_view(NO_PROXY)


def _present_proxy(proxy: Proxy) -> ProxyView:
    return _NO_PROXY_VIEW if proxy == NO_PROXY else _build_proxy_view(proxy)


def _present_service(service: NodeService) -> ServiceView:
    return ServiceView(
        service.kind,
        service.id,
        service.service,
        service.tags,
        service.address,
        service.tagged_addresses or None,
        service.meta,
        service.port,
        service.ports,
        service.socket_path,
        service.weights,
        service.enable_tag_override,
        service.locality,
        service.ai,
        _present_proxy(service.proxy),
        service.connect,
        service.peer_name,
        service.create_index,
        service.modify_index,
    )


def _present_check(check: HealthCheck) -> CheckView:
    definition = check.definition
    if definition != NO_DEFINITION:
        # Consul's agents send durations that are not set as zero.
        definition = replace(
            definition,
            interval=definition.interval or None,
            timeout=definition.timeout or None,
            deregister_critical_service_after=definition.deregister_critical_service_after or None,
            ttl=definition.ttl or None,
        )
    return CheckView(
        check.node,
        check.check_id,
        check.name,
        check.status,
        check.notes,
        check.output,
        check.service_id,
        check.service_name,
        check.service_tags,
        check.type,
        check.interval,
        check.timeout,
        check.exposed_port,
        definition,
        check.create_index,
        check.modify_index,
        check.status_changed_at,
        check.peer_name,
    )


def _present_service_node(item: ServiceNode) -> ServiceNodeView:
    return ServiceNodeView(*astuple(replace(item, service_proxy=_present_proxy(item.service_proxy))))


def _present_instance(item: CheckServiceNode) -> CheckServiceNode:
    # While a long instance is encoded in parts, a placeholder stands for its checks.
    checks: Any = list(map(_present_check, item.checks)) if type(item.checks) is list else item.checks
    return CheckServiceNode(item.node, present(item.service), checks, item.exclusive)


def _present_query_service(service: QueryService) -> QueryServiceView:
    return QueryServiceView(**{**asdict(service), "failover": QueryFailoverView(**asdict(service.failover))})


def _present_list(items: list[Any]) -> list[Any]:
    """Convert the items of a list to their API form. Only the type of the first item decides whether that is needed."""
    kind: type = type(items[0]) if items else object
    return list(map(present, items)) if _find_converter(kind) else items


def _present_map(entries: dict[Any, Any]) -> dict[Any, Any]:
    return {key: present(value) for key, value in entries.items()}


_CONVERTERS: Final[dict[type, Callable[[Any], Any]]] = {
    Proxy: _present_proxy,
    NodeService: _present_service,
    HealthCheck: _present_check,
    CheckServiceNode: _present_instance,
    ServiceNode: _present_service_node,
    QueryService: _present_query_service,
    list: _present_list,
    dict: _present_map,
}


def present(value: Any) -> Any:
    """Return `value` with each record replaced by its view (its form in the HTTP API), if it has one, at any depth."""
    kind: type = type(value)
    convert = _find_converter(kind)
    return value if convert is None else convert(value)


@cache
def _find_converter(kind: type) -> Callable[[Any], Any] | None:
    """Return the function that presents values of this type, or None if they are shown as they are."""
    if not issubclass(kind, Record) or kind in _CONVERTERS:
        return _CONVERTERS.get(kind)
    names = [field.name for field in fields(kind) if _has_view(field.type, (kind,))]
    if not names:
        return None

    def convert(record: Record) -> Record:
        for name in names:
            if (value := getattr(record, name)) is not None:
                record = replace(record, **{name: present(value)})
        return record

    return convert


def _has_view(annotation: Any, outer: tuple[type, ...]) -> bool:
    """Return whether a field of the type `annotation` can contain a record that has a view (a different form in the HTTP API).

    `outer` lists the enclosing record types, so that the search ends for a type that contains itself.
    """
    if not isinstance(annotation, type) or not issubclass(annotation, Record):
        return any(_has_view(part, outer) for part in get_args(annotation))
    if annotation in _CONVERTERS:
        return True
    return annotation not in outer and any(_has_view(field.type, (*outer, annotation)) for field in fields(annotation))
