"""Members that the leader has yet to reconcile.

Gossip may be wrong about a member that it reports as failed or left: a live one refutes the report. The leader therefore waits
for a moment before it acts on such a report. If the member is alive again by then, nothing has happened to its services.
"""

import asyncio
import math
from typing import Final

from discovery.model.server_members import ALIVE, CONFIRMATION_TIME, Member

RECHECK_INTERVAL: Final = 1.0
"""Seconds until a member is checked again if gossip and Raft disagree, for example about whether a server has left."""
DRAIN_TIME: Final = 6.0
"""Seconds until a member that left is reconciled again.

Consul's agents still run for `leave_drain_time`, 5 s by default, and may register themselves once more.
"""


class MemberQueue:
    """Names of members, each with the time when it is due."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        self._gone: set[str] = set()
        """Queued members that are not alive."""
        self._reaped: dict[str, Member] = {}
        self._changed = asyncio.Event()

    def add(self, member: Member) -> None:
        """Add a member that joined, failed, left or changed its tags. If it is alive, it is due at once."""
        if member.status == ALIVE:
            self._gone.discard(member.name)
            self._reaped.pop(member.name, None)
            self._set_due(member.name, 0.0)
        elif member.name not in self._gone:
            self._gone.add(member.name)
            self._set_due(member.name, CONFIRMATION_TIME)

    def add_reaped(self, member: Member) -> None:
        """Add a member that was deleted from the gossip pool."""
        self._reaped[member.name] = member
        if member.name not in self._due:
            self._gone.add(member.name)
            self._set_due(member.name, CONFIRMATION_TIME)

    def postpone(self, member: Member, seconds: float = RECHECK_INTERVAL) -> None:
        """Queue a member again after `seconds`, because it cannot be fully reconciled yet.

        If it is queued already, do nothing.
        """
        if member.name in self._due:
            return
        if member.status != ALIVE:
            self._gone.add(member.name)
            self._reaped.setdefault(member.name, member)
        self._set_due(member.name, seconds)

    def is_gone(self, name: str) -> bool:
        """Return whether a member is queued, and was not alive at that time."""
        return name in self._gone

    def recheck(self, name: str) -> None:
        """Queue a node, which need not be a member, for the next whole second. Thousands of nodes can then share one pass."""
        if name not in self._due:
            self._due[name] = math.floor(asyncio.get_running_loop().time()) + RECHECK_INTERVAL
            self._changed.set()

    def _set_due(self, name: str, seconds: float) -> None:
        self._due[name] = asyncio.get_running_loop().time() + seconds
        self._changed.set()

    def clear(self) -> None:
        self._due.clear()
        self._gone.clear()
        self._reaped.clear()

    async def wait(self, until: float) -> None:
        """Return when a member is due, or at `until` (time of the event loop)."""
        while (deadline := min(until, *self._due.values(), math.inf)) > asyncio.get_running_loop().time():
            self._changed.clear()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._changed.wait()
            except TimeoutError:
                return

    def take_due(self) -> dict[str, Member | None]:
        """Remove the members that are due, and return them by name.

        The value is the member's last known data if it may no longer be in the gossip pool, and None otherwise.
        """
        now = asyncio.get_running_loop().time()
        names = [name for name, due in self._due.items() if due <= now]
        for name in names:
            del self._due[name]
            self._gone.discard(name)
        return {name: self._reaped.pop(name, None) for name in names}
