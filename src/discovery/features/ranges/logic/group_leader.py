"""The interface through which the logic of moves and sessions reaches other groups and the clock."""

from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar, TypeVarTuple

from discovery.features.ranges.schema import Chunk, Cursor, Move
from discovery.model.commands import Command, R
from discovery.model.query_results import Topic
from discovery.model.rpc.requests import IndexedSessions
from discovery.state.store import StateStore

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class GroupLeader(Protocol):
    """Leader of a Raft group. Its calls raise `DiscoveryError`, after which a command may still be applied at any time."""

    @property
    def group(self) -> int:
        """Id of the leader's own group."""

    async def read(self, function: Callable[[StateStore, *Arguments], T], *arguments: *Arguments) -> T:
        """Read this group's store, like `StoreReader.read`."""

    async def propose(self, group: int, command: Command[R]) -> R:
        """Commit a command in the own group or in another one, and return its result."""

    async def read_chunk(self, move: Move, attempt: int, start: Cursor) -> Chunk | None:
        """Return the result of `State.read_chunk` at the source's leader, with the remaining lock-delays if it is the last."""

    async def find_sessions(self, ids: Sequence[str]) -> IndexedSessions:
        """Return those of the sessions that a consistent read finds in the main group, and the index of the list of all."""

    async def wait(self, topics: Sequence[Topic], seconds: float | None) -> bool:
        """Wait until one of the topics changes in the own store. Return False if `seconds` have passed first."""
