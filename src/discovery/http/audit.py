"""Audit events: who sent which request, with which token, and with which result. The format is that of Consul Enterprise."""

import re
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec

from discovery.acl.identity import TokenUnknown
from discovery.model.errors import DiscoveryError, InvalidRequest

from .request.context import ApiServices, RequestContext
from .request.http_request import HttpRequest
from .routes import split_target

_PATHS_WITH_SECRET: Final = ("/v1/acl/info/", "/v1/acl/destroy/", "/v1/acl/clone/")
"""Paths that end with the secret of a token."""
_HIDDEN: Final = "<hidden>"


class AuditLog:
    """Writes one event for each request. `write` gets a line."""

    def __init__(self, api: ApiServices, write: Callable[[str], None]) -> None:
        self._api = api
        self._write = write

    async def identify(self, request: HttpRequest) -> dict[str, str]:
        """Return the token of a request, without its secret. Call it before the request, which may delete the token."""
        if not self._api.identities.enabled:
            return {}
        path, query = split_target(request.target)
        try:
            context = RequestContext(self._api, request, path, "", query)
        except InvalidRequest:
            # No handler runs for such a query string.
            context = RequestContext(self._api, request, path, "", "")
        try:
            identity = await self._api.identities.resolve(context.token)
        except TokenUnknown:
            return {"accessor_id": "", "description": "unknown token"}
        except DiscoveryError as error:
            return {"accessor_id": "", "description": f"token could not be checked: {error}"}
        return {"accessor_id": identity.accessor_id, "description": identity.description}

    def record(self, request: HttpRequest, auth: dict[str, str], status: int) -> None:
        """Write the event for a finished request. Status 0: the client disconnected before the response."""
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        payload: dict[str, Any] = {
            "id": str(uuid.uuid4()),
            "version": "1",
            "type": "HTTPEvent",
            "timestamp": now,
            "auth": auth,
            "request": {
                "operation": request.method,
                "endpoint": _hide_secrets(request.target),
                "remote_addr": request.remote,
                "user_agent": request.headers.get("User-Agent", ""),
                "host": request.headers.get("Host", ""),
            },
            "response": {"status": str(status)},
            "stage": "OperationComplete",
        }
        self._write(msgspec.json.encode({"created_at": now, "event_type": "audit", "payload": payload}).decode())


def _hide_secrets(target: str) -> str:
    """Return the path and the query string without tokens."""
    path, query = split_target(target)
    path = quote(unquote(path))
    for prefix in _PATHS_WITH_SECRET:
        if prefix in path:
            path = path.partition(prefix)[0] + prefix + _HIDDEN
    # Requests with another separator or spelling are refused, but their secrets are real.
    pairs = parse_qsl(re.sub("(?i);(?=token=)", "&", query), keep_blank_values=True)
    hidden = urlencode([(name, _HIDDEN if name.lower() == "token" else value) for name, value in pairs], safe="<>")
    return f"{path}?{hidden}" if hidden else path
