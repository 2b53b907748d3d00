"""Endpoints for the operation of the cluster: Raft configuration, autopilot, leadership, and network coordinates."""

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from discovery.acl.permissions import NODE
from discovery.base.errors import DiscoveryError, InvalidRequest, RequestFailed
from discovery.base.identifiers import ServerId
from discovery.model import commands as c
from discovery.model.records import AutopilotConfig, Coordinate, RaftServer
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.access import catalog_reads
from discovery.server.access.call import OPEN, OPERATOR_READ, OPERATOR_WRITE, READ, WRITE, Call, CatalogRule, Rule, keep, requires
from discovery.server.access.catalog_writes import require_on_node
from discovery.server.context import ServerContext, answer
from discovery.server.execution.store_reads import LongCatalogRead
from discovery.state.store import StateStore
from discovery.tasks import keep_running

COORDINATE_BATCH_SIZE: Final = 640
COORDINATE_DIMENSIONS: Final = 8


def install(server: ServerContext, describe_progress: Callable[[ServerId], str]) -> None:
    """Add the operator's RPC methods. `describe_progress` returns a text that says how far a server is behind the leader."""
    server.add_endpoint(
        methods.OPERATOR_RAFT_GET_CONFIGURATION,
        partial(_get_raft_configuration, server, describe_progress),
        rule=OPERATOR_READ,
        allow_stale=True,
    )
    server.add_endpoint(
        methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS, partial(_remove_peer_by_address, server), rule=OPERATOR_WRITE
    )
    server.add_endpoint(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, partial(_remove_peer_by_id, server), rule=OPERATOR_WRITE)
    server.add_endpoint(methods.OPERATOR_TRANSFER_LEADER, partial(_transfer_leader, server), rule=OPERATOR_WRITE)
    server.add_endpoint(
        methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION,
        partial(_get_autopilot_configuration, server),
        rule=OPERATOR_READ,
        allow_stale=True,
    )
    server.add_write(
        methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION, lambda q: c.AutopilotChange(q.config, q.cas), rule=OPERATOR_WRITE
    )
    server.add_endpoint(
        methods.OPERATOR_AUTOPILOT_STATE, lambda _: server.reader.read(server.autopilot.get_state), rule=OPERATOR_READ
    )
    server.add_endpoint(
        methods.OPERATOR_SERVER_HEALTH, lambda _: server.reader.read(server.autopilot.get_health), rule=OPERATOR_READ
    )
    server.add_endpoint(methods.CATALOG_LIST_DATACENTERS, answer(server.datacenters.list_by_distance), rule=OPEN, any_server=True)
    server.add_endpoint(
        methods.COORDINATE_LIST_DATACENTERS, answer(server.datacenters.list_coordinates), rule=OPEN, any_server=True
    )
    server.add_catalog_read(
        methods.COORDINATE_LIST_NODES,
        lambda reply: reply.coordinates,
        LongCatalogRead(lambda s, q: s.coordinates.list_all()),
        rule=CatalogRule(filter=keep(lambda reply: reply.coordinates, catalog_reads.sees_node, NODE)),
    )
    server.add_read(
        methods.COORDINATE_NODE,
        lambda reply: reply.coordinates,
        lambda s, q: s.coordinates.list_for_node(q.node),
        rule=Rule(check=requires(NODE, READ, lambda request: request.node)),
    )
    updates = _CoordinateUpdates(server)
    server.add_endpoint(
        methods.COORDINATE_UPDATE,
        updates.add,
        rule=Rule(check=_check_coordinate_update),
    )
    server.tasks.spawn(keep_running(updates.write_regularly))


async def _get_raft_configuration(
    server: ServerContext, describe_progress: Callable[[ServerId], str], _request: r.DCSpecificRequest
) -> r.RaftConfigurationResponse:
    names = {peer.id: peer.name for peer in server.members.list_servers()}
    leader = server.replica.freshness.leader_id
    return r.RaftConfigurationResponse(
        servers=[
            RaftServer(
                id=peer.id,
                node=names.get(peer.id, "(unknown)"),
                address=peer.address,
                leader=peer.id == leader,
                protocol_version="3",
                voter=peer.voter,
                last_index=server.replica.followers.find_progress(peer.id)[0],
                progress=describe_progress(peer.id),
            )
            for peer in server.replica.configuration.servers
        ],
    )


async def _remove_peer_by_address(server: ServerContext, request: r.RaftRemovePeerRequest) -> r.Empty:
    for peer in server.replica.configuration.servers:
        if peer.address == request.address:
            return await _remove_peer(server, peer.id)
    raise InvalidRequest(f'address "{request.address}" was not found in the Raft configuration')


async def _remove_peer_by_id(server: ServerContext, request: r.RaftRemovePeerRequest) -> r.Empty:
    return await _remove_peer(server, _require_peer(server, request.id))


async def _remove_peer(server: ServerContext, server_id: ServerId) -> r.Empty:
    if need := server.autopilot.other_groups.explain_need(server_id):
        raise InvalidRequest(need)
    await server.replica.changes.remove_server(server_id)
    return r.Empty()


async def _transfer_leader(server: ServerContext, request: r.TransferLeaderRequest) -> r.TransferLeaderResponse:
    """Transfer leadership. If the target does not take over in time, this server remains the leader and the request fails."""
    await server.replica.transfer_leadership(_require_peer(server, request.id) if request.id else None)
    return r.TransferLeaderResponse(success=True)


def _require_peer(server: ServerContext, text: str) -> ServerId:
    """Return the id of a server from a request. Reject it if the Raft configuration does not contain the server."""
    server_id = ServerId(text)
    if server.replica.configuration.get(server_id) is None:
        raise InvalidRequest(f'id "{server_id}" was not found in the Raft configuration')
    return server_id


async def _get_autopilot_configuration(server: ServerContext, _request: r.DCSpecificRequest) -> AutopilotConfig:
    result = await server.reader.read(lambda store: store.autopilot.get())
    if result.value is None:
        # A new cluster has no configuration until its first leader writes one.
        result = await server.blocking_queries.run(
            lambda store: store.autopilot.get(), result.index or 1, server.options.rpc_hold_time
        )
    if result.value is None:
        raise RequestFailed("autopilot config not initialized yet")
    return result.value


class _CoordinateUpdates:
    """Coordinates that the leader has received and not written yet."""

    def __init__(self, server: ServerContext) -> None:
        self._replica = server.replica
        self._update_period = server.options.coordinate_update_period
        self._updates: dict[tuple[str, str], Coordinate] = {}

    async def write_regularly(self) -> None:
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

    async def add(self, request: r.CoordinateUpdateRequest) -> r.Empty:
        coordinate = request.coord
        if coordinate is None or len(coordinate.vec) != COORDINATE_DIMENSIONS or not _is_finite(coordinate):
            raise InvalidRequest("incompatible coordinate")
        self._updates[(request.node, request.segment)] = coordinate
        return r.Empty()


def _check_coordinate_update(store: StateStore, call: Call[r.CoordinateUpdateRequest]) -> None:
    require_on_node(store, call, NODE, WRITE, call.request.node)


def _is_finite(coordinate: Coordinate) -> bool:
    return all(map(math.isfinite, (*coordinate.vec, coordinate.error, coordinate.adjustment, coordinate.height)))
