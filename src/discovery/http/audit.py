"""Audit events: who sent which request, with which token, and with which result. The format is that of Consul Enterprise."""

import asyncio
import re
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlencode

import msgspec

from discovery.acl.identity import Identity, TokenUnknown
from discovery.base.errors import DiscoveryError, InvalidRequest
from discovery.base.redaction import hide_secret_in_path
from discovery.syntax.go_text import clean_text
from discovery.tasks import runtime

from .request.context import ApiServices
from .request.http_request import HttpRequest
from .request.query_string import Params
from .routes import split_target

_SECRET_PARAMS: Final = ("token", "code")
"""Query parameters whose values are hidden in the audit log. `code` is the login code from an OpenID Connect provider."""
_HIDDEN: Final = "<hidden>"
_is_plain: Final = re.compile(r"(?!.*/acl/)/[\w./~-]*(\?(?!.*(?i:token|code=))[\w.=&~-]+)?", re.ASCII).fullmatch
"""Function that matches a request target (path and query string) that has no secret, and can be logged without escaping."""
_CACHED_TARGET_LENGTH: Final = 512
"""Longest target that is parsed only once. Parsing a filter costs more than a cached response."""
_NOT_CHECKED: Final = {"accessor_id": "", "description": "token was not checked"}

type PendingRecord = asyncio.Future[None] | None
"""Future that a response must wait for, or None if it need not wait. The future never fails, and is done within a second."""
type WriteRecord = Callable[[str], PendingRecord]
"""Function that writes one line of JSON to the audit log."""


class AuditEvent:
    """Request in progress. `auth` describes its token without the secret, and is None while the token is not known."""

    __slots__ = ("auth", "request")

    def __init__(self, request: HttpRequest) -> None:
        self.request = request
        self.auth: dict[str, str] | None = None


class AuditLog:
    """Audit log with one event per request, written before the response is sent."""

    def __init__(self, api: ApiServices, write: WriteRecord) -> None:
        self._api = api
        self._write = write
        self._rng = runtime.current().rng
        self._unfinished: dict[AuditEvent, None] = {}

    def begin(self, request: HttpRequest) -> AuditEvent:
        """Start the audit event for a request. Record its token now if that is possible without asking a server.

        The token is looked up before the request runs, because the request may delete that token.
        """
        event = AuditEvent(request)
        identities = self._api.identities
        self._unfinished[event] = None
        try:
            event.auth = _describe(identities.find(self._find_secret(request))) if identities.enabled else {}
        except DiscoveryError:
            event.auth = None
        return event

    async def identify(self, event: AuditEvent) -> None:
        """Look up the request's token and record it in `event`, unless its accessor ID is already there.

        This may call a server.
        """
        if not self._api.identities.enabled or (event.auth and event.auth["accessor_id"]):
            return
        event.auth = await describe_token(self._api.identities.resolve(self._find_secret(event.request)))

    def _find_secret(self, request: HttpRequest) -> str:
        return _read_target(request.target).secret or request.head.token or self._api.access.tokens.default

    def finish(self, event: AuditEvent, status: int) -> PendingRecord:
        """Write `event` with the response's `status`, unless it was written before. `status` is 0 if no response was sent."""
        if event not in self._unfinished:
            return None
        del self._unfinished[event]
        request = event.request
        summary = {
            "operation": request.method,
            "endpoint": _read_target(request.target).endpoint,
            "remote_addr": request.remote,
            "user_agent": clean_text(request.headers.get("User-Agent", "")),
            "host": clean_text(request.headers.get("Host", "")),
        }
        return self.record("HTTPEvent", event.auth, summary, str(status))

    def record(self, event_type: str, auth: dict[str, str] | None, request: dict[str, str], status: str) -> PendingRecord:
        """Write the record of a finished request. `auth` is None if no token was checked. No argument may contain a secret."""
        now = runtime.now()
        payload: dict[str, Any] = {
            "id": uuid.UUID(int=self._rng.getrandbits(128), version=4),
            "version": "1",
            "type": event_type,
            "timestamp": now,
            "auth": _NOT_CHECKED if auth is None else auth,
            "request": request,
            "response": {"status": status},
            "stage": "OperationComplete",
        }
        return self._write(msgspec.json.encode({"created_at": now, "event_type": "audit", "payload": payload}).decode())

    def finish_all(self) -> None:
        """Write the events of all unfinished requests, when the server stops."""
        for event in list(self._unfinished):
            self.finish(event, 0)


async def describe_token(lookup: Awaitable[Identity]) -> dict[str, str]:
    """Return the field `auth` of a record: the token that `lookup` finds, or the reason why it finds none."""
    try:
        return _describe(await lookup)
    except TokenUnknown:
        return {"accessor_id": "", "description": "unknown token"}
    except DiscoveryError as error:
        return {"accessor_id": "", "description": f"token could not be checked: {error}"}


def _describe(identity: Identity) -> dict[str, str]:
    return {"accessor_id": identity.accessor_id, "description": identity.description}


class _Target(NamedTuple):
    endpoint: str
    """Path and query string without secrets."""
    secret: str = ""
    """Token in the query string."""


def _read_target(target: str) -> _Target:
    return _parse_target(target) if len(target) <= _CACHED_TARGET_LENGTH else _parse_target.__wrapped__(target)


@lru_cache(maxsize=512)
def _parse_target(target: str) -> _Target:
    if _is_plain(target):
        return _Target(target)
    secret = ""
    # No handler runs for an invalid query string. Which parameters may be repeated depends on the route.
    with suppress(InvalidRequest):
        secret = Params(split_target(target)[1], lists=None).get("token") or ""
    return _Target(_hide_secrets(target), secret)


def _hide_secrets(target: str) -> str:
    """Return the path and the query string without tokens and codes."""
    path, query = split_target(target)
    path = hide_secret_in_path(quote(unquote(path)), _HIDDEN)
    # Requests with another separator or spelling are rejected, but their secrets are real.
    pairs = parse_qsl(re.sub("(?i);(?=token=)", "&", query), keep_blank_values=True)
    hidden = urlencode([(name, _HIDDEN if name.lower() in _SECRET_PARAMS else value) for name, value in pairs], safe="<>")
    return f"{path}?{hidden}" if hidden else path
