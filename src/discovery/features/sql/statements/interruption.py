"""Cancellation of a running statement from another thread."""

import contextlib
import threading
from collections.abc import Callable, Iterator

from ..errors import SqlError, State


class Interruption:
    """Request to stop the current statement. Between statements it has no effect."""

    def __init__(self, stop_engine: Callable[[], None]) -> None:
        self._stop_engine = stop_engine
        self._lock = threading.Lock()
        self._statement: object = None
        """Identity of the running statement, so that a late timer cannot stop the next one."""
        self._reason = ""

    def request(self, *, is_timeout: bool) -> None:
        self._interrupt(self._statement, "statement timeout" if is_timeout else "user request")

    def check(self) -> None:
        """Raise `SqlError` if the statement must stop."""
        if self._reason:
            raise SqlError(State.QUERY_CANCELED, f"canceling statement due to {self._reason}")

    @contextlib.contextmanager
    def allow(self, timeout_seconds: float | None) -> Iterator[None]:
        """Run the block as one statement, and interrupt it after the timeout."""
        self._statement = object()
        timer = threading.Timer(timeout_seconds or 0, self._interrupt, (self._statement, "statement timeout"))
        try:
            if timeout_seconds is not None:
                timer.start()
            yield
        except SqlError as error:
            if error.state is State.QUERY_CANCELED:
                self.check()
            raise
        finally:
            timer.cancel()
            with self._lock:
                self._statement = None
                self._reason = ""

    def _interrupt(self, statement: object, reason: str) -> None:
        with self._lock:
            if statement is not None and statement is self._statement:
                self._reason = self._reason or reason
                self._stop_engine()
