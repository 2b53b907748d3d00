"""Endpoints for the operation of the cluster: Raft configuration, autopilot, leadership, and network coordinates."""

import asyncio
import math
from collections.abc import Callable, Iterable
from typing import Final

from discovery.model import commands as c
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.errors import DiscoveryError, InvalidRequest, RequestFailed
from discovery.model.identifiers import ServerId
from discovery.model.records import AutopilotConfig, Coordinate, RaftServer
from discovery.model.server_members import Member, find_servers
from discovery.server.leader.autopilot import Autopilot
from discovery.server.replication.replica import Replica
from discovery.state.store import StateStore

from .blocking_queries import BlockingQueries
from .datacenters import Datacenters
from .dispatch import Dispatcher

COORDINATE_UPDATE_PERIOD: Final = 5.0
"""Seconds between two commands that write the collected coordinates."""
COORDINATE_BATCH_SIZE: Final = 640
COORDINATE_DIMENSIONS: Final = 8


class OperatorEndpoints:
    """`members` returns the LAN pool. `hold_time` is the time in seconds that a request waits for the first configuration."""

    def __init__(
        self,
        *,
        replica: Replica,
        store: StateStore,
        autopilot: Autopilot,
        describe_progress: Callable[[ServerId], str],
        blocking_queries: BlockingQueries,
        datacenter: str,
        members: Callable[[], Iterable[Member]],
        hold_time: float,
    ) -> None:
        self._replica = replica
        self._store = store
        self._autopilot = autopilot
        self._describe_progress = describe_progress
        self._blocking_queries = blocking_queries
        self._datacenter = datacenter
        self._members = members
        self._hold_time = hold_time

    def add_to(self, dispatcher: Dispatcher) -> None:
        add = dispatcher.add_endpoint
        add(methods.OPERATOR_RAFT_GET_CONFIGURATION, self._get_raft_configuration, allow_stale=True)
        add(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS, self._remove_peer_by_address)
        add(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, self._remove_peer_by_id)
        add(methods.OPERATOR_TRANSFER_LEADER, self._transfer_leader)
        add(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, self._get_autopilot_configuration, allow_stale=True)
        add(methods.OPERATOR_AUTOPILOT_STATE, self._get_autopilot_state)
        add(methods.OPERATOR_SERVER_HEALTH, self._get_server_health)

    # --- Raft ---

    async def _get_raft_configuration(self, _request: r.DCSpecificRequest) -> r.RaftConfigurationResponse:
        names = {server.id: server.name for server in find_servers(self._members(), self._datacenter)}
        leader = self._replica.leader_id
        return r.RaftConfigurationResponse(
            servers=[
                RaftServer(
                    id=server.id,
                    node=names.get(server.id, "(unknown)"),
                    address=server.address,
                    leader=server.id == leader,
                    protocol_version="3",
                    voter=server.voter,
                    progress=self._describe_progress(server.id),
                )
                for server in self._replica.configuration.servers
            ],
        )

    async def _remove_peer_by_address(self, request: r.RaftRemovePeerRequest) -> r.Empty:
        for server in self._replica.configuration.servers:
            if server.address == request.address:
                await self._replica.remove_server(server.id)
                return r.Empty()
        raise InvalidRequest(f'address "{request.address}" was not found in the Raft configuration')

    async def _remove_peer_by_id(self, request: r.RaftRemovePeerRequest) -> r.Empty:
        await self._replica.remove_server(self._require_peer(request.id))
        return r.Empty()

    async def _transfer_leader(self, request: r.TransferLeaderRequest) -> r.TransferLeaderResponse:
        """Transfer leadership. If the target does not take over in time, this server remains the leader and the request fails."""
        await self._replica.transfer_leadership(self._require_peer(request.id) if request.id else None)
        return r.TransferLeaderResponse(success=True)

    def _require_peer(self, text: str) -> ServerId:
        """Return the id of a server from a request. Refuse it if the Raft configuration does not contain the server."""
        server_id = ServerId(text)
        if self._replica.configuration.get(server_id) is None:
            raise InvalidRequest(f'id "{server_id}" was not found in the Raft configuration')
        return server_id

    # --- Autopilot ---

    async def _get_autopilot_configuration(self, _request: r.DCSpecificRequest) -> AutopilotConfig:
        result = self._store.autopilot.get()
        if result.value is None:
            # A new cluster has no configuration until its first leader writes one.
            result = await self._blocking_queries.run(lambda: self._store.autopilot.get(), result.index or 1, self._hold_time)
        if result.value is None:
            raise RequestFailed("autopilot config not initialized yet")
        return result.value

    async def _get_autopilot_state(self, _request: r.DCSpecificRequest) -> r.AutopilotState:
        return self._autopilot.get_state()

    async def _get_server_health(self, _request: r.DCSpecificRequest) -> r.OperatorHealthReply:
        return self._autopilot.get_health()


class CoordinateEndpoints:
    """Datacenters and network coordinates. `update_period` is the time in seconds between writes of the coordinates."""

    def __init__(self, *, replica: Replica, datacenters: Datacenters, update_period: float) -> None:
        self._replica = replica
        self._datacenters = datacenters
        self._update_period = update_period
        self._updates: dict[tuple[str, str], Coordinate] = {}

    def add_to(self, dispatcher: Dispatcher) -> None:
        dispatcher.add_endpoint(methods.CATALOG_LIST_DATACENTERS, self._list_datacenters, any_server=True)
        dispatcher.add_endpoint(methods.COORDINATE_LIST_DATACENTERS, self._list_coordinates, any_server=True)
        dispatcher.add_endpoint(methods.COORDINATE_UPDATE, self._update)

    async def write_updates(self) -> None:
        """Write the received coordinates periodically, many in one command. Runs until it is cancelled."""
        while True:
            await asyncio.sleep(self._update_period)
            if not self._replica.leader_ready:
                self._updates.clear()
                continue
            batch = [(node, segment, coord) for (node, segment), coord in self._updates.items()][:COORDINATE_BATCH_SIZE]
            self._updates.clear()
            if batch:
                try:
                    await self._replica.propose(c.CoordinateBatch(batch))
                except DiscoveryError:
                    # All agents send their coordinates again within seconds.
                    continue

    async def _list_datacenters(self, _request: r.QueryOptions) -> list[str]:
        return self._datacenters.list_by_distance()

    async def _list_coordinates(self, _request: r.Empty) -> list[r.DatacenterMap]:
        return self._datacenters.list_coordinates()

    async def _update(self, request: r.CoordinateUpdateRequest) -> r.Empty:
        coordinate = request.coord
        if coordinate is None or len(coordinate.vec) != COORDINATE_DIMENSIONS or not _is_finite(coordinate):
            raise InvalidRequest("incompatible coordinate")
        self._updates[(request.node, request.segment)] = coordinate
        return r.Empty()


def _is_finite(coordinate: Coordinate) -> bool:
    return all(map(math.isfinite, (*coordinate.vec, coordinate.error, coordinate.adjustment, coordinate.height)))
