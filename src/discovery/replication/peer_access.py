"""Rules for Raft connections between servers: what this server presents to a peer, and which peers it accepts.

Without TLS, a connection proves nothing but its source address. A peer must therefore

- have the id of a server that the Raft configuration or the gossip pool knows,
- connect from an address of that server, or prove that it receives data there: behind address translation, the source address is
  a different one,
- present the id of the cluster.

The first leader creates the cluster id, and writes it into the Raft configuration (`leader/cluster_id.py`). Servers must never
lose contact because of it. These rules ensure that:

- A server requires the id only when it is committed, because every later leader has it then.
- A server without a committed id returns the one that the peer has presented: an empty server learns it from the leader that adds
  it, and one that was down for long learns it from the current leader.
- The leader creates the id only when all servers of the configuration have connected, so it rejects none of a new cluster.
"""

from collections.abc import Callable, Collection, Mapping

import msgspec

from discovery.base.identifiers import Address, ServerId
from discovery.raft.core import Raft
from discovery.transport.raft.hello import Hello, PeerRefused

from .server_addresses import ServerAddresses


class PeerAccess:
    """Decides which Raft connections one server accepts, and what it presents to its peers.

    `create_token` returns a random text.
    """

    def __init__(
        self, raft: Raft, addresses: ServerAddresses, create_token: Callable[[], str], is_removed: Callable[[ServerId], bool]
    ) -> None:
        self._raft = raft
        self._addresses = addresses
        self._create_token = create_token
        self.send_hello: Callable[[ServerId], None] = lambda server_id: None
        """Sends a `Hello` to the server with this id, at its known address."""
        self._is_removed = is_removed
        self._presented: dict[ServerId, str] = {}
        """Cluster id in the last `Hello` of each server."""
        self._challenges: dict[ServerId, str] = {}
        """Random text for each server that connects from an unknown address. The server must send it back to prove who it is."""
        self._proofs: dict[ServerId, str] = {}
        """Last random text (challenge) received from each server. This server sends it back to prove its own address."""
        self._proven_hosts: dict[str, str] = {}
        """Source address of each server that has proved that it also receives data at its known address."""

    # --- Outgoing connections ---

    def complete_hello(self, hello: Hello, address: Address) -> Hello:
        """Add the cluster id, and any challenge or answer that proves an address, to the `Hello` for the server at `address`."""
        # A server that was replaced by a new one may have had the same address.
        ids = self._addresses.find_ids(address)

        def find(texts: Mapping[ServerId, str]) -> str:
            return next((text for text in map(texts.get, ids) if text), "")

        own = self._raft.committed_configuration.cluster_id
        return msgspec.structs.replace(
            hello,
            cluster_id=own or find(self._presented) or self._raft.configuration.cluster_id,
            challenge=find(self._challenges),
            proof=find(self._proofs),
        )

    # --- Incoming connections ---

    def check_hello(self, hello: Hello, host: str) -> None:
        """Accept or refuse a connection from `host`. Raises `PeerRefused`."""
        server_id = hello.server_id
        if server_id == self._raft.server_id:
            raise PeerRefused("the peer uses the id of this server: each server needs its own data_dir", "node_id")
        if self._is_removed(server_id):
            raise PeerRefused(f"server {server_id!r:.60} was removed from the cluster: stop it")
        hosts = self._addresses.find_hosts(server_id)
        if not hosts:
            raise PeerRefused(f"server {server_id!r:.60} is in neither the Raft configuration nor the gossip pool")
        if hello.challenge:
            # Also from a server without the cluster id: it must recognize this one before it can learn the id.
            self._proofs[server_id] = hello.challenge
        self._check_cluster_id(hello)
        if host not in hosts and host != self._proven_hosts.get(server_id):
            self._check_unknown_host(hello, host, hosts)
        self._presented[server_id] = hello.cluster_id

    def have_connected(self, server_ids: Collection[ServerId]) -> bool:
        """Return whether all of these servers have connected."""
        return all(server_id in self._presented for server_id in server_ids)

    def _check_cluster_id(self, hello: Hello) -> None:
        required = self._raft.committed_configuration.cluster_id
        if required and not hello.cluster_id:
            if self._raft.leader_id == self._raft.server_id and self._raft.configuration.get(hello.server_id) is not None:
                # The leader's own connection may be older than the id, and the peer gets no entries while it cannot reply.
                self.send_hello(hello.server_id)
            raise PeerRefused(f"server {hello.server_id} does not know the cluster id yet: it learns it from the leader")
        if required and hello.cluster_id != required:
            raise PeerRefused(
                f"server {hello.server_id} belongs to a different cluster: if it is to join this one, move its data_dir away, "
                "which loses its copy of the data of that cluster"
            )

    def _check_unknown_host(self, hello: Hello, host: str, hosts: Collection[str]) -> None:
        """Accept a server that connects from an unknown address, if it returns the random text sent to its known address."""
        server_id = hello.server_id
        if hello.proof and self._challenges.get(server_id) == hello.proof:
            del self._challenges[server_id]
            self._proven_hosts[server_id] = host
            return
        self._challenges.setdefault(server_id, self._create_token())
        self.send_hello(server_id)
        known = ", ".join(sorted(hosts))
        raise PeerRefused(f"server {server_id} must connect from {known}, or prove that it is reachable there", "advertise_addr")
