"""`Session.Renew`: restarts the TTL of a session. The other methods are in `store_reads` and `writes`."""

from discovery.model import methods
from discovery.model.requests import IndexedSessions, SessionSpecificRequest
from discovery.server.leader.session_timers import SessionTimers
from discovery.server.replication.replica import Replica
from discovery.state.lookup import require_uuid
from discovery.state.store import StateStore

from .dispatch import Dispatcher


class SessionEndpoint:
    def __init__(self, replica: Replica, store: StateStore, timers: SessionTimers) -> None:
        self._replica = replica
        self._store = store
        self._timers = timers

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.SESSION_RENEW, self._renew)

    async def _renew(self, request: SessionSpecificRequest) -> IndexedSessions:
        """Return the renewed session, or no session if it does not exist."""
        session_id = request.session_id or request.session
        require_uuid(session_id, "session")
        result = self._store.sessions.get(session_id)
        if result.value is not None:
            self._timers.renew(result.value)
        return IndexedSessions(
            index=result.index or 1,
            known_leader=self._replica.known_leader,
            sessions=[] if result.value is None else [result.value],
        )
