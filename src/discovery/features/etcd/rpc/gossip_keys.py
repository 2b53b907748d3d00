"""Gossip encryption without a configured key (`etcd.exchange_gossip_keys`).

etcd's settings have no secret that all members share, but they have certificates. So each server encrypts its gossip with a key
of its own, and gives that key to the others through the server port, which requires a certificate. A call carries one key in each
direction. The keys are only in memory: a server that starts has a new one, and calls all servers that it knows of.
"""

import asyncio
from typing import Final

from discovery.acl.identity import PermissionDenied
from discovery.base.backoff import Backoff
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed
from discovery.base.identifiers import Address, join_host_port, split_host_port
from discovery.config.cloud_join import is_cloud_join
from discovery.features.etcd.schema import ETCD_GOSSIP_KEY, GossipKey
from discovery.features.etcd.settings.peers import find_peer_port
from discovery.gossip.security import KeyRefused
from discovery.membership.pool import GossipPool
from discovery.server.context import ServerContext
from discovery.telemetry.rate_limited_log import RateLimitedLog

_CALL_SECONDS: Final = 10.0


class GossipKeys:
    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._log = RateLimitedLog(server.log)
        self._pool: GossipPool | None = None
        self._keys: dict[str, bytes] = {}
        """Key of each other server, by its id."""
        self._configured: list[bytes] = []
        """Keys that the pool had before any exchange. They are never removed."""
        self._contacted: set[Address] = set()

    async def handle(self, request: GossipKey) -> GossipKey:
        """Install the key of the caller, and return the own one. Raises `DiscoveryError`."""
        # The configuration is valid only if the server port then requires certificates.
        if not self._server.agent_options.etcd.exchange_gossip_keys:
            raise PermissionDenied("Permission denied: this server does not exchange gossip keys (etcd.exchange_gossip_keys)")
        if self._pool is None:
            raise RequestFailed("gossip has not started yet")
        self._install(self._pool, request)
        return self._get_own(self._pool)

    def attach(self, pool: GossipPool) -> None:
        """Begin to accept keys for a running pool."""
        self._pool = pool
        self._configured = pool.keyring.keys

    async def run(self) -> None:
        """Call the servers whose keys are missing, now and in the future."""
        assert self._pool is not None
        backoff = Backoff(first_seconds=0.25, max_seconds=4.0)
        while True:
            await asyncio.gather(*(self._exchange(self._pool, address) for address in self._list_missing()))
            await asyncio.sleep(backoff.advance())

    def _list_missing(self) -> set[Address]:
        server = self._server
        peers = {peer.id: peer.address for peer in server.replica.configuration.servers}
        known = peers | {other.id: other.rpc_address for other in server.members.find_other_servers()}
        missing = {address for node_id, address in known.items() if node_id not in (*self._keys, server.options.node_id)}
        if not peers:
            # A member that restarts with a new key does not call a server that has not been added yet.
            return missing | self._list_join_addresses()
        # Servers that come later call this one. So the join addresses, which are often outdated, are not needed forever.
        return missing | (self._list_join_addresses() - self._contacted) if missing else missing

    def _list_join_addresses(self) -> set[Address]:
        """Return where the members in `retry_join` may have their server port: as etcd's settings imply, or like this server."""
        options = self._server.agent_options
        joins = (split_host_port(entry, options.ports.serf_lan) for entry in options.retry_join if not is_cloud_join(entry))
        return {
            Address(join_host_port(host, port))
            for host, gossip_port in joins
            for port in (find_peer_port(gossip_port), options.ports.server)
        }

    async def _exchange(self, pool: GossipPool, address: Address) -> None:
        try:
            async with asyncio.timeout(_CALL_SECONDS):
                self._install(pool, await self._server.leader_link.call(address, ETCD_GOSSIP_KEY, self._get_own(pool)))
        except (DiscoveryError, TimeoutError) as error:
            # The link calls every server that it cannot reach the leader. The original error does not.
            reason = str(error.__context__ or error) or "timed out"
            self._log.warning("cannot exchange gossip keys, will retry", address=address, error=reason)
        else:
            self._contacted.add(address)
            if self._server.replica.configuration.servers:
                # The attempt at the start came before the exchange, and the next one is half a minute later.
                pool.rejoin()

    def _get_own(self, pool: GossipPool) -> GossipKey:
        return GossipKey(node_id=self._server.options.node_id, key=pool.keyring.primary)

    def _install(self, pool: GossipPool, other: GossipKey) -> None:
        """Replace the key of a server. Raises `InvalidRequest`."""
        previous = self._keys.get(other.node_id)
        if other.node_id == self._server.options.node_id or other.key == previous:
            return
        try:
            pool.keyring.add(other.key)
        except KeyRefused as error:
            raise InvalidRequest(str(error)) from None
        self._keys[other.node_id] = other.key
        if previous and previous not in (pool.keyring.primary, *self._configured, *self._keys.values()):
            pool.keyring.remove(previous)
