"""Connections between the replicas: delivers Raft messages, and notices when the leader process has exited."""

import asyncio
import logging
import random
from typing import Final

from discovery.base.identifiers import Address, ServerId
from discovery.raft.messages import Configuration, decode
from discovery.tasks import BackgroundTasks, keep_running
from discovery.telemetry import Metrics, fields
from discovery.transport.connection import Connection
from discovery.transport.dialer import Dialer
from discovery.transport.raft.hello import PeerRefused
from discovery.transport.raft.peers import RaftPeers
from discovery.transport.raft.snapshots import ReceiveSnapshot

from .peer_access import PeerAccess
from .replica import MessageRefused, Replica
from .server_addresses import ServerAddresses

_REMOVED_PEER_GRACE: Final = 5.0
"""Seconds for which a removed server still gets messages, so that it learns of its removal."""

_MIN_DIAL_SECONDS: Final = 1.0
_PROBES: Final = 3
_PROBE_INTERVAL: Final = 0.05
"""Seconds between the probes that check whether the leader's process has ended, after the connection to it was lost."""


class RaftTransport:
    """Connects a replica with those of the other servers. `datacenter` must be the same on all of them.

    `hello_timeout` is the time in seconds in which a server must introduce itself after it has connected.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        addresses: ServerAddresses,
        access: PeerAccess,
        receive_snapshot: ReceiveSnapshot,
        datacenter: str,
        dialer: Dialer,
        hello_timeout: float,
        rng: random.Random,
        metrics: Metrics,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._addresses = addresses
        self._dialer = dialer
        self._metrics = metrics
        self._log = log
        self._configuration = replica.configuration
        # The handshakes of TCP and TLS take up to three round trips, and thus up to one election timeout.
        self._dial_timeout = max(_MIN_DIAL_SECONDS, 2 * replica.timings.election_timeout)
        self._tasks = BackgroundTasks()
        self.peers = RaftPeers(
            replica.server_id,
            self._receive,
            check_hello=access.check_hello,
            complete_hello=access.complete_hello,
            report_unreachable=self._on_unreachable,
            report_disconnected=self._on_connection_lost,
            receive_snapshot=receive_snapshot,
            rng=rng,
            cluster=datacenter,
            dialer=dialer,
            dial_timeout=self._dial_timeout,
            hello_timeout=hello_timeout,
        )
        self._greeting: set[ServerId] = set()
        """Servers to which a `Hello` is being sent."""
        access.send_hello = self._greet

    def start(self) -> None:
        self._tasks.spawn(keep_running(self._keep_voters_connected))

    async def _keep_voters_connected(self) -> None:
        """Keep connections to the other voters open, so that an election does not have to wait for them.

        Followers normally send nothing to each other. With new handshakes in both directions, a vote would take five round trips.
        """
        replica = self._replica
        while True:
            await asyncio.sleep(replica.timings.heartbeat_timeout)
            voters = replica.configuration.voters()
            # A peer rejects a server that does not know the cluster id yet.
            if replica.known_leader and replica.server_id in voters and replica.configuration.cluster_id:
                for address in filter(None, map(self._addresses.find, voters - {replica.server_id})):
                    self.peers.connect(address)

    def accept(self) -> Connection:
        """Return the protocol for a new connection from another server."""
        self._metrics.rpc_raft_handoff.inc()
        return self.peers.accept()

    def send(self, server_id: ServerId, frame: bytes) -> None:
        """Send a frame, or drop it if the server cannot be reached."""
        address = self._addresses.find(server_id)
        if address:
            self.peers.send(address, frame)
            self._metrics.raft_observer.record_sent(server_id, frame)

    async def close(self) -> None:
        await self.peers.close()
        await self._tasks.cancel_all()

    def _receive(self, sender: ServerId, frames: list[bytes]) -> None:
        """Process the messages of a server. Raises `PeerRefused` if one of them cannot come from it."""
        try:
            messages = [message for frame in frames for message in decode(frame)]
        except (ValueError, RecursionError) as error:
            raise PeerRefused(f"malformed frame: {error}", values={"sender": sender}) from None
        for message in messages:
            if message.sender != sender:
                raise PeerRefused(f"server {sender} has sent a message in the name of {message.sender}")
        try:
            self._replica.receive(messages)
        except MessageRefused as refusal:
            raise PeerRefused(str(refusal), values={"sender": sender, "term": refusal.message.term}) from None
        self._metrics.raft_observer.record_received(sender, frames)

    def _greet(self, server_id: ServerId) -> None:
        if server_id not in self._greeting:
            self._greeting.add(server_id)
            self._tasks.spawn(self._send_hello(server_id))

    async def _send_hello(self, server_id: ServerId) -> None:
        try:
            await self.peers.send_hello(self._addresses.find(server_id))
        except OSError as error:
            self._log.info("server is not reachable at its address", extra=fields(server=server_id, error=error))
        finally:
            self._greeting.discard(server_id)

    def _on_unreachable(self, address: Address) -> None:
        for server_id in self._addresses.find_ids(address):
            self._replica.report_unreachable(server_id)
            self._metrics.raft_observer.record_unreachable(server_id)

    # --- Detection of a dead leader ---

    def _on_connection_lost(self, server_id: ServerId) -> None:
        if server_id == self._replica.freshness.leader_id:
            self._tasks.spawn(self._probe_leader(server_id))

    async def _probe_leader(self, leader_id: ServerId) -> None:
        """Report the leader as dead if its port refuses connections.

        Several probes are needed: a process that ends closes its sockets one by one, and its listener may be the last.
        """
        for _ in range(_PROBES):
            address = self._addresses.find(leader_id)
            if address and await self._dialer.is_port_closed(address, timeout=self._dial_timeout):
                self._log.info("leader process has exited", extra=fields(leader=leader_id))
                self._replica.report_dead(leader_id)
                return
            await asyncio.sleep(_PROBE_INTERVAL)

    # --- Changes of the Raft configuration ---

    def on_configuration_changed(self, configuration: Configuration) -> None:
        removed = {server.id for server in self._configuration.servers} - configuration.ids()
        self._configuration = configuration
        self._addresses.update_from_configuration(configuration)
        for server_id in removed:
            asyncio.get_running_loop().call_later(_REMOVED_PEER_GRACE, self._disconnect, server_id)

    def _disconnect(self, server_id: ServerId) -> None:
        """Close the connection to a removed server, unless it was added again."""
        if server_id not in self._replica.configuration.ids():
            self.peers.disconnect(self._addresses.find(server_id))
