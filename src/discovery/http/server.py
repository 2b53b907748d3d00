"""HTTP server: listens, finds and calls the handler of each request, and encodes its reply."""

import asyncio
import re
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

from msgspec.structs import replace

from discovery.acl.identity import TokenUnknown
from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError
from discovery.http.connection.connection import Answer, ConnectionFactory, EncodedResponse, Response
from discovery.http.connection.limits import ConnectionLimits
from discovery.http.fastpath.cached_queries import FastPath, RequestPermissions
from discovery.http.fastpath.response_cache import CachedResponse, ResponseCache
from discovery.http.request.context import ApiServices, RequestContext
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.owners import find_token, is_consistent
from discovery.http.request.query_string import BAD_ESCAPE, parse_wait
from discovery.http.response.errors import error_reply, internal_error_reply, text_reply
from discovery.http.response.reply import (
    Reply,
    compress_in_thread,
    date_header,
    encode_response,
    header,
    is_compressed_in_thread,
)
from discovery.http.routes import Handler
from discovery.model.agent import AgentControl, LocalServices
from discovery.model.blocking_waits import draw_wait
from discovery.model.feature import Schema
from discovery.model.lookups import LookupCounter
from discovery.model.rpc.delegate import Delegate, DirectKeys, RequestLimit
from discovery.reads.records import Records
from discovery.syntax.url_paths import clean_path, is_clean
from discovery.tasks import OrderedSet, get_scheduler, interrupted_by, release_in_steps, runtime
from discovery.tasks.request_budget import Owner
from discovery.tasks.response_memory import LARGE_BYTES
from discovery.telemetry.delays import SLOW_SECONDS, ReportSlowRequest, RequestKind
from discovery.transport.listeners.listener_set import ListenerSet
from discovery.transport.listeners.options import Listener

from .audit import AuditLog, WriteRecord
from .browser_requests import BrowserRequests
from .fastpath.key_requests import KeyRequests
from .guard import SAFE_METHODS, RequestGuard
from .hidden_results import EMPTY_BODIES, mark_if_hidden
from .lookups import count_lookup
from .openapi.operation import find_operation
from .options import HttpOptions
from .parameter_rules import check_parameters
from .request.parser import create_get_request
from .request_log import FAILURES, RequestLog
from .request_metrics import Metrics, RequestMetrics
from .response.reply import warning_headers
from .router import NotLoaded, Router
from .routes import NotLiteral, Route, decode_path, split_target

if TYPE_CHECKING:
    from aiohttp.web import StreamResponse


_STOP_TIMEOUT_SECONDS: Final = 3.0
"""Time that requests in progress have to finish when the server stops."""
_INDEX_HEADER: Final = re.compile(rb"X-Consul-Index: (\d+)")
_AGENT_SERVICE: Final = "/v1/agent/service/"
_REJECTION_PAUSE_SECONDS: Final = (2.0, 8.0)
"""Range of the time for which this agent delays the error of a blocking query that a server had no capacity for."""
_KV: Final = "/v1/kv/"
_UNQUOTED: Final = "/$&+,:;=@!*'()~"

FoundRoute = tuple[Route, str, str, str]
"""Result of routing: the route, the request's path, the part of that path after the route's path, and the query string."""


class HttpServer:
    """Serves the HTTP API on any number of listeners."""

    def __init__(
        self,
        schema: Schema,
        delegate: Delegate,
        services: LocalServices,
        agent: AgentControl,
        metrics: Metrics,
        options: HttpOptions,
        *,
        identities: Identities,
        access: AccessOptions,
        records: Records | None = None,
        direct_keys: DirectKeys | None = None,
        request_limit: RequestLimit | None,
        write_audit_event: WriteRecord | None,
        report_slow: ReportSlowRequest | None = None,
    ) -> None:
        """Create the server, with the routes of the features of `schema`. `request_limit` is the limit of `delegate`."""
        self.api = ApiServices(
            schema, delegate, services, agent, metrics, options, identities=identities, access=access, records=records
        )
        self._router = Router(schema.features)
        self.audit = AuditLog(self.api, write_audit_event) if write_audit_event else None
        self._guard = RequestGuard(options, request_limit, self.audit)
        self._direct_keys = direct_keys
        self._request_metrics = RequestMetrics(metrics)
        self._request_log = RequestLog(report_slow)
        self._limits = ConnectionLimits(metrics.client_http_exceeded)
        self._fast_path = FastPath(
            cache=self._new_cache(options),
            holds_lease=delegate.holds_lease,
            confirm_consistency=delegate.confirm_consistency,
            leader_contact=delegate.leader_contact,
            # `HttpOptions.wait_seconds` would add a call to every blocking query.
            wait_seconds=lambda requested_ns: draw_wait(
                requested_ns / 1e9,
                runtime.current().rng,
                default=self.api.options.default_query_time,
                limit=self.api.options.max_query_time,
            ),
            permissions=RequestPermissions(self.api.identities, self.api.access.tokens) if self.api.identities.enabled else None,
        )
        self._connections: ConnectionFactory | None = None
        self._waiting: OrderedSet[Callable[[], None]] = OrderedSet()
        """For each blocking query in a handler, the function that ends its wait."""
        self._listeners = ListenerSet("HTTPS")
        self.reconfigure(options)

    # --- Start, stop and configuration -------------------------------------------------------------------------------

    async def start(self, listeners: Sequence[Listener]) -> None:
        """Open the listeners. If one fails, close all and raise its `OSError`."""
        if self._connections is None:
            self._connections = ConnectionFactory(
                self._respond, self._find_owner, self._fast_path, self._limits, self._guard, self._request_log
            )
            self._renew_key_requests()
        try:
            await self._listeners.open(listeners, self._connections)
        except OSError:
            await self.stop()
            raise

    async def serve_connection(self, connection: socket.socket, remote: str) -> None:
        """Serve one end of a socket pair as a connection from the IP address `remote`. The server must have started."""
        assert self._connections is not None
        protocol = self._connections()
        protocol.remote = remote
        await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, connection)

    async def stop(self) -> None:
        """Close the listeners, answer blocking queries, wait briefly for requests in progress, and close all connections."""
        await self._listeners.close()
        if self._connections is not None:
            for end_wait in list(self._waiting):
                end_wait()
            await self._connections.shutdown(_STOP_TIMEOUT_SECONDS)
            self._connections = None
        self.api.close()

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """IP address and port of each TCP listener."""
        return self._listeners.addresses

    @property
    def fastpath_hits(self) -> int:
        """Number of requests that were served from the response cache."""
        return self._fast_path.hits

    @property
    def blocking_queries(self) -> int:
        """Number of blocking queries that wait for a cached response to change."""
        return self._fast_path.blocking_queries

    @property
    def lookups(self) -> LookupCounter | None:
        """Receiver of the lookups of services, which a feature may set."""
        return self._fast_path.lookups

    @lookups.setter
    def lookups(self, counter: LookupCounter | None) -> None:
        self._fast_path.lookups = counter
        # A cached response has its uses only if they were counted when it was stored.
        self._fast_path.cache = self._new_cache(self.api.options)

    def reconfigure(self, options: HttpOptions) -> None:
        """Use `options` for all further requests, including those on open connections."""
        self.api.options = options
        self._guard.reconfigure(options)
        self._limits.quota.per_client = options.limits.http_max_conns_per_client
        # Cached responses contain the configured headers, and their endpoints may now be blocked.
        self._fast_path.cache = self._new_cache(options)
        self._home = self._router.find_home(options)
        self._browser_requests = BrowserRequests(
            options.allowed_origins,
            options.response_headers,
            node_name=self.api.agent.node_name,
            dns_domains=(options.dns_domain, options.alt_domain),
        )
        headers = [b"Vary: Accept-Encoding\r\n"]
        headers += [header(name, value) for name, value in options.response_headers.items()]
        if options.translate_wan_addrs:
            headers.append(b"X-Consul-Translate-Addresses: true\r\n")
        policy = self.api.access.default_policy if self.api.identities.enabled else "allow"
        headers.append(header("X-Consul-Default-ACL-Policy", policy))
        self._common_headers = b"".join(headers)
        self._renew_key_requests()

    def _renew_key_requests(self) -> None:
        """Replace the fast path for keys, whose templates depend on the configuration."""
        if self._connections is not None and self._direct_keys is not None:
            self._connections.key_requests = KeyRequests(
                self.api,
                self._direct_keys,
                self._request_metrics,
                self._request_log,
                self._common_headers,
                self._connections.tasks,
            )

    def _new_cache(self, options: HttpOptions) -> ResponseCache:
        return ResponseCache(max_entries=options.response_cache_entries, max_bytes=options.response_cache_bytes)

    # --- Requests ----------------------------------------------------------------------------------------------------

    async def read(self, path: str, query: str, holds: ExitStack | None = None) -> tuple[int, int, bytes, bytes]:
        """Execute a GET request of the agent itself, and return status, index (0: none), headers and body. `path` is unescaped.

        The request needs no listener, but its token needs the usual permissions. Its route must not stream. If it looks up a
        service, that lookup is open until `holds` is closed.
        """
        reply = await self._get(path, query, holds)
        if reply.status == 301:
            reply = await self._get(self._clean(path), query, holds)
        index = _INDEX_HEADER.search(reply.headers)
        body = await asyncio.to_thread(b"".join, reply.parts) if reply.parts else reply.body
        return reply.status, int(index[1]) if index else 0, reply.headers, body

    async def _get(self, path: str, query: str, holds: ExitStack | None) -> Reply:
        request = create_get_request(f"{quote(path)}?{query}")
        request.holds = holds
        request.is_lookup_counted = holds is None
        reply = await self._process(request, None)
        assert isinstance(reply, Reply)
        return reply

    def _respond(self, request: HttpRequest) -> Answer | None:
        """Return the function that processes `request`.

        Return None if the route streams and must first be handed to aiohttp.
        """
        try:
            found = self._find_route(request)
        except NotLoaded:
            return partial(self._answer, request, None, self.api.options)
        if not isinstance(found, Reply):
            if found[0].streams and request.aiohttp is None:
                return None
            if request.method in found[0].methods:
                request.endpoint = f"{request.method} {found[0].path}"
        return partial(self._answer, request, found, self.api.options)

    def _find_owner(self, request: HttpRequest, is_waiting: bool) -> Owner:
        """Return the group of `request` in the budget. Unless it is a blocking query, `_respond` must have routed it."""
        token = find_token(request) if self.api.identities.enabled else ""
        if not is_waiting:
            return Owner(request.remote, request.endpoint, token)
        path = split_target(request.target)[0]
        try:
            route, subpath = self._router.find(path) or (None, "")
        except NotLoaded:
            route = None
        is_lock = route is not None and route.path == _KV and unquote(subpath) in self.api.locks
        return Owner(request.remote, f"GET {route.path}" if route else "HTTP", token, True, is_lock, is_consistent(request))

    async def _answer(self, request: HttpRequest, found: FoundRoute | Reply | None, options: HttpOptions) -> Response:
        """Process `request`, and encode the response. `options` are those that were in effect when the request arrived."""
        if not (scheduler := get_scheduler()).has_time():
            await scheduler.wait()
        reply = await self._process(request, found)
        if not isinstance(reply, Reply):
            return reply
        if request.head.accepts_gzip and is_compressed_in_thread(reply):
            await compress_in_thread(reply)
        if options is not self.api.options and request.method == "GET":
            # A reload may have blocked the endpoint while the query waited. Its response must not enter the new cache.
            with suppress(NotLoaded):
                if isinstance(refusal := self._find_route(request), Reply):
                    reply = refusal
        return self._encode(request, reply)

    def _encode(self, request: HttpRequest, reply: Reply) -> EncodedResponse:
        """Encode the response. A long body must have been compressed before."""
        head = request.head
        keep_alive = head.keep_alive and not reply.close
        connection_header = b""
        if not keep_alive:
            connection_header = b"Connection: close\r\n"
        elif head.is_http_1_0:
            connection_header = b"Connection: keep-alive\r\n"
        with_body = request.method != "HEAD"
        compress = reply.compressible and head.accepts_gzip
        # A large body is sent without a copy, because many responses may share it.
        large_body = reply.body if with_body and not compress and len(reply.body) > LARGE_BYTES else b""
        status_line, rest = encode_response(
            reply, self._common_headers, connection_header, compress=compress, with_body=with_body and not large_body
        )
        if head.is_http_1_0:
            status_line = status_line.replace(b"HTTP/1.1", b"HTTP/1.0", 1)
        cached = None
        if reply.cache_policy is not None and keep_alive and not reply.parts:
            # The contact to the leader is part of a cached response, except for stale reads: they state the current one.
            start = status_line if reply.cache_policy.stale else status_line + reply.leader_headers
            cached = CachedResponse(start, rest + large_body, reply.cache_policy, reply.index, reply.sample, request.uses)
        data = status_line + date_header() + reply.leader_headers + rest
        if large_body:
            return EncodedResponse(data, keep_alive, (large_body,), cached)
        return EncodedResponse(data, keep_alive, reply.parts if with_body else (), cached)

    async def _process(self, request: HttpRequest, found: FoundRoute | Reply | None) -> Reply | StreamResponse:
        """Check the access rule, call the handler of `request`, and return its reply.

        `found` is the result of `_find_route`, or None if the route still has to be found.
        """
        if request.head.is_from_browser and request.method not in SAFE_METHODS:
            found = await self._refuse_foreign_page(request) or found
        while found is None:
            try:
                found = self._find_route(request)
            except NotLoaded as missing:
                try:
                    await self._router.load(missing.feature)
                except Exception as error:
                    found = internal_error_reply(error, request.method, split_target(request.target)[0])
        if isinstance(found, Reply):
            self._log_reply(request, found, None)
            return found
        route, path, subpath, query = found
        # The files of the web UI load under any name, so that it can show the rejection of its reads.
        is_read_by_browser = request.head.may_be_browser and request.method in ("GET", "HEAD") and route.path != self._home
        if is_read_by_browser and self.api.access.is_open and (refusal := await self._refuse_foreign_page(request)):
            self._log_reply(request, refusal, None)
            return refusal
        started = self.api.clock.perf_counter()
        handler = route.methods.get(request.method)
        context = None
        if handler is None:
            return self._record(_reply_without_handler(route, request.method), request, route, None, started)
        try:
            context = RequestContext(self.api, request, path, subpath, query, route.lists, is_added=bool(route.originals))
            if route.refuses_namespace and (query or request.head.namespace):
                context.refuse_namespace()
            if query and request.method != "OPTIONS" and route.path != self._home:
                check_parameters(context, handler)
            try:
                if not (is_clean(path) or route.is_literal(request.method, subpath, split_target(request.target)[0])):
                    raise NotLiteral
                reply = await self._call(route, handler, context)
            except NotLiteral:
                reply = _redirect(self._clean(path), query, request.method)
            if self.api.identities.enabled and isinstance(reply, Reply) and reply.body in EMPTY_BODIES:
                reply = await mark_if_hidden(context, reply)
            if context.ignored:
                context.warn(f"The parameter ?{name} has no effect on this request. Remove it." for name in context.ignored)
            if context.warnings and isinstance(reply, Reply):
                # Requests share some replies, such as `DONE`.
                reply = replace(reply, headers=reply.headers + warning_headers(context.warnings))
            for long_reply in context.long_replies:
                assert self._connections is not None
                self._connections.tasks.spawn(release_in_steps(long_reply))
        except ConnectionError, asyncio.CancelledError:
            # A client often disconnects because its request is slow.
            if context is not None and (seconds := self.api.clock.perf_counter() - started) > SLOW_SECONDS:
                self._log_slow(route, context, seconds)
            raise
        except Exception as error:
            reply = _failure_reply(error, request, route, context)
        if not isinstance(reply, Reply):
            self._log_reply(request, Reply(reply.status), self.api.clock.perf_counter() - started)
            return reply
        if context is not None and context.streaming:
            # The status was sent already. Only a closed connection tells the client that the response is incomplete.
            raise ConnectionAbortedError(f"{path} failed after the start of its response")
        return self._record(reply, request, route, context, started)

    async def _refuse_foreign_page(self, request: HttpRequest) -> Reply | None:
        """Return the rejection of a request that a browser has sent for a foreign web page, else None."""
        is_read = request.method in SAFE_METHODS
        find_refusal = self._browser_requests.find_read_refusal if is_read else self._browser_requests.find_refusal
        text = find_refusal(request.headers)
        if text is None:
            return None
        secret = find_token(request) if is_read else request.head.token
        is_own_token = secret not in ("", self.api.access.tokens.default)
        if is_own_token and find_refusal(request.headers, has_token=True) is None:
            try:
                identity = await self.api.identities.resolve(secret)
            except TokenUnknown:
                return text_reply(403, text)
            except DiscoveryError as error:
                return error_reply(error, with_meta=False)
            if identity.known_accessor and not identity.is_anonymous:
                return None
        return text_reply(403, text)

    async def _call(self, route: Route, handler: Handler, context: RequestContext) -> Reply | StreamResponse:
        if self.api.identities.enabled:
            await route.rule(context)
        is_blocking = ("index" in context.params or "hash" in context.params) and _is_blocking(route, context)
        if (counter := self._fast_path.lookups) is not None and route.uses is not None and context.method == "GET":
            run = partial(self._wait, route, handler, context) if is_blocking else partial(handler, context)
            has_index = is_blocking and context.params.get("index").strip("0")
            waits = route.streams or bool(has_index and "index" in find_operation(handler).params)
            return await count_lookup(counter, context, route.uses, run, waits=waits)
        return await (self._wait(route, handler, context) if is_blocking else handler(context))

    def _clean(self, path: str) -> str:
        """Return the path to which a read of `path` is redirected."""
        cleaned = clean_path(path)
        # The routes of a feature that is not loaded yet add the slash by another redirect.
        with suppress(NotLoaded):
            if self._router.is_missing_slash(cleaned):
                return cleaned + "/"
        return cleaned

    async def _wait(self, route: Route, handler: Handler, context: RequestContext) -> Reply | StreamResponse:
        """Run the handler of a blocking query.

        If the token's permissions change or the server stops meanwhile, interrupt the handler, and run it again without waiting.
        """
        if self._connections is None or not self._connections.is_stopping:
            # Some blocking queries wait in this agent, where the server does not end them.
            async with interrupted_by(partial(self._on_end_of_wait, context.token)):
                try:
                    return await handler(context)
                except DiscoveryError as error:
                    # Many clients retry at once, and thousands of such loops would saturate this agent and the server.
                    if error.kind is ErrorKind.REQUEST_BUDGET and context.subpath not in self.api.locks:
                        wait_seconds = self.api.options.wait_seconds(parse_wait(context.params.get("wait") or "0s"))
                        await asyncio.sleep(min(wait_seconds, runtime.current().rng.uniform(*_REJECTION_PAUSE_SECONDS)))
                    raise
        context.params = copy(context.params)
        context.params["wait"] = ["1ns"]
        if self.api.identities.enabled:
            await route.rule(context)
        return await handler(context)

    def _on_end_of_wait(self, token: str, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` when the server stops or the permissions of `token` change. Return a function that unregisters it."""
        unwatch = self.api.identities.on_change(token, callback)
        self._waiting.add(callback)

        def cancel() -> None:
            self._waiting.discard(callback)
            unwatch()

        return cancel

    def _record(self, reply: Reply, request: HttpRequest, route: Route, context: RequestContext | None, started: float) -> Reply:
        """Update the metrics and the log for a finished request."""
        sample = self._request_metrics.sample(request.method, route.path)
        seconds = self.api.clock.perf_counter() - started
        sample.observe(seconds)
        self._log_reply(request, reply, seconds)
        if seconds > SLOW_SECONDS and context is not None:
            self._log_slow(route, context, seconds)
        self._request_metrics.count_catalog_request(route.path, reply.status)
        if reply.cache_policy is not None:
            reply.sample = sample
        return reply

    def _log_reply(self, request: HttpRequest, reply: Reply, seconds: float | None) -> None:
        log = self._request_log
        # The health endpoints of the agent use these statuses for the state of a service.
        if reply.status in FAILURES and not split_target(request.target)[0].startswith("/v1/agent/health/"):
            log.failed(request.method, request.target, request.remote, reply.status, reply.body)
        if log.is_verbose() and log.admit():
            log.finished(request.method, request.target, request.remote, reply.status, seconds)

    def _log_slow(self, route: Route, context: RequestContext, seconds: float) -> None:
        """Log a slow request, unless it is meant to take long: a blocking query, a stream or a profile."""
        request = context.request
        params = context.params
        is_blocking = request.method in ("GET", "POST") and (params.get("index").strip("0") or params.get("hash"))
        if not (is_blocking or route.streams or route.path.startswith("/debug/")):
            self._request_log.slow(
                request.method, request.target, request.remote, _classify(context), seconds, context.server_seconds
            )

    def _find_route(self, request: HttpRequest) -> FoundRoute | Reply:
        """Return the route of `request`, or the reply of a rejection or redirect. Raises `NotLoaded`."""
        raw_path, query = split_target(request.target)
        path = raw_path
        if "%" in raw_path:
            if BAD_ESCAPE.search(raw_path):
                return text_reply(400, "400 Bad Request", close=True)
            decoded = decode_path(raw_path)
            if decoded is None:
                return text_reply(400, "Invalid path: expected UTF-8 after decoding the percent escapes")
            path = decoded if decoded.startswith("/") else "/" + decoded
        found = self._find_api_route(path, request.method)
        if found is None:
            # API routes have their own rule for unclean paths. Other paths are those of files, which must stay in their
            # directory.
            if "\0" in path:
                return Reply(400)
            if path.startswith("/") and (cleaned := clean_path(path)) != path:
                return _redirect(cleaned + "/" if self._router.is_missing_slash(cleaned) else cleaned, query, request.method)
            found = self._router.find_page(path, self._home)
        elif request.method not in SAFE_METHODS and not raw_path.startswith(found[0].path):
            # The slash of `/v1/kv%2F?recurse` belongs to a name, so this is not the root of all keys.
            return _redirect(path, query, request.method)
        if found is None:
            return self._reply_without_route(path, query, request.method)
        route, subpath = found
        if (text := self._guard.find_refusal(request.method, route, path, request.remote)) is not None:
            return text_reply(403, text)
        return route, path, subpath, query

    def _find_api_route(self, path: str, method: str) -> tuple[Route, str] | None:
        """Return the route for `path` and the part of `path` after the route's own path, or None if no route matches.

        `GET /v1/agent/service/register` reads the service with the ID `register` if one exists, although that path has a route
        for PUT. The same holds for the other actions below `/v1/agent/service/`.
        """
        found = self._router.find(path)
        if found is not None and method == "GET" and method not in found[0].methods and path.startswith(_AGENT_SERVICE):
            service_id = path.removeprefix(_AGENT_SERVICE)
            if self.api.services.service(service_id) is not None and (reading := self._router.find(_AGENT_SERVICE)):
                return reading[0], service_id
        return found

    def _reply_without_route(self, path: str, query: str, method: str) -> Reply:
        if self._home and path in ("/", self._home.rstrip("/")):
            return _redirect(self._home, query, method)
        if path == "/":
            return Reply(200, b"Consul Agent", b"Content-Type: text/plain; charset=utf-8\r\n")
        if self._router.is_missing_slash(path):
            return _redirect(path + "/", query, method)
        if f"{path}/".startswith("/ui/") and not self._home:
            advice = "Set ui_config { enabled = true } on this agent, and restart it."
            return text_reply(404, f"Invalid URL path: the web UI is disabled. {advice}\n")
        if path.startswith("/v1/"):
            return text_reply(404, "Invalid URL path: not a recognized HTTP API endpoint\n")
        return text_reply(404, "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'\n")


def _classify(context: RequestContext) -> RequestKind:
    if context.datacenter != context.api.agent.datacenter:
        return "other"
    if context.method not in SAFE_METHODS:
        return "write"
    return "other" if "stale" in context.params else "read"


def _is_blocking(route: Route, context: RequestContext) -> bool:
    return not route.streams and context.method == "GET" and bool(context.params.get("index") or context.params.get("hash"))


def _failure_reply(error: Exception, request: HttpRequest, route: Route, context: RequestContext | None) -> Reply:
    """Return the reply for an error of a handler."""
    if isinstance(error, DiscoveryError):
        if context is None:
            return error_reply(error, with_meta=False)
        return error_reply(error, with_meta=route.meta_on_error and request.method == "GET", token_source=context.token_source)
    return internal_error_reply(error, request.method, split_target(request.target)[0] if context is None else context.path)


def _reply_without_handler(route: Route, method: str) -> Reply:
    allow = header("Allow", route.allow)
    return Reply(headers=allow) if method == "OPTIONS" else text_reply(405, f"method {method} not allowed", headers=allow)


def _redirect(path: str, query: str, method: str) -> Reply:
    """Redirect a read to `path`. Reject a write instead, because the new path may name an object that the client did not mean."""
    location = quote(path, safe=_UNQUOTED)
    if method not in SAFE_METHODS:
        return text_reply(400, f"Invalid path: a write is not redirected. If you mean {location}, send the request there.")
    location += f"?{query}" if query else ""
    headers = header("Location", location)
    if method not in ("GET", "HEAD"):
        return Reply(301, headers=headers)
    escaped = location.replace("&", "&amp;").replace('"', "&#34;").replace("<", "&lt;").replace(">", "&gt;")
    body = f'<a href="{escaped}">Moved Permanently</a>.\n\n'.encode()
    return Reply(301, body, b"Content-Type: text/html; charset=utf-8\r\n", headers)
