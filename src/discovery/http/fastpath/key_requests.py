"""Fast path for GET, PUT and DELETE of single keys, from the received bytes to the response.

The requests of a client differ only in key and value. The rest of such a request is parsed once, by the parser and the rules of
all other requests, and cached as a template. This is safe for keys that consist of characters without a meaning in HTTP and URLs.
All other requests take the normal path, which returns the same bytes. It costs about nine times as much.

Requests that arrive together are executed together. Reads then share the checks of lease and token, and writes one task. A client
agent forwards them in one call.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Final, Protocol

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.http.endpoints.kv import RAW_HEADERS, RAW_TYPE, ROUTES, key_reply
from discovery.http.request.context import ApiServices, RequestContext
from discovery.http.request.http_request import HttpRequest
from discovery.http.request.parser import MalformedRequest, RequestParser
from discovery.http.request_log import FAILURES, RequestLog, read_status
from discovery.http.request_metrics import RequestMetrics
from discovery.http.response.cache_policy import INDEX_FORMAT, leader_headers
from discovery.http.response.errors import error_reply, internal_error_reply
from discovery.http.response.reply import (
    GZIP_ENCODING,
    JSON,
    Reply,
    compress_in_thread,
    encode_date_header,
    encode_response,
    gzip,
    is_compressed_in_thread,
    to_json,
)
from discovery.http.routes import Route
from discovery.model.records import DirEntry
from discovery.model.rpc.delegate import DirectKeys, ForwardedKeys, KeyOutcome, LeaderContact
from discovery.model.rpc.methods import KVS_GET
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest, KVSRequest
from discovery.tasks import MAX_GROUP, BackgroundTasks, GroupCommit, get_scheduler, runtime
from discovery.telemetry import Sample
from discovery.telemetry.delays import SLOW_SECONDS

_ROUTE: Final = "/v1/kv/"
_KEYS: Final = next(route for route in ROUTES if route.path == _ROUTE)
_PATH: Final = rb"/v1/kv/([A-Za-z0-9_~:@-]+(?:[./][A-Za-z0-9_~:@-]+)*/?)"
"""Path that needs neither decoding nor cleaning: no segment is empty or starts with a dot."""
_match_read: Final = re.compile(rb"GET %b(.*)" % _PATH, re.DOTALL).match
_match_write: Final = re.compile(rb"(PUT|DELETE) %b(.*)" % _PATH, re.DOTALL).match
_PARAMETER: Final = rb"(?:stale|consistent|raw|dc|token)(?:=[\w-]*)?"
_AFTER_PATH: Final = re.compile(rb"(?:\?%b(?:&%b)*)? " % (_PARAMETER, _PARAMETER))
"""Pattern for the rest of the request target: an optional query string, only with parameters whose values seldom change."""
_END_OF_HEAD: Final = b"\r\n\r\n"
_MAX_HEAD_BYTES: Final = 2048
_MAX_TEMPLATES: Final = 1024
_MAX_READ_BYTES: Final = 4096
"""Maximum size of a value that this fast path returns.

For larger values, the response cache is faster than encoding them again.
"""
_AT_LEADER: Final = LeaderContact(known=True, age=0)
_OK: Final = b"HTTP/1.1 200 OK\r\n"


class KeyClient(Protocol):
    """Client connection, as the fast path for keys uses it.

    Once `admit` has accepted a request, `send_response` or `restart_request` is called in a later event loop iteration.
    """

    @property
    def remote(self) -> str:
        """IP address of the client."""

    def admit(self, method: str, route: Route, subpath: bytes) -> bool:
        """Return whether the limits and the blocked endpoints let the fast path answer the request."""

    def send_response(self, response: bytes) -> None:
        """Send a complete response, and continue with the next request."""

    def restart_request(self, data: bytes) -> None:
        """Serve the request in progress, which consists of `data`, on the normal path."""


_Read = tuple[KeyClient, str, bytes]
_Forward = Callable[[Sequence[KeyRequest]], Awaitable[Sequence[KeyOutcome | Awaitable[KeyOutcome]]]]


class _Template(msgspec.Struct):
    """Parsed form of a KV request without its key and value. All requests that differ only in those share one template.

    `token` is empty for the default token. `response` is the part of the response after the headers that change with time. For a
    read, it is a format string for index, length and body. `waiting` has the client, key and raw bytes of each unanswered read.
    """

    request: HttpRequest
    token: str
    stale: bool
    consistent: bool
    raw: bool
    response: bytes
    sample: Sample
    waiting: list[_Read] = []


_Write = tuple[KeyClient, _Template, KVSRequest, int]
"""Pending write: its connection, its template, its RPC request, and the number of its Raft group."""


class KeyRequests:
    """Fast path for one configuration of the HTTP server. `common_headers` are those of all responses."""

    def __init__(
        self,
        api: ApiServices,
        keys: DirectKeys,
        metrics: RequestMetrics,
        log: RequestLog,
        common_headers: bytes,
        tasks: BackgroundTasks,
    ) -> None:
        self._tasks = tasks
        self._api = api
        self._keys = keys
        self._forwarded = keys if isinstance(keys, ForwardedKeys) else None
        self._metrics = metrics
        self._log = log
        self._common_headers = common_headers
        self._tokens = api.access.tokens
        self._datacenter = api.agent.datacenter
        self._pretty = api.agent.dev
        self._loop = asyncio.get_running_loop()
        self._clock = runtime.current().clock
        self._reads: dict[bytes, _Template | None] = {}
        """Templates of reads, by the request's bytes after the path. None means that such requests take the normal path."""
        self._writes: dict[bytes, _Template | None] = {}
        """Templates of writes, by the request's method and the rest of its head after the path. None means the normal path."""
        self._write_groups: dict[int, GroupCommit[_Write]] = {}
        """Pending writes, batched for each Raft group, so that a group without a leader does not delay the other groups."""

    # --- Reads -------------------------------------------------------------------------------------------------------

    def start_read(self, data: bytes, client: KeyClient) -> HttpRequest | None:
        """Start the read in `data` on the fast path, if `data` is exactly one plain GET request for a key.

        Return a parsed request that stands for it (the template's), or None if it must take the normal path.
        """
        match = _match_read(data)
        if match is None or len(data) > _MAX_HEAD_BYTES:
            return None
        key, rest = match.groups()
        template = self._reads.get(rest)
        if template is None:
            head, end_of_head, following = data.partition(_END_OF_HEAD)
            template = self._find_template(self._reads, rest, head, rest) if end_of_head and not following else None
            if template is None:
                return None
        if not client.admit("GET", _KEYS, key):
            return None
        if not template.waiting:
            self._loop.call_soon(self._answer_reads, template)
        template.waiting.append((client, key.decode(), data))
        return template.request

    def _answer_reads(self, template: _Template) -> None:
        started = self._clock.perf_counter()
        reads = template.waiting[:MAX_GROUP]
        template.waiting = template.waiting[MAX_GROUP:]
        if template.waiting:
            self._loop.call_soon(self._answer_reads, template)
        if self._forwarded is not None:
            for group in self._divide(reads).values():
                self._tasks.spawn(self._forward_reads(self._forwarded.forward_reads, template, group, started))
            return
        if (router := self._keys.key_router) is not None:
            groups = self._divide(reads)
            reads = groups.pop(0, [])
            for group in groups.values():
                self._tasks.spawn(self._forward_reads(partial(router.call_many, KVS_GET), template, group, started))
            if not reads:
                return
        if template.consistent:
            self._tasks.spawn(self._confirm_and_send(template, reads, started))
        else:
            self._send_reads(template, reads, started, is_allowed=True)

    def _divide(self, reads: list[_Read]) -> dict[int, list[_Read]]:
        """Group `reads` by the Raft group that stores their key. Return a map from the group's number to its reads."""
        router = self._keys.key_router
        if router is None:
            return {0: reads}
        groups: dict[int, list[_Read]] = {}
        for read in reads:
            groups.setdefault(router.find_group(read[1]), []).append(read)
        return groups

    async def _confirm_and_send(self, template: _Template, reads: list[_Read], started: float) -> None:
        self._send_reads(template, reads, started, is_allowed=await self._api.delegate.confirm_consistency())

    def _send_reads(self, template: _Template, reads: list[_Read], started: float, *, is_allowed: bool) -> None:
        clients, keys, requests = zip(*reads, strict=True)
        responses = self._encode_reads(template, keys) if is_allowed else []
        seconds = self._clock.perf_counter() - started
        template.sample.observe_many(seconds, len(responses) - responses.count(b""))
        if seconds > SLOW_SECONDS or self._log.is_verbose():
            for client, key, response in zip_longest(clients, keys, responses):
                self._log_request("GET", key, client, response, seconds)
        for client, response, data in zip_longest(clients, responses, requests):
            if response:
                client.send_response(response)
            else:
                # The value may be long, so each of these reads gets a callback of its own.
                self._loop.call_soon(client.restart_request, data)

    def _encode_reads(self, template: _Template, keys: Sequence[str]) -> list[bytes]:
        """Return the encoded response for each of `keys`, in order.

        A read has to take the normal path if its response is empty bytes, or if the list ends before its position.
        """
        contact = self._api.delegate.leader_contact() if template.stale else _AT_LEADER
        if contact is None:
            return []
        response = _OK + self._encode_date() + leader_headers(contact.known, contact.age) + template.response
        raw = template.raw
        pretty = self._pretty
        compress = template.request.head.accepts_gzip
        responses = []
        needs_lease = not (template.stale or template.consistent)
        for entry in self._keys.read_keys(keys, template.token or self._tokens.default, needs_lease=needs_lease):
            if entry is None or not entry.value or len(entry.value) > _MAX_READ_BYTES:
                responses.append(b"")
                continue
            body = entry.value if raw else to_json((entry,), pretty=pretty)
            if compress:
                body = gzip(body)
            responses.append(response % (entry.modify_index, len(body), body))
        return responses

    async def _forward_reads(self, forward: _Forward, template: _Template, reads: list[_Read], started: float) -> None:
        token = template.token or self._tokens.default
        stale = template.stale
        consistent = template.consistent
        requests = [
            KeyRequest(datacenter=self._datacenter, token=token, allow_stale=stale, require_consistent=consistent, key=read[1])
            for read in reads
        ]
        try:
            outcomes = await forward(requests)
        except Exception as error:
            outcomes = [error] * len(reads)
        seconds = self._clock.perf_counter() - started
        count = 0
        is_logged = seconds > SLOW_SECONDS or self._log.is_verbose()
        start = _OK + self._encode_date()
        compress = template.request.head.accepts_gzip
        for (client, key, _), reply in zip(reads, outcomes, strict=True):
            if not (
                type(reply) is IndexedDirEntries
                and reply.entries
                and 0 < len(value := reply.entries[0].value or b"") <= _MAX_READ_BYTES
                and not reply.results_filtered_by_acls
            ):
                self._tasks.spawn(self._finish_read(template, client, key, reply, started))
                continue
            body = value if template.raw else to_json(reply.entries, pretty=self._pretty)
            if compress:
                body = gzip(body)
            leader = leader_headers(reply.known_leader, reply.last_contact)
            response = start + leader + template.response % (reply.index or 1, len(body), body)
            if is_logged:
                self._log_request("GET", key, client, response, seconds)
            client.send_response(response)
            count += 1
        template.sample.observe_many(seconds, count)

    async def _finish_read(
        self, template: _Template, client: KeyClient, key: str, pending: KeyOutcome | Awaitable[KeyOutcome], started: float
    ) -> None:
        """Wait for the outcome of one read that was forwarded to a server, and send the response.

        This method handles the uncommon cases: the read is slow, has failed, or has returned no value or a long value.
        """
        outcome = await pending if isinstance(pending, Awaitable) else pending
        if not get_scheduler().has_time():
            await get_scheduler().wait()
        if isinstance(outcome, Exception):
            response = self._report_error(template.request, key, client, outcome)
        else:
            reply = key_reply(outcome, raw=template.raw, pretty=self._pretty)
            if template.request.head.accepts_gzip and is_compressed_in_thread(reply):
                await compress_in_thread(reply)
            status_line, rest = self._encode(template.request, reply)
            response = b"".join((status_line, self._encode_date(), reply.leader_headers, rest, *reply.parts))
        seconds = self._clock.perf_counter() - started
        template.sample.observe(seconds)
        self._log_request("GET", key, client, response, seconds)
        client.send_response(response)

    # --- Writes ------------------------------------------------------------------------------------------------------

    def start_write(self, data: bytes, client: KeyClient) -> HttpRequest | None:
        """Start the write in `data` on the fast path, if `data` is exactly one plain PUT or DELETE request for a key.

        Return a parsed request that stands for it (the template's), or None if it must take the normal path.
        """
        head, end_of_head, value = data.partition(_END_OF_HEAD)
        match = _match_write(head)
        if match is None or not end_of_head or len(head) > _MAX_HEAD_BYTES:
            return None
        method, key, rest = match.groups()
        template = self._writes.get(method + rest) or self._find_template(self._writes, method + rest, head, rest)
        if template is None or len(value) != template.request.head.content_length:
            return None
        if not client.admit(template.request.method, _KEYS, key):
            return None
        request = KVSRequest(
            datacenter=self._datacenter,
            token=template.token or self._tokens.default,
            received_by=self._api.receiver,
            op="set" if method == b"PUT" else "delete",
            dir_ent=DirEntry(0, key.decode(), 0, value or None, "", 0, 0),
        )
        router = self._keys.key_router
        group = 0 if router is None else router.find_group(request.dir_ent.key)
        if group not in self._write_groups:
            self._write_groups[group] = GroupCommit(self._tasks, self._execute_writes)
        self._write_groups[group].add((client, template, request, group))
        return template.request

    async def _execute_writes(self, writes: list[_Write]) -> None:
        started = self._clock.perf_counter()
        await self._write_groups[writes[0][3]].close(writes)
        clients, templates, requests, _ = zip(*writes, strict=True)
        try:
            outcomes = await self._keys.write_keys(requests)
        except Exception as error:
            outcomes = [error] * len(requests)
        seconds = self._clock.perf_counter() - started
        is_logged = seconds > SLOW_SECONDS or self._log.is_verbose()
        start = _OK + self._encode_date()
        for client, template, request, outcome in zip(clients, templates, requests, outcomes, strict=True):
            # Consul servers reply false to successful unconditional writes.
            if isinstance(outcome, bool):
                response = start + template.response
            else:
                response = self._report_error(template.request, request.dir_ent.key, client, outcome)
            if is_logged:
                self._log_request(template.request.method, request.dir_ent.key, client, response, seconds)
            client.send_response(response)
        samples = [template.sample for template in templates]
        for sample in set(samples):
            sample.observe_many(seconds, samples.count(sample))

    def _encode_date(self) -> bytes:
        return encode_date_header(int(self._clock.time()))

    def _log_request(self, method: str, key: str, client: KeyClient, response: bytes | None, seconds: float) -> None:
        """Log a request if it was slow or debug logging is on. `response` is empty if the request moves on to the normal path."""
        if seconds > SLOW_SECONDS:
            self._log.slow(method, _ROUTE + key, client.remote, "read" if method == "GET" else "write", seconds, seconds)
        if response and self._log.admit():
            self._log.finished(method, _ROUTE + key, client.remote, read_status(response), seconds)

    def _report_error(self, request: HttpRequest, key: str, client: KeyClient, error: Exception) -> bytes:
        """Log a failed request, and return its response."""
        if isinstance(error, DiscoveryError):
            reply = error_reply(error, with_meta=False, token_source=self._create_context(request).token_source)
        else:
            reply = internal_error_reply(error, request.method, _ROUTE)
        if reply.status in FAILURES:
            self._log.failed(request.method, _ROUTE + key, client.remote, reply.status, reply.body)
        return self._encode_date().join(self._encode(request, reply))

    def _encode(self, request: HttpRequest, reply: Reply) -> tuple[bytes, bytes]:
        return encode_response(reply, self._common_headers, b"", compress=reply.compressible and request.head.accepts_gzip)

    # --- Templates ---------------------------------------------------------------------------------------------------

    def _find_template(self, templates: dict[bytes, _Template | None], name: bytes, head: bytes, rest: bytes) -> _Template | None:
        """Return `templates[name]`, after creating it from the request's `head` if it is missing. None means the normal path.

        `rest` is the part of the request after its path.
        """
        if name not in templates:
            if not _AFTER_PATH.match(rest):
                return None
            if len(templates) >= _MAX_TEMPLATES:
                templates.clear()
            templates[name] = self._create_template(head)
        return templates[name]

    def _create_template(self, head: bytes) -> _Template | None:
        try:
            request = RequestParser().parse(head, "")
            context = self._create_context(request)
        except MalformedRequest, DiscoveryError:
            return None
        if context.params.unclear_flags:
            return None
        stale, consistent, raw = (name in context.params for name in ("stale", "consistent", "raw"))
        if not self._is_suitable(request) or context.datacenter != self._datacenter or (stale and consistent):
            return None
        is_read = request.method == "GET"
        response = self._create_format(request, raw=raw) if is_read else self._encode(request, self._api.true_reply)[1]
        sample = self._metrics.sample(request.method, _ROUTE)
        return _Template(request, context.own_token, stale, consistent, raw, response, sample)

    def _create_context(self, request: HttpRequest) -> RequestContext:
        return RequestContext(self._api, request, _ROUTE, "", request.target.partition("?")[2])

    def _is_suitable(self, request: HttpRequest) -> bool:
        """Return whether the request's headers allow the fast path. For example, a browser's requests need further checks."""
        head = request.head
        options = self._api.options
        if not head.keep_alive or head.is_http_1_0 or head.is_chunked or head.expects_continue:
            return False
        if head.may_be_browser or head.namespace or "Cache-Control" in request.headers:
            return False
        return head.content_length <= (options.limits.kv_max_value_size if request.method == "PUT" else 0)

    def _create_format(self, request: HttpRequest, *, raw: bool) -> bytes:
        before = (RAW_TYPE if raw else JSON) + self._common_headers.replace(b"%", b"%%")
        after = (RAW_HEADERS if raw else b"") + (GZIP_ENCODING if request.head.accepts_gzip else b"")
        return before + INDEX_FORMAT + after + b"Content-Length: %d\r\n\r\n%b"
