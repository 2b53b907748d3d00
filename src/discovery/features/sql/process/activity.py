"""What each connection is doing, for the idle timeouts and for `pg_stat_activity`."""

import time
from datetime import UTC, datetime

from ..errors import SqlError, State
from ..session import FAILED, Session


class Activity:
    """Only the event loop changes it, while no thread uses the session. Any thread may read it."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.start_time = datetime.now(UTC)
        self.set_idle()

    def set_active(self) -> None:
        self.change_time = datetime.now(UTC)
        self.state = "active"
        self._timeout_seconds = 0.0

    def set_idle(self) -> None:
        """Record that the session waits for its client, either to send a message or to read a result."""
        session = self._session
        self._is_in_transaction = session.is_in_block
        state = "idle in transaction (aborted)" if session.status == FAILED else "idle in transaction"
        self.change_time = datetime.now(UTC)
        self.state = state if session.is_in_block else "idle"
        self.application_name = session.settings["application_name"]
        self._timeout_seconds = session.idle_timeout_seconds
        self._idle_since = time.monotonic()

    def find_timeout(self) -> SqlError | None:
        """Return the error that ends the connection, if it has been idle for too long."""
        if not 0 < self._timeout_seconds <= time.monotonic() - self._idle_since:
            return None
        if self._is_in_transaction:
            message = "terminating connection due to idle-in-transaction timeout"
            hint = "The transaction was rolled back. Commit sooner, or raise sql.idle_transaction_timeout."
            return SqlError(State.IDLE_IN_TRANSACTION_SESSION_TIMEOUT, message, hint)
        hint = "Connect again, or raise sql.idle_timeout."
        return SqlError(State.IDLE_SESSION_TIMEOUT, "terminating connection due to idle-session timeout", hint)
