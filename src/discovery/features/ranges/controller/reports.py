"""Collection of server reports on the main leader. Reports are not replicated."""

import asyncio
from typing import Final

from discovery.base.errors import DiscoveryError
from discovery.base.identifiers import fold
from discovery.features.ranges.current_table import CurrentTable
from discovery.features.ranges.logic.deadlines import Deadlines
from discovery.features.ranges.logic.prefixes import list_small_neighbours
from discovery.features.ranges.logic.survey import ServerView, Survey
from discovery.features.ranges.schema.control import RANGE_REPORT, ReplicaReport, ServerReport
from discovery.model.rpc.requests import Request
from discovery.raft.messages import Server
from discovery.server.context import ServerContext
from discovery.tasks import runtime

_MIN_TIMEOUT_SECONDS: Final = 3.0


class Reports:
    """Latest reports from the servers in the main group's Raft configuration. Only those servers are given replicas."""

    def __init__(self, server: ServerContext, table: CurrentTable) -> None:
        self._server = server
        self._table = table
        self._round = asyncio.Lock()
        self._servers: dict[str, ServerView] = {}
        self._replicas: dict[int, ReplicaReport] = {}
        self._deadlines = Deadlines()
        self._small_since: dict[str, float] = {}
        """Monotonic time since which two adjacent ranges have been small enough to merge, by their boundary key."""
        self._needless_boundaries: set[str] = set()
        self.are_known = False
        """Whether reports have been collected since the last call to `forget`."""

    def forget(self) -> None:
        """Discard the state that goes stale once reports are no longer collected."""
        self._replicas = {}
        self.are_known = False
        self._deadlines.reset()
        self._small_since = {}
        self._needless_boundaries = set()

    def get_survey(self) -> Survey:
        """Return the current table with the latest reports."""
        table = self._table.get()
        deadlines = self._deadlines
        return Survey(table, self._servers, self._replicas, deadlines.overdue, self._needless_boundaries, deadlines.avoided_until)

    async def collect(self) -> None:
        """Ask all servers for new reports."""
        async with self._round:
            peers = self._server.replica.configuration.servers
            replies = await asyncio.gather(*map(self._request_report, peers))
            self._replicas = {each.id: each for reply in replies if reply is not None for each in reply.replicas}
            self._update_servers({peer.id: reply for peer, reply in zip(peers, replies, strict=True)})
            self._deadlines.update(self.get_survey(), runtime.monotonic(), self._server.agent_options.ranges.repair_after)
            self._update_boundaries()
            self.are_known = True

    async def _request_report(self, peer: Server) -> ServerReport | None:
        server = self._server
        request = Request(datacenter=server.options.datacenter)
        try:
            async with asyncio.timeout(max(_MIN_TIMEOUT_SECONDS, server.replica.timings.election_timeout)):
                return await server.leader_link.call(server.members.address_of(peer.id), RANGE_REPORT, request)
        except DiscoveryError, TimeoutError:
            return None

    def _update_servers(self, replies: dict[str, ServerReport | None]) -> None:
        """Update the server views. A server that is down keeps its name and zone as long as gossip or the table lists it."""
        server = self._server
        previous = self.get_survey()
        names: dict[str, str] = {each.id: each.name for each in server.members.list_servers()}
        holders = {each.server: each.server_name for row in previous.table.ranges for each in row.replicas}
        running_names = {fold(names[server_id]) for server_id, reply in replies.items() if reply and server_id in names}
        voters = server.replica.configuration.voters()
        self._servers = {}
        for server_id in sorted({*replies, *names, *holders}):
            known = previous.servers.get(server_id) or ServerView(server_id, holders.get(server_id) or server_id)
            name = names.get(server_id, known.name)
            if reply := replies.get(server_id):
                view = ServerView(server_id, name, reply.zone, reply.processes, is_up=True, is_leaving=reply.is_leaving)
            else:
                view = known._replace(name=name, is_up=False, is_removed=server_id not in replies or fold(name) in running_names)
            self._servers[server_id] = view._replace(is_voter=server_id in voters)

    def _update_boundaries(self) -> None:
        now = runtime.monotonic()
        survey = self.get_survey()
        keys = (key for prefix in survey.table.prefixes for key, _, _ in list_small_neighbours(survey, prefix))
        self._small_since = {key: self._small_since.get(key, now) for key in keys}
        merge_after = self._server.agent_options.ranges.merge_after
        self._needless_boundaries = {key for key, since in self._small_since.items() if now - since >= merge_after}
