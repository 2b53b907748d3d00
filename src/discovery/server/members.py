"""Members of the datacenter, as one server sees them."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from discovery.base.identifiers import Address, ServerId
from discovery.model.server_members import ALIVE, Member, ServerMember


@dataclass(frozen=True, kw_only=True)
class Members:
    own_id: ServerId
    list_all: Callable[[], Iterable[Member]]
    """Returns the members of the LAN pool. Their tags prove nothing, because any member can copy them."""
    find: Callable[[str], Iterable[Member]]
    """Returns the members that have a name, in any letter case. Unlike `list_all`, it is fast enough for each request."""
    list_servers: Callable[[], list[ServerMember]]
    """Returns the members that are confirmed as servers of this datacenter."""
    address_of: Callable[[ServerId], Address]
    """Returns the address at which Raft reaches a server, or an empty one."""
    set_own_tag: Callable[[str, str], None]
    """Sets a tag of this server in the LAN pool. An empty value removes it."""

    def name_of(self, server_id: ServerId) -> str:
        """Return the name of a server, or its address if gossip does not know it."""
        return next((server.name for server in self.list_servers() if server.id == server_id), self.address_of(server_id))

    def find_other_servers(self) -> list[ServerMember]:
        """Return the other live servers of the datacenter."""
        return [server for server in self.list_servers() if server.status == ALIVE and server.id != self.own_id]
