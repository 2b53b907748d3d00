"""The servers of a Raft group other than the main one."""

from collections.abc import Collection

import msgspec


class GroupMembers(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """Ids of the servers that have a replica of the group."""

    voters: tuple[str, ...] = ()
    working: tuple[str, ...] = ()
    """Voters that reply and have the log."""
    joining: tuple[str, ...] = ()
    """Servers that will be voters when they have the log."""

    def has_quorum_among(self, servers: Collection[str]) -> bool:
        return 2 * sum(each in servers for each in self.working) > len(self.voters)
