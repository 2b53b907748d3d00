"""Consistency checks and repair for range replicas. They reuse `server/endpoints/state_comparison.py`."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from discovery.base.errors import DiscoveryError, NoLeader
from discovery.base.identifiers import ServerId, join_child_address
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import Request
from discovery.model.rpc.state_comparison import DIFFERS, UNKNOWN, ComparedServer, DigestRequest, RepairRequest, StateComparison
from discovery.server.access.call import SERVERS_ONLY
from discovery.server.comparisons import OtherComparison
from discovery.server.context import ServerContext
from discovery.server.endpoints.state_comparison import GroupComparer, select_for_repair

from .current_table import CurrentTable
from .process.addresses import raft_id
from .process.calls import bind_method
from .process.group import RangeGroup
from .process.group_client import GroupClient
from .schema import Range, RangeReplica

_PARALLEL_RANGES: Final = 8
"""Maximum concurrent comparisons.

Each one uses a thread in every replica's process, and takes seconds if the range has no leader.
"""


def install_replica(group: RangeGroup, restart: Callable[[], Awaitable[None]]) -> None:
    """Add the compare and repair endpoints to a replica. `restart` restarts the replica without its log."""
    host = group.host

    def find_replica(server_id: ServerId) -> RangeReplica | None:
        row = host.table.find_range(group.range_id)
        return next((each for each in (row.replicas if row else ()) if raft_id(each.id) == server_id), None)

    def name_of(server_id: ServerId) -> str:
        return (replica.server_name if (replica := find_replica(server_id)) else "") or server_id

    async def send[Reply](server_id: ServerId, method: Method[DigestRequest, Reply], request: DigestRequest) -> Reply:
        if (replica := find_replica(server_id)) is None or replica.server not in host.servers:
            raise NoLeader("its address is unknown")
        address = join_child_address(host.servers[replica.server], replica.process)
        reply: Reply = await host.groups.call_process(address, bind_method(method, group.range_id), request)
        return reply

    comparer = GroupComparer(group, send=send, name_of=name_of, restart=restart)

    async def compare(_request: Request) -> StateComparison:
        async with comparer.lock:
            return await comparer.compare()

    async def repair(request: RepairRequest) -> ComparedServer:
        async with comparer.lock:
            comparison = await comparer.compare()
            target = select_for_repair(comparison, request.node)
            await comparer.rebuild(comparison, target.id)
        return target

    group.add_endpoint(methods.OPERATOR_STATE_COMPARE, compare, rule=SERVERS_ONLY)
    group.add_endpoint(methods.OPERATOR_STATE_REPAIR, repair, rule=SERVERS_ONLY)


def install_server(server: ServerContext, table: CurrentTable, groups: GroupClient) -> None:
    """Include the ranges when the main leader compares the state of the servers."""
    limit = asyncio.Semaphore(_PARALLEL_RANGES)

    async def compare(row: Range) -> OtherComparison:
        holders: dict[str, str] = {raft_id(each.id): each.server for each in row.replicas}
        try:
            async with limit:
                result = await groups.call(row.id, methods.OPERATOR_STATE_COMPARE, Request())
        except DiscoveryError as error:
            result = StateComparison(servers=[ComparedServer(id=each, status=UNKNOWN, reason=error.text) for each in holders])
        replicas = [each for each in result.servers if each.id in holders]

        async def repair(server_id: str) -> None:
            for each in replicas:
                if holders[each.id] == server_id and each.status == DIFFERS:
                    await groups.call(row.id, methods.OPERATOR_STATE_REPAIR, RepairRequest(node=each.id))

        servers = [replace(each, id=holders[each.id]) for each in replicas]
        return OtherComparison(f"range {row.id}", replace(result, servers=servers), repair)

    async def compare_all() -> list[OtherComparison]:
        return await asyncio.gather(*(compare(row) for row in table.get().ranges if row.span and not row.phase))

    server.comparisons.other_groups.append(compare_all)
