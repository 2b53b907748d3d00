"""Route table: the handler of each path and HTTP method.

The server derives its other replies from this table: 404, 405 with `Allow`, OPTIONS, and redirects to a path with a final slash.

The path of a route that ends in `/` matches all paths below it. Paths are decoded before they are matched, so `kv/a%2Fb` is the
key `a/b`. What follows the path of the route is a name, and is never cleaned: `kv/a//b` is the key `a//b`.
"""

import asyncio
import functools
import posixpath
from collections.abc import Iterable, Iterator, Mapping
from importlib import import_module
from typing import Any, Final, cast
from urllib.parse import unquote_to_bytes

import msgspec

from discovery.http.endpoints import access
from discovery.http.openapi.operation import Handler, documented
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import JSON, Reply

_ENDPOINTS: Final = "discovery.http.endpoints"
_NAMESPACE_PREFIXES: Final = (
    "/v1/kv/", "/v1/session/", "/v1/config", "/v1/discovery-chain/", "/v1/health/", "/v1/internal/ui/",
    "/v1/catalog/register", "/v1/catalog/deregister", "/v1/catalog/service", "/v1/catalog/connect/", "/v1/catalog/node/",
    "/v1/catalog/node-services/", "/v1/catalog/gateway-services/", "/v1/agent/service", "/v1/agent/health/",
    "/v1/agent/check", "/v1/agent/connect/authorize",
)  # fmt: skip
"""Paths at which the open-source edition of Consul refuses a namespace. At all others it ignores the parameter."""


class Route(msgspec.Struct, frozen=True):
    """Path with its handlers by HTTP method. A text names a handler for `load_handler`, so that a start need not import it.

    `suffix` restricts the route to paths that end with it. `meta_on_error`: errors of servers include the query headers, with
    zero values. `refuses_namespace`: requests that name a namespace fail. `streams`: a handler receives the body or sends the
    response in parts. `rule` checks the permissions of a request.
    """

    path: str
    methods: dict[str, Handler | str]
    suffix: str = ""
    meta_on_error: bool = False
    refuses_namespace: bool = False
    streams: bool = False
    rule: access.Rule = access.management

    @property
    def allow(self) -> str:
        """Value of the `Allow` header."""
        names = [name for name in self.methods if name != "OPTIONS"]
        return ",".join(names if "OPTIONS" in self.methods else ["OPTIONS", *names])


def _query(path: str, handler: str) -> Route:
    return Route(path, {"GET": handler}, meta_on_error=True)


def _get(path: str, handler: str) -> Route:
    return Route(path, {"GET": handler})


def _put(path: str, handler: str) -> Route:
    return Route(path, {"PUT": handler})


@documented("Returns this description of the API.", reply=dict[str, Any])
async def _read_description(_context: RequestContext) -> Reply:
    return Reply(200, await asyncio.to_thread(_encode_description), JSON)


@functools.cache
def _encode_description() -> bytes:
    from discovery.http.openapi.document import build_document

    return msgspec.json.encode(build_document(documented_routes()), order="deterministic")


_ROUTES: Final = (
    Route("/v1/kv/", {"GET": "kv.read", "PUT": "kv.write", "DELETE": "kv.delete"}),
    _put("/v1/txn", "txn.apply"),
    _put("/v1/session/create", "session.create"),
    _put("/v1/session/destroy/", "session.delete"),
    _put("/v1/session/renew/", "session.renew"),
    _query("/v1/session/info/", "session.read"),
    _query("/v1/session/node/", "session.list_by_node"),
    _query("/v1/session/list", "session.list_all"),
    _put("/v1/catalog/register", "catalog.register"),
    _put("/v1/catalog/register/bulk", "register_bulk.register"),
    _put("/v1/catalog/deregister", "catalog.deregister"),
    _put("/v1/catalog/deregister-everywhere", "deregister_everywhere.deregister_everywhere"),
    _get("/v1/catalog/datacenters", "catalog.list_datacenters"),
    _query("/v1/catalog/nodes", "catalog.list_nodes"),
    _query("/v1/catalog/services", "catalog.list_services"),
    _query("/v1/catalog/service/", "catalog.list_instances"),
    _query("/v1/catalog/connect/", "catalog.list_connect_instances"),
    _query("/v1/catalog/node/", "catalog.read_node"),
    _query("/v1/catalog/node-services/", "catalog.read_node_services"),
    _query("/v1/catalog/gateway-services/", "catalog.list_gateway_services"),
    _query("/v1/health/node/", "health.list_node_checks"),
    _query("/v1/health/checks/", "health.list_service_checks"),
    _query("/v1/health/state/", "health.list_checks_in_state"),
    _query("/v1/health/service/", "health.list_instances"),
    _query("/v1/health/services", "health.list_services"),
    _query("/v1/health/connect/", "health.list_connect_instances"),
    _query("/v1/health/ingress/", "health.list_ingress_instances"),
    _get("/v1/agent/self", "agent.read_self"),
    _get("/v1/agent/host", "agent.read_host"),
    _get("/v1/agent/version", "agent.read_version"),
    _get("/v1/agent/metrics", "agent.read_metrics"),
    Route("/v1/agent/metrics/stream", {"GET": "agent.stream_metrics"}, streams=True),
    Route("/v1/agent/monitor", {"GET": "agent.stream_logs"}, streams=True),
    _get("/v1/agent/members", "agent.list_members"),
    _put("/v1/agent/join/", "agent.join"),
    _put("/v1/agent/leave", "agent.leave"),
    _put("/v1/agent/force-leave/", "agent.force_leave"),
    _put("/v1/agent/reload", "agent.reload"),
    _put("/v1/agent/maintenance", "agent.set_node_maintenance"),
    _put("/v1/agent/token/", "agent_tokens.update"),
    _get("/v1/agent/services", "agent.list_services"),
    _get("/v1/agent/service/", "agent.read_service"),
    _put("/v1/agent/service/register", "agent.register_service"),
    _put("/v1/agent/service/deregister/", "agent.deregister_service"),
    _put("/v1/agent/service/maintenance/", "agent.set_service_maintenance"),
    _put("/v1/agent/service/drain/", "agent_actions.drain_service"),
    _get("/v1/agent/health/service/id/", "agent_health.read_by_id"),
    _get("/v1/agent/health/service/name/", "agent_health.read_by_name"),
    _get("/v1/agent/checks", "agent.list_checks"),
    _put("/v1/agent/check/register", "agent.register_check"),
    _put("/v1/agent/check/deregister/", "agent.deregister_check"),
    _put("/v1/agent/check/pass/", "agent.set_check_passing"),
    _put("/v1/agent/check/warn/", "agent.set_check_warning"),
    _put("/v1/agent/check/fail/", "agent.set_check_critical"),
    _put("/v1/agent/check/update/", "agent.update_check"),
    _put("/v1/agent-command/", "agent_actions.send_command"),
    _put("/v1/agent/check/run/", "agent_actions.run_check"),
    Route("/v1/agent/connect/authorize", {"POST": "discovery.features.mesh.http.intentions.authorize"}),
    _put("/v1/event/fire/", "event.fire"),
    _get("/v1/event/list", "event.list_all"),
    Route("/v1/events/stream", {"GET": "event_stream.stream"}, streams=True),
    _get("/v1/coordinate/datacenters", "coordinate.list_datacenters"),
    _query("/v1/coordinate/nodes", "coordinate.list_nodes"),
    _query("/v1/coordinate/node/", "coordinate.read_node"),
    _put("/v1/coordinate/update", "coordinate.update_node"),
    _get("/v1/status/leader", "status.read_leader"),
    _get("/v1/status/peers", "status.list_peers"),
    _get("/v1/operator/raft/configuration", "operator.read_raft_configuration"),
    Route("/v1/operator/raft/peer", {"DELETE": "operator.remove_raft_peer"}),
    Route("/v1/operator/raft/transfer-leader", {"POST": "operator.transfer_leader"}),
    Route(
        "/v1/operator/autopilot/configuration",
        {"GET": "operator.read_autopilot_configuration", "PUT": "operator.update_autopilot_configuration"},
    ),
    _get("/v1/operator/autopilot/health", "operator.read_autopilot_health"),
    _get("/v1/operator/autopilot/state", "operator.read_autopilot_state"),
    Route(
        "/v1/operator/keyring",
        {"GET": "keyring.list_all", "POST": "keyring.install", "PUT": "keyring.use", "DELETE": "keyring.remove"},
    ),
    _query("/v1/operator/usage", "operator.read_usage"),
    Route("/v1/snapshot", {"GET": "snapshot.save", "PUT": "snapshot.restore"}, streams=True),
    Route(
        "/v1/query",
        {"GET": "prepared_queries.list_all", "POST": "prepared_queries.create"},
        meta_on_error=True,
    ),
    Route(
        "/v1/query/",
        {
            "GET": "prepared_queries.read",
            "PUT": "prepared_queries.update",
            "DELETE": "prepared_queries.delete",
            "OPTIONS": "prepared_queries.list_methods",
        },
        meta_on_error=True,
    ),
    Route(
        "/v1/query/",
        {"GET": "prepared_queries.execute", "OPTIONS": "prepared_queries.list_read_methods"},
        "/execute", meta_on_error=True,
    ),
    Route(
        "/v1/query/",
        {"GET": "prepared_queries.explain", "OPTIONS": "prepared_queries.list_read_methods"},
        "/explain", meta_on_error=True,
    ),
    _put("/v1/config", "discovery.features.mesh.http.config_entries.write"),
    Route("/v1/config/", {"GET": "discovery.features.mesh.http.config_entries.read", "DELETE": "discovery.features.mesh.http.config_entries.delete"}),
    Route("/v1/connect/intentions", {"GET": "discovery.features.mesh.http.intentions.list_all", "POST": "discovery.features.mesh.http.intentions.create"}, meta_on_error=True),
    _get("/v1/connect/intentions/match", "discovery.features.mesh.http.intentions.list_matches"),
    _get("/v1/connect/intentions/check", "discovery.features.mesh.http.intentions.check"),
    Route(
        "/v1/connect/intentions/exact",
        {"GET": "discovery.features.mesh.http.intentions.read_exact", "PUT": "discovery.features.mesh.http.intentions.write_exact", "DELETE": "discovery.features.mesh.http.intentions.delete_exact"},
    ),
    Route(
        "/v1/connect/intentions/", {"GET": "discovery.features.mesh.http.intentions.read", "PUT": "discovery.features.mesh.http.intentions.update", "DELETE": "discovery.features.mesh.http.intentions.delete"}
    ),
    _query("/v1/connect/ca/roots", "discovery.features.mesh.http.connect_ca.list_roots"),
    Route(
        "/v1/connect/ca/configuration", {"GET": "discovery.features.mesh.http.connect_ca.read_configuration", "PUT": "discovery.features.mesh.http.connect_ca.update_configuration"}
    ),
    _get("/v1/agent/connect/ca/roots", "discovery.features.mesh.http.connect_ca.list_cached_roots"),
    _get("/v1/agent/connect/ca/leaf/", "discovery.features.mesh.http.connect_ca.read_leaf"),
    Route(
        "/v1/discovery-chain/", {"GET": "discovery.features.mesh.http.discovery_chain.read", "POST": "discovery.features.mesh.http.discovery_chain.read_with_overrides"}, meta_on_error=True
    ),
    _get("/v1/internal/ui/service-health", "discovery.features.ui.http.list_service_health"),
    _get("/v1/internal/ui/node-health", "discovery.features.ui.http.list_node_health"),
    _get("/v1/internal/ui/changes", "discovery.features.ui.http.list_changes"),
    _get("/v1/internal/ui/kv-search", "discovery.features.ui.http.search_keys"),
    _get("/v1/internal/ui/locks", "discovery.features.ui.http.list_locks"),
    _get("/v1/internal/ui/permissions", "discovery.features.ui.http.read_permissions"),
    _query("/v1/internal/ui/nodes", "internal_ui.list_nodes"),
    _query("/v1/internal/ui/node/", "internal_ui.read_node"),
    _query("/v1/internal/ui/services", "internal_ui.list_services"),
    _query("/v1/internal/ui/gateway-services-nodes/", "internal_ui.list_gateway_services"),
    _put("/v1/acl/bootstrap", "acl_system.bootstrap"),
    _get("/v1/acl/replication", "acl_system.read_replication"),
    Route("/v1/acl/rules/translate", {"POST": "acl_system.translate_rules"}),
    _query("/v1/acl/rules/translate/", "acl_system.translate_token"),
    _put("/v1/acl/create", "acl_system.create_legacy"),
    _put("/v1/acl/update", "acl_system.update_legacy"),
    _put("/v1/acl/destroy/", "acl_system.delete_legacy"),
    _put("/v1/acl/clone/", "acl_system.clone_legacy"),
    _query("/v1/acl/info/", "acl_system.read_legacy"),
    _query("/v1/acl/list", "acl_system.list_legacy"),
    Route("/v1/acl/login", {"POST": "discovery.features.login.http.log_in"}),
    Route("/v1/acl/logout", {"POST": "discovery.features.login.http.log_out"}),
    _put("/v1/acl/token", "acl_tokens.create"),
    Route(
        "/v1/acl/token/",
        {"GET": "acl_tokens.read", "PUT": "acl_tokens.update", "DELETE": "acl_tokens.delete"},
        meta_on_error=True,
    ),
    Route("/v1/acl/token/", {"PUT": "acl_tokens.clone"}, "/clone"),
    _query("/v1/acl/token/self", "acl_tokens.read_own"),
    _query("/v1/acl/tokens", "acl_tokens.list_all"),
    _put("/v1/acl/policy", "acl_policies.create_policy"),
    Route(
        "/v1/acl/policy/",
        {"GET": "acl_policies.read_policy", "PUT": "acl_policies.update_policy", "DELETE": "acl_policies.delete_policy"},
        meta_on_error=True,
    ),
    _query("/v1/acl/policy/name/", "acl_policies.read_policy_by_name"),
    _query("/v1/acl/policies", "acl_policies.list_policies"),
    _put("/v1/acl/role", "acl_policies.create_role"),
    Route(
        "/v1/acl/role/",
        {"GET": "acl_policies.read_role", "PUT": "acl_policies.update_role", "DELETE": "acl_policies.delete_role"},
        meta_on_error=True,
    ),
    _query("/v1/acl/role/name/", "acl_policies.read_role_by_name"),
    _query("/v1/acl/roles", "acl_policies.list_roles"),
    _get("/v1/acl/templated-policies", "acl_policies.list_templates"),
    _get("/v1/acl/templated-policy/name/", "acl_policies.read_template"),
    Route("/v1/acl/templated-policy/preview/", {"POST": "acl_policies.preview_template"}),
    _put("/v1/acl/auth-method", "discovery.features.login.http.create_method"),
    Route(
        "/v1/acl/auth-method/",
        {"GET": "discovery.features.login.http.read_method", "PUT": "discovery.features.login.http.update_method", "DELETE": "discovery.features.login.http.delete_method"},
        meta_on_error=True,
    ),
    _query("/v1/acl/auth-methods", "discovery.features.login.http.list_methods"),
    _put("/v1/acl/binding-rule", "discovery.features.login.http.create_rule"),
    Route(
        "/v1/acl/binding-rule/",
        {"GET": "discovery.features.login.http.read_rule", "PUT": "discovery.features.login.http.update_rule", "DELETE": "discovery.features.login.http.delete_rule"},
        meta_on_error=True,
    ),
    _query("/v1/acl/binding-rules", "discovery.features.login.http.list_rules"),
    Route("/v1/internal/acl/authorize", {"POST": "acl_system.authorize"}),
    _get("/v1/internal/acl/decisions", "acl_system.list_decisions"),
    _get("/v1/internal/acl/token-use", "acl_system.list_uses"),
    _get("/debug/pprof/", "discovery.features.diagnostics.http.read_profile"),
    Route("/v1/openapi.json", {"GET": _read_description}),
)  # fmt: skip

ROUTES: Final[tuple[Route, ...]] = tuple(
    msgspec.structs.replace(
        route, refuses_namespace=route.path.startswith(_NAMESPACE_PREFIXES), rule=access.find_rule(route.path)
    )
    for route in _ROUTES
)

_NODE_READS: Final = ("/v1/catalog/nodes", "/v1/catalog/node/", "/v1/internal/ui/nodes", "/v1/internal/ui/node/")
_SERVICE_READS: Final = ("/v1/catalog/services", "/v1/catalog/service/", "/v1/catalog/node-services/", "/v1/internal/ui/services")
_HEALTH_READS: Final = ("/v1/health/node/", "/v1/health/checks/", "/v1/health/state/", "/v1/health/service/")
_CATALOG_READS: Final = (*_NODE_READS, *_SERVICE_READS, *_HEALTH_READS)
_CHECK_RUN: Final = ("/v1/agent/checks", "/v1/agent/check/register", "/v1/agent/check/update/")
_DRAIN: Final = ("/v1/agent/service/maintenance/", "/v1/agent/service/deregister/")
ORIGINALS: Final[Mapping[str, tuple[str, ...]]] = {
    "/v1/catalog/register/bulk": ("/v1/catalog/register",),
    "/v1/catalog/deregister-everywhere": ("/v1/catalog/deregister", "/v1/agent/service/deregister/"),
    "/v1/health/services": ("/v1/catalog/services", "/v1/health/service/"),
    "/v1/agent/version": ("/v1/agent/self",),
    "/v1/agent/metrics/stream": ("/v1/agent/metrics",),
    "/v1/agent/service/drain/": _DRAIN,
    "/v1/agent/check/run/": _CHECK_RUN,
    "/v1/agent-command/": ("/v1/agent/maintenance", *_DRAIN, *_CHECK_RUN),
    "/v1/events/stream": ("/v1/kv/", *_CATALOG_READS),
    "/v1/operator/raft/transfer-leader": ("/v1/operator/raft/peer",),
    "/v1/operator/autopilot/state": ("/v1/operator/autopilot/health", "/v1/operator/raft/configuration"),
    "/v1/operator/usage": ("/v1/catalog/nodes", "/v1/catalog/services"),
    "/v1/connect/intentions/exact": ("/v1/connect/intentions",),
    "/v1/internal/ui/service-health": _CATALOG_READS,
    "/v1/internal/ui/node-health": _CATALOG_READS,
    "/v1/internal/ui/changes": ("/v1/kv/", *_CATALOG_READS),
    "/v1/internal/ui/kv-search": ("/v1/kv/",),
    "/v1/internal/ui/locks": ("/v1/kv/", "/v1/session/info/", "/v1/session/node/", "/v1/session/list"),
    "/v1/internal/ui/permissions": ("/v1/acl/token/self", "/v1/internal/acl/authorize"),
    "/v1/acl/templated-policies": ("/v1/acl/policies",),
    "/v1/acl/templated-policy/name/": ("/v1/acl/policy/name/",),
    "/v1/acl/templated-policy/preview/": ("/v1/acl/policy/name/",),
    "/v1/internal/acl/decisions": ("/v1/acl/tokens", "/v1/agent/monitor"),
    "/v1/internal/acl/token-use": ("/v1/acl/tokens",),
    "/v1/openapi.json": (),
}
"""Routes that Consul 1.8.7 lacks, with its routes that show the same data or have the same effect."""


def is_blocked(route_path: str, subpath: str, prefixes: tuple[str, ...]) -> bool:
    """Return whether `prefixes`, the value of `block_endpoints`, closes a path.

    A list that was written for Consul cannot name an added route. So such a route is closed if any part of an original is.
    """
    return (route_path + subpath).startswith(prefixes) or any(
        original.startswith(prefixes) or (original.endswith("/") and any(each.startswith(original) for each in prefixes))
        for original in ORIGINALS.get(route_path, ())
    )


@functools.cache
def load_handler(name: str) -> Handler:
    """Return the handler `module.function` of the package `endpoints`. The import of one module takes about a millisecond."""
    return cast(Handler, getattr(import_module(_find_module(name)), name.rpartition(".")[2]))


def _find_module(name: str) -> str:
    module = name.rpartition(".")[0]
    return module if "." in module else f"{_ENDPOINTS}.{module}"


def list_handler_modules() -> list[str]:
    """Return the modules that `load_handler` imports."""
    names = [handler for route in ROUTES for handler in route.methods.values() if isinstance(handler, str)]
    return sorted({_find_module(name) for name in names})


def documented_routes() -> Iterator[tuple[str, dict[str, Handler]]]:
    """Return path and handlers of each route, for the OpenAPI description."""
    for route in ROUTES:
        yield (
            route.path,
            {method: load_handler(each) if isinstance(each, str) else each for method, each in route.methods.items()},
        )


class Router:
    """Finds the route of a path."""

    def __init__(self, routes: Iterable[Route] = ROUTES) -> None:
        self._exact: dict[str, Route] = {}
        self._with_subpath: dict[str, list[Route]] = {}
        """Routes that match all paths below theirs, by resource prefix. The most specific one is first."""
        for route in routes:
            if route.path.endswith("/"):
                self._with_subpath.setdefault(_resource_prefix(route.path), []).append(route)
            else:
                self._exact[route.path] = route
        for group in self._with_subpath.values():
            group.sort(key=lambda route: (-len(route.path), -len(route.suffix)))

    def find(self, path: str) -> tuple[Route, str] | None:
        """Return the route, and the part of `path` that follows the path of the route."""
        route = self._exact.get(path)
        if route is not None:
            return route, ""
        for route in self._with_subpath.get(_resource_prefix(path), ()):
            if path.startswith(route.path) and path.endswith(route.suffix):
                return route, path[len(route.path) : len(path) - len(route.suffix)]
        return None

    def lacks_slash(self, path: str) -> bool:
        """Return whether `path` with a final slash is the path of a route."""
        return any(route.path == path + "/" for route in self._with_subpath.get(_resource_prefix(path + "/"), ()))


def _resource_prefix(path: str) -> str:
    """Return the first two segments of `path`: `/v1/kv/` for `/v1/kv/a/b`."""
    return path[: path.find("/", 4) + 1]


def decode_path(raw_path: str) -> str | None:
    """Return the path with its percent escapes decoded, or None if the result is not UTF-8."""
    try:
        return unquote_to_bytes(raw_path.encode("utf-8", "surrogateescape")).decode()
    except UnicodeDecodeError:
        return None


def clean_path(path: str) -> str:
    """Remove double slashes and dot segments, but not a final slash."""
    cleaned = posixpath.normpath("/" + path.lstrip("/"))
    return cleaned + "/" if path.endswith("/") and cleaned != "/" else cleaned


def split_target(target: str) -> tuple[str, str]:
    """Return path and query string of a request target. The target may be a complete URL."""
    if not target.startswith("/") and "://" in target:
        target = "/" + target.split("://", 1)[1].partition("/")[2]
    path, _, query_string = target.partition("?")
    return path, query_string
