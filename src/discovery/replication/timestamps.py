"""Time for commands. The state machine has no clock, so the leader writes the time into the log."""

import functools
from datetime import UTC, datetime

from discovery.tasks import runtime


def current_time() -> str:
    """Return the current time as RFC 3339 text, with a precision of one second."""
    return _format(int(runtime.time()))


@functools.lru_cache(maxsize=1)
def _format(unix_seconds: int) -> str:
    return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
