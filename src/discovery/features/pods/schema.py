"""What servers in pods tell each other, and the rules that they derive from it. Consul does not have this."""

from collections.abc import Collection
from typing import Final

import msgspec

from discovery.model.capabilities import Capability
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Request

_SMALLEST_REPLICATED: Final = 3


class Quorum(msgspec.Struct, frozen=True, kw_only=True):
    """Ids of the servers in the Raft configuration, as the leader sees them."""

    voters: tuple[str, ...] = ()
    standbys: tuple[str, ...] = ()
    """Servers that need no vote: read replicas, and all other non-voters if there are redundancy zones."""
    current: tuple[str, ...] = ()
    """Servers that reply and have the log."""

    def list_current_voters(self) -> list[str]:
        return [each for each in self.voters if each in self.current]

    def is_majority(self, voters: Collection[str]) -> bool:
        return 2 * len(voters) > len(self.voters)

    def explain_unready(self, server_id: str) -> str:
        """Return why the pod of a server is not ready, or an empty text.

        A budget with `maxUnavailable: 1` allows the eviction of a ready pod only if all are ready. So one must be unready while
        the cluster cannot lose a voter. A missing voter may have no pod, after scaling or the loss of a volume. Only among three
        voters does it always imply an unready pod. The other two then stay ready, which keeps that pod evictable.
        """
        is_voter = server_id in self.voters
        working = self.list_current_voters()
        if server_id not in self.current:
            return "the leader has not sent the whole log to this server yet"
        if not is_voter and server_id not in self.standbys:
            return "this server has no vote yet"
        if self.is_majority(working[1:]) or (is_voter and len(self.voters) <= _SMALLEST_REPLICATED):
            return ""
        return f"the cluster cannot lose a server, only {len(working)} of {len(self.voters)} voters work"


class PodStatus(msgspec.Struct, frozen=True, kw_only=True):
    id: str = ""
    is_stopping: bool = False
    """Whether the server stops, or is finding out whether it may."""
    quorum: Quorum | None = None
    """None unless the server leads."""


POD_STATUS: Final = Method("Pod.Status", Request, PodStatus, servers_only=True)
PODS: Final = Capability("pods", methods=(POD_STATUS,), disposable=True)
