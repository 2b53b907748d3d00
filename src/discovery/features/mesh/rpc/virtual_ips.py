"""Endpoints for virtual IPs."""

from functools import partial

from discovery.acl.permissions import MESH, SERVICE
from discovery.base.errors import InvalidRequest
from discovery.features.mesh import schema
from discovery.features.mesh.leader.virtual_ips import VirtualIpAllocator
from discovery.features.mesh.state import State as MeshState
from discovery.features.mesh.state.virtual_ips import parse_manual_ip
from discovery.model.mesh.gateway_services import Named
from discovery.model.mesh.virtual_ips import INTERNAL_VIRTUAL_IP, ServiceVirtualIps, VirtualIp
from discovery.model.query_results import QueryResult
from discovery.server.access.call import READ, SERVERS_ONLY, WRITE, Call, Rule, keep, requires
from discovery.server.context import ServerContext
from discovery.server.execution.store_reads import as_list
from discovery.tasks import keep_running


def install(server: ServerContext) -> None:
    allocator = VirtualIpAllocator(server)
    if server.agent_options.connect.enabled:
        server.reader.follow(allocator.notice_changes)
        server.hooks.after_mesh_write.append(allocator.assign)
        server.tasks.spawn(keep_running(allocator.run))
    server.add_read(
        schema.INTERNAL_VIRTUAL_IPS,
        lambda reply: reply.services,
        lambda s, q: _to_replies(s.feature(MeshState).virtual_ips.list_all(q.peer_name)),
        rule=Rule(filter=keep(lambda reply: reply.services, _sees_addresses, SERVICE)),
    )
    server.add_read(
        INTERNAL_VIRTUAL_IP,
        lambda reply: reply.services,
        lambda s, q: _to_replies(as_list(s.catalog.virtual_ips.get(q.service_name, q.peer_name))),
        rule=Rule(
            filter=keep(lambda reply: reply.services, _sees_addresses, SERVICE),
            may_hide=lambda _store, call: not call.sees_all((SERVICE,)),
        ),
    )
    server.add_endpoint(schema.INTERNAL_SET_VIRTUAL_IPS, partial(_set_manual, allocator), rule=Rule(check=requires(MESH, WRITE)))
    server.add_endpoint(schema.INTERNAL_REPEAT_VIRTUAL_IPS, allocator.repeat, rule=SERVERS_ONLY, is_write=True)


def _to_replies(result: QueryResult[list[VirtualIp]]) -> QueryResult[list[ServiceVirtualIps]]:
    services = [ServiceVirtualIps(name=row.name, address=row.address, manual=list(row.manual)) for row in result.value]
    return QueryResult(result.index, services, result.topics)


def _sees_addresses(call: Call[object], service: ServiceVirtualIps) -> bool:
    return call.allows(SERVICE, READ, service.name)


async def _set_manual(allocator: VirtualIpAllocator, request: schema.ManualVirtualIpsRequest) -> schema.ManualVirtualIpsResponse:
    if len(request.addresses) > schema.MAX_MANUAL_IPS:
        raise InvalidRequest(f"ManualVIPs has {len(request.addresses)} addresses, expected at most {schema.MAX_MANUAL_IPS}")
    others = await allocator.set_manual(request.service, list(map(parse_manual_ip, request.addresses)))
    unassigned = [schema.UpstreamName(service_name=Named(name)) for name in others or ()]
    return schema.ManualVirtualIpsResponse(found=others is not None, unassigned_from=unassigned or None)
