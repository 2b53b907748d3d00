"""`Expose.Checks`: a sidecar opens a port for each HTTP and gRPC check of its service, and the agent runs the check through it.

A *route* says through which proxy and port one check runs. Routes are computed from the current registrations, so it does not
matter whether the service, the check or the proxy is registered first. A check's definition is never changed: its probe looks up
the route before each run.

Only the ports are stored on disk. They must survive a restart of the agent, because Envoy keeps its listeners, and the
redirection rules of a transparent proxy contain the ports.

Source: Consul documentation, "expose paths configuration reference".
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

from msgspec.structs import replace

from discovery.base.identifiers import FoldedDict, join_host_port
from discovery.base.limits import MAX_PORT
from discovery.model.definitions import CheckSpec, get_check_type
from discovery.model.mesh.service_kinds import CONNECT_PROXY
from discovery.model.records import ExposePath, NodeService
from discovery.syntax.field_names import get_key
from discovery.telemetry.rate_limited_log import RateLimitedLog
from discovery.validation.check_targets import HttpError, parse_url

from .checks.open_connection import DialError, split_address
from .entries import FILE
from .persist import RecordStore, SavedPort
from .registry import Registry
from .settings import Settings

_log = RateLimitedLog(logging.getLogger(__name__))

_GRPC_PATH: Final = "/grpc.health.v1.Health/Check"


class _Route(NamedTuple):
    proxy_id: str
    host: str
    path: ExposePath


class ExposedChecks:
    """Table of the proxy and port through which each exposed check runs.

    Call `update` after each change of a service or its checks.
    """

    def __init__(self, registry: Registry, store: RecordStore[SavedPort], settings: Callable[[], Settings]) -> None:
        """Load the ports that checks had before the restart, and keep them reserved until `finish_start`. Raises `OSError`."""
        self._registry = registry
        self._store = store
        self._settings = settings
        self._ports = {saved.check_id: saved.port for saved in store.load_all()}
        self._destinations: FoldedDict[str] = FoldedDict()
        """Map from the ID of each proxy that has `Expose.Checks` to the ID of the service behind that proxy."""
        self._proxy_ids: FoldedDict[set[str]] = FoldedDict()
        """Map from a service's ID to the IDs of its proxies that have `Expose.Checks`."""
        self._routes: FoldedDict[dict[str, _Route]] = FoldedDict()
        """Route (proxy, host and listener) of each exposed check, by service ID and then by check ID."""
        self._waiting: FoldedDict[None] = FoldedDict()
        """Services with a check for which no port was free."""
        self._deferred: dict[str, None] | None = None
        """Services that the current `batch` has to update, or None outside a batch."""

    def finish_start(self) -> None:
        """Release the stored ports that no check uses."""
        self._release(self._ports.keys() - {check_id for routes in self._routes.values() for check_id in routes})
        self._retry_waiting()

    def list_paths(self, proxy_id: str) -> list[ExposePath]:
        """Return the paths for which a proxy needs a listener."""
        service_id = self._destinations.get(proxy_id)
        routes = self._routes.get(service_id, {}) if service_id else {}
        return [route.path for route in routes.values() if route.proxy_id == self._destinations.spelling(proxy_id)]

    def reroute(self, spec: CheckSpec) -> CheckSpec:
        """Return the definition with the listener of the proxy as its target, or unchanged if the check is not exposed."""
        route = self._routes.get(spec.service_id, {}).get(spec.check_id)
        if route is None:
            return spec
        address = join_host_port(route.host, route.path.listener_port)
        if not spec.http:
            return replace(spec, grpc=address + "".join(spec.grpc.partition("/")[1:]))
        url = parse_url(spec.http)
        return replace(spec, http=f"http://{'' if url.userinfo is None else f'{url.userinfo}@'}{address}{url.target}")

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Update each service once, at the end of the block, because an update visits all checks of the service."""
        outer = self._deferred
        self._deferred = {}
        try:
            yield
        finally:
            deferred = self._deferred
            self._deferred = outer
            for service_id in deferred or ():
                self.update(service_id)

    def update(self, service_id: str) -> None:
        """Recompute how the checks of a service are exposed.

        If the service is or was a proxy, do the same for the service behind it.
        """
        if self._deferred is not None:
            self._deferred[service_id] = None
            return
        affected = [service_id]
        if previous := self._destinations.get(service_id):
            affected.append(previous)
            self._proxy_ids[previous].remove(self._destinations.spelling(service_id))
            del self._destinations[service_id]
            if not self._proxy_ids[previous]:
                del self._proxy_ids[previous]
        entry = self._registry.services.get(service_id)
        if entry is not None and (destination := _find_exposed_service(entry.service)):
            affected.append(destination)
            self._destinations[entry.service.id] = destination
            self._proxy_ids.setdefault(destination, set()).add(entry.service.id)
        for each in dict.fromkeys(affected):
            if each in self._proxy_ids or each in self._routes or each in self._waiting:
                self._route(each)
                self._retry_waiting()

    def _retry_waiting(self) -> None:
        for service_id in list(self._waiting):
            self._route(service_id)
            if service_id in self._waiting:
                return

    def _route(self, service_id: str) -> None:
        proxy = self._find_proxy(service_id)
        previous = self._routes.pop(service_id, {})
        paths = self._find_paths(service_id, proxy) if proxy is not None else {}
        self._release(previous.keys() - paths.keys())
        self._waiting.pop(service_id, None)
        routes = {}
        for check_id, path in paths.items():
            assert proxy is not None, "there are no paths without a proxy"
            if port := self._assign_port(check_id, proxy):
                routes[check_id] = _Route(proxy.id, _find_host(proxy), replace(path, listener_port=port))
            else:
                self._waiting[service_id] = None
                _log.warning("check is not exposed, because no port is free; raise ports.expose_max_port", check=check_id)
        if routes:
            self._routes[service_id] = routes
        for check_id in (*previous, *routes):
            self._registry.set_exposed_port(check_id, routes[check_id].path.listener_port if check_id in routes else 0)
        if routes != previous:
            for proxy_id in sorted({route.proxy_id for route in (*previous.values(), *routes.values())}):
                self._registry.notify_definition_changed(proxy_id)

    def _find_proxy(self, service_id: str) -> NodeService | None:
        """Return the proxy that exposes the checks of a service. Of several, it is the one with the lowest ID."""
        services = self._registry.services
        if service_id not in services:
            return None
        for proxy_id in sorted(self._proxy_ids.get(service_id, ())):
            # Any token may name an ID that is not in use yet. Only the name shows that it has write access to this service.
            if services[proxy_id].service.proxy.destination_service_name == services[service_id].service.service:
                return services[proxy_id].service
            _log.warning("checks are not exposed, because DestinationServiceName is not the name of the service", proxy=proxy_id)
        return None

    def _find_paths(self, service_id: str, proxy: NodeService) -> Mapping[str, ExposePath]:
        # A token chooses the address of its proxy, and must not learn the secrets in the configuration of the agent.
        is_from_token = self._settings().is_acl_enabled and self._registry.services[proxy.id].source != FILE
        paths = {}
        for check_id in sorted(self._registry.check_ids_of(service_id)):
            spec = self._registry.checks[check_id].spec
            if spec is not None and get_check_type(spec) in ("http", "grpc"):
                if (path := _find_path(spec)) is None:
                    _log.warning("check is not exposed, because it uses TLS or its target is invalid", check=check_id)
                elif is_from_token and self._registry.checks[check_id].source == FILE and _may_have_secrets(spec):
                    _log.warning("check is not exposed, because it may have secrets; define its proxy in a file", check=check_id)
                else:
                    paths[check_id] = path
        return paths

    def _assign_port(self, check_id: str, proxy: NodeService) -> int:
        """Return the proxy port for a check, or 0 if none is free.

        A check keeps its port, unless the port has left the configured range or the check's own proxy now uses it for something
        else.
        """
        ports = range(max(self._settings().expose_min_port, 1), min(self._settings().expose_max_port, MAX_PORT) + 1)
        port = self._ports.get(check_id, 0)
        if port in ports and port not in _list_ports(proxy):
            return port
        self._release([check_id])
        used = {
            *self._ports.values(),
            *(each for entry in self._registry.services.values() for each in _list_ports(entry.service)),
        }
        if port := next((each for each in ports if each not in used), 0):
            self._ports[check_id] = port
            self._store.save(check_id, SavedPort(check_id=check_id, port=port))
        return port

    def _release(self, check_ids: Iterable[str]) -> None:
        for check_id in check_ids:
            if self._ports.pop(check_id, 0):
                self._store.remove(check_id)


def _find_exposed_service(service: NodeService) -> str:
    return service.proxy.destination_service_id if service.kind == CONNECT_PROXY and service.proxy.expose.checks else ""


def _list_ports(service: NodeService) -> list[int]:
    proxy = service.proxy
    paths = proxy.expose.paths or ()
    upstreams = proxy.upstreams or ()
    return [service.port, *(path.listener_port for path in paths), *(upstream.local_bind_port for upstream in upstreams)]


def _find_host(proxy: NodeService) -> str:
    """Return the address at which the agent reaches the listeners of a proxy."""
    bound = str(get_key(proxy.proxy.config or {}, "bind_address") or "0.0.0.0")
    return proxy.address or {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bound, bound)


def _may_have_secrets(spec: CheckSpec) -> bool:
    """Return whether an HTTP check sends headers, a body or credentials in its URL, any of which may be secret."""
    return bool(spec.http and (spec.header or spec.body or parse_url(spec.http).userinfo))


def _find_path(spec: CheckSpec) -> ExposePath | None:
    """Return the path and port that a proxy must expose for an HTTP or gRPC check.

    Return None if the check's target is invalid or uses TLS, which the proxy's listener does not support.
    """
    try:
        if spec.http:
            url = parse_url(spec.http)
            path = url.path or "/"
            port = url.port
            protocol = "http"
            has_tls = url.scheme == "https"
        else:
            path = _GRPC_PATH
            port = split_address(spec.grpc.partition("/")[0])[1]
            protocol = "http2"
            has_tls = spec.grpc_use_tls
    except HttpError, DialError:
        return None
    if has_tls or not 0 < port <= MAX_PORT:
        return None
    return ExposePath(path=path, local_path_port=port, protocol=protocol, parsed_from_check=True)
