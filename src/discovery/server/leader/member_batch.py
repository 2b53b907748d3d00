"""Catalog changes that the leader has decided on for many members, and proposes together.

They then share a log entry, and one update for each subscriber. Deciding takes time, in which gossip goes on. So a change is
proposed only if gossip still says the same about its member as before the decision.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import NamedTuple

from discovery.base.errors import DiscoveryError, NoLeader, OutcomeUnknown
from discovery.base.identifiers import fold
from discovery.model import commands as c
from discovery.model.server_members import Member, id_of
from discovery.replication.proposals import MAX_BLOCK_COMMANDS
from discovery.replication.replica import Replica
from discovery.state.growth import Watermark
from discovery.tasks import Pauses
from discovery.telemetry import fields


class Change(NamedTuple):
    """Command for the node `name`, and the log line that announces it."""

    name: str
    command: c.Register | c.Deregister
    text: str
    values: dict[str, object]


class MemberBatch:
    """Changes that are not proposed yet. `on_outdated` is called with the name of a member whose change was dropped."""

    def __init__(
        self,
        replica: Replica,
        find_members: Callable[[str], Iterable[Member]],
        on_outdated: Callable[[str], None],
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._find_members = find_members
        self._on_outdated = on_outdated
        self._log = log
        self._changes: list[tuple[Change, list[Member]]] = []
        self._claimed: set[str] = set()
        """Case-folded names and IDs of the members that have a change."""

    def clear(self) -> None:
        self._changes = []
        self._claimed.clear()

    def has_conflict(self, member: Member) -> bool:
        """Return whether a member has the name or ID of one with a change. It can be reconciled only after that change."""
        return not self._claimed.isdisjoint((fold(member.name), id_of(member)))

    async def add(self, change: Change, seen: list[Member]) -> None:
        """Add a change, and commit if that fills a log entry. `seen` is the result of `find_members` before the decision."""
        self._changes.append((change, seen))
        self._claimed.update(filter(None, [fold(change.name), *map(id_of, seen)]))
        if len(self._changes) >= MAX_BLOCK_COMMANDS:
            await self.commit()

    async def commit(self) -> None:
        """Propose the changes, and wait until they are applied. Log rejected ones. Raises `NoLeader` and `OutcomeUnknown`."""
        changes = self._changes
        self.clear()
        proposed: list[tuple[Change, asyncio.Future[object]]] = []
        for change, seen in changes:
            if list(self._find_members(change.name)) != seen:
                self._on_outdated(change.name)
                continue
            # Gossip limits the number of members, and a node without `serfHealth` would never fail.
            watermark = Watermark.NEVER if isinstance(change.command, c.Register) else None
            try:
                proposed.append((change, self._replica.propose(change.command, watermark)))
            except DiscoveryError as error:
                self.log_refusal(change.name, error)
        pauses = Pauses()
        for change, _ in proposed:
            self._log.info(change.text, extra=fields(**change.values))
            await pauses.pause_if_due()
        for change, future in proposed:
            if isinstance(result := await future, DiscoveryError):
                self.log_refusal(change.name, result)

    def log_refusal(self, name: str, error: DiscoveryError) -> None:
        """Log an error: the next full reconciliation tries again. Raise it instead if it means a loss of leadership."""
        if isinstance(error, NoLeader | OutcomeUnknown):
            self.clear()
            raise error
        self._log.error("failed to reconcile member", extra=fields(member=name, error=error))
