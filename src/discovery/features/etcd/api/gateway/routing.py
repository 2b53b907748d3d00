"""Routing of HTTP/1 requests by their heads."""

import functools
import re
from typing import Final
from urllib.parse import parse_qs, unquote

import msgspec

from discovery.features.etcd.api.methods import METHODS, Method
from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.api.version import CLUSTER_VERSION, SERVER_VERSION
from discovery.http.browser_requests import BrowserRequests
from discovery.http.request.http_request import Headers, HttpRequest
from discovery.http.request.parser import RequestParser
from discovery.http.routes import split_target
from discovery.syntax.go_text import clean_text
from discovery.transport.grpc.calls import Metadata, Route, Router
from discovery.transport.grpc.encoding import parse_timeout
from discovery.wire.grpc import GrpcError, Status

from .replies import JSON, PageHandler, Query, Reply, error_reply

_PREFIXES: Final = ("/v3/", "/v3beta/", "/v3alpha/")
_METHODS: Final = {prefix + path: method for method in METHODS.values() for path in method.gateway_paths for prefix in _PREFIXES}
_CACHED_HEAD_BYTES: Final = 2048


class Endpoint(msgspec.Struct, frozen=True):
    """The gRPC method that a request calls, and its caller."""

    method: Method
    route: Route
    metadata: Metadata
    timeout_seconds: float
    """0: none."""


class Page(msgspec.Struct, frozen=True):
    """Target outside of the gRPC methods, such as `/health`."""

    handler: PageHandler
    query: Query


class Request(msgspec.Struct, frozen=True):
    """Meaning of a head. Requests with equal heads share one object."""

    http_method: str
    head: Headers
    target: Endpoint | Page | Reply


class Gateway:
    """What all HTTP/1 connections share. Complete `router` and `pages` before the first request."""

    def __init__(self, router: Router, options: EtcdOptions) -> None:
        self.max_json_bytes = 2 * options.max_request_bytes + 1024**2
        """Limit for one request, with a margin for base64 and field names. The services check the exact limit."""
        self.max_json_values = max(8192, 32 * options.max_txn_ops)
        self.pages: dict[str, PageHandler] = {}
        self._router = router
        self._browsers = BrowserRequests(
            options.allowed_origins, {}, node_name=options.name, dns_domains=(options.dns_domain, options.alt_domain)
        )
        self._parser = RequestParser()
        self._parse_cached = functools.lru_cache(maxsize=1024)(self._parse)

    def parse(self, head: bytes) -> Request:
        """Parse `head`, which ends before the empty line. Raises `MalformedRequest`."""
        return self._parse_cached(head) if len(head) <= _CACHED_HEAD_BYTES else self._parse(head)

    def _parse(self, head: bytes) -> Request:
        request = self._parser.parse(head, "")
        return Request(request.method, request.head, self._find_target(request))

    def _find_target(self, request: HttpRequest) -> Endpoint | Page | Reply:
        if request.method == "OPTIONS":
            return Reply(200, b"", content_type="")
        raw_path, query = split_target(request.target)
        path = re.sub("//+", "/", unquote(raw_path))
        if path.startswith(_PREFIXES) and self._router.routes:
            return self._find_endpoint(request, path)
        if path != "/version" and path not in self.pages:
            return Reply(404, b"404 page not found\n")
        if request.method != "GET" and (request.method, path) != ("HEAD", "/metrics"):
            return Reply(405, b"Method Not Allowed\n", headers=b"Allow: GET\r\n")
        if path in self.pages:
            return Page(self.pages[path], parse_qs(query, keep_blank_values=True))
        return Reply(200, msgspec.json.encode({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION}), JSON)

    def _find_endpoint(self, request: HttpRequest, path: str) -> Endpoint | Reply:
        method = _METHODS.get(path)
        headers = request.headers
        if method is None:
            return error_reply(Status.NOT_FOUND, "Not Found")
        if request.method != "POST":
            return error_reply(Status.UNIMPLEMENTED, "Method Not Allowed")
        # Reads are rejected too, because etcd's CORS headers would show their results to any page.
        if request.head.is_from_browser and (refusal := self._browsers.find_refusal(headers)):
            return error_reply(Status.PERMISSION_DENIED, clean_text(refusal))
        route = self._router.routes.get(method.path)
        if route is None:
            return error_reply(Status.UNIMPLEMENTED, f"unknown method {method.name} for service {method.service}")
        try:
            timeout_seconds = parse_timeout((headers.get("Grpc-Timeout") or "0S").encode(errors="replace"))
        except GrpcError as error:
            return error_reply(Status.INVALID_ARGUMENT, str(error))
        token = headers.get("Grpc-Metadata-Token") or headers.get("Authorization") or ""
        metadata = Metadata(requires_leader=headers.get("Grpc-Metadata-Hasleader") == "true", token=token)
        return Endpoint(method, route, metadata, timeout_seconds)
