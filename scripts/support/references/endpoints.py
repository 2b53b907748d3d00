"""ACL permissions and examples of the HTTP endpoints, from the rules of their routes and from `endpoints.yml`."""

from typing import NamedTuple

from discovery.__main__ import load_schema
from discovery.http.endpoints import access
from discovery.http.openapi.document import build_document
from discovery.http.router import list_routes
from discovery.http.routes import Rule

from .api_types import JsonObject, load_document
from .descriptions import Problems, load_descriptions

_FILE = "endpoints.yml"


class Endpoint(NamedTuple):
    """Entry of `endpoints.yml`, which explains the fields."""

    requires: str = ""
    filters: str = ""
    note: str = ""
    example: str = ""


_CHECK_WRITE = Endpoint("service:write", note="A node check needs `node:write` instead.")
_SIDECAR_WRITE = Endpoint("service:write", note="You also need it for the service's sidecar proxy.")
_RULES: dict[Rule, Endpoint] = {
    access.anyone: Endpoint("none"),
    access.ACL_READ: Endpoint("acl:read"),
    access.AGENT_READ: Endpoint("agent:read"),
    access.AGENT_WRITE: Endpoint("agent:write"),
    access.NODE_WRITE: Endpoint("node:write"),
    access.OPERATOR_READ: Endpoint("operator:read"),
    access.OPERATOR_WRITE: Endpoint("operator:write"),
    access.READ_SERVICE: Endpoint("service:read"),
    access.WRITE_SERVICE: Endpoint("service:write"),
    access.on_service_name: Endpoint("service:read"),
    access.on_service_and_sidecars: _SIDECAR_WRITE,
    access.on_removed_service: _SIDECAR_WRITE,
    access.on_check_id: _CHECK_WRITE,
    access.on_removed_check: _CHECK_WRITE,
}
"""Permissions of the rules that do not leave the decision to a handler or a server."""


def load_endpoints(problems: Problems) -> dict[str, Endpoint]:
    """Return each endpoint by its method and path. Report missing permissions and obsolete entries."""
    endpoints = dict.fromkeys(_list_names(load_document()), Endpoint())
    routes = list(list_routes(load_schema()))
    for rule, endpoint in _RULES.items():
        endpoints |= dict.fromkeys(_list_names(build_document(route for route in routes if route.rule is rule)), endpoint)
    for name, fields in load_descriptions(_FILE).items():
        if name in endpoints:
            endpoints[name] = endpoints[name]._replace(**fields)
        else:
            problems.append(f"descriptions/{_FILE}: remove {name}, which no longer exists.")
    problems += (
        f"descriptions/{_FILE}: add the ACL permissions of {name}, as `requires` or `filters`."
        for name, endpoint in endpoints.items()
        if not endpoint.requires and not endpoint.filters
    )
    return endpoints


def _list_names(document: JsonObject) -> list[str]:
    return [f"{method.upper()} {path}" for path, methods in document["paths"].items() for method in methods]


def format_permissions(endpoint: Endpoint) -> str:
    required = endpoint.requires and f"{_join(endpoint.requires)}."
    filtered = endpoint.filters and f"{'Results' if required else 'results'} are filtered by {_join(endpoint.filters)}."
    return " ".join(filter(None, (required, filtered, endpoint.note)))


def _join(permissions: str) -> str:
    *first, last = (f"`{each}`" for each in permissions.split())
    return f"{', '.join(first)} and {last}" if first else last
