"""Results of comparing the states of the servers."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from msgspec.structs import replace

from discovery.model.rpc.state_comparison import StateComparison
from discovery.replication.replica import Replica


class OtherComparison(NamedTuple):
    """Result of comparing the replicas of another Raft group, such as `range 7`.

    Each `id` in the result is the ID of the server that holds the replica.
    """

    name: str
    result: StateComparison
    repair: Callable[[str], Awaitable[None]]
    """Repairs the replica on the server with this ID if its state differs from the majority's. Raises `DiscoveryError`."""


class Comparisons:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.last = StateComparison()
        self.other_groups: list[Callable[[], Awaitable[list[OtherComparison]]]] = []
        """Functions that compare the replicas of the Raft groups that features run."""

    def get_current(self) -> StateComparison:
        """Return the last result, without the servers that were removed since. It is empty unless this server leads."""
        if not self._replica.leader_ready:
            return StateComparison()
        peers = self._replica.configuration.ids()
        return replace(self.last, servers=[each for each in self.last.servers if each.id in peers])
