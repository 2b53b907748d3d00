"""Creation of the cluster: `bootstrap_expect` servers that know each other write the same first Raft configuration.

Two different first configurations that share a server would split the cluster in two. A server therefore proposes its set of
servers to all others before it writes. They accept only if

- they are uninitialized too,
- they know exactly the same servers, including failed ones,
- they have not accepted a different set in the last seconds.

All servers then write the same configuration, so their order does not matter. A server that finds an existing cluster waits until
the leader adds it.

Source: Consul's documentation of `bootstrap_expect`. The proposals are our own protocol.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from discovery.model import methods
from discovery.model.errors import DiscoveryError
from discovery.model.requests import BootstrapReply, BootstrapRequest
from discovery.model.server_members import ALIVE, LEFT, Member, ServerMember, find_servers
from discovery.raft.messages import Configuration, Server
from discovery.telemetry import fields
from discovery.telemetry.logs import describe_error
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool

from .replica import Replica

_ACCEPTANCE_SECONDS: Final = 6.0
"""Time for which a server rejects other sets after it has accepted one."""
_PROPOSAL_TIMEOUT: Final = _ACCEPTANCE_SECONDS / 2
"""Seconds. Well below `_ACCEPTANCE_SECONDS`, so that no acceptance expires before the configuration is written."""


class _NotReady(Exception):
    """The cluster cannot be created yet, for the reason in the text."""


class Bootstrap:
    """Creates the cluster when all expected servers are there.

    `expect` is the number of servers, 0 if this server never creates a cluster. `members` returns the LAN pool. `rejected_peers`
    returns the addresses that gossip rejected recently, and the reasons.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        datacenter: str,
        expect: int,
        members: Callable[[], Iterable[Member]],
        rejected_peers: Callable[[], Mapping[str, str]],
        pool: RpcPool,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._datacenter = datacenter
        self._expect = expect
        self._members = members
        self._rejected_peers = rejected_peers
        self._pool = pool
        self._log = log
        self._running = False
        self._accepted: tuple[str, ...] = ()
        self._accepted_until = 0.0
        self.waiting_for = ""
        """Reason why there is no cluster yet, for logs and error messages."""

    async def maybe_create_cluster(self) -> None:
        """Create the cluster if it does not exist yet and all expected servers accept it."""
        if self._running or self._expect == 0 or not self._replica.is_uninitialized:
            return
        self._running = True
        try:
            servers = self._find_founders()
            await self._propose_to_all(servers)
            self._write_configuration(servers)
        except (_NotReady, DiscoveryError) as reason:
            self._set_waiting_for(str(reason))
        finally:
            self._running = False

    def handle_proposal(self, server_ids: Sequence[str]) -> BootstrapReply:
        """Accept or reject the set of servers with which another server wants to create the cluster."""
        if not self._replica.is_uninitialized:
            return BootstrapReply(peers=len(self._replica.configuration.servers) or 1)
        known = [server.id for server in self._find_voters()]
        if list(server_ids) != known:
            return BootstrapReply(reason=f"it knows {len(known)} servers, which are not the same")
        now = asyncio.get_running_loop().time()
        if self._accepted != tuple(server_ids) and now < self._accepted_until:
            return BootstrapReply(reason="it has just accepted a different set of servers")
        self._accepted, self._accepted_until = tuple(server_ids), now + _ACCEPTANCE_SECONDS
        return BootstrapReply(agreed=True)

    # --- Candidates for the first configuration ---

    def _find_voters(self) -> list[ServerMember]:
        """Return the servers that may vote and have not left, sorted by id. Only this server if one is enough."""
        servers = [server for server in find_servers(self._members(), self._datacenter) if server.voter and server.status != LEFT]
        if self._expect == 1:
            servers = [server for server in servers if server.id == self._replica.server_id]
        return sorted(servers, key=lambda server: server.id)

    def _find_founders(self) -> list[ServerMember]:
        """Return the servers of the first configuration. Raises `_NotReady` if one is missing, failed or misconfigured."""
        servers = self._find_voters()
        for server in servers:
            if server.bootstrap and self._expect != 1:
                raise _NotReady(f"waiting for server {server.name}, which is in bootstrap mode, to create the cluster")
            if server.expect not in (0, self._expect):
                raise _NotReady(
                    f"server {server.name} has bootstrap_expect = {server.expect}, but this server has {self._expect}: "
                    "set the same value on all servers"
                )
            if server.status != ALIVE:
                raise _NotReady(
                    f"server {server.name} ({server.rpc_address}) has failed: restart it, or remove it with force-leave"
                )
        if len(servers) < self._expect:
            found = ", ".join(sorted(f"{server.name} ({server.rpc_address})" for server in servers)) or "none"
            rejected = "".join(f"; gossip rejected {address}: {why}" for address, why in sorted(self._rejected_peers().items()))
            raise _NotReady(f"expected {self._expect} servers, found {len(servers)}: {found}{rejected}")
        return servers

    # --- Proposals ---

    async def _propose_to_all(self, servers: Sequence[ServerMember]) -> None:
        """Return when all servers have accepted the set. Raises `_NotReady`."""
        ids = [server.id for server in servers]
        own_reply = self.handle_proposal(ids)
        if not own_reply.agreed:
            raise _NotReady(own_reply.reason)
        # A single founder must also find out whether any other server belongs to a cluster already.
        others = find_servers(self._members(), self._datacenter) if self._expect == 1 else servers
        try:
            async with asyncio.timeout(_PROPOSAL_TIMEOUT):
                await asyncio.gather(
                    *(self._propose_to(server, ids) for server in others if server.id != self._replica.server_id)
                )
        except TimeoutError:
            raise _NotReady(f"not all servers replied within {_PROPOSAL_TIMEOUT:g} seconds") from None

    async def _propose_to(self, server: ServerMember, ids: Sequence[str]) -> None:
        request = BootstrapRequest(datacenter=self._datacenter, servers=list(ids))
        try:
            reply = await self._pool.call(server.rpc_address, methods.STATUS_BOOTSTRAP, request)
        except (NoReply, RpcError, OSError) as error:
            if self._expect == 1:
                return
            raise _NotReady(f"server {server.name} ({server.rpc_address}) cannot be reached: {describe_error(error)}") from None
        if reply.peers:
            raise _NotReady(f"server {server.name} already has a cluster of {reply.peers}; waiting to be added to it")
        if not reply.agreed and self._expect != 1:
            raise _NotReady(f"server {server.name} rejected the proposed servers: {reply.reason}")

    def _write_configuration(self, servers: Sequence[ServerMember]) -> None:
        """Write the first configuration, unless the members have changed since the proposal."""
        if not self._replica.is_uninitialized:
            return
        if [server.id for server in self._find_voters()] != [server.id for server in servers]:
            raise _NotReady("the servers have changed during the proposal")
        peers = ",".join(server.rpc_address for server in servers)
        self._log.info("found expected number of peers, attempting bootstrap", extra=fields(peers=peers))
        self._replica.bootstrap(
            Configuration(tuple(Server(id=server.id, address=server.rpc_address, voter=True) for server in servers))
        )
        self.waiting_for = ""

    def _set_waiting_for(self, reason: str) -> None:
        if reason != self.waiting_for:
            self.waiting_for = reason
            self._log.info("cluster not created yet", extra=fields(reason=reason))
