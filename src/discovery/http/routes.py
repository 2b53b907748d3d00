"""Route: a path with its handlers and its access rule. Each module with handlers lists its routes in `ROUTES`.

The path of a route that ends in `/` matches all paths below it. Paths are decoded before they are matched, so `kv/a%2Fb` is the
key `a/b`. What follows the path of the route is a name.

A path with doubled slashes or dot segments is *unclean*. Some names in such a path are taken literally, such as the service ID
`https://a`. For all others, a read is redirected to the clean path, as in Consul, and a write is rejected. `Route.is_literal`
decides this from the request alone. Preferring the literal name if it exists would bypass ACLs: a token that is denied the
service `db` could create `/db`, and so replace it for all clients that double the slash. Only keys have an ACL rule against that,
so only their handlers look for the literal name (`endpoints/unclean_keys.py`).
"""

import re
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes

import msgspec

from discovery.base.identifiers import fold
from discovery.http.request.context import RequestContext
from discovery.http.response.reply import Reply
from discovery.model.lookups import Use
from discovery.syntax.url_paths import is_clean

if TYPE_CHECKING:
    from aiohttp.web import StreamResponse

_SCHEME_AND_HOST: Final = re.compile(r"^[^/?]+://[^/?]*/?")
"""Start of a complete URL, including the first slash of its path. A host also ends at `?` (RFC 3986, section 3.2)."""

ANY_NAME: Final = r".*"
PLAIN_NAME: Final = r"(?!/|(.*/)?\.\.?(/|\Z)).*"
"""Pattern for a name without a leading slash or a dot segment. Those usually come from a client that joins the parts of a URL."""

Handler = Callable[[RequestContext], Awaitable["Reply | StreamResponse"]]
Rule = Callable[[RequestContext], Awaitable[None]]
"""Access rule of a route: a function that raises `PermissionDenied` or `TokenUnknown` to reject a request.

See `endpoints/access.py`.
"""
ListUses = Callable[[RequestContext], dict[Use, bool]]
"""Function that returns the services that a request looks up, each with whether the handler has found instances of it."""

CATALOG_READS: Final = (
    "/v1/catalog/nodes", "/v1/catalog/node/", "/v1/catalog/services", "/v1/catalog/service/", "/v1/catalog/node-services/",
    "/v1/health/node/", "/v1/health/checks/", "/v1/health/state/", "/v1/health/service/",
    "/v1/internal/ui/nodes", "/v1/internal/ui/node/", "/v1/internal/ui/services",
)  # fmt: skip
"""Consul's paths that read nodes, services and checks. Our own routes that show the same data use them as `Route.originals`."""


class NotLiteral(Exception):
    """Error with which a handler declines the name in an unclean path. A read is then redirected, and a write rejected."""


class Route(msgspec.Struct, frozen=True):
    """Path with its handlers by HTTP method."""

    path: str
    methods: dict[str, Handler]
    rule: Rule
    suffix: str = ""
    """If set, the route matches only paths that end with this text."""
    meta_on_error: bool = False
    """Whether an error response to a GET includes the query headers, such as `X-Consul-Index`, with zero values."""
    refuses_namespace: bool = False
    """Whether a request that names a namespace fails, as in Consul's open-source edition. Other routes ignore the parameter."""
    streams: bool = False
    """Whether a handler of this route receives the body or sends the response in parts. Routes of features must not set this."""
    literal_names: str | None = PLAIN_NAME
    """Pattern for the names that are taken literally in an unclean path. With None, the route accepts only clean paths."""
    lists: tuple[str, ...] = ()
    """Query parameters that may be repeated with different values at this route, although other routes reject such a repetition.
    """
    originals: tuple[str, ...] = ()
    """For a route that Consul 1.8.7 does not have: the paths of Consul's routes that show the same data or have the same effect.

    Blocking one of these paths with `block_endpoints` blocks this route too.
    """
    uses: ListUses | None = None
    """For a route from which a client can learn the instances of a service that it names: a function of `lookups.py`."""

    @property
    def allow(self) -> str:
        """Value of the `Allow` header."""
        names = [name for name in self.methods if name != "OPTIONS"]
        return ",".join(names if "OPTIONS" in self.methods else ["OPTIONS", *names])

    def is_literal(self, method: str, subpath: str, raw_path: str) -> bool:
        """Return whether the handler gets the name `subpath` of an unclean path. `raw_path` still has its percent escapes."""
        if self.literal_names is None:
            return False
        # Every object must be removable. Routes that only write report an unknown name, and escaped slashes are deliberate.
        if "GET" not in self.methods or (method == "DELETE" and is_clean(raw_path)):
            return True
        return re.fullmatch(self.literal_names, subpath, re.DOTALL) is not None

    def is_blocked(self, subpath: str, prefixes: tuple[str, ...]) -> bool:
        """Return whether `prefixes`, the value of `block_endpoints`, blocks the path `subpath` of this route.

        A list that was written for Consul cannot name the routes that we have added. So such a route is also blocked if any part
        of one of its `originals` is. Letter case is ignored except for KV paths, because names of services, nodes and checks are
        case-insensitive.
        """
        path = self.path + subpath
        is_listed = path.startswith(prefixes) if self.path == "/v1/kv/" else fold(path).startswith(tuple(map(fold, prefixes)))
        return is_listed or any(
            original.startswith(prefixes) or (original.endswith("/") and any(each.startswith(original) for each in prefixes))
            for original in self.originals
        )


def without_namespaces(*routes: Route) -> tuple[Route, ...]:
    """Return copies of `routes` that reject requests which name a namespace."""
    return tuple(msgspec.structs.replace(route, refuses_namespace=True) for route in routes)


def decode_path(raw_path: str) -> str | None:
    """Return the path with its percent escapes decoded, or None if the result is not UTF-8."""
    try:
        return unquote_to_bytes(raw_path.encode("utf-8", "surrogateescape")).decode()
    except UnicodeDecodeError:
        return None


def split_target(target: str) -> tuple[str, str]:
    """Return path and query string of a request target. The target may be a complete URL."""
    if not target.startswith("/"):
        target = _SCHEME_AND_HOST.sub("/", target)
    path, _, query_string = target.partition("?")
    return path, query_string
