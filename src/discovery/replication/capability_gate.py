"""Decision whether the cluster may use a capability (`model.capabilities`)."""

from collections.abc import Callable, Container, Iterable
from typing import Final

from discovery.base.identifiers import ServerId
from discovery.model.capabilities import Capability, CapabilityUnavailable
from discovery.model.server_members import ServerMember, is_current, is_placeholder
from discovery.tasks import runtime

_DISPOSABLE_VALID_SECONDS: Final = 1.0
"""Time for which a successful check of a disposable capability, one whose data older servers may drop, is cached.

Each check parses the tags of all servers, and every agent makes such requests.
"""


class CapabilityGate:
    """Checks in the gossip tags of the `servers` that all of them support a capability.

    `used` returns the capabilities that the state depends on, and `peers` the ids of the servers in the Raft configuration.
    """

    def __init__(
        self,
        used: Callable[[], Container[str]],
        *,
        peers: Callable[[], Iterable[ServerId]],
        servers: Callable[[], Iterable[ServerMember]],
        is_leader: Callable[[], bool],
    ) -> None:
        self._used = used
        self._peers = peers
        self._servers = servers
        self._is_leader = is_leader
        self._available_until: dict[str, float] = {}

    def require(self, capability: Capability) -> None:
        """Raise `CapabilityUnavailable` unless all servers know the capability, or the state depends on it already."""
        now = runtime.monotonic()
        if capability.disposable and now < self._available_until.get(capability.name, now):
            return
        if capability.name not in self._used() and (names := self._find_unprepared(capability)):
            raise CapabilityUnavailable(capability, names)
        if capability.disposable:
            self._available_until[capability.name] = now + _DISPOSABLE_VALID_SECONDS

    def _find_unprepared(self, capability: Capability) -> list[str]:
        """Return the servers that may not support the capability.

        Failed servers of the Raft configuration are checked too, because they must be able to read the log when they return.
        """
        peers = {peer for peer in self._peers() if not is_placeholder(peer)}
        servers = [server for server in self._servers() if is_current(server, peers)]
        older = [server.name for server in servers if capability.name not in server.capabilities]
        # Gossip never tells a follower about a peer that had failed before. The leader may know that peer, so it decides.
        unseen = peers - {server.id for server in servers} if self._is_leader() and not capability.disposable else set()
        return sorted([*older, *unseen])
