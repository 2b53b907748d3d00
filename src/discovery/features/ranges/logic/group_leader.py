"""The interface through which the move and session logic accesses Raft groups and the clock."""

from collections.abc import Callable, Sequence
from typing import Protocol

from discovery.features.ranges.schema import Chunk, Cursor, Move
from discovery.model.commands import Command
from discovery.model.query_results import Topic
from discovery.model.rpc.requests import IndexedSessions
from discovery.state.store import StateStore


class GroupLeader(Protocol):
    """Leader of a Raft group. Calls may raise `DiscoveryError`, and a command that failed this way may still be applied later."""

    @property
    def group(self) -> int:
        """Id of the leader's own group."""

    async def read[*Arguments, T](self, function: Callable[[StateStore, *Arguments], T], *arguments: *Arguments) -> T:
        """Read this group's store, like `StoreReader.read`."""

    async def propose[R](self, group: int, command: Command[R]) -> R:
        """Commit a command in this group or another one, and return its result."""

    async def read_chunk(self, move: Move, attempt: int, start: Cursor) -> Chunk | None:
        """Call `State.read_chunk` on the source's leader. The last chunk also includes the remaining lock-delays."""

    async def find_sessions(self, ids: Sequence[str]) -> IndexedSessions:
        """Look up sessions with a consistent read of the main group. Return those that exist, and the session list's index."""

    async def wait(self, topics: Sequence[Topic], seconds: float | None) -> bool:
        """Wait until one of the topics changes in this group's store. Return False on timeout."""
