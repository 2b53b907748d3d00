"""Addresses of the servers of this datacenter, by server id.

Addresses from gossip take precedence over those of the Raft configuration: gossip knows new addresses after a restart, and
servers that are not in the Raft log yet. Thus servers find each other even if all of them restart with new addresses.

But gossip may be wrong or forged. An address replaces a known one only if it is trusted (`known_servers.py`). While a server
replies at its current address, a new one has to wait, unless the Raft configuration has it too.
"""

from collections.abc import Callable, Iterable
from typing import Final

from discovery.base.identifiers import Address, ServerId, get_host
from discovery.model.server_members import ALIVE, LEAVING, Member, parse_server
from discovery.raft.messages import Configuration

_UNKNOWN: Final = Address("")


class ServerAddresses:
    """Address book. `own_id` and `own_address` are those of this server.

    `has_contact` returns whether a server still sends Raft messages to this one.
    """

    def __init__(
        self,
        own_id: ServerId,
        own_address: Address,
        datacenter: str,
        *,
        has_contact: Callable[[ServerId], bool],
        is_trusted: Callable[[Member], bool],
    ) -> None:
        self._own_id = own_id
        self._own_address = own_address
        self._datacenter = datacenter
        self._has_contact = has_contact
        self._gossiped: dict[ServerId, Address] = {}
        self._announced: dict[ServerId, Address] = {}
        """New addresses from gossip that are not used yet, because their servers still reply at their current addresses."""
        self._configured: dict[ServerId, Address] = {}
        self._untrusted: dict[ServerId, Address] = {}
        """Unverified addresses from gossip. Such an address is used only for a server that has no other known address."""
        self._members: frozenset[ServerId] = frozenset()
        """Ids of the servers in the current Raft configuration."""
        self._running: dict[str, ServerId] = {}
        """Servers that run according to gossip, by name."""
        self._is_trusted = is_trusted
        """Returns whether the address of a member may replace a known one."""

    def update_from_configuration(self, configuration: Configuration) -> None:
        """Add the addresses of a Raft configuration. Keep those of removed servers, which have yet to learn of the removal."""
        self._configured.update({server.id: server.address for server in configuration.servers})
        self._members = frozenset(configuration.ids())

    def update_from_gossip(self, members: Iterable[Member]) -> None:
        """Add the addresses of the servers among `members` that are alive."""
        for member in members:
            server = parse_server(member)
            if server is None or not server.id or server.datacenter != self._datacenter or server.status not in (ALIVE, LEAVING):
                self._running.pop(member.name, None)
                continue
            if server.status != ALIVE:
                continue
            self._running[member.name] = server.id
            if self._is_trusted(member):
                self.announce(server.id, server.rpc_address)
            else:
                self._untrusted[server.id] = server.rpc_address

    def announce(self, server_id: ServerId, address: Address) -> None:
        """Add the address at which gossip knows a server."""
        present = self._gossiped.get(server_id) or self._configured.get(server_id, address)
        if address != present and self._has_contact(server_id):
            self._announced[server_id] = address
        else:
            self._announced.pop(server_id, None)
            self._gossiped[server_id] = address

    def find(self, server_id: ServerId) -> Address:
        """Return the address of a server, or an empty string if it is unknown.

        If the address that is recorded for another server is our own address, the record is outdated, and the result is empty
        too.
        """
        if server_id == self._own_id:
            return self._own_address
        announced = self._announced.get(server_id)
        # A leader that has moved sends its messages from the new address, so that the contact never ends.
        if announced and (announced == self._configured.get(server_id) or not self._has_contact(server_id)):
            self._gossiped[server_id] = self._announced.pop(server_id)
        address = self._gossiped.get(server_id) or self._configured.get(server_id) or self._untrusted.get(server_id, _UNKNOWN)
        return _UNKNOWN if address == self._own_address else address

    def find_hosts(self, server_id: ServerId) -> set[str]:
        """Return the hosts at which gossip or the Raft configuration knows a server. Empty if it is unknown."""
        addresses = (self._gossiped.get(server_id), self._configured.get(server_id) or self._untrusted.get(server_id))
        return {get_host(address) for address in addresses if address}

    def is_known_host(self, host: str) -> bool:
        """Return whether a server at this host is in the Raft configuration, or runs according to gossip."""
        return any(host in self.find_hosts(server_id) for server_id in self._members.union(self._running.values()))

    def is_trusted_host(self, host: str) -> bool:
        """Return whether a server at this host is in the Raft configuration, or runs at a trusted address according to gossip."""
        ids = self._members.union(self._gossiped.keys() & self._running.values())
        return any(host in self.find_hosts(server_id) for server_id in ids)

    def is_replaced(self, server_id: ServerId) -> bool:
        """Return whether a new server runs at the address of `server_id`, as happens when a server loses its data and id."""
        running = set(self._running.values())
        return server_id not in running and self.find(server_id) in map(self.find, running - self._members)

    def find_ids(self, address: Address) -> list[ServerId]:
        """Return the ids of the servers at `address`."""
        addresses = {**self._untrusted, **self._configured, **self._gossiped}
        return [server_id for server_id, known in addresses.items() if known == address]
