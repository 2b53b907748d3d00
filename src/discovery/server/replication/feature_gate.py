"""Decision whether the cluster may use a feature (`model.features`)."""

import time
from collections.abc import Callable, Iterable
from typing import Final

from discovery.model.capabilities import Capability, FeatureUnavailable
from discovery.model.identifiers import ServerId
from discovery.model.server_members import ALIVE, ServerMember
from discovery.state.store import StateStore

_DISPOSABLE_VALID_SECONDS: Final = 1.0
"""Time for which a disposable feature stays available. A comparison reads all members, which may be thousands."""


class FeatureGate:
    """Comparison of a feature with the gossip tags of the `servers`. `peers` returns the ids in the Raft configuration."""

    def __init__(
        self, store: StateStore, *, peers: Callable[[], Iterable[ServerId]], servers: Callable[[], Iterable[ServerMember]]
    ) -> None:
        self._store = store
        self._peers = peers
        self._servers = servers
        self._available_until: dict[str, float] = {}

    def require(self, feature: Capability) -> None:
        """Raise `FeatureUnavailable` unless all servers know the feature, or the state depends on it already."""
        now = time.monotonic()
        if now < self._available_until.get(feature.name, now):
            return
        if feature.name not in self._store.used_features and (names := self._find_unprepared(feature)):
            raise FeatureUnavailable(feature, names)
        if feature.disposable:
            self._available_until[feature.name] = now + _DISPOSABLE_VALID_SECONDS

    def _find_unprepared(self, feature: Capability) -> list[str]:
        """Return the servers that may not know the feature. Failed peers count, because they read the log when they return."""
        peers = set(self._peers())
        servers = [server for server in self._servers() if server.status == ALIVE or server.id in peers]
        older = [server.name for server in servers if feature.name not in server.features]
        unseen = set() if feature.disposable else peers - {server.id for server in servers}
        return sorted([*older, *unseen])
