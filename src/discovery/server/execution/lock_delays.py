"""Lock-delay: after a session that held a lock is invalidated, the lock cannot be acquired for a while.

The former holder may not know yet that it lost the lock, and gets time to notice. Every server starts the delay when it applies
the end of the session, so the delay survives a change of leader. Source: Consul documentation of sessions. The delay is at most
60 seconds.

The log does not contain the times at which sessions ended. So a server that replays its log after a restart, or that catches up,
starts each delay again in full, however old the entry is. Consul does the same. A Raft snapshot has the rest of each running
delay, and a server that loads the snapshot starts that rest. It ignores the snapshot's age, because clocks may be wrong.

The delays outlive their keys, and no caller can delete them. So each has a small, fixed size, and a replay keeps only the latest
ones. A server that follows the log never drops a delay early, so that a caller cannot displace the delays of others.
"""

import hashlib
from collections.abc import Callable, Iterator
from typing import Final

from discovery.model.snapshot_rows import LockDelayRow
from discovery.state.store import StateStore
from discovery.tasks import runtime

MAX_DELAY: Final = 60.0
REPLAYED_DELAYS: Final = 16_384
"""Number of the latest delays that a replay keeps. It may keep twice as many, plus those of two log entries."""
_HEAD_LENGTH: Final = 96
_NAME_LENGTH: Final = 128


def _shorten(key: str) -> str:
    """Return the name of a key's delay: the key itself, or its start and its digest. The name of a name is that name."""
    if len(key) <= _NAME_LENGTH:
        return key
    return key[:_HEAD_LENGTH] + hashlib.sha256(key.encode()).hexdigest()[: _NAME_LENGTH - _HEAD_LENGTH]


class LockDelays:
    """Keys that cannot currently be locked, because the session that held their lock has just ended.

    The delays are in two generations, and the older one is dropped as a whole.
    """

    def __init__(self, is_replaying: Callable[[], bool] = bool) -> None:
        self._is_replaying = is_replaying
        self._recent: dict[str, float] = {}
        self._older: dict[str, float] = {}
        self._recent_until = self._older_until = 0.0

    def update(self, store: StateStore) -> None:
        """Start the delays of the locks that were released since the last call. Call it after each log entry."""
        released = store.take_released_locks()
        if not (released or self._recent or self._older):
            return
        now = runtime.monotonic()
        if now >= self._older_until or (released and len(self._recent) >= REPLAYED_DELAYS and self._is_replaying()):
            self._older = self._recent if now < self._recent_until else {}
            self._older_until = self._recent_until
            self._recent = {}
            self._recent_until = 0.0
        for key, delay_ns in released:
            self._recent[_shorten(key)] = until = now + min(delay_ns / 1e9, MAX_DELAY)
            self._recent_until = max(self._recent_until, until)

    def list_remaining(self, start: str, end: str) -> dict[str, int]:
        """Return the remaining delays in nanoseconds of the keys from `start` to `end`, for the `update` of another Raft group.

        A long key is listed under its short name.
        """
        rows = self.capture()()
        return {row.name: row.remaining_ns for row in rows if start[:_HEAD_LENGTH] <= row.name[:_HEAD_LENGTH] < end}

    def capture(self) -> Callable[[], Iterator[LockDelayRow]]:
        """Return a function that yields the delays that are running now. Another thread may call it."""
        now = runtime.monotonic()
        delays = self._older | self._recent
        return lambda: (LockDelayRow(name, int((until - now) * 1e9)) for name, until in delays.items() if until > now)

    def is_delayed(self, store: StateStore, key: str) -> bool:
        """Return whether a key has a lock-delay now. Raises `Moved` if this Raft group may not write the key.

        A key that is moving to this group may bring a delay with it, and a lock that is proposed before then would bypass that
        delay.
        """
        if (owner := store.kv.owner) is not None:
            owner.check_write("unlock", key, None)
        name = _shorten(key)
        if (self._recent.get(name) or self._older.get(name, 0.0)) <= runtime.monotonic():
            return False
        # A key with a holder was locked after its delay, which a replay has started again. The holder may repeat its lock.
        entry = store.kv.rows.get(key)
        return entry is None or not entry.session
