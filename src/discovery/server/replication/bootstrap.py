"""Creation of the cluster: `bootstrap_expect` servers that know each other write the same first Raft configuration.

Two different first configurations that share a server would split the cluster in two. A server therefore proposes its set of
servers to all others before it writes. They accept only if

- they are uninitialized too,
- they know exactly the same servers, including failed ones,
- they have not accepted a different set in the last seconds.

It then writes the configuration, and tells the others to write the same. A server that finds an existing cluster waits until the
leader adds it.

A server votes in the first election only if it has written that configuration: without a log, it could also be an old server that
has lost its disk (`raft.core`). If it crashes before the write, a founder that has the configuration tells it again. That founder
first asks all others, and continues only if none knows of an election. No vote and no entry can have been lost then.

Source: Consul's documentation of `bootstrap_expect`. The proposals are our own protocol.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.model import methods
from discovery.model.errors import DiscoveryError
from discovery.model.identifiers import Address, ServerId
from discovery.model.requests import BootstrapReply, BootstrapRequest
from discovery.model.server_members import ALIVE, LEFT, Member, ServerMember, find_servers
from discovery.raft.messages import Configuration, Server
from discovery.tasks import runtime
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
        wait_for_first_join: Callable[[], Awaitable[None]],
        address_of: Callable[[ServerId], Address],
        pool: RpcPool,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._datacenter = datacenter
        self._expect = expect
        self._members = members
        self._rejected_peers = rejected_peers
        self._wait_for_first_join = wait_for_first_join
        self._address_of = address_of
        self._pool = pool
        self._log = log
        self._running = False
        self._accepted: tuple[str, ...] = ()
        self._accepted_until = 0.0
        self._token = runtime.create_secret(16).hex()
        self.waiting_for = ""
        """Reason why there is no cluster yet, for logs and error messages."""

    async def maybe_create_cluster(self) -> None:
        """Create the cluster if it does not exist yet and all expected servers accept it, or complete its creation."""
        if self._running:
            return
        self._running = True
        try:
            if self._replica.awaits_first_election:
                await self._confirm_to_all(await self._ask_founders())
            elif self._expect and self._replica.is_uninitialized:
                # Servers that have lost their log may be enough to found a second cluster, before they know the others.
                await self._wait_for_first_join()
                servers = self._find_founders()
                replies = await self._propose_to_all(servers)
                if self._write_configuration(servers):
                    await self._confirm_to_all(replies)
        except (_NotReady, DiscoveryError) as reason:
            self._set_waiting_for(str(reason))
        finally:
            self._running = False

    def handle_request(self, request: BootstrapRequest) -> BootstrapReply:
        """Reply to a proposal, or write the configuration that a founder confirms. Raises `RequestFailed` if that is invalid."""
        replica = self._replica
        if replica.is_uninitialized and request.token == self._token and replica.server_id in request.servers:
            pairs = zip(request.servers, request.addresses, strict=False)
            self._bootstrap([Server(ServerId(server_id), Address(address)) for server_id, address in pairs])
        return msgspec.structs.replace(
            self.handle_proposal(request.servers),
            founders=sorted(replica.configuration.ids()) if replica.awaits_first_election else [],
            token=self._token if replica.is_uninitialized else "",
        )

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

    async def _propose_to_all(self, servers: Sequence[ServerMember]) -> dict[ServerId, BootstrapReply]:
        """Return the replies of the other servers when all have accepted the set. Raises `_NotReady`."""
        ids = [server.id for server in servers]
        own_reply = self.handle_proposal(ids)
        if not own_reply.agreed:
            raise _NotReady(own_reply.reason)
        # A single founder must also find out whether any other server belongs to a cluster already.
        others = find_servers(self._members(), self._datacenter) if self._expect == 1 else servers
        others = [server for server in others if server.id != self._replica.server_id and server.status == ALIVE]
        try:
            async with asyncio.timeout(_PROPOSAL_TIMEOUT):
                replies = await asyncio.gather(*(self._propose_to(server, ids) for server in others))
        except TimeoutError:
            raise _NotReady(f"not all servers replied within {_PROPOSAL_TIMEOUT:g} seconds") from None
        return {server.id: reply for server, reply in zip(others, replies, strict=True) if server.id in ids}

    async def _propose_to(self, server: ServerMember, ids: Sequence[str]) -> BootstrapReply:
        request = BootstrapRequest(datacenter=self._datacenter, servers=list(ids))
        try:
            reply = await self._pool.call(server.rpc_address, methods.STATUS_BOOTSTRAP, request)
        except (NoReply, RpcError, OSError) as error:
            if self._expect == 1:
                return BootstrapReply()
            raise _NotReady(f"server {server.name} ({server.rpc_address}) cannot be reached: {describe_error(error)}") from None
        if reply.peers:
            raise _NotReady(
                f"server {server.name} already has a cluster of {reply.peers}; waiting to be added to it. "
                "This server does not vote until a leader has sent it the log"
            )
        if not reply.agreed and self._expect != 1:
            raise _NotReady(f"server {server.name} rejected the proposed servers: {reply.reason}")
        return reply

    def _write_configuration(self, servers: Sequence[ServerMember]) -> bool:
        """Write the first configuration. Return False if there is one. Raises `_NotReady` if the members have changed."""
        if not self._replica.is_uninitialized:
            return False
        if [server.id for server in self._find_voters()] != [server.id for server in servers]:
            raise _NotReady("the servers have changed during the proposal")
        self._bootstrap([Server(server.id, server.rpc_address) for server in servers])
        return True

    def _bootstrap(self, servers: Sequence[Server]) -> None:
        peers = ",".join(server.address for server in servers)
        self._log.info("found expected number of peers, attempting bootstrap", extra=fields(peers=peers))
        self._replica.bootstrap(Configuration(tuple(servers)))
        self.waiting_for = ""

    # --- Confirmations ---

    async def _ask_founders(self) -> dict[ServerId, BootstrapReply]:
        """Return the replies of the other founders. Return none unless all have replied, and none knows of an election."""
        founders = sorted(self._replica.configuration.ids())
        others = [server_id for server_id in founders if server_id != self._replica.server_id]
        request = BootstrapRequest(datacenter=self._datacenter, servers=[])
        replies = await asyncio.gather(*(self._call(server_id, request) for server_id in others))
        harmless = {
            server_id: reply
            for server_id, reply in zip(others, replies, strict=True)
            if reply is not None and (not reply.peers or reply.founders == founders)
        }
        return harmless if len(harmless) == len(others) else {}

    async def _confirm_to_all(self, replies: Mapping[ServerId, BootstrapReply]) -> None:
        """Tell the founders that had no log when they replied to write the first configuration."""
        if not self._replica.awaits_first_election:
            return
        servers = self._replica.configuration.servers
        request = BootstrapRequest(
            datacenter=self._datacenter, servers=[each.id for each in servers], addresses=[each.address for each in servers]
        )
        tokens = {server_id: reply.token for server_id, reply in replies.items() if reply.token}
        await asyncio.gather(*(self._call(each, msgspec.structs.replace(request, token=tokens[each])) for each in tokens))

    async def _call(self, server_id: ServerId, request: BootstrapRequest) -> BootstrapReply | None:
        """Return None if the call fails. The next attempt repeats it."""
        try:
            return await self._pool.call(
                self._address_of(server_id), methods.STATUS_BOOTSTRAP, request, timeout=_PROPOSAL_TIMEOUT
            )
        except (NoReply, RpcError, OSError) as error:
            self._log.debug("founder does not reply", extra=fields(server=server_id, error=describe_error(error)))
            return None

    def _set_waiting_for(self, reason: str) -> None:
        if reason != self.waiting_for:
            self.waiting_for = reason
            self._log.info("cluster not created yet", extra=fields(reason=reason))
