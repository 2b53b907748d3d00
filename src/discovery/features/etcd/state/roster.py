"""The members of etcd's API: the servers of the Raft configuration, and the added members that have no server."""

from collections.abc import Collection, Iterable
from hashlib import sha256
from typing import NamedTuple

from discovery.raft.messages import Server

from .operations import Announcement


class Member(NamedTuple):
    """Member with the id that clients see. It has a server, an announcement, or both."""

    id: int
    server: Server | None
    announcement: Announcement | None

    @property
    def has_vote(self) -> bool:
        return self.server is not None and self.server.voter

    @property
    def is_learner(self) -> bool:
        """Whether clients see a learner. A member that was added as a voter is none, even before it has got its vote."""
        return not self.has_vote and (self.announcement is None or self.announcement.is_learner)

    @property
    def awaits_promotion(self) -> bool:
        """Whether a client has added it as a learner, so that only a client may promote it."""
        return self.is_learner and self.announcement is not None

    @property
    def addresses(self) -> set[str]:
        """Addresses of its server port, as `host:port`: the current one, and those that a client has declared."""
        present = [self.server.address] if self.server else []
        return {*present, *(self.announcement.addresses if self.announcement else ())}


class Roster:
    """Members at one moment. `members` is sorted by id."""

    def __init__(self, servers: Collection[Server], announcements: Collection[Announcement]) -> None:
        joined = {each.joined_as: each for each in announcements}
        present = {derive_id(server.id) for server in servers}
        # A server that has lost its data returns with a new id, and takes the place of the old one.
        vacant = [each for each in announcements if not each.is_removed and each.joined_as not in present]
        self._by_server: dict[str, Member] = {}
        for server in servers:
            found = joined.get(derive_id(server.id)) or next((each for each in vacant if server.address in each.addresses), None)
            vacant = [each for each in vacant if each is not found]
            self._by_server[server.id] = Member(found.member_id if found else derive_id(server.id), server, found)
        unstarted = [Member(each.member_id, None, each) for each in vacant]
        self.members = sorted([*self._by_server.values(), *unstarted], key=lambda member: member.id)
        self.removed = [each for each in announcements if each.is_removed]
        self._joined = joined

    def find(self, member_id: int) -> Member | None:
        return next((member for member in self.members if member.id == member_id), None)

    def find_by_server(self, server_id: str) -> Member | None:
        return self._by_server.get(server_id)

    def find_at(self, addresses: Iterable[str]) -> list[Member]:
        wanted = set(addresses)
        return [member for member in self.members if member.addresses & wanted]

    def id_of(self, server_id: str) -> int:
        """Return the member id of a server, even if it is not in the Raft configuration."""
        if member := self._by_server.get(server_id):
            return member.id
        announcement = self._joined.get(derive_id(server_id))
        return announcement.member_id if announcement else derive_id(server_id)

    def is_removed(self, server_id: str) -> bool:
        announcement = self._joined.get(derive_id(server_id))
        return announcement is not None and announcement.is_removed


def derive_id(text: str) -> int:
    """Return the 64-bit id for the id of a server or cluster. It does not reveal the latter, which is a secret."""
    return int.from_bytes(sha256(text.encode()).digest()[:8]) or 1
