"""Status endpoints, which every server executes itself."""

from discovery.model import methods
from discovery.model.errors import NoLeader
from discovery.model.identifiers import ServerId
from discovery.model.requests import DCSpecificRequest, DelaysReply, Empty, RaftStatsReply, ReadIndexRequest
from discovery.server.replication.replica import Replica

from .dispatch import Dispatcher, LeaderLink


class StatusEndpoints:
    def __init__(self, replica: Replica, leader_link: LeaderLink) -> None:
        self._leader_link = leader_link
        self._replica = replica

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.STATUS_READ_INDEX, self._confirm_read_index, any_server=True)
        dispatcher.add_endpoint(methods.STATUS_PING, self._ping, any_server=True)
        dispatcher.add_endpoint(methods.STATUS_LEADER, self._get_leader, any_server=True)
        dispatcher.add_endpoint(methods.STATUS_PEERS, self._list_peers, any_server=True)
        dispatcher.add_endpoint(methods.STATUS_RAFT_STATS, self._get_raft_stats, any_server=True)
        dispatcher.add_endpoint(methods.STATUS_DELAYS, self._get_delays, any_server=True)

    async def _get_delays(self, request: Empty) -> DelaysReply:
        """Return the delays of the leader. Wait neither for an election nor for a quorum, which may be their cause."""
        if self._replica.leader_id == self._replica.server_id:
            return self._replica.delays.report()
        if not self._replica.leader_address:
            raise NoLeader
        return await self._leader_link.call(self._replica.leader_address, methods.STATUS_DELAYS, request)

    async def _ping(self, _request: Empty) -> Empty:
        return Empty()

    async def _get_leader(self, _request: DCSpecificRequest) -> str:
        return self._replica.leader_address

    async def _list_peers(self, _request: DCSpecificRequest) -> list[str]:
        return sorted(server.address for server in self._replica.configuration.servers)

    async def _get_raft_stats(self, _request: Empty) -> RaftStatsReply:
        stats = self._replica.stats()
        return RaftStatsReply(
            last_contact=stats["last_contact"], last_term=int(stats["last_log_term"]), last_index=int(stats["last_log_index"])
        )

    async def _confirm_read_index(self, request: ReadIndexRequest) -> int:
        return await self._replica.confirm_follower_read(ServerId(request.follower), request.term)
