"""`/v1/operator/` and `/v1/status/`: Raft configuration, autopilot, and usage of the catalog."""

from typing import Final

import msgspec

from discovery.base.errors import InvalidRequest
from discovery.http.openapi.operation import COMMON, CONSISTENCY, READ, documented
from discovery.http.request.context import DONE, RequestContext
from discovery.http.request.json_body import Decoder
from discovery.http.request.query_string import parse_uint
from discovery.http.response.reply import Reply
from discovery.http.routes import Route
from discovery.model.records import AutopilotConfig, Record
from discovery.model.rpc import methods
from discovery.model.rpc.datacenter_replication import ReplicationReport
from discovery.model.rpc.requests import (
    AutopilotSetRequest,
    AutopilotState,
    DCSpecificRequest,
    OperatorHealthReply,
    QueryOptions,
    RaftConfigurationResponse,
    RaftRemovePeerRequest,
    Request,
    ServiceUsage,
    TransferLeaderRequest,
    TransferLeaderResponse,
)
from discovery.model.rpc.state_comparison import ComparedServer, RepairRequest, StateComparison
from discovery.syntax.field_names import always

from .access import server_decides

_autopilot_body: Final = Decoder(AutopilotConfig)


def _build_request(context: RequestContext) -> DCSpecificRequest:
    return DCSpecificRequest(**context.query_options())


@documented("Reads the Raft configuration.", params=(*COMMON, *CONSISTENCY), reply=RaftConfigurationResponse)
async def read_raft_configuration(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_RAFT_GET_CONFIGURATION, _build_request(context)))


@documented("Removes a server from the Raft configuration.", params=(*COMMON, "id", "address"))
async def remove_raft_peer(context: RequestContext) -> Reply:
    by_id = "id" in context.params
    by_address = "address" in context.params
    if not by_id and not by_address:
        raise InvalidRequest("Must specify either ?id with the server's ID or ?address with IP:port of peer to remove")
    if by_id and by_address:
        raise InvalidRequest("Must specify only one of ?id or ?address")
    method = methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID if by_id else methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS
    request = RaftRemovePeerRequest(
        id=context.params.get("id"), address=context.params.get("address"), **context.request_fields()
    )
    await context.call(method, request)
    return DONE


@documented("Transfers leadership to another server.", params=(*COMMON, "id"), reply=TransferLeaderResponse)
async def transfer_leader(context: RequestContext) -> Reply:
    request = TransferLeaderRequest(id=context.params.get("id"), **context.request_fields())
    return context.json_reply(await context.call(methods.OPERATOR_TRANSFER_LEADER, request))


@documented("Returns the result of the leader's latest consistency check.", params=COMMON, reply=StateComparison)
async def read_comparison(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_STATE_COMPARISON, _build_request(context)))


@documented(
    "Runs a consistency check that compares the servers' data at the same Raft index.", params=COMMON, reply=StateComparison
)
async def compare_states(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_STATE_COMPARE, Request(**context.request_fields())))


@documented(
    "Starts repairing a server whose data has diverged from the majority.", params=(*COMMON, "node"), reply=ComparedServer
)
async def repair_state(context: RequestContext) -> Reply:
    if not (node := context.params.get("node")):
        raise InvalidRequest("Missing ?node with the name or the ID of the server")
    request = RepairRequest(node=node, **context.request_fields())
    return context.json_reply(await context.call(methods.OPERATOR_STATE_REPAIR, request))


@documented(
    "Returns the status of replication from the primary datacenter, including lag and errors.",
    params=COMMON,
    reply=ReplicationReport,
)
async def read_replication_report(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_REPLICATION, _build_request(context)))


@documented("Allows a secondary datacenter to replicate from a rebuilt primary datacenter.", params=COMMON)
async def accept_primary(context: RequestContext) -> Reply:
    await context.call(methods.OPERATOR_ACCEPT_PRIMARY, Request(**context.request_fields()))
    return DONE


@documented("Reads the autopilot configuration.", params=(*COMMON, *CONSISTENCY), reply=AutopilotConfig)
async def read_autopilot_configuration(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, _build_request(context)))


@documented("Updates the autopilot configuration.", params=(*COMMON, "cas"), body=AutopilotConfig, reply=bool)
async def update_autopilot_configuration(context: RequestContext) -> Reply:
    config = await context.decode_body(_autopilot_body, "Error parsing autopilot config: ")
    cas = "cas" in context.params
    if cas:
        try:
            index = parse_uint(context.params.get("cas"))
        except InvalidRequest as error:
            raise InvalidRequest(f"Error parsing cas value: {error.text}") from None
        config = msgspec.structs.replace(config, modify_index=index)
    request = AutopilotSetRequest(config=config, cas=cas, **context.request_fields())
    return context.boolean_reply(await context.call(methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION, request))


@documented("Returns the cluster's autopilot state.", params=(*COMMON, *CONSISTENCY), reply=AutopilotState)
async def read_autopilot_state(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.OPERATOR_AUTOPILOT_STATE, _build_request(context)))


class Usage(Record, frozen=True, kw_only=True):
    """Usage of the catalog by datacenter."""

    usage: dict[str, ServiceUsage]
    index: int
    last_contact: int
    known_leader: bool
    consistency_level: str
    not_modified: bool = always(bool)
    backend: int = always(int)
    results_filtered_by_acls: bool = msgspec.field(name="ResultsFilteredByACLs", default_factory=bool)


@documented("Counts the nodes, services and service instances in the catalog.", params=(*READ, "global"), reply=Usage)
async def read_usage(context: RequestContext) -> Reply:
    """Return the counts. A blocking query waits for changes in one datacenter only, because indexes are not comparable."""
    request = QueryOptions(**context.query_options())
    counted = await context.call(methods.INTERNAL_USAGE, request)
    usage = {context.datacenter: counted.usage}
    if "global" in context.params:
        for datacenter in await context.call(methods.CATALOG_LIST_DATACENTERS, QueryOptions(**context.request_fields())):
            if datacenter not in usage:
                remote = msgspec.structs.replace(request, datacenter=datacenter, min_query_index=0)
                usage[datacenter] = (await context.call(methods.INTERNAL_USAGE, remote)).usage
    reply = Usage(
        usage=usage,
        index=counted.index,
        last_contact=counted.last_contact // 10**6,
        known_leader=counted.known_leader,
        consistency_level=counted.consistency_level,
    )
    return await context.query_reply(reply, counted)


@documented("Returns the health of each server.", params=(*COMMON, *CONSISTENCY), reply=OperatorHealthReply)
async def read_autopilot_health(context: RequestContext) -> Reply:
    reply = await context.call(methods.OPERATOR_SERVER_HEALTH, _build_request(context))
    return context.json_reply(reply, status=200 if reply.healthy else 429)


@documented("Returns the Raft leader's address.", params=(*COMMON, *CONSISTENCY), reply=str)
async def read_leader(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.STATUS_LEADER, DCSpecificRequest(**context.query_options())))


@documented("Lists the Raft peers' addresses.", params=(*COMMON, *CONSISTENCY), reply=list[str])
async def list_peers(context: RequestContext) -> Reply:
    return context.json_reply(await context.call(methods.STATUS_PEERS, DCSpecificRequest(**context.query_options())))


ROUTES: Final = (
    Route("/v1/status/leader", {"GET": read_leader}, server_decides),
    Route("/v1/status/peers", {"GET": list_peers}, server_decides),
    Route("/v1/operator/raft/configuration", {"GET": read_raft_configuration}, server_decides),
    Route("/v1/operator/raft/peer", {"DELETE": remove_raft_peer}, server_decides),
    Route("/v1/operator/raft/transfer-leader", {"POST": transfer_leader}, server_decides, originals=("/v1/operator/raft/peer",)),
    Route(
        "/v1/operator/state/comparison",
        {"GET": read_comparison, "PUT": compare_states},
        server_decides,
        originals=("/v1/operator/raft/configuration",),
    ),
    Route("/v1/operator/state/repair", {"PUT": repair_state}, server_decides, originals=("/v1/operator/raft/peer",)),
    Route(
        "/v1/operator/replication",
        {"GET": read_replication_report},
        server_decides,
        originals=("/v1/operator/raft/configuration",),
    ),
    Route(
        "/v1/operator/replication/accept-primary", {"PUT": accept_primary}, server_decides, originals=("/v1/operator/raft/peer",)
    ),
    Route(
        "/v1/operator/autopilot/configuration",
        {"GET": read_autopilot_configuration, "PUT": update_autopilot_configuration},
        server_decides,
    ),
    Route("/v1/operator/autopilot/health", {"GET": read_autopilot_health}, server_decides),
    Route(
        "/v1/operator/autopilot/state",
        {"GET": read_autopilot_state},
        server_decides,
        originals=("/v1/operator/autopilot/health", "/v1/operator/raft/configuration"),
    ),
    Route(
        "/v1/operator/usage",
        {"GET": read_usage},
        server_decides,
        meta_on_error=True,
        originals=("/v1/catalog/nodes", "/v1/catalog/services"),
    ),
)
