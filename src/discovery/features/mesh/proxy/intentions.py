"""Copy of the intentions for one destination, with which the proxy decides even while the agent is unavailable."""

import asyncio
import logging
from functools import cache
from http import HTTPStatus
from typing import Any, Final
from weakref import WeakKeyDictionary

from discovery.api_client.client import Client, RequestError, StatusError
from discovery.features.mesh.ca.identity import ServiceIdentity, parse_uri
from discovery.model.mesh.config_entries import SERVICE_INTENTIONS
from discovery.telemetry import fields

from .protections import is_unknown_kind
from .streams import Stream
from .watches import Watch, run_in_thread

_log = logging.getLogger("discovery.cli")

_PATH: Final = "/v1/connect/intentions/match"
_UNKNOWN_SOURCE: Final = "spiffe://unknown.consul/ns/*/dc/unknown/svc/*"
"""URI of a client that no intention names. The agent's decision about it is the default decision."""


class Intentions:
    """Decisions about the clients of one service. All are denied until `loaded` is set."""

    def __init__(self, client: Client, service: str) -> None:
        self._client = client
        self._service = service
        self._params = {"by": "destination", "name": service}
        self._index = 0
        self._matches: list[dict[str, Any]] = []
        self._allows_by_default = False
        self._requires_jwt = False
        self._checked: tuple[int, list[dict[str, Any]]] | None = None
        """Index and intentions to which `_requires_jwt` applies."""
        self._admitted = WeakKeyDictionary[Stream, ServiceIdentity]()
        self.loaded = asyncio.Event()

    def admit(self, connection: Stream, uri: str) -> bool:
        """Return whether the client whose verified certificate has this URI may connect. A later denial ends `connection`."""
        source = parse_uri(uri)
        if self._requires_jwt or not isinstance(source, ServiceIdentity) or not self._allows(source):
            return False
        self._admitted[connection] = source
        return True

    def _allows(self, source: ServiceIdentity) -> bool:
        """Return the decision about `source`. HTTP permissions count as a denial, because this proxy does not read HTTP."""
        for intention in self._matches:
            if intention["SourceName"] in (source.service, "*") and intention["SourceNS"] in (source.namespace, "*"):
                return intention.get("Action") == "allow"
        return self._allows_by_default

    async def watch(self) -> None:
        watch = Watch(self._client, _PATH, {**self._params, "cached": True})
        while True:
            try:
                matches = await self._read_matches(watch)
                await self._check_jwt(matches)
                self._matches = [each for each in matches if not (each.get("SourcePeer") or each.get("SourceSamenessGroup"))]
                self._allows_by_default = await run_in_thread(self._read_default)
                self.loaded.set()
                # Not after an error: a revoked token or a rate limit says nothing about the callers.
                self._end_denied_connections()
            except RequestError as error:
                watch.record_failure(error)
                if (self._matches or self._allows_by_default) and await run_in_thread(self._is_refusal, error):
                    _log.error(
                        "the agent rejected the query for intentions, denying new connections; check the token and the limits"
                    )
                    self._matches = []
                    self._allows_by_default = False

    def _end_denied_connections(self) -> None:
        allows = cache(self._allows)
        for connection, source in list(self._admitted.items()):
            if not allows(source):
                del self._admitted[connection]
                connection.close()

    async def _read_matches(self, watch: Watch) -> list[dict[str, Any]]:
        body = await watch.read()
        index = watch.index
        if index < self._index:
            # A server that lags must not undo a denial. Only the leader can distinguish this from a restored snapshot.
            response = await run_in_thread(self._client.get, _PATH, {**self._params, "consistent": True, "index": 0})
            body = response.json()
            index = response.index
        self._index = index
        return body[self._service] or []

    async def _check_jwt(self, matches: list[dict[str, Any]]) -> None:
        """Find out whether the intentions require a JWT. The proxy cannot verify one, so it then refuses all connections.

        The requirement is only in the `service-intentions` entries. So read them before changed intentions take effect.
        """
        if self._checked == (self._index, matches):
            return
        try:
            paths = {f"/v1/config/{SERVICE_INTENTIONS}/{each['DestinationName']}" for each in matches}
            self._requires_jwt = await run_in_thread(lambda: any(map(self._has_jwt, paths)))
        except RequestError:
            # The previous intentions may allow more than the new ones.
            self._requires_jwt = True
            self._checked = None
            raise
        self._checked = (self._index, matches)
        if self._requires_jwt:
            _log.error("connections are rejected", extra=fields(reason="JWT requirements of intentions are not supported"))

    def _has_jwt(self, path: str) -> bool:
        try:
            response = self._client.get(path, {"stale": False}, accept=(HTTPStatus.OK, HTTPStatus.NOT_FOUND))
        except RequestError as error:
            if is_unknown_kind(error):
                return False
            raise
        return response.status == HTTPStatus.OK and bool(response.json().get("JWT"))

    def _read_default(self) -> bool:
        body = {"Target": self._service, "ClientCertURI": _UNKNOWN_SOURCE}
        decision = self._client.post("/v1/agent/connect/authorize", body).json()
        return decision["Authorized"] is True and not decision["Reason"].startswith("Matched")

    def _is_refusal(self, error: RequestError) -> bool:
        """Return whether a working cluster rejected the request. The proxy would then miss new intentions indefinitely."""
        status = error.status if isinstance(error, StatusError) else None
        if status != HTTPStatus.FORBIDDEN:
            return status == HTTPStatus.TOO_MANY_REQUESTS
        # An agent without servers also rejects valid tokens that it has not cached.
        try:
            if not self._client.get("/v1/status/leader").json():
                return False
            repeated = self._client.get(_PATH, {**self._params, "consistent": True}, accept=(HTTPStatus.OK, status))
            return repeated.status == status
        except RequestError:
            return False
