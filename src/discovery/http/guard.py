"""Protections that an operator can configure for the HTTP API: limits, blocked endpoints and the audit log.

Each connection applies them to every request, whichever path produces the response. The fast path never sends a rejection itself.
If `admits` does not accept a request, the request takes the normal path, so that only one piece of code creates each rejection.
"""

from typing import Final

from discovery.base.rate_limit import ClientRateLimit
from discovery.model.rpc.delegate import RequestLimit

from .audit import AuditLog
from .options import HttpOptions
from .routes import Route

SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})


class RequestGuard:
    """Rate limits, blocked endpoints and audit log of one HTTP server.

    `limit` is the rate limit that the delegate also applies.
    """

    def __init__(self, options: HttpOptions, limit: RequestLimit | None, audit: AuditLog | None) -> None:
        self.audit = audit
        rate = options.limits.client_request_rate
        self.client_rate = ClientRateLimit(rate) if rate > 0 else None
        self._limit = limit
        self.reconfigure(options)

    def reconfigure(self, options: HttpOptions) -> None:
        self._options = options
        is_limited = self._limit is not None and options.limits.request_limits.mode != "disabled"
        self.admits_all = not (is_limited or options.block_endpoints or options.allow_write_http_from)
        """Whether callers can skip `admits`, because no request limit, blocked endpoint or list of writers is configured."""

    def find_refusal(self, method: str, route: Route, path: str, remote: str) -> str | None:
        """Return the error text for a 403 if the configuration forbids a request, else None. `path` is percent-decoded."""
        options = self._options
        if options.block_endpoints and route.is_blocked(path.removeprefix(route.path), options.block_endpoints):
            return "Endpoint is blocked by agent configuration"
        # Without a handler for the method the reply is 405, from any client address.
        if method not in SAFE_METHODS and method in route.methods and not options.can_write(remote):
            return "Access is restricted"
        return None

    def admits(self, method: str, route: Route | None, path: str, remote: str) -> bool:
        """Return whether the fast path may answer a request. If so, count the request against the rate limit.

        `route` is None for a cache hit. It needs no check for blocked endpoints: the response was cached only after its request
        had passed `find_refusal`, and a new configuration starts with an empty cache.
        """
        if route is not None and self.find_refusal(method, route, path, remote) is not None:
            return False
        return self._limit is None or self._limit.try_acquire(remote, write=method not in SAFE_METHODS)
