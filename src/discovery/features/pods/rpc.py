"""Decisions of a server whether it is ready, and whether it may stop.

Kubernetes ignores the disruption budget when it scales, updates or deletes pods. So a voter that is told to stop first marks
itself as stopping, and then asks the others. It stops if those without that mark are a majority, in the main group and in each
range in which it votes. Otherwise it removes its mark and tries again. Of two servers that try at once, at least one sees the
mark of the other, whichever server leads.
"""

import asyncio
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import ServerId
from discovery.model.rpc.requests import Request
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.context import ServerContext
from discovery.state.store import StateStore
from discovery.telemetry import fields

from .schema import POD_STATUS, PodStatus, Quorum

_REPLY_SECONDS: Final = 1.0
"""Time in which a working server replies. Autopilot's limit is shorter, and would make the pods of a busy node flap."""
_RETRY_SECONDS: Final = (0.1, 0.6)
"""Range of the random pause after which a server asks again whether it may stop."""
_NO_LEADER: Final = "this server reaches no leader"


class ServerPod:
    def __init__(self, server: ServerContext) -> None:
        self._server = server
        self._id = server.replica.server_id
        self._is_stopping = False

    async def get_status(self) -> PodStatus:
        quorum = await self._server.reader.read(self._observe) if self._server.replica.leader_ready else None
        return PodStatus(id=self._id, is_stopping=self._is_stopping, quorum=quorum)

    def _observe(self, store: StateStore) -> Quorum | None:
        server = self._server
        # The read may have waited.
        if not server.replica.leader_ready:
            return None
        peers = server.replica.configuration.servers
        has_zones = bool(server.autopilot.get_settings(store).redundancy_zone_tag)
        standbys = [peer.id for peer in peers if not peer.voter]
        if standbys and not has_zones:
            replicas = {each.id for each in server.members.list_servers() if not each.voter}
            standbys = [each for each in standbys if each in replicas]
        return Quorum(
            voters=tuple(peer.id for peer in peers if peer.voter),
            standbys=tuple(standbys),
            current=tuple(peer.id for peer in peers if peer.id == self._id or self._is_current(store, peer.id)),
            ranges=tuple(sorted(set(server.autopilot.other_groups.list_members()))),
        )

    def _is_current(self, store: StateStore, server_id: ServerId) -> bool:
        replica = self._server.replica
        # The index is 0 until the server has replied to this leader, and while it is being rebuilt.
        index, silent_seconds = replica.followers.find_progress(server_id)
        return (
            index > 0
            and replica.handover.find_problem(server_id) is None
            and silent_seconds <= _REPLY_SECONDS + replica.timings.heartbeat_interval
            and replica.followers.count_trailing_entries(server_id)
            <= self._server.autopilot.get_settings(store).max_trailing_logs
        )

    async def _ask(self, server_id: ServerId | None) -> PodStatus | None:
        """Return the status of a server, or None if it does not reply."""
        server = self._server
        if server_id == self._id:
            return await self.get_status()
        if server_id is None or not (address := server.members.address_of(server_id)):
            return None
        try:
            async with asyncio.timeout(_REPLY_SECONDS + server.dialer.connect_seconds):
                status = await server.leader_link.call(address, POD_STATUS, Request(datacenter=server.options.datacenter))
        except DiscoveryError, TimeoutError:
            return None
        # Another pod may have the address by now.
        return status if status.id == server_id else None

    async def _read_quorum(self) -> Quorum | None:
        status = await self._ask(self._server.replica.freshness.leader_id)
        return status.quorum if status else None

    async def explain_unready(self) -> str:
        """Return why this server is not ready, or an empty text."""
        quorum = await self._read_quorum()
        return quorum.explain_unready(self._id) if quorum else _NO_LEADER

    async def wait_until_dispensable(self) -> None:
        """Wait until the cluster keeps its quorum without this server, but at most for `pod.stop_timeout`."""
        log = self._server.log
        seconds = self._server.agent_options.pod.stop_timeout
        reason = ""
        try:
            async with asyncio.timeout(seconds):
                while need := await self._explain_need():
                    self._is_stopping = False
                    if need != reason:
                        log.info("delaying the stop to keep the quorum", extra=fields(reason=need, timeout_seconds=seconds))
                    reason = need
                    await asyncio.sleep(self._server.rng.uniform(*_RETRY_SECONDS))
        except TimeoutError:
            log.warning("stopping after pod.stop_timeout, the cluster may have no leader until more servers run")
        self._is_stopping = True

    async def _explain_need(self) -> str:
        """Return why this server must continue, or an empty text. It may be marked as stopping in both cases."""
        voters = self._server.replica.configuration.voters()
        is_main_voter = self._id in voters and len(voters) > 1
        if (quorum := await self._read_quorum()) is None:
            return _NO_LEADER if is_main_voter else ""
        ranges = [each for each in quorum.ranges if self._id in each.voters and len(each.voters) > 1]
        # This also holds for a server that lags, because the leader may have no quorum without it.
        self._is_stopping = True
        working = quorum.list_current_voters() if is_main_voter else []
        asked = sorted({*working, *(server for each in ranges for server in each.working)})
        replies = await asyncio.gather(*(self._ask(ServerId(each)) for each in asked))
        staying = {reply.id for reply in replies if reply and not reply.is_stopping}
        if is_main_voter and not quorum.is_majority(staying.intersection(working)):
            return "the other voters that work are not a majority"
        return "" if all(each.has_quorum_among(staying) for each in ranges) else "a range has no quorum without this server"


def install(server: ServerContext) -> ServerPod:
    pod = ServerPod(server)
    server.add_endpoint(POD_STATUS, lambda _: pod.get_status(), rule=SERVERS_ONLY, any_server=True)
    return pod
