"""Changes of the Raft configuration and of the leader that clients of etcd's API request."""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from discovery.features.etcd.schema import ETCD_MEMBER, EtcdMemberRequest, EtcdReply
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.backend import derive_id
from discovery.features.etcd.state.errors import EtcdError
from discovery.model.errors import NoLeader
from discovery.model.identifiers import ServerId
from discovery.server.execution.dispatch import LeaderLink
from discovery.server.leader.autopilot import Autopilot, Observation
from discovery.server.replication.replica import Replica
from discovery.telemetry import fields

_MIN_REPLY_SECONDS: Final = 1.5
_POLL_SECONDS: Final = 0.05


class Membership:
    """Executes `EtcdMemberRequest`s one at a time, so that concurrent removals cannot break the quorum."""

    def __init__(self, replica: Replica, autopilot: Autopilot, link: LeaderLink, *, has_acls: bool, log: logging.Logger) -> None:
        self._replica = replica
        self._autopilot = autopilot
        self._link = link
        self._has_acls = has_acls
        self._log = log
        self._lock = asyncio.Lock()
        self.start_leaving: Callable[[], object] | None = None
        """Makes this agent leave the cluster and exit. None: etcd's API is off here."""

    async def execute(self, request: EtcdMemberRequest) -> None:
        """Execute a request. Raises `EtcdError` and `DiscoveryError`; after `NoLeader`, the caller tries again."""
        if self._has_acls:
            # etcd's root user is no substitute for a token: while authentication is off, any client can create that user.
            raise EtcdError(errors.SERVERS_NEED_TOKEN)
        if request.action == "leave":
            self._leave(request.member_id)
            return
        async with self._lock:
            await self._replica.read_barrier()
            target = next((each for each in self._autopilot.observe() if derive_id(each.server.id) == request.member_id), None)
            if request.action == "lead":
                await self._move_leader(target)
            elif target is None:
                raise EtcdError(errors.MEMBER_NOT_FOUND)
            elif request.action == "promote":
                await self._promote(target)
            else:
                await self._remove(target, request.datacenter)

    async def _move_leader(self, target: Observation | None) -> None:
        if target is None or not target.server.voter:
            raise EtcdError(errors.BAD_LEADER_TRANSFEREE)
        if not target.status.leader:
            await self._replica.transfer_leadership(target.server.id)
            # The next leader confirms that it is the target.
            raise NoLeader

    async def _promote(self, target: Observation) -> None:
        if target.server.voter:
            raise EtcdError(errors.NOT_LEARNER)
        if not (target.status.healthy and target.status.may_vote):
            raise EtcdError(errors.LEARNER_NOT_READY)
        self._log.info("promoting server for an etcd client", extra=fields(name=target.status.name, id=target.server.id))
        await self._replica.add_server(target.server.id, target.server.address, voter=True)

    async def _remove(self, target: Observation, datacenter: str) -> None:
        server = target.server
        running, up_to_date = await self._probe_servers()
        self._require_quorum_without(server.id, up_to_date)
        if target.status.leader:
            candidates = up_to_date.intersection(self._replica.configuration.voters()) - {server.id}
            await self._replica.transfer_leadership(min(candidates))
            raise NoLeader
        if server.id in running:
            # The leader would add a server again that stays in the gossip pool.
            request = EtcdMemberRequest(
                datacenter=datacenter,
                token=self._replica.configuration.cluster_id,
                action="leave",
                member_id=derive_id(server.id),
            )
            raise_refusal(await self._link.call(server.address, ETCD_MEMBER, request))
            await self._replica.remove_server(server.id)
        else:
            await self._autopilot.remove_failed(target.status)
        self._log.info("server removed for an etcd client", extra=fields(name=target.status.name, id=server.id))

    async def _probe_servers(self) -> tuple[set[ServerId], set[ServerId]]:
        """Return the servers that reply in Raft from now on, and the subset that has stored all entries committed so far.

        Recent contact would include a server that has just failed. A server with a full disk replies, but stores nothing.
        """
        replica, started, committed = self._replica, time.monotonic(), self._replica.commit_index
        while True:
            await asyncio.sleep(_POLL_SECONDS)
            await replica.read_barrier()
            servers, elapsed = set(replica.configuration.ids()), time.monotonic() - started
            running = {each for each in servers if replica.seconds_since_contact(each) <= elapsed}
            up_to_date = {each for each in running if replica.follower_state(each)[0] >= committed}
            if up_to_date == servers or elapsed >= max(_MIN_REPLY_SECONDS, replica.timings.election_timeout / 2):
                return running, up_to_date

    def _require_quorum_without(self, removed: ServerId, up_to_date: set[ServerId]) -> None:
        voters = [each for each in self._replica.configuration.voters() if each != removed]
        if not voters:
            raise EtcdError(errors.NOT_ENOUGH_MEMBERS)
        if len(up_to_date.intersection(voters)) <= len(voters) // 2:
            raise EtcdError(errors.UNHEALTHY)

    def _leave(self, member_id: int) -> None:
        if member_id != derive_id(self._replica.server_id):
            raise EtcdError(errors.MEMBER_NOT_FOUND)
        if self.start_leaving is None:
            raise EtcdError(errors.NOT_REMOVABLE)
        self._log.warning("an etcd client has removed this server, the agent will exit")
        self.start_leaving()


def raise_refusal(reply: EtcdReply) -> None:
    """Raise `EtcdError` if another server has refused an `EtcdMemberRequest`."""
    for result in o.decode_results(reply.results):
        if isinstance(result, o.Failure):
            raise EtcdError(result)
