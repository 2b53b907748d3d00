"""Finds the route of a path among those of the core and of the features.

The server derives its other replies from the routes: 404, 405 with `Allow`, OPTIONS, and redirects to a path with a final slash.
"""

import asyncio
import functools
from collections.abc import Iterable
from importlib import import_module
from typing import Any, Final

import msgspec

from discovery.model.feature import Feature, Schema
from discovery.tasks import load_module

from .endpoints import (
    acl_policies,
    acl_system,
    acl_tokens,
    agent,
    agent_health,
    catalog,
    coordinate,
    event,
    event_stream,
    health,
    internal_ui,
    keyring,
    kv,
    operator,
    prepared_queries,
    register_bulk,
    session,
    snapshot,
    txn,
)
from .endpoints.access import anyone
from .openapi.document import build_document
from .openapi.operation import documented
from .options import HttpOptions
from .request.context import RequestContext
from .response.reply import JSON, Reply
from .routes import Route


@documented("Returns the OpenAPI specification for this API.", reply=dict[str, Any])
async def _read_description(context: RequestContext) -> Reply:
    schema = context.api.schema
    for feature in schema.features:
        if feature.paths:
            await load_module(f"{feature.package}.http")
    return Reply(200, await asyncio.to_thread(_encode_description, schema), JSON)


@functools.cache
def _encode_description(schema: Schema) -> bytes:
    return msgspec.json.encode(build_document(list_routes(schema)), order="deterministic")


_MODULES: Final = (
    acl_policies, acl_system, acl_tokens, agent, agent_health, catalog, coordinate, event, event_stream, health,
    internal_ui, keyring, kv, operator, prepared_queries, register_bulk, session, snapshot, txn,
)  # fmt: skip
CORE_ROUTES: Final[tuple[Route, ...]] = (
    *(route for module in _MODULES for route in module.ROUTES),
    Route("/v1/openapi.json", {"GET": _read_description}, anyone),
)


def list_routes(schema: Schema) -> list[Route]:
    """Return all routes of the API. Imports the `http` modules of the features in the calling thread."""
    modules = [import_module(f"{feature.package}.http") for feature in schema.features if feature.paths]
    return [*CORE_ROUTES, *(route for module in modules for route in module.ROUTES)]


class NotLoaded(Exception):
    """Error for a path that may belong to `feature`, whose routes are not imported yet. Call `Router.load`, and try again."""

    def __init__(self, feature: Feature) -> None:
        self.feature = feature


class Router:
    """Table of the core's routes. The routes of each of `features` are added when a request first needs them."""

    def __init__(self, features: Iterable[Feature] = ()) -> None:
        self._exact: dict[str, Route] = {}
        self._with_subpath: dict[str, list[Route]] = {}
        """Routes that match all paths below their own, most specific first. The key is the path's first two segments (`/v1/kv/`).
        """
        self._unloaded = list(features)
        self._unloaded_paths = tuple(path for feature in self._unloaded for path in feature.paths)
        self._with_pages = next((feature for feature in self._unloaded if feature.home), None)
        self._pages: Route | None = None
        self._add(CORE_ROUTES)

    def _add(self, routes: Iterable[Route]) -> None:
        for route in routes:
            if route.path.endswith("/"):
                group = self._with_subpath.setdefault(_resource_prefix(route.path), [])
                group.append(route)
                group.sort(key=lambda each: (-len(each.path), -len(each.suffix)))
            else:
                self._exact[route.path] = route

    async def load(self, feature: Feature) -> None:
        """Import and add the routes of `feature`. Raises `ImportError` or `OSError` if the import fails.

        Raises `ValueError` if a route streams, or is not below the feature's `paths`.
        """
        module = await load_module(f"{feature.package}.http")
        if feature not in self._unloaded:
            return
        for route in module.ROUTES:
            # The connection must know before the import whether a request needs aiohttp.
            if route.streams or not route.path.startswith(feature.paths):
                raise ValueError(f"route {route.path} of the feature {feature.name} streams, or is not below its paths")
        self._add(module.ROUTES)
        if feature is self._with_pages:
            self._pages = module.PAGES
        self._unloaded.remove(feature)
        self._unloaded_paths = tuple(path for each in self._unloaded for path in each.paths)

    def find(self, path: str) -> tuple[Route, str] | None:
        """Return the route, and the part of `path` that follows the path of the route. Raises `NotLoaded`."""
        route = self._exact.get(path)
        if route is not None:
            return route, ""
        if path.startswith(self._unloaded_paths):
            raise NotLoaded(next(feature for feature in self._unloaded if path.startswith(feature.paths)))
        for route in self._with_subpath.get(_resource_prefix(path), ()):
            if path.startswith(route.path) and path.endswith(route.suffix):
                return route, path[len(route.path) : len(path) - len(route.suffix)]
        return None

    def is_missing_slash(self, path: str) -> bool:
        """Return whether `path` with a final slash is the path of a route, and `path` itself is not. Raises `NotLoaded`."""
        return self._has_route(path + "/") and not self._has_route(path)

    def _has_route(self, path: str) -> bool:
        found = self.find(path)
        return found is not None and found[0].path == path

    def find_home(self, options: HttpOptions) -> str:
        """Return the path of the web pages, with a slash at both ends, or an empty text if there are none."""
        feature = self._with_pages
        return feature.home(options) if feature and feature.home else ""

    def find_page(self, path: str, home: str) -> tuple[Route, str] | None:
        """Return the route of the web pages at `home`, and the rest of `path`. Raises `NotLoaded`."""
        if self._with_pages is None or not home or not path.startswith(home) or path.startswith("/v1/"):
            return None
        if self._pages is None:
            raise NotLoaded(self._with_pages)
        return msgspec.structs.replace(self._pages, path=home), path.removeprefix(home)


def _resource_prefix(path: str) -> str:
    """Return the first two segments of `path`: `/v1/kv/` for `/v1/kv/a/b`."""
    return path[: path.find("/", 4) + 1]
