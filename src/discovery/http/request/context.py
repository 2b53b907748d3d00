"""Context of one API request: its parameters and body, calls to the cluster, and the kinds of replies."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace
lazy from aiohttp.web import StreamResponse

from discovery.acl.identity import Identity, PermissionDenied
from discovery.acl.permissions import Access
from discovery.acl.resolver import Identities
from discovery.acl.settings import AccessOptions
from discovery.acl.sharing import is_decided_locally
from discovery.base.errors import DiscoveryError, InvalidRequest, TooLarge
from discovery.http.options import DEFAULT_BODY_SIZE, HttpOptions
from discovery.http.request_metrics import Metrics
from discovery.http.response.cache_policy import CachePolicy, index_headers, is_too_old, leader_headers
from discovery.http.response.errors import text_reply
from discovery.http.response.long_json import encode_json, encode_within
from discovery.http.response.reply import ERROR_TEXT, JSON, NO_TYPE, Reply, compress_in_thread, is_compressed_in_thread, to_json
from discovery.http.response.translation import translate_addresses
from discovery.http.response.watched_lists import WatchedLists
from discovery.model.agent import AgentControl, LocalServices
from discovery.model.authors import name_receiver
from discovery.model.blocking_waits import limit_forwarded_wait
from discovery.model.feature import Schema
from discovery.model.rpc.delegate import Delegate, SharedResult, WatchedReply
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import PreparedQueryExecuteResponse, QueryMeta, QueryOptions, QuerySource
from discovery.reads.read_cache import ReadCache
from discovery.reads.records import Records
from discovery.syntax.filters.syntax import FilterError
from discovery.syntax.go_text import clean_text, go_quote
from discovery.tasks import Pauses, find_long_lists, runtime
from discovery.tasks.filtering import apply_filter
from discovery.tasks.response_memory import LimitReached, response_share

from .http_request import HttpRequest
from .json_body import DecodeError, Decoder, UnknownField, find_dropped_fields, parse_json, run_decoder
from .owners import AcquiredLocks
from .query_string import NO_PARAMS, QUERY_OPTIONS, blocking_options, consistency_options, parse_params
from .shared_filters import is_for_other_records

_SHORT_BODY_BYTES: Final = 64 * 1024
"""Maximum size of a request body that is read without first checking that the token has some write permission."""
_ENTERPRISE: Final = "Namespaces are a Consul Enterprise feature"
_CATALOG_PATHS: Final = ("/v1/catalog/", "/v1/health/")
_SAME_ROWS: Final = frozenset({"index", "wait", "token", "stale", "consistent"})
"""Query parameters that do not affect which rows a list contains, and so are not part of its key in `WatchedLists`."""
_TOO_LARGE: Final = "Request body too large, max size: {limit} bytes."
_DOT_SEGMENT: Final = re.compile(r"(?:^|/)\.\.?(?:/|\Z)")
_BODY_TIMEOUT_SECONDS: Final = 30.0
_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


class Closable(Protocol):
    def close(self) -> None: ...


class ApiServices:
    """Objects that all requests share."""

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
    ) -> None:
        self.schema = schema
        self.delegate = delegate
        self.services = services
        self.agent = agent
        self.metrics = metrics
        self.options = options
        self.identities = identities
        self.access = access
        self.receiver = name_receiver(agent.node_name, agent.datacenter)
        self.clock = runtime.current().clock
        self.cache = ReadCache(delegate, identities, records or Records(identities, agent.datacenter))
        self.watched_lists = WatchedLists()
        self.locks = AcquiredLocks()
        self.true_reply = Reply(200, to_json(True, pretty=agent.dev), JSON)
        self.false_reply = Reply(200, to_json(False, pretty=agent.dev), JSON)
        self._shared: dict[object, Any] = {}

    def share[ClosableT: Closable](self, create: Callable[[ApiServices], ClosableT]) -> ClosableT:
        """Return the object that `create` builds, calling `create` only the first time.

        A feature's handlers use this to share state.
        """
        if create not in self._shared:
            self._shared[create] = create(self)
        shared: ClosableT = self._shared[create]
        return shared

    def close(self) -> None:
        """Close the shared objects and the caches."""
        for shared in (*self._shared.values(), self.cache, self.watched_lists):
            shared.close()


class RequestContext:
    """Request that a handler processes.

    `path` is decoded, `subpath` is the part of it that follows the path of the route. `streaming` is true once
    `start_stream` has sent the head of the response.
    """

    __slots__ = (
        "api", "found", "ignored", "is_sorted", "long_replies", "method", "params", "path", "query_result", "request",
        "server_seconds", "shared", "streaming", "subpath", "warnings",
    )  # fmt: skip

    def __init__(
        self,
        api: ApiServices,
        request: HttpRequest,
        path: str,
        subpath: str,
        query: str,
        lists: tuple[str, ...] = (),
        *,
        is_added: bool = False,
    ) -> None:
        """Parse the query string. Raises `InvalidRequest`. `is_added` tells that Consul does not have the route."""
        self.api = api
        self.request = request
        self.method = request.method
        self.path = path
        self.subpath = subpath
        self.streaming = False
        self.is_sorted = False
        """Whether the servers apply `?near`."""
        self.server_seconds = 0.0
        """Time for which the request has waited for servers."""
        self.long_replies: list[object] = []
        """Replies of the servers with long lists. The HTTP server releases them after the response (`release_in_steps`)."""
        self.shared: SharedResult | None = None
        """Handle for the result of `read`, if identical blocking queries got the same result.

        They then share the work of encoding it.
        """
        self.found: Iterable[str] = ()
        """Names of the services of which the handler has seen instances, healthy or not (`http/lookups.py`)."""
        self.query_result: PreparedQueryExecuteResponse | None = None
        """Result of the prepared query that the handler has executed, which tells the service."""
        self.warnings: dict[str, None] = {}
        self.ignored: list[str] = []
        """Parameters that would narrow the result, but have had no effect so far. Each one causes a warning."""
        self.params = parse_params(query, lists, is_read=self.method == "GET" and not is_added) if query else NO_PARAMS

    # --- Parameters and body -----------------------------------------------------------------------------------------

    @property
    def datacenter(self) -> str:
        return self.params.get("dc") or self.api.agent.datacenter

    @property
    def token(self) -> str:
        return (self.own_token if "token" in self.params else self.request.head.token) or self.api.access.tokens.default

    @property
    def own_token(self) -> str:
        """Token that the client has sent as a parameter or header, or an empty string. It is never the agent's default token."""
        return self.params.get("token") or self.request.head.token

    @property
    def token_source(self) -> str:
        """Origin of the token, such as `header X-Consul-Token`, for the text of a "Permission denied" error."""
        if self.params.get("token"):
            return "parameter token"
        if self.request.head.token:
            return "header X-Consul-Token" if self.request.headers.get("X-Consul-Token") else "header Authorization"
        return "acl.tokens.default of the agent"

    async def identify(self) -> Identity:
        """Look up the request's token, and return its identity, which includes its permissions. Raises `TokenUnknown`."""
        return await self.wait_for_servers(self.api.identities.resolve(self.token))

    def request_fields(self) -> dict[str, Any]:
        """Return the datacenter and the token, as keyword arguments for an RPC request."""
        if "dc" not in self.params and "token" not in self.params:
            api = self.api
            return {"datacenter": api.agent.datacenter, "token": self.request.head.token or api.access.tokens.default}
        return {"datacenter": self.datacenter, "token": self.token}

    def query_options(self) -> dict[str, Any]:
        """Return the fields of `QueryOptions`. Raises `InvalidRequest` for an invalid parameter."""
        has_options = self.params and not QUERY_OPTIONS.isdisjoint(self.params)
        if not (has_options or self.api.options.discovery_max_stale or "Cache-Control" in self.request.headers):
            return self.request_fields()
        fields = self.consistency_options() | blocking_options(self.params) | self.request_fields()
        if fields.get("min_query_index"):
            fields["max_query_time"] = limit_forwarded_wait(
                fields.get("max_query_time", 0),
                default=self.api.options.default_query_time,
                limit=self.api.options.max_query_time,
            )
        return fields

    def catalog_options(self) -> dict[str, Any]:
        """Return the fields of `query_options`, and the cluster peer of `?peer`, for a method of `PEER_READS`."""
        return self.query_options() | {"peer_name": self.params.get("peer")} if "peer" in self.params else self.query_options()

    def consistency_options(self) -> dict[str, Any]:
        """Return the fields of `QueryOptions` that set the consistency mode and the use of the agent's cache."""
        options = self.api.options
        max_stale = round(options.discovery_max_stale * 1e9) if self.path.startswith(_CATALOG_PATHS) else 0
        cache_control = self.request.headers.get("Cache-Control", "")
        return consistency_options(self.params, cache_control, use_cache=options.use_cache, max_stale=max_stale)

    def refuse_namespace(self) -> None:
        """Raise `InvalidRequest` if the request names a namespace or a partition.

        The open-source edition has neither, and the reply must not contain data from outside the requested one.
        """
        if "ns" in self.params and self.params.get("ns"):
            raise InvalidRequest(f'Invalid query parameter: "ns" - {_ENTERPRISE}')
        if self.request.head.namespace:
            raise InvalidRequest(f'Invalid header: "X-Consul-Namespace" - {_ENTERPRISE}')
        if "partition" in self.params and self.params.get("partition").lower() not in ("", "default"):
            raise InvalidRequest('Invalid query parameter: "partition" - Partitions are a Consul Enterprise feature')

    @property
    def near(self) -> str:
        name = self.params.get("near")
        return self.api.agent.node_name if name == "_agent" else name

    def query_source(self) -> QuerySource:
        return QuerySource(datacenter=self.api.agent.datacenter, node=self.near, ip=self.client_address)

    @property
    def client_address(self) -> str:
        forwarded = clean_text(self.request.headers.get("X-Forwarded-For", "")).partition(",")[0].strip()
        return forwarded or self.request.remote or ""

    def require_subpath(self, error_text: str) -> str:
        """Return `subpath`. Raises `InvalidRequest` with `error_text` if it is empty."""
        if not self.subpath:
            raise InvalidRequest(error_text)
        return self.subpath

    def require_addressable(self, *names: str) -> None:
        """Raise `InvalidRequest` if a new object's name could not be used in later requests, such as `a/../b`.

        HTTP libraries and browsers remove the segments `.` and `..` from paths, and command-line arguments cannot contain a NUL.
        """
        for name in names:
            if ("." in name and _DOT_SEGMENT.search(name)) or ("\0" in name and self.api.options.filter_unprintable_paths):
                raise InvalidRequest(
                    f'Invalid name {go_quote(name)}: clients could not address it. Choose one without NUL, and without "." or'
                    ' ".." as a part between slashes.'
                )

    async def read_body(self, limit: int | None = None, too_large: str = _TOO_LARGE) -> bytes:
        """Read and return the whole body. Raises `TooLarge` as soon as it exceeds `limit` bytes (default: `max_body_size`).

        `too_large` is the message of `TooLarge`, with the placeholders `{size}` and `{limit}`. A large body also requires a token
        with some write permission. Without such a token, this method raises `TokenUnknown` or `PermissionDenied`.
        """
        limit = self.api.options.max_body_size if limit is None else limit
        request = self.request
        if request.aiohttp is None and len(request.body) <= min(limit, _SHORT_BODY_BYTES):
            return request.body
        unchecked_bytes = await self._accept_body(limit, too_large)
        if request.aiohttp is None:
            return request.body
        content = request.content
        body = bytearray()
        try:
            while not content.at_eof():
                body += await content.readany()
                if len(body) > limit:
                    raise TooLarge(too_large.format(size=f"more than {limit}", limit=limit))
                if len(body) > unchecked_bytes:
                    await self._require_writer(unchecked_bytes)
                    unchecked_bytes = limit
            return bytes(body)
        finally:
            # The traceback of an error refers to this frame, and may remain until the connection is closed.
            body.clear()

    async def iterate_body(self) -> AsyncIterator[bytes]:
        """Yield a body of any size in chunks. Raises `InvalidRequest` if the client sends nothing for 30 s."""
        unchecked_bytes = await self._accept_body(sys.maxsize, _TOO_LARGE)
        self.request.streams_body = True
        content = self.request.content
        size = 0
        while not content.at_eof():
            try:
                async with asyncio.timeout(_BODY_TIMEOUT_SECONDS):
                    chunk = await content.readany()
            except TimeoutError:
                raise InvalidRequest(f"the request body is incomplete: no data for {_BODY_TIMEOUT_SECONDS:g} s") from None
            size += len(chunk)
            if size > unchecked_bytes:
                await self._require_writer(unchecked_bytes)
                unchecked_bytes = sys.maxsize
            if chunk:
                yield chunk

    async def _accept_body(self, limit: int, too_large: str) -> int:
        """Check the body's announced size before the body is read, and send "100 Continue" if the client waits for it.

        Raise `TooLarge` if the size exceeds `limit`. For a large body, check the token with `_require_writer`. Return the number
        of bytes that may be read without a further check of the token.
        """
        request = self.request
        size = request.head.content_length or len(request.body)
        if size > limit:
            raise TooLarge(too_large.format(size=size, limit=limit))
        # A token may be valid, or may write, only in the datacenter of the request.
        unchecked_bytes = _SHORT_BODY_BYTES if self.datacenter == self.api.agent.datacenter else DEFAULT_BODY_SIZE
        if size > unchecked_bytes:
            await self._require_writer(unchecked_bytes)
            unchecked_bytes = limit
        if request.head.expects_continue and request.aiohttp is not None and request.aiohttp.transport is not None:
            request.aiohttp.transport.write(_CONTINUE)
        return unchecked_bytes

    async def _require_writer(self, exceeded_bytes: int) -> None:
        """Raise `TokenUnknown` or `PermissionDenied` unless the token has some write permission, which a large body requires.

        The permission is not required while ACLs only report violations instead of enforcing them.
        """
        authorizer = (await self.identify()).authorizer
        if authorizer.actual is authorizer and not authorizer.allows_any(Access.WRITE):
            raise PermissionDenied(
                f"Permission denied: a request body of more than {exceeded_bytes} bytes needs a token with a write permission"
            )

    async def decode_body[T](
        self, decoder: Decoder[T], prefix: str = "Request decode failed: ", *, to_catalog: bool = False, min_limit: int = 0
    ) -> T:
        """Read and decode the JSON body. Raises `InvalidRequest` with `prefix` and Go's error text if it is not valid.

        With `to_catalog`, the reply gets a warning for each field that the catalog drops. `min_limit` raises the size limit.
        """
        limit = max(min_limit, self.api.options.max_body_size)

        def decode_and_warn(body: bytes) -> T:
            result = decoder.convert(value := parse_json(body))
            self.warn(find_dropped_fields(value))
            return result

        try:
            return await run_decoder(decode_and_warn if to_catalog else decoder.decode, await self.read_body(limit))
        except UnknownField as error:
            hint = f" - {_ENTERPRISE}" if error.field == "Namespace" and self.path.startswith("/v1/catalog/") else ""
            raise InvalidRequest(f"{prefix}{error}{hint}") from None
        except DecodeError as error:
            raise InvalidRequest(f"{prefix}{error}") from None

    # --- Calls to the cluster ----------------------------------------------------------------------------------------

    def call[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Awaitable[Reply]:
        """Call an RPC method, and return its reply. Raises `DiscoveryError`."""
        if isinstance(request, QueryOptions):
            return self._query(method, request)
        if method.write and hasattr(request, "received_by"):
            request = replace(request, received_by=self.api.receiver)
        return self.wait_for_servers(self.api.delegate.call(method, request))

    async def wait_for_servers[T](self, pending: Awaitable[T]) -> T:
        """Return the result of `pending`, and add its time to `server_seconds`."""
        started = self.api.clock.perf_counter()
        try:
            return await pending
        finally:
            self.server_seconds += self.api.clock.perf_counter() - started

    async def _query[Request: msgspec.Struct, Reply](self, method: Method[Request, Reply], request: Request) -> Reply:
        return (await self._call(method, request)).reply

    async def read[Reply, QueryT: QueryOptions](
        self, method: Method[QueryT, Reply], request: QueryT
    ) -> tuple[Reply, CachePolicy | None]:
        """Call an RPC method that reads. Return its reply, and the response's cache policy, or None if it must not be cached.

        A response that is sorted by distance is not cached, because no watch reports changes of network coordinates. A response
        to which another datacenter has applied its ACLs is not cached either, because the cache key does not contain the token.
        Raises `DiscoveryError`.
        """
        watched = await self._call(method, request)
        reply = watched.reply
        watch = watched.watch
        if watch is None or "near" in self.params or not is_decided_locally(method, request, self.api.agent.datacenter):
            return reply, None
        self.shared = watched.shared
        return reply, CachePolicy(watch, request.require_consistent, request.allow_stale, request.max_stale_duration)

    async def _call[Request: msgspec.Struct, Reply](
        self, method: Method[Request, Reply], request: Request
    ) -> WatchedReply[Reply]:
        """Call `method`. Repeat a stale read on the leader if the reply is older than the request allows."""
        api = self.api
        started = api.clock.perf_counter()
        try:
            watched = await api.delegate.call_watched(method, request)
            if isinstance(request, QueryOptions) and isinstance(watched.reply, QueryMeta) and is_too_old(request, watched.reply):
                # The wait is over. A blocking query could also be answered by the same view of a client agent again.
                on_leader = replace(request, allow_stale=False, max_stale_duration=0, min_query_index=0)
                watched = await api.delegate.call_watched(method, on_leader)
        finally:
            self.server_seconds += api.clock.perf_counter() - started
        if find_long_lists(watched.reply):
            self.long_replies.append(watched.reply)
        return watched

    # --- Replies -----------------------------------------------------------------------------------------------------

    def warn(self, warnings: Iterable[object]) -> None:
        """Add a header `X-Discovery-Warning` with the text of each warning to the reply, unless the handler raises an error."""
        self.warnings |= dict.fromkeys(map(str, warnings))

    @property
    def pretty(self) -> bool:
        return self.api.agent.dev or "pretty" in self.params

    async def translate[T](self, value: T, datacenter: str = "") -> T:
        """Return `value` with WAN addresses if `translate_wan_addrs` is on and the data comes from another datacenter.

        `datacenter` is the origin of the data, by default the request's datacenter. Apply any `?filter` before calling this
        method.
        """
        if self.api.options.translate_wan_addrs and (datacenter or self.datacenter) != self.api.agent.datacenter:
            value = await translate_addresses(value, Pauses())
        return value

    def json_reply(self, value: Any, *, status: int = 200, headers: bytes = b"") -> Reply:
        return Reply(status, to_json(value, pretty=self.pretty), JSON, headers)

    async def long_json_reply(self, value: Any, *, status: int = 200, headers: bytes = b"") -> Reply:
        """Return a reply like `json_reply`, but let other tasks run while a long `value` is encoded."""
        reply = Reply(status, b"", JSON, headers)
        reply.set_body(await encode_json(value, pretty=self.pretty))
        return reply

    def boolean_reply(self, value: bool) -> Reply:
        if "pretty" in self.params:
            return self.json_reply(value)
        return self.api.true_reply if value else self.api.false_reply

    async def query_reply(
        self,
        value: Any,
        meta: QueryMeta,
        *,
        consistency: bool = False,
        headers: bytes = b"",
        cache_policy: CachePolicy | None = None,
    ) -> Reply:
        """Return `value` as JSON, with translated addresses and the headers of a query. See `raw_query_reply`."""
        if "filter" in self.ignored and type(value) is list:
            value = await self._filter_records(value)
        if self.api.options.translate_wan_addrs:
            value = await self.translate(value)
        reply = raw_query_reply(b"", JSON, meta, consistency=consistency, headers=headers, cache_policy=cache_policy)
        if self.shared is not None and cache_policy is not None:
            return await self._add_shared_body(reply, value)
        key = self.find_list_key(cache_policy) if type(value) is list else None
        if key is None or not await self.api.watched_lists.set_body(reply, key, value, compress=self.request.head.accepts_gzip):
            reply.set_body(await encode_json(value, pretty=self.pretty))
        return reply

    async def _filter_records(self, items: list[Any]) -> list[Any]:
        """Apply `?filter` to a list for which Consul ignores it, because a script may delete everything that it gets.

        Clients may send one expression with all their requests. So if it is meant for other records, the list stays complete.
        Any other invalid expression raises `FilterError`, and so do all that do not fit a list of ACL objects.
        """
        if items and not isinstance(items[0], Struct):
            return items
        try:
            items = await apply_filter(self.params.get("filter"), type(items[0]), items) if items else items
        except FilterError as error:
            if self.path.startswith("/v1/acl/") or not await is_for_other_records(self.params.get("filter")):
                raise
            self.warn([f"The parameter ?filter has no effect, because it does not fit these records: {error}"])
        self.ignored.remove("filter")
        return items

    async def _add_shared_body(self, reply: Reply, value: Any) -> Reply:
        """Return `reply` with the JSON of `value`, which is encoded and compressed once for identical blocking queries."""

        async def encode() -> Reply | None:
            encoded = Reply(200, b"", JSON)
            try:
                encoded.set_body(await encode_within(share, value, pretty=self.pretty))
            except LimitReached:
                return None
            if accepts_gzip and is_compressed_in_thread(encoded):
                await compress_in_thread(encoded)
            return encoded

        def count_bytes(encoded: Reply | None) -> int:
            return 0 if encoded is None else encoded.count_body_bytes()

        accepts_gzip = self.request.head.accepts_gzip
        share = response_share.get()
        step = "json"
        while (encoded := await self.compute_once((step, accepts_gzip), encode, count_bytes)) is None:
            # Each query waits for its own memory. Otherwise all would wait behind the other responses of the first one's client.
            await share.acquire()
            step += " with memory"
        return replace(
            reply,
            body=encoded.body,
            parts=encoded.parts,
            compressible=encoded.compressible,
            headers=reply.headers + encoded.headers,
        )

    async def compute_once[T](self, step: Hashable, compute: Callable[[], Awaitable[T]], size_of: Callable[[T], int]) -> T:
        """Return the result of `compute`.

        Identical blocking queries that share the result of `read` call it only once per `step`. So `compute` must depend only on
        the URL and on that result. See `SharedResult`.
        """
        if self.shared is None:
            return await compute()
        params = repr([item for item in self.params.items() if item[0] not in ("index", "wait", "token")])
        key_bytes = len(self.path) + len(params)
        return await self.shared.compute_once((step, self.path, params), compute, lambda value: key_bytes + size_of(value))

    def find_list_key(self, cache_policy: CachePolicy | None) -> Hashable | None:
        """Return the key under which `WatchedLists` may store this query's encoded list, or None if it should not be stored.

        Lists are stored for `?cached`, and for watched queries at a client agent, which the response cache cannot serve.
        """
        params = self.params
        api = self.api
        is_watched = "cached" in params or (not api.agent.server and (cache_policy is not None or "index" in params))
        if not is_watched or self.pretty:
            return None
        try:
            permissions = api.identities.find(self.token).sharing_key if api.identities.enabled else ""
        except DiscoveryError:
            permissions = self.token
        selection = [(name, *values) for name, values in params.items() if name not in _SAME_ROWS]
        # A reload can change the zone.
        return self.path, permissions, api.options.locality, *selection

    def not_found_reply(self, meta: QueryMeta, cache_policy: CachePolicy | None, text: str = "") -> Reply:
        """Return a 404 reply. As in Consul, it has the query headers (such as `X-Consul-Index`) only if the client accepts gzip.

        At the endpoints that use this method, Consul sets these headers too late, after it has written the status. They still
        reach the client if Consul buffers the response in order to compress it.
        """
        if self.request.head.accepts_gzip:
            return raw_query_reply(text.encode(), ERROR_TEXT if text else NO_TYPE, meta, status=404, cache_policy=cache_policy)
        return text_reply(404, text)

    async def start_stream(self, content_type: str, headers: Mapping[str, str]) -> StreamResponse:
        """Send the head of a response without a fixed length, and return the response to write to."""
        configured = self.api.options.response_headers
        response = StreamResponse(headers={**configured, **headers, **({"Content-Type": content_type} if content_type else {})})
        if self.request.head.is_http_1_0:
            response.force_close()
        else:
            response.enable_chunked_encoding()
        self.streaming = True
        # A stream may have no end, and is paced by its client.
        response_share.get().close()
        assert self.request.aiohttp is not None
        await response.prepare(self.request.aiohttp)
        return response


def raw_query_reply(
    body: bytes,
    content_type: bytes,
    meta: QueryMeta,
    *,
    status: int = 200,
    consistency: bool = False,
    headers: bytes = b"",
    cache_policy: CachePolicy | None = None,
) -> Reply:
    """Return a reply with the headers of a query: its index and the contact to the leader.

    `consistency` adds the header `X-Consul-Effective-Consistency`. Without `cache_policy` the response is not cached.
    """
    headers = index_headers(meta, consistency=consistency) + headers
    leader = leader_headers(meta.known_leader, meta.last_contact)
    return Reply(status, body, content_type, headers, leader, cache_policy, meta.index)


DONE: Final = Reply()
"""Successful reply without a body."""
