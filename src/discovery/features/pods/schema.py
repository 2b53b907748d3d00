"""What servers in pods tell each other, and the rules that they derive from it. Consul does not have this."""

from collections.abc import Collection
from typing import Final

import msgspec

from discovery.model.capabilities import Capability
from discovery.model.group_members import GroupMembers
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
    ranges: tuple[GroupMembers, ...] = ()
    """Ranges that have keys. Those with the same members are listed once."""

    def list_current_voters(self) -> list[str]:
        return [each for each in self.voters if each in self.current]

    def is_majority(self, voters: Collection[str]) -> bool:
        return 2 * len(voters) > len(self.voters)

    def explain_unready(self, server_id: str) -> str:
        """Return why the pod of a server is not ready, or an empty text.

        A budget with `maxUnavailable: 1` allows the eviction of a ready pod only if all are ready. So one must be unready while
        the cluster cannot lose a voter. A missing voter may have no pod, after scaling or the loss of a volume. Only among three
        voters does it always imply an unready pod. The other two then stay ready, which keeps that pod evictable.

        While a range cannot lose a voter, the pods that it waits for are unready. Its working voters stay ready, because a range
        that has lost its quorum forever must not make the rest of the cluster unreachable.
        """
        is_voter = server_id in self.voters
        working = self.list_current_voters()
        if server_id not in self.current:
            return "the leader has not sent the whole log to this server yet"
        if not is_voter and server_id not in self.standbys:
            return "this server has no vote yet"
        for each in self.ranges:
            if server_id in {*each.voters, *each.joining} - {*each.working} and not each.has_quorum_among(each.working[1:]):
                return "a range cannot lose a server until its replica on this server works"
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
