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

If the expected servers are known by name and address (etcd's `initial-cluster`), a majority of them is enough:

- The configuration has a placeholder for each absent one: a voter that no server is. So every election and every entry needs a
  majority of all initial members. Each server writes only one first configuration, so two of them cannot both have a quorum.
- An absent member later joins like a server that has lost its disk, and the leader removes its placeholder.
- A majority without data may also be members of an existing cluster that have lost their disks. So each founder looks for the
  absent members itself, and not only in gossip. A member is absent only if its port accepts no connection. A server that has
  found an existing cluster once takes part only if all initial members are present and have no data.

Source: Consul's documentation of `bootstrap_expect`. The proposals are our own protocol.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import Address, ServerId
from discovery.model.rpc import methods
from discovery.model.rpc.requests import BootstrapReply, BootstrapRequest
from discovery.model.server_members import (
    ALIVE,
    CLUSTER_TAG,
    LEFT,
    PLACEHOLDER_PREFIX,
    Member,
    ServerMember,
    find_servers,
    is_placeholder,
)
from discovery.raft.messages import Configuration, Server
from discovery.tasks import runtime
from discovery.telemetry import fields
from discovery.telemetry.logs import describe_error
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool

from .replica import Replica

_ACCEPTANCE_SECONDS: Final = 6.0
"""Time for which a server that has accepted a proposed set of founding servers rejects proposals of other sets."""
_PROPOSAL_TIMEOUT: Final = _ACCEPTANCE_SECONDS / 2
"""Maximum seconds to wait for the replies to a proposal.

It is well below `_ACCEPTANCE_SECONDS`, so that no acceptance expires before the configuration is written.
"""
_ABSENCE_SECONDS: Final = 5.0
"""Time for which a server looks for an initial member before it continues without it."""
_SEARCH_VALID_SECONDS: Final = 2 * _PROPOSAL_TIMEOUT
"""Time for which an initial member counts as absent after a search did not find it.

The next search ends within this time, even if it has to wait for hosts that do not reply.
"""


class _NotReady(Exception):
    """The cluster cannot be created yet, for the reason in the text."""


class Bootstrap:
    """Creates the cluster when all expected servers are there.

    `expect` is the number of servers, 0 if this server never creates a cluster. `members` returns the LAN pool. `rejected_peers`
    returns the addresses that gossip rejected recently, and the reasons. `initial_members` is empty, or has the addresses of the
    expected servers by name.
    """

    def __init__(
        self,
        *,
        replica: Replica,
        datacenter: str,
        expect: int,
        initial_members: Mapping[str, Address],
        members: Callable[[], Iterable[Member]],
        rejected_peers: Callable[[], Mapping[str, str]],
        wait_for_first_join: Callable[[], Awaitable[None]],
        address_of: Callable[[ServerId], Address],
        dialer: Dialer,
        pool: RpcPool,
        log: logging.Logger,
    ) -> None:
        self._replica = replica
        self._datacenter = datacenter
        self._expect = expect
        self._initial_members = initial_members
        self._dialer = dialer
        self._members = members
        self._rejected_peers = rejected_peers
        self._wait_for_first_join = wait_for_first_join
        self._address_of = address_of
        self._pool = pool
        self._log = log
        self._running = False
        self._accepted: tuple[str, ...] = ()
        self._accepted_until = 0.0
        self._first_search_at = math.inf
        self._searched_at: dict[str, float] = {}
        """Time at which the latest search ended, by the name of each initial member that it did not find."""
        self._has_found_cluster = False
        self._token = runtime.create_secret(16).hex()
        self._reason = ""

    @property
    def waiting_for(self) -> str:
        """Reason why there is no cluster yet, for logs and error messages. It is empty once a leader has sent the log."""
        return self._reason if self._replica.is_uninitialized or self._replica.awaits_first_election else ""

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
                if self._initial_members:
                    await self._search_existing_cluster()
                servers = self._find_founders()
                replies = await self._propose_to_all(servers)
                if self._write_configuration(servers):
                    await self._confirm_to_all(replies)
        except (_NotReady, DiscoveryError) as reason:
            self._set_waiting_for(str(reason))
        finally:
            self._running = False

    def handle_request(self, request: BootstrapRequest) -> BootstrapReply:
        """Reply to a proposal to create the cluster, or write the first configuration if a founding server says to do so.

        Raises `RequestFailed` if that configuration is invalid.
        """
        replica = self._replica
        may_found = not (self._has_found_cluster and any(is_placeholder(ServerId(each)) for each in request.servers))
        if replica.is_uninitialized and request.token == self._token and replica.server_id in request.servers and may_found:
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
        voters = self._find_voters()
        if list(server_ids) != [server.id for server in self._add_placeholders(voters)]:
            return BootstrapReply(reason=f"it knows {len(voters)} servers, which are not the same")
        now = asyncio.get_running_loop().time()
        if reason := self._explain_need(self._list_absent(voters), now):
            return BootstrapReply(reason=reason)
        if self._accepted != tuple(server_ids) and now < self._accepted_until:
            return BootstrapReply(reason="it has just accepted a different set of servers")
        self._accepted = tuple(server_ids)
        self._accepted_until = now + _ACCEPTANCE_SECONDS
        return BootstrapReply(agreed=True)

    # --- Candidates for the first configuration ---

    def _find_voters(self) -> list[ServerMember]:
        """Return the servers that may vote and have not left, sorted by id.

        With `bootstrap_expect` 1, return only this server.
        """
        servers = [server for server in find_servers(self._members(), self._datacenter) if server.voter and server.status != LEFT]
        if self._expect == 1:
            servers = [server for server in servers if server.id == self._replica.server_id]
        elif self._initial_members:
            servers = [server for server in servers if server.name in self._initial_members and server.status == ALIVE]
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
        needed = self._expect // 2 + 1 if self._initial_members else self._expect
        if len(servers) < needed:
            found = ", ".join(sorted(f"{server.name} ({server.rpc_address})" for server in servers)) or "none"
            rejected = "".join(f"; gossip rejected {address}: {why}" for address, why in sorted(self._rejected_peers().items()))
            wanted = (
                f"{needed} of the servers {', '.join(self._initial_members)}" if self._initial_members else f"{needed} servers"
            )
            raise _NotReady(f"expected {wanted}, found {len(servers)}: {found}{rejected}")
        return servers

    # --- Absent initial members ---

    def _list_absent(self, founders: Sequence[ServerMember]) -> list[str]:
        return [name for name in self._initial_members if all(server.name != name for server in founders)]

    def _add_placeholders(self, founders: Sequence[ServerMember]) -> list[Server]:
        """Return the servers of the first configuration, sorted by id: the founders, and a placeholder for each absent member."""
        servers = [Server(server.id, server.rpc_address) for server in founders]
        servers += (
            Server(ServerId(PLACEHOLDER_PREFIX + name), self._initial_members[name]) for name in self._list_absent(founders)
        )
        return sorted(servers, key=lambda server: server.id)

    def _explain_need(self, absent: Sequence[str], now: float) -> str:
        """Return why this server must not create the cluster without the `absent` members, or an empty string if it may."""
        if absent and self._has_found_cluster:
            return (
                f"a cluster has existed since the start of this member, and {', '.join(absent)} may have its data: start them. "
                "To create a new cluster instead, which loses that data, stop all members and start them again"
            )
        earliest = max(self._first_search_at + _ABSENCE_SECONDS, now - _SEARCH_VALID_SECONDS)
        unsearched = [name for name in absent if self._searched_at.get(name, -math.inf) < earliest]
        return f"still looking for {', '.join(unsearched)}" if unsearched else ""

    async def _search_existing_cluster(self) -> None:
        """Record which initial members are absent. Raises `_NotReady` if a server that is not a founder may have data."""
        loop = asyncio.get_running_loop()
        founders = self._find_voters()
        self._first_search_at = min(self._first_search_at, loop.time())
        absent = self._list_absent(founders)
        try:
            await self._refuse_other_cluster([server.id for server in founders], [self._initial_members[name] for name in absent])
        except _NotReady:
            self._searched_at = {}
            raise
        self._searched_at = dict.fromkeys(absent, loop.time())

    async def _refuse_other_cluster(self, founders: Sequence[ServerId], absent: Sequence[Address]) -> None:
        """Raise `_NotReady` if a server at one of the `absent` addresses or in gossip belongs to a cluster, or may do so."""
        known = [server for server in find_servers(self._members(), self._datacenter) if server.status != LEFT]
        with_data = {member.name for member in self._members() if CLUSTER_TAG in member.tags}
        if server := next((server for server in known if server.name in with_data), None):
            self._has_found_cluster = True
            raise _NotReady(
                f"server {server.name} already has a cluster; waiting to be added to it. Start its servers if they are down"
            )
        addresses = dict.fromkeys([*absent, *(server.rpc_address for server in known if server.id not in founders)])
        if reason := next(filter(None, await asyncio.gather(*map(self._explain_presence, addresses))), ""):
            raise _NotReady(reason)

    async def _explain_presence(self, address: Address) -> str:
        """Ask the server at `address` whether it has data. Return why it prevents a new cluster, or else an empty text."""
        request = BootstrapRequest(datacenter=self._datacenter, servers=[])
        for target in await self._dialer.find_open_addresses(address, timeout=_PROPOSAL_TIMEOUT):
            try:
                reply = await self._pool.call(target, methods.STATUS_BOOTSTRAP, request, timeout=_PROPOSAL_TIMEOUT)
            except (NoReply, RpcError, OSError) as error:
                # The server there may be busy, reject the certificate, or run etcd.
                return f"{address} accepts connections and may have data, but gives no valid reply: {describe_error(error)}"
            self._has_found_cluster |= _knows_election(reply)
            # A founder that waits for its first election has no data. Two such founders must not wait for each other.
            if _knows_election(reply) or (reply.peers and self._replica.is_uninitialized):
                return f"the server at {address} already has a cluster; waiting to be added to it"
        return ""

    # --- Proposals ---

    async def _propose_to_all(self, servers: Sequence[ServerMember]) -> dict[ServerId, BootstrapReply]:
        """Return the replies of the other servers when all have accepted the set. Raises `_NotReady`."""
        ids = [server.id for server in self._add_placeholders(servers)]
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
            self._has_found_cluster |= _knows_election(reply)
            raise _NotReady(
                f"server {server.name} already has a cluster of {reply.peers}; waiting to be added to it. "
                "This server does not vote until a leader has sent it the log"
            )
        if not reply.agreed and self._expect != 1:
            raise _NotReady(f"server {server.name} rejected the proposed servers: {reply.reason}")
        return reply

    def _write_configuration(self, servers: Sequence[ServerMember]) -> bool:
        """Write the first configuration.

        Return False if this server already has one. Raises `_NotReady` if the members changed.
        """
        if not self._replica.is_uninitialized:
            return False
        if [server.id for server in self._find_voters()] != [server.id for server in servers]:
            raise _NotReady("the servers have changed during the proposal")
        self._bootstrap(self._add_placeholders(servers))
        return True

    def _bootstrap(self, servers: Sequence[Server]) -> None:
        peers = ",".join(server.address for server in servers)
        self._log.info("found expected number of peers, attempting bootstrap", extra=fields(peers=peers))
        self._replica.bootstrap(Configuration(tuple(servers)))
        self._reason = ""

    # --- Confirmations ---

    async def _ask_founders(self) -> dict[ServerId, BootstrapReply]:
        """Ask the other founding servers for their state, and return their replies.

        Return an empty dictionary if one of them does not reply or knows of an election. Raises `_NotReady` if an initial member
        that was absent knows of an election.
        """
        founders = sorted(self._replica.configuration.ids())
        others = [server_id for server_id in founders if server_id != self._replica.server_id and not is_placeholder(server_id)]
        request = BootstrapRequest(datacenter=self._datacenter, servers=[])
        replies = await asyncio.gather(*(self._call(server_id, request) for server_id in others))
        harmless = {
            server_id: reply
            for server_id, reply in zip(others, replies, strict=True)
            if reply is not None and (not reply.peers or reply.founders == founders)
        }
        if len(harmless) < len(others):
            return {}
        absent = [server.address for server in self._replica.configuration.servers if is_placeholder(server.id)]
        if absent and any(reply.token for reply in harmless.values()):
            # A founder without a log may have created another cluster with them, and lost its log since.
            await self._refuse_other_cluster(founders, absent)
        return harmless

    async def _confirm_to_all(self, replies: Mapping[ServerId, BootstrapReply]) -> None:
        """Tell the other founding servers to write the first configuration, if their reply showed that they have no log."""
        if not self._replica.awaits_first_election:
            return
        servers = self._replica.configuration.servers
        request = BootstrapRequest(
            datacenter=self._datacenter, servers=[each.id for each in servers], addresses=[each.address for each in servers]
        )
        tokens = {server_id: reply.token for server_id, reply in replies.items() if reply.token}
        await asyncio.gather(*(self._call(each, msgspec.structs.replace(request, token=tokens[each])) for each in tokens))

    async def _call(self, server_id: ServerId, request: BootstrapRequest) -> BootstrapReply | None:
        """Send a bootstrap request to a server, and return its reply, or None if the call fails.

        The next attempt repeats the call.
        """
        try:
            return await self._pool.call(
                self._address_of(server_id), methods.STATUS_BOOTSTRAP, request, timeout=_PROPOSAL_TIMEOUT
            )
        except (NoReply, RpcError, OSError) as error:
            self._log.debug("founder does not reply", extra=fields(server=server_id, error=describe_error(error)))
            return None

    def _set_waiting_for(self, reason: str) -> None:
        previous = self._reason
        self._reason = reason
        # The other servers may have created the cluster while this attempt waited for their replies.
        if reason != previous and self.waiting_for:
            self._log.info("cluster not created yet", extra=fields(reason=reason))


def _knows_election(reply: BootstrapReply) -> bool:
    return bool(reply.peers) and not reply.founders
