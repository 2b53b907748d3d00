"""`/v1/session/`: leases on locks."""

from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest, NotFound
from discovery.http.openapi.operation import COMMON, READ, documented
from discovery.http.request.context import RequestContext
from discovery.http.request.json_body import DecodeError, Decoder, FieldRules, decode_duration
from discovery.http.response.reply import Reply
from discovery.http.routes import Route, without_namespaces
from discovery.model.records import SERF_CHECK_ID, Record, ServiceCheckRef, Session
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DCSpecificRequest,
    IndexedSessions,
    NodeSpecificRequest,
    QueryOptions,
    SessionRequest,
    SessionSpecificRequest,
)
from discovery.syntax.duration import Duration
from discovery.syntax.field_names import always, null

from .access import server_decides

_DEFAULT_LOCK_DELAY: Final = Duration.from_seconds(15)
_MIN_NANOSECONDS: Final = 1000
"""Threshold for the unit of a number in `LockDelay`: smaller numbers mean seconds, and all others mean nanoseconds."""


class SessionBody(Record, frozen=True, kw_only=True):
    """Body of `session/create`.

    If `checks` is given but empty, the session has no checks. If it is missing, the session has the default check.
    """

    name: str = always(str)
    node: str | None = None
    lock_delay: object = None
    behavior: str = always(str)
    ttl: str = always(str)
    node_checks: list[str] | msgspec.UnsetType | None = msgspec.UNSET
    service_checks: list[ServiceCheckRef] | None = always(null)
    checks: list[str] | msgspec.UnsetType | None = msgspec.UNSET


_body: Final = Decoder(
    SessionBody, {SessionBody: FieldRules(ignore_unknown=True), ServiceCheckRef: FieldRules(ignore_unknown=True)}
)


@documented("Creates a session.", params=COMMON, body=SessionBody, reply=dict[str, str])
async def create(context: RequestContext) -> Reply:
    body = await _decode(context)
    session = Session(
        name=body.name,
        node=context.api.agent.node_name if body.node is None else body.node,
        lock_delay=_parse_lock_delay(body.lock_delay),
        behavior=body.behavior or "release",
        ttl=body.ttl,
        node_checks=_select_node_checks(body),
        service_checks=body.service_checks,
        checks=_select_deprecated_checks(body),
    )
    session_id = await context.call(
        methods.SESSION_APPLY, SessionRequest(op="create", session=session, **context.request_fields())
    )
    return context.json_reply({"ID": session_id})


async def _decode(context: RequestContext) -> SessionBody:
    data = await context.read_body()
    try:
        return _body.decode(data) if data.strip() else _body.convert(None)
    except DecodeError as error:
        raise InvalidRequest(f"Request decode failed: {error}") from None


def _parse_lock_delay(value: object) -> int:
    """Return the lock delay in nanoseconds. Values that are neither text nor a number mean 0, as in Consul."""
    if value is None:
        return int(_DEFAULT_LOCK_DELAY)
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        return 0
    try:
        delay = int(decode_duration(value, "LockDelay"))
    except DecodeError as error:
        raise InvalidRequest(f"Request decode failed: {error}") from None
    return delay * 10**9 if abs(delay) < _MIN_NANOSECONDS else delay


def _select_deprecated_checks(body: SessionBody) -> list[str] | None:
    """Return the checks from the older field `Checks`. They apply in addition to `NodeChecks`."""
    is_repeated = body.checks == [SERF_CHECK_ID] and SERF_CHECK_ID in (_select_node_checks(body) or ())
    return None if is_repeated or not isinstance(body.checks, list) else body.checks or None


def _select_node_checks(body: SessionBody) -> list[str] | None:
    """Return the node checks of the session. By default, this is the Serf health check."""
    if not isinstance(body.node_checks, msgspec.UnsetType):
        return body.node_checks
    if body.checks is msgspec.UNSET or body.checks:
        return [SERF_CHECK_ID]
    return []


@documented("Destroys a session.", subpath="{session}", params=COMMON, reply=bool)
async def delete(context: RequestContext) -> Reply:
    session = Session(id=context.require_subpath("Missing session"))
    await context.call(methods.SESSION_APPLY, SessionRequest(op="destroy", session=session, **context.request_fields()))
    return context.boolean_reply(True)


@documented("Renews a session, which resets its TTL.", subpath="{session}", params=COMMON, reply=list[Session])
async def renew(context: RequestContext) -> Reply:
    session_id = context.require_subpath("Missing session")
    request = SessionSpecificRequest(session_id=session_id, session=session_id, **context.request_fields())
    reply = await context.call(methods.SESSION_RENEW, request)
    if not reply.sessions:
        raise NotFound(f"Session id '{session_id}' not found")
    return context.json_reply(reply.sessions)


@documented("Reads a session.", subpath="{session}", params=READ, reply=list[Session])
async def read(context: RequestContext) -> Reply:
    session_id = context.require_subpath("Missing session")
    return await _query_sessions(
        context, methods.SESSION_GET, SessionSpecificRequest(session_id=session_id, session=session_id, **context.query_options())
    )


@documented("Lists a node's sessions.", subpath="{node}", params=READ, reply=list[Session])
async def list_by_node(context: RequestContext) -> Reply:
    return await _query_sessions(
        context,
        methods.SESSION_NODE_SESSIONS,
        NodeSpecificRequest(node=context.require_subpath("Missing node name"), **context.query_options()),
    )


@documented("Lists all sessions.", params=READ, reply=list[Session])
async def list_all(context: RequestContext) -> Reply:
    return await _query_sessions(context, methods.SESSION_LIST, DCSpecificRequest(**context.query_options()))


async def _query_sessions[QueryT: QueryOptions](
    context: RequestContext, method: methods.Method[QueryT, IndexedSessions], request: QueryT
) -> Reply:
    reply, cache_policy = await context.read(method, request)
    return await context.query_reply(reply.sessions or [], reply, cache_policy=cache_policy)


ROUTES: Final = without_namespaces(
    Route("/v1/session/create", {"PUT": create}, server_decides),
    Route("/v1/session/destroy/", {"PUT": delete}, server_decides, literal_names=None),
    Route("/v1/session/renew/", {"PUT": renew}, server_decides),
    Route("/v1/session/info/", {"GET": read}, server_decides, meta_on_error=True),
    Route("/v1/session/node/", {"GET": list_by_node}, server_decides, meta_on_error=True),
    Route("/v1/session/list", {"GET": list_all}, server_decides, meta_on_error=True),
)
