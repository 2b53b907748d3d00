"""Security settings and connection limits that the config entries and the registration request from the proxy.

The built-in proxy implements fewer of them than Envoy does. If it cannot enforce one, it rejects the affected connections instead
of passing them unprotected.
"""

import asyncio
import logging
from collections.abc import Iterator
from typing import Final

import msgspec

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.base.error_kinds import ErrorKind
from discovery.features.mesh.envoy.values import HTTP_PROTOCOLS, Json, get_number, get_protocol, get_setting
from discovery.features.mesh.support import find_overrides, find_refusals
from discovery.model.mesh.central_merge import EntryName, list_entry_names, merge_defaults
from discovery.model.records import NodeService, Proxy
from discovery.telemetry import fields

from .certificates import Certificates
from .watches import Watch

_log = logging.getLogger("discovery.cli")

_MESH: Final = ("mesh", "mesh")
_UNKNOWN_KIND_SECONDS: Final = 30.0


class Protections:
    """Maximum numbers of open connections of one proxy, which are valid once `loaded` is set.

    A limit of 0 refuses all connections, and None means no limit.
    """

    def __init__(self, client: Client, service: str, certificates: Certificates) -> None:
        self._client = client
        self._service = service
        self._certificates = certificates
        self._proxy: Json = {}
        self._entries: dict[EntryName, Json] = {}
        self._problems: list[str] = []
        self.entry_names = (_MESH, ("proxy-defaults", "global"), ("service-defaults", service))
        self.inbound_limit: int | None = 0
        self._upstream_limits: dict[str, int] = {}
        self._is_closed = True
        self.loaded = asyncio.Event()

    def get_upstream_limit(self, name: str) -> int | None:
        return 0 if self._is_closed else self._upstream_limits.get(name)

    def set_registration(self, proxy: Json) -> None:
        """Apply the field `Proxy` of the registration."""
        self._proxy = proxy
        self._update()

    async def watch_entry(self, kind: str, name: str) -> None:
        watch = Watch(self._client, f"/v1/config/{kind}/{name}", is_optional=True)
        while True:
            try:
                self._entries[kind, name] = await watch.read()
            except RequestError as error:
                if not is_unknown_kind(error):
                    watch.record_failure(error)
                    continue
                self._entries[kind, name] = {}
                self._update()
                # The agent may be upgraded while the proxy runs.
                await asyncio.sleep(_UNKNOWN_KIND_SECONDS)
            self._update()

    def _update(self) -> None:
        if len(self._entries) < len(self.entry_names):
            return
        self._is_closed = True
        self.inbound_limit = 0
        self._upstream_limits = {}
        try:
            problems = list(self._apply())
        except ValueError as error:
            self._is_closed = True
            self.inbound_limit = 0
            problems = [str(error)]
        for problem in problems:
            if problem not in self._problems:
                _log.error("connections are rejected", extra=fields(reason=problem))
        self._problems = problems
        self.loaded.set()

    def _apply(self) -> Iterator[str]:
        """Set the limits, and yield the reasons for those that are 0. Raises `ValueError` if all connections must be rejected."""
        mesh = self._entries[_MESH]
        self._certificates.set_parameters(mesh.get("TLS") or {})
        service = NodeService(service=self._service, proxy=msgspec.convert(self._proxy, Proxy))
        proxy = merge_defaults(service, {name: self._entries.get(name, {}) for name in list_entry_names(service)})
        if refusals := find_refusals(proxy, self._entries["service-defaults", self._service]):
            raise ValueError(refusals[0])
        if proxy.mode == "transparent":
            raise ValueError('the built-in proxy cannot be transparent, use `connect envoy` or set Mode to "direct"')
        self._is_closed = False
        if setting := _find_http_protection(mesh, proxy.config):
            yield f"{setting} applies to HTTP, which the built-in proxy does not read; use `connect envoy`"
        else:
            self.inbound_limit = get_number(proxy.config, "max_inbound_connections") or None
        for upstream in proxy.upstreams or ():
            if refusal := next(find_overrides(upstream.config), None):
                self._upstream_limits[upstream.destination_name] = 0
                yield f"upstream {upstream.destination_name}: {refusal}"
            elif limit := get_number(get_setting(upstream.config, "limits"), "max_connections"):
                self._upstream_limits.setdefault(upstream.destination_name, limit)


def is_unknown_kind(error: RequestError) -> bool:
    """Return whether an error says that the agent's release does not know the requested kind of entry."""
    return isinstance(error, StatusError) and error.kind is ErrorKind.UNKNOWN_ENTRY_KIND


def _find_http_protection(mesh: Json, config: Json | None) -> str:
    """Return the name of a setting with which Envoy would reject or clean requests, or an empty text."""
    if get_protocol(config) not in HTTP_PROTOCOLS:
        return ""
    http = mesh.get("HTTP") or {}
    normalization = get_setting(http.get("Incoming"), "request_normalization") or {}
    settings = {
        "SanitizeXForwardedClientCert": get_setting(http, "sanitize_x_forwarded_client_cert"),
        "MergeSlashes": normalization.get("MergeSlashes"),
        "PathWithEscapedSlashesAction": normalization.get("PathWithEscapedSlashesAction", "").startswith(("REJECT", "UNESCAPE")),
        "HeadersWithUnderscoresAction": normalization.get("HeadersWithUnderscoresAction", "ALLOW") != "ALLOW",
        "MaxRequestHeadersKB": get_number(config, "max_request_headers_kb"),
    }
    return next((name for name, value in settings.items() if value), "")
