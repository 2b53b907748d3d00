"""Lock-delay: after a session that held a lock is invalidated, the lock cannot be acquired for a while.

The former holder may not know yet that it lost the lock, and gets time to notice. Every server starts the delay when it applies
the end of the session, so the delay survives a change of leader. Source: Consul documentation of sessions. The delay is at most
60 seconds.

The log does not contain the times at which sessions ended. So a server that replays its log after a restart, or that catches up,
starts each delay again in full, however old the entry is. Consul does the same. Snapshots do not contain the delays, so a server
that gets the end of a session only as part of a snapshot has no delay for it.
"""

from typing import Final

from discovery.state.store import StateStore
from discovery.tasks import runtime

MAX_DELAY: Final = 60.0
_MAX_EXPIRED: Final = 10_000
"""Number of stored lock-delays above which the expired ones are deleted."""


class LockDelays:
    """Keys that cannot currently be locked, because the session that held their lock has just ended."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}
        self._max_size = _MAX_EXPIRED

    def update(self, store: StateStore) -> None:
        """Start the delays of the locks that were released since the last call. Call it after each log entry."""
        if not (released := store.take_released_locks()):
            return
        now = runtime.monotonic()
        for key, delay_ns in released:
            delay = min(delay_ns / 1e9, MAX_DELAY)
            if delay > 0:
                self._until[key] = now + delay
        if len(self._until) > self._max_size:
            self._until = {key: until for key, until in self._until.items() if until > now}
            # A replay can start many delays at once. They must not be searched again after each entry.
            self._max_size = max(_MAX_EXPIRED, 2 * len(self._until))

    def list_remaining(self) -> dict[str, int]:
        """Return the remaining delay of each key in nanoseconds."""
        now = runtime.monotonic()
        return {key: int((until - now) * 1e9) for key, until in self._until.items() if until > now}

    def is_delayed(self, store: StateStore, key: str) -> bool:
        """Return whether a key has a lock-delay now. Raises `Moved` if this Raft group may not write the key.

        A key that is moving to this group may bring a delay with it, and a lock that is proposed before then would bypass that
        delay.
        """
        if (owner := store.kv.owner) is not None:
            owner.check_write("unlock", key, None)
        until = self._until.get(key)
        if until is None:
            return False
        if until > runtime.monotonic():
            # A key with a holder was locked after its delay, which a replay has started again. The holder may repeat its lock.
            entry = store.kv.rows.get(key)
            return entry is None or not entry.session
        del self._until[key]
        return False
