"""`Session.*`. The error texts are Consul's."""

import asyncio
from functools import partial

from discovery.acl.permissions import SESSION
from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.identifiers import fold
from discovery.base.structs import replace
from discovery.model import commands as c
from discovery.model.records import Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.requests import IndexedSessions, SessionSpecificRequest
from discovery.server.access.call import READ, WRITE, Call, Rule, keep, when_selecting
from discovery.server.access.catalog_writes import require_on_node
from discovery.server.context import ServerContext
from discovery.server.execution.store_reads import LongRead, as_list
from discovery.server.leader.session_timers import SessionTimers
from discovery.state.store import StateStore
from discovery.syntax.duration import MAX_DURATION_LENGTH, Duration, InvalidDuration
from discovery.tasks import runtime
from discovery.validation.session_ttl import SESSION_TTL_MAX


def install(server: ServerContext, timers: SessionTimers) -> None:
    ttl_min = Duration.from_seconds(server.options.session_ttl_min)
    server.add_endpoint(
        methods.SESSION_APPLY, partial(_apply, server, ttl_min), rule=Rule(check=_check_session_change), is_write=True
    )
    server.add_read(
        methods.SESSION_GET,
        lambda reply: reply.sessions,
        lambda s, q: as_list(s.sessions.get(q.session_id or q.session)),
        rule=Rule(
            filter=keep(lambda reply: reply.sessions, _sees_session, SESSION),
            may_hide=when_selecting(lambda request: True, SESSION),
        ),
    )
    server.add_read(
        methods.SESSION_LIST,
        lambda reply: reply.sessions,
        LongRead(lambda s, q: s.sessions.list_all()),
        rule=Rule(filter=keep(lambda reply: reply.sessions, _sees_session, SESSION)),
    )
    server.add_read(
        methods.SESSION_NODE_SESSIONS,
        lambda reply: reply.sessions,
        lambda s, q: s.sessions.list_for_node(q.node),
        rule=Rule(
            filter=keep(lambda reply: reply.sessions, _sees_session, SESSION),
            may_hide=lambda _store, call: not call.allows(SESSION, READ, call.request.node),
        ),
    )
    server.add_endpoint(
        methods.SESSION_RENEW,
        partial(_renew, server, timers),
        rule=Rule(check=_check_session_renewal),
        duration=server.metrics.session_renew,
    )


async def _renew(server: ServerContext, timers: SessionTimers, request: SessionSpecificRequest) -> IndexedSessions:
    """Return the renewed session, or no session if it does not exist."""
    session_id = request.session_id or request.session
    while True:
        result = await server.reader.read(lambda store: store.sessions.get(session_id))
        if not (expiry := timers.find_expiry(fold(session_id))):
            break
        await asyncio.wait([expiry])
        await server.dispatcher.wait_until_readable()
    if result.value is not None:
        timers.renew(result.value)
    return IndexedSessions(
        index=result.index or 1,
        known_leader=server.replica.known_leader,
        sessions=[] if result.value is None else [result.value],
    )


async def _apply(server: ServerContext, ttl_min: Duration, request: r.SessionRequest) -> str:
    if request.op == "create":
        session = _new_session(ttl_min, request)
    elif request.op == "destroy":
        session = Session(id=request.session.id)
        if not session.id:
            raise InvalidRequest("Must provide ID")
        # Destroying an unknown session is not an error and needs no permission, so it must not reach the log.
        await server.dispatcher.wait_until_readable()
        if await server.reader.read(lambda store: store.sessions.get(session.id).value) is None:
            return session.id
    else:
        raise InvalidRequest(f"Invalid session operation '{request.op}'")
    return await server.propose(c.SessionChange(replace(request, token="", session=session)), server.metrics.session_apply)


def _new_session(ttl_min: Duration, request: r.SessionRequest) -> Session:
    session = request.session
    if not session.node:
        raise InvalidRequest("Must provide Node")
    behavior = session.behavior or "release"
    if behavior not in ("release", "delete"):
        raise InvalidRequest(f"Invalid Behavior setting '{behavior}'")
    _validate_session_ttl(ttl_min, session.ttl)
    return replace(session, id=runtime.create_uuid(), behavior=behavior)


def _validate_session_ttl(ttl_min: Duration, text: str) -> None:
    if not text:
        return
    try:
        ttl = Duration.parse(text)
    except InvalidDuration as error:
        raise InvalidRequest(f"Session TTL '{text[:MAX_DURATION_LENGTH]}' invalid: {error}") from None
    if ttl and not ttl_min <= ttl <= SESSION_TTL_MAX:
        limits = f"[{ttl_min}={SESSION_TTL_MAX}]"
        # Patroni recognizes this text only with status 500, and then raises its TTL.
        raise RequestFailed(f"Invalid Session TTL '{int(ttl)}', must be between {limits}")


def _check_session_change(store: StateStore, call: Call[r.SessionRequest]) -> None:
    request = call.request
    if request.op == "create":
        require_on_node(store, call, SESSION, WRITE, request.session.node)
    else:
        _require_session(store, call, request.session.id)


def _check_session_renewal(store: StateStore, call: Call[SessionSpecificRequest]) -> None:
    _require_session(store, call, call.request.session_id or call.request.session)


def _require_session(store: StateStore, call: Call[object], session_id: str) -> None:
    """Require `session:write` for the node to which a session belongs. A session that does not exist needs no permission."""
    session = store.sessions.get(session_id).value
    if session is not None:
        call.require_stored(SESSION, WRITE, session.node)


def _sees_session(call: Call[object], session: Session) -> bool:
    return call.allows(SESSION, READ, session.node)
