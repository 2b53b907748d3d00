"""Engine instances of all tokens."""

import threading
import time
from collections import Counter
from contextlib import suppress
from typing import Final

from discovery.api_client.client import Client

from ..errors import SqlError, State
from .instance import Instance

MAX_INSTANCES: Final = 16
IDLE_SECONDS: Final = 600.0
_SWEEP_INTERVAL_SECONDS: Final = 30.0


class Instances:
    """One instance for each token that is in use. Any thread may use it.

    `max_memory_bytes` limits each instance. Without `follows`, the catalog is read once, and no thread is started.
    """

    def __init__(self, max_memory_bytes: int, *, follows: bool = True) -> None:
        self._max_memory_bytes = max_memory_bytes
        self._follows = follows
        self._lock = threading.Lock()
        self._instances: dict[str, Instance] = {}
        self._sessions: Counter[Instance] = Counter()
        self._closed = threading.Event()
        if follows:
            threading.Thread(target=self._sweep, name="sql-idle", daemon=True).start()

    def __contains__(self, token: str) -> bool:
        return token in self._instances

    def open(self, client: Client) -> Instance:
        """Return the instance for the token of `client`. The caller must `release` it. Raises `SqlError`."""
        token = client.endpoint.token
        with self._lock:
            if token not in self._instances:
                if len(self._instances) >= MAX_INSTANCES:
                    self._evict()
                self._instances[token] = Instance(client, self._max_memory_bytes, follows=self._follows)
            instance = self._instances[token]
            self._sessions[instance] += 1
            return instance

    def release(self, instance: Instance) -> None:
        with self._lock:
            self._sessions -= Counter([instance])

    def invalidate(self, token: str) -> None:
        """Read the tables of a token again, because its permissions have changed."""
        if (instance := self._instances.get(token)) is not None:
            instance.invalidate()

    def remove(self, token: str) -> None:
        with self._lock:
            if token in self._instances:
                self._instances.pop(token).close()

    def drop_unused_since(self, oldest_time: float) -> None:
        """Remove the instances without a statement after this time of `time.monotonic`. Empty those that have sessions."""
        with self._lock:
            for token, instance in list(self._instances.items()):
                if instance not in self._sessions and instance.last_use_time <= oldest_time:
                    self._instances.pop(token).close()
            remaining = list(self._instances.values())
        for instance in remaining:
            instance.clear_if_unused_since(oldest_time)

    def close(self) -> None:
        self._closed.set()
        for token in list(self._instances):
            self.remove(token)

    def _evict(self) -> None:
        """Remove the least recently used instance without sessions. Raises `SqlError` if there is none."""
        unused = {token: each.last_use_time for token, each in self._instances.items() if each not in self._sessions}
        if not unused:
            hint = "Close the connections of another token, share a token, or connect to another agent."
            raise SqlError(State.TOO_MANY_CONNECTIONS, f"this agent already serves {MAX_INSTANCES} different tokens", hint)
        self._instances.pop(min(unused, key=unused.__getitem__)).close()

    def _sweep(self) -> None:
        while not self._closed.wait(_SWEEP_INTERVAL_SECONDS):
            # A statement may have taken all memory. The next pass tries again.
            with suppress(SqlError, MemoryError):
                self.drop_unused_since(time.monotonic() - IDLE_SECONDS)
