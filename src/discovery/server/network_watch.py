"""Detection of network faults that make a server a bad leader although its Raft heartbeats pass.

A leader without gossip would mark all other nodes as failed. A leader that followers cannot call serves no requests. Raft
notices neither. This module only measures: `handover` reports the results to the leader, and transfers the leadership.

The rule: a symptom only starts a test, and the test contacts only the voters. A healthy cluster therefore sends no extra traffic.

1. Large packets to the leader A are lost, so the requests that the follower B forwards get no reply.
2. B sends a large ping to A and to the follower C, on new connections. Twice in a row, only C replies.
3. B's own network evidently works, so B reports that it can call C but not A. A transfers the leadership to C.

Likewise, a server whose gossip probes fail pings the gossip ports of the voters. It has lost gossip if it reaches no quorum.

The symptoms alone prove nothing. Requests are also slow at an overloaded leader, and the gossip health score also rises if many
clients die or an attacker forges suspicions.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from discovery.base.identifiers import Address, ServerId, get_host
from discovery.model.rpc.methods import STATUS_PING
from discovery.model.rpc.requests import PingRequest
from discovery.model.server_members import id_of
from discovery.raft.quorum import majority
from discovery.replication.replica import Replica
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.leader_forwarder import LeaderForwarder

from .options import Gossip

_CHECK_SECONDS: Final = 1.0
_GOSSIP_CHECKS: Final = 5
"""Number of consecutive checks that must agree. They take less time than an unconfirmed suspicion needs to fail a member."""
_GOSSIP_PINGS: Final = 4
"""Number of pings to each voter in one check, so that moderate packet loss does not fail the check."""
_CALL_SECONDS: Final = 2.0
_PADDING_BYTES: Final = 10_000
"""Size of the test call and of its reply. It exceeds a jumbo frame, so that each needs a packet of the maximum size."""


@dataclass(eq=False)
class NetworkWatch:
    """Tests of this server's gossip and of its calls to the leader. The results are stored in `replica.handover`."""

    replica: Replica
    gossip: Gossip
    leader_link: LeaderForwarder
    dialer: Dialer
    address_of: Callable[[ServerId], Address]

    def _list_other_voters(self) -> list[ServerId]:
        return sorted(self.replica.configuration.voters() - {self.replica.server_id})

    def _is_majority_with(self, others: int) -> bool:
        return 1 + others >= majority(len(self.replica.configuration.voters()))

    # --- Gossip ---

    async def watch_gossip(self) -> None:
        """Keep `has_gossip` up to date until the task is cancelled."""
        results: deque[bool] = deque(maxlen=_GOSSIP_CHECKS)
        replied: set[ServerId] = set()
        while True:
            is_healthy = self.gossip.is_healthy()
            if not is_healthy:
                self._ping_voters(replied.add)
            await asyncio.sleep(_CHECK_SECONDS)
            results.append(is_healthy or self._is_majority_with(len(replied)))
            replied.clear()
            self.replica.handover.has_gossip = results[0] if results.count(results[0]) == _GOSSIP_CHECKS else None

    def _ping_voters(self, on_ack: Callable[[ServerId], None]) -> None:
        for voter in self._list_other_voters():
            # The host comes from Raft, because gossip may have forgotten the voter or list an impostor.
            host = get_host(self.address_of(voter))
            member = next((each for each in self.gossip.servers() if each.address == host and id_of(each) == voter), None)
            for _ in range(_GOSSIP_PINGS):
                self.gossip.ping(host, member.port if member else None, partial(on_ack, voter))

    # --- Calls to the leader ---

    async def watch_calls(self) -> None:
        """Keep `better_leaders` up to date until the task is cancelled."""
        link = self.leader_link
        tested_call = 0
        while True:
            answered_call = link.answered_call
            is_waiting = link.sent_call > max(answered_call, tested_call)
            await asyncio.sleep(_CHECK_SECONDS)
            if is_waiting and link.answered_call == answered_call:
                tested_call = link.sent_call
                await self._test_leader()

    async def _test_leader(self) -> None:
        """Call the voters repeatedly, until the leader replies or changes."""
        replica = self.replica
        leader = replica.freshness.leader_id
        if leader is None or replica.is_leader or await self._can_call(leader):
            return
        try:
            while replica.freshness.leader_id == leader:
                voters = self._list_other_voters()
                results = await asyncio.gather(*map(self._can_call, voters))
                replied = tuple(voter for voter, has_replied in zip(voters, results, strict=True) if has_replied)
                if leader in replied or replica.freshness.leader_id != leader:
                    return
                replica.handover.better_leaders = replied if self._is_majority_with(len(replied)) else ()
                await asyncio.sleep(_CHECK_SECONDS)
        finally:
            replica.handover.better_leaders = ()

    async def _can_call(self, server_id: ServerId) -> bool:
        # On the shared connection, the ping would wait behind other requests, and its loss would stall them.
        pool = RpcPool(self.dialer)
        timeout = _CALL_SECONDS + 4 * pool.connect_seconds
        try:
            await pool.call(self.address_of(server_id), STATUS_PING, PingRequest(padding=bytes(_PADDING_BYTES)), timeout)
        except (RpcError, NoReply) as error:
            # An error such as a rate limit is a reply too.
            return isinstance(error, RpcError)
        finally:
            await pool.close()
        return True
