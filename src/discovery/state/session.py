"""Sessions, which hold locks on KV entries.

A session belongs to a node and to some of its health checks. It is destroyed on request, when its node or one of these checks is
removed, and when such a check becomes critical. Its locked keys are then released or deleted, and its prepared queries are
deleted. The store has no timers: the leader destroys sessions whose TTL has expired.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol

from msgspec.structs import replace

from discovery.base.errors import InvalidRequest, RequestFailed
from discovery.base.identifiers import fold
from discovery.model.authors import SESSION_KIND, shorten_id
from discovery.model.query_results import QueryResult, Topic
from discovery.model.records import CRITICAL, HealthCheck, Node, Session
from discovery.model.rpc.requests import SessionRequest

from .containers.chunks import Chunks, sort_in_chunks
from .containers.tables import Changes, Index, NamedObject, Steps, Table, Topics
from .lookup import require_uuid

SESSIONS: Final = ("sessions",)

CheckKey = tuple[str, str]
"""Node name and check id, both in lower case."""


def session_topic(session_id: str) -> Topic:
    return ("session", session_id)


def node_sessions_topic(node: str) -> Topic:
    return ("node-sessions", fold(node))


class CatalogLookup(Protocol):
    """Operations of the catalog that sessions need."""

    def find_node(self, name: str) -> Node | None: ...
    def find_check(self, node: str, check_id: str) -> HealthCheck | None: ...
    def pass_session_checks(self, session: Session) -> Steps[None]: ...


def is_session_check(check: HealthCheck) -> bool:
    """Return whether a check has the type `session`, so that its status shows whether a session with a certain name exists."""
    return check.type == "session" and bool(check.definition.session_name)


def check_ids(session: Session) -> list[str]:
    """Return the ids of all checks that the session depends on."""
    service_checks = [check.id for check in session.service_checks or ()]
    return [*(session.node_checks or ()), *service_checks, *(session.checks or ())]


def _node_of(_id: str, session: Session) -> list[str]:
    return [fold(session.node)]


def _checks_of(_id: str, session: Session) -> list[CheckKey]:
    """Return the keys of the session's checks without duplicates."""
    return list(dict.fromkeys((fold(session.node), fold(check)) for check in check_ids(session)))


def _with_ttl(_id: str, session: Session) -> list[bool]:
    return [True] if session.ttl else []


class SessionTable(Table[str, Session]):
    """Sessions by id."""

    def __init__(self, changes: Changes) -> None:
        self.by_node = Index(_node_of)
        self.by_check = Index(_checks_of)
        self.with_ttl = Index(_with_ttl)
        super().__init__(changes, self.by_node, self.by_check, self.with_ttl)
        self.list_objects = lambda key, row: [(NamedObject(SESSION_KIND, key, shorten_id(key)), row)]


class Sessions:
    """Sessions and their lifecycle. `on_destroy` has the functions that release what a destroyed session held."""

    def __init__(
        self, changes: Changes, topics: Topics, table: SessionTable, on_destroy: Iterable[Callable[[Session], Steps[None]]]
    ) -> None:
        self.table = table
        self._changes = changes
        self._topics = topics
        self.on_destroy = list(on_destroy)

    # --- Writes -------------------------------------------------------------------------------------------------------

    def apply(self, request: SessionRequest, catalog: CatalogLookup) -> Steps[str]:
        """Create or destroy a session, and return its id. Raises `RequestFailed`."""
        if request.op == "create":
            session_id = self.create(request.session, catalog)
            yield from catalog.pass_session_checks(request.session)
            return session_id
        if request.op == "destroy":
            require_uuid(request.session.id, "session")
            yield from self.destroy(fold(request.session.id))
            yield from self.destroy_ended()
            return request.session.id
        raise InvalidRequest(f"Invalid session operation '{request.op}'")

    def create(self, session: Session, catalog: CatalogLookup) -> str:
        """Create a session, and return its id.

        Raises `RequestFailed` (status 500) if the node or a check is missing, or if a check is critical. The status is not 400,
        because this situation is normal just after an agent has started, and clients retry only after status 500. A session check
        that waits for a session with this name may be critical, because the new session makes it pass.
        """
        if not session.id:
            raise InvalidRequest("Missing session ID")
        if catalog.find_node(session.node) is None:
            raise RequestFailed("apply failed: Missing node registration")
        for check_id in check_ids(session):
            check = catalog.find_check(session.node, check_id)
            if check is None:
                raise RequestFailed(f"apply failed: Missing check '{check_id}' registration")
            will_pass = is_session_check(check) and check.definition.session_name == session.name
            if check.status == CRITICAL and not will_pass:
                raise RequestFailed(f"apply failed: Check '{check_id}' is in critical state")
        index = self._changes.index
        self.table.put(session.id, replace(session, create_index=index, modify_index=index))
        self._topics.touch(SESSIONS, session_topic(session.id), node_sessions_topic(session.node))
        return session.id

    def destroy(self, session_id: str) -> Steps[None]:
        """Destroy a session. Do nothing if it does not exist."""
        session = self.table.rows.get(session_id)
        if session is None:
            return
        self.table.remove(session_id)
        self._topics.touch(SESSIONS, node_sessions_topic(session.node))
        self._topics.delete(session_topic(session_id))
        for callback in self.on_destroy:
            yield from callback(session)
        yield

    def destroy_on_node(self, node: str) -> Steps[None]:
        """Destroy all sessions of a removed node. `node` is its name in lower case."""
        for session_id in sorted(self.table.by_node[node]):
            yield from self.destroy(session_id)
        self._topics.allow_reaping(node_sessions_topic(node))

    def end_with_check(self, key: CheckKey) -> None:
        """Mark the sessions that depend on a check that is now critical or removed. `destroy_ended` destroys them later."""
        if self.table.by_check[key]:
            self._changes.failed_checks[key] = None

    def destroy_ended(self) -> Steps[None]:
        """Destroy the sessions that `end_with_check` has marked.

        This works in steps, because a session may hold thousands of locks.
        """
        failed = self._changes.failed_checks
        # The end of a session can make further checks critical.
        while keys := list(failed):
            failed.clear()
            for key in keys:
                for session_id in sorted(self.table.by_check[key]):
                    yield from self.destroy(session_id)

    # --- Reads --------------------------------------------------------------------------------------------------------

    def get(self, session_id: str) -> QueryResult[Session | None]:
        session_id = fold(session_id)
        return self._topics.read(self.table.rows.get(session_id), session_topic(session_id))

    def list_all(self) -> QueryResult[Chunks[Session]]:
        return self._topics.read(sort_in_chunks(self.table.rows), SESSIONS)

    def find_many(self, ids: Iterable[str]) -> QueryResult[list[Session]]:
        """Return the sessions with these ids, and skip unknown ids. The index is that of the last change to any session."""
        return self._topics.read(self._rows(self.table.rows.keys() & map(fold, ids)), SESSIONS)

    def list_for_node(self, node: str) -> QueryResult[list[Session]]:
        return self._topics.read(self._rows(self.table.by_node[fold(node)]), node_sessions_topic(node))

    def list_with_ttl(self) -> list[Session]:
        return self._rows(self.table.with_ttl[True])

    def _rows(self, ids: Iterable[str]) -> list[Session]:
        return [self.table.rows[session_id] for session_id in sorted(ids)]
