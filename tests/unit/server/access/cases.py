"""The permissions that each RPC method requires, and a server to try them on."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest
from msgspec.structs import replace

from discovery.features.mesh.schema import CONFIG_ENTRY_APPLY, INTENTION_APPLY, IntentionRequest
from discovery.model.acl import AccessDecisionsRequest, TokenUseRequest
from discovery.model.records import (
    AutopilotConfig,
    Coordinate,
    DirEntry,
    HealthCheck,
    NodeService,
    PreparedQuery,
    QueryService,
    QuerySplit,
    Session,
)
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.rpc.state_comparison import RepairRequest
from discovery.server.access.call import Rule
from tests.features.cases import CLUSTER_ID, INSTANCE, Case, collect_cases
from tests.features.external_checks.cases import register_frozen_check
from tests.features.mesh.cases import INTENTION, register_closed_gateway
from tests.features.peering.cases import create_exports
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Node
from tests.unit.server.access.tokens import ROOT, Tokens, start_protected_cluster

COORDINATE: Final = Coordinate(vec=[0.0] * 8, error=1.5)
SPLIT_SERVICE: Final = QueryService(service="web", splits=[QuerySplit(["v1"], 1)])
QUERY: Final = PreparedQuery(name="q", service=QueryService(service="web"), token=ROOT)
CHECK: Final = HealthCheck(check_id="c", status="passing", service_id="w")
CASES: Final[tuple[Case, ...]] = (
    # The last cases of the core remove the objects.
    *collect_cases("ACCESS_CASES"),
    Case(methods.CATALOG_LIST_NODES, r.DCSpecificRequest(), ("node:read:n1",), "nodes"),
    Case(methods.CATALOG_LIST_SERVICES, r.DCSpecificRequest(), ("service:read:web",), "services"),
    Case(methods.CATALOG_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), INSTANCE, "service_nodes"),
    Case(methods.CATALOG_NODE_SERVICES, r.NodeSpecificRequest(node="n1"), ("node:read:n1",), "node_services"),
    Case(methods.CATALOG_NODE_SERVICE_LIST, r.NodeSpecificRequest(node="n1"), ("node:read:n1",), "node_services.node"),
    Case(methods.HEALTH_CHECKS_IN_STATE, r.ChecksInStateRequest(state="any"), INSTANCE, "health_checks"),
    Case(methods.HEALTH_NODE_CHECKS, r.NodeSpecificRequest(node="n1"), INSTANCE, "health_checks"),
    Case(methods.HEALTH_SERVICE_CHECKS, r.ServiceSpecificRequest(service_name="web"), INSTANCE, "health_checks"),
    Case(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), INSTANCE, "nodes"),
    Case(methods.INTERNAL_NODE_INFO, r.NodeSpecificRequest(node="n1"), ("node:read:n1",), "dump"),
    Case(methods.INTERNAL_NODE_DUMP, r.DCSpecificRequest(), ("node:read:n1",), "dump"),
    Case(methods.INTERNAL_SERVICE_DUMP, r.ServiceDumpRequest(), INSTANCE, "nodes"),
    Case(methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(), INSTANCE, "services"),
    Case(methods.INTERNAL_CHANGES, r.ChangesRequest(min_query_index=1, kinds=["key"]), ("key:read:k*",), "changes"),
    Case(methods.INTERNAL_ACCESS_DECISIONS, AccessDecisionsRequest(), ("acl:read",)),
    Case(methods.INTERNAL_TOKEN_USE, TokenUseRequest(), ("acl:read",)),
    Case(methods.INTERNAL_EVENT_FIRE, r.EventFireRequest(name="e"), ("event:write:e",)),
    Case(methods.INTERNAL_KEYRING_OPERATION, r.KeyringRequest(operation="list"), ("keyring:read",)),
    Case(methods.INTERNAL_KEYRING_OPERATION, r.KeyringRequest(operation="remove"), ("keyring:write",)),
    Case(methods.KVS_GET, r.KeyRequest(key="k/1"), ("key:read:k/1",)),
    Case(methods.KVS_LIST, r.KeyRequest(key="k/"), ("key:read:k/1",), "entries"),
    Case(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix="k/"), ("key:read:k/1",), "keys"),
    Case(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix="", seperator="/"), ("key:read:k/1",), "keys"),
    Case(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key="k/2")), ("key:write:k/2",)),
    Case(methods.KVS_APPLY, r.KVSRequest(op="delete", dir_ent=DirEntry(key="k/2")), ("key:write:k/2",)),
    Case(methods.KVS_APPLY, r.KVSRequest(op="delete-tree", dir_ent=DirEntry(key="t/")), ("key:write:t/*",)),
    Case(methods.SESSION_GET, r.SessionSpecificRequest(session_id="{session}"), ("session:read:n1",), "sessions"),
    Case(methods.SESSION_LIST, r.DCSpecificRequest(), ("session:read:n1",), "sessions"),
    Case(methods.SESSION_NODE_SESSIONS, r.NodeSpecificRequest(node="n1"), ("session:read:n1",), "sessions"),
    Case(methods.SESSION_RENEW, r.SessionSpecificRequest(session_id="{session}"), ("session:write:n1",)),
    Case(methods.SESSION_APPLY, r.SessionRequest(op="create", session=Session(node="n1")), ("session:write:n1",)),
    Case(methods.SESSION_APPLY, r.SessionRequest(op="destroy", session=Session(id="{session}")), ("session:write:n1",)),
    Case(
        methods.TXN_APPLY,
        r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp("set", DirEntry(key="k/3")))]),
        ("key:write:k/3",),
        "results",
    ),
    Case(
        methods.TXN_READ,
        r.TxnReadRequest(ops=[r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key="k/1")))]),
        ("key:read:k/1",),
        "results",
    ),
    Case(methods.COORDINATE_UPDATE, r.CoordinateUpdateRequest(node="n1", coord=COORDINATE), ("node:write:n1",)),
    Case(methods.COORDINATE_LIST_NODES, r.DCSpecificRequest(), ("node:read:n1",), "coordinates"),
    Case(methods.COORDINATE_NODE, r.NodeSpecificRequest(node="n1"), ("node:read:n1",)),
    Case(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest(), ("query:read:q",), "queries"),
    Case(methods.PREPARED_QUERY_GET, r.PreparedQuerySpecificRequest(query_id="{query}"), ("query:read:q",)),
    Case(methods.PREPARED_QUERY_EXPLAIN, r.PreparedQueryExecuteRequest(query_id_or_name="q"), ("query:read:q",)),
    Case(methods.PREPARED_QUERY_EXECUTE, r.PreparedQueryExecuteRequest(query_id_or_name="public"), INSTANCE, "nodes"),
    Case(
        methods.PREPARED_QUERY_EXECUTE_REMOTE,
        r.PreparedQueryExecuteRemoteRequest(query=replace(QUERY, token="")),
        INSTANCE,
        "nodes",
    ),
    Case(
        methods.PREPARED_QUERY_APPLY,
        r.PreparedQueryRequest(op="update", query=replace(QUERY, id="{query}", name="q2")),
        ("query:write:q", "query:write:q2"),
    ),
    Case(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=replace(QUERY, name="q3")), ("query:write:q3",)),
    Case(
        methods.PREPARED_QUERY_APPLY_SPLIT,
        r.PreparedQueryRequest(op="create", query=PreparedQuery(name="q4", service=SPLIT_SERVICE)),
        ("query:write:q4",),
    ),
    Case(methods.CONFIG_ENTRY_GET, r.ConfigEntryQuery(kind="service-defaults", name="web"), ("service:read:web",)),
    Case(methods.OPERATOR_RAFT_GET_CONFIGURATION, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.INTERNAL_USAGE, r.QueryOptions(), ("operator:read",)),
    Case(methods.OPERATOR_AUTOPILOT_STATE, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.OPERATOR_SERVER_HEALTH, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION, r.AutopilotSetRequest(config=AutopilotConfig()), ("operator:write",)),
    Case(methods.OPERATOR_REPLICATION, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.OPERATOR_STATE_COMPARISON, r.DCSpecificRequest(), ("operator:read",)),
    Case(methods.OPERATOR_STATE_COMPARE, r.Request(), ("operator:write",)),
    Case(methods.OPERATOR_STATE_REPAIR, RepairRequest(node="none"), ("operator:write",)),
    Case(methods.OPERATOR_TRANSFER_LEADER, r.TransferLeaderRequest(id="none"), ("operator:write",)),
    Case(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID, r.RaftRemovePeerRequest(id="none"), ("operator:write",)),
    Case(methods.OPERATOR_RAFT_REMOVE_PEER_BY_ADDRESS, r.RaftRemovePeerRequest(address="none"), ("operator:write",)),
    Case(methods.CATALOG_REGISTER, r.RegisterRequest(node="n2", address="10.0.0.2"), ("node:write:n2",)),
    Case(
        methods.CATALOG_REGISTER,
        r.RegisterRequest(node="n1", skip_node_update=True, service=NodeService(id="w", service="api")),
        ("service:write:web", "service:write:api"),
    ),
    Case(
        methods.CATALOG_REGISTER_MANY,
        r.RegisterManyRequest(registrations=[r.RegisterRequest(node="n3", address="10.0.0.3")]),
        ("node:write:n3",),
        "changed",
    ),
    Case(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id="w"), ("service:write:api",)),
    Case(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1"), ("node:write:n1",)),
)


class Server(msgspec.Struct):
    node: Node
    tokens: Tokens
    ids: dict[str, str]

    async def call(self, method: Method[Any, Any], request: Any, token: str = ROOT) -> Any:
        return await self.node.call(method, _fill_in(request, self.ids, token))

    def count_entries(self) -> int:
        """Return the index of the last entry of the log."""
        return self.node.server.replica.last_index


def _fill_in(value: Any, ids: dict[str, str], token: str = "") -> Any:
    """Return a request with a token, and with the ids that the test has created."""
    if isinstance(value, msgspec.Struct):
        fields = {name: _fill_in(getattr(value, name), ids) for name in value.__struct_fields__}
        return replace(value, **fields | ({"token": token} if token and "token" in fields else {}))
    if isinstance(value, list):
        return [_fill_in(item, ids) for item in value]
    return value.format_map(ids) if isinstance(value, str) else value


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    """Start a server with one object of each kind."""
    async with start_protected_cluster(tmp_path, coordinate_update_period=0.01, connect_ca={"ClusterID": CLUSTER_ID}) as (
        cluster,
        tokens,
    ):
        server = Server(cluster.nodes[0], tokens, {})
        await _create_objects(server)
        yield server


async def _create_objects(server: Server) -> None:
    instance = NodeService(id="w", service="web")
    await server.call(
        methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1", service=instance, checks=[CHECK])
    )
    await server.call(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key="k/1", value=b"v")))
    await server.call(methods.COORDINATE_UPDATE, r.CoordinateUpdateRequest(node="n1", coord=COORDINATE))
    session = Session(node="n1", ttl="1h")
    server.ids["session"] = await server.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=session))
    await server.call(methods.KVS_APPLY, r.KVSRequest(op="lock", dir_ent=DirEntry(key="locked", session=server.ids["session"])))
    server.ids["query"] = await server.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=QUERY))
    public = replace(QUERY, name="public", token="")
    await server.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=public))
    server.ids["intention"] = await server.call(INTENTION_APPLY, IntentionRequest(op="create", intention=INTENTION))
    entry = r.ConfigEntryRequest(op="upsert", kind="service-defaults", name="web", entry={"Protocol": "tcp"})
    await server.call(CONFIG_ENTRY_APPLY, entry)
    await server.node.server.replica.propose(register_closed_gateway("n1", "closed"))
    await server.node.server.replica.propose(register_frozen_check("x1", "frozen"))
    for command in create_exports("web"):
        await server.node.server.replica.propose(command)


async def load_rules(server: Server) -> dict[str, Rule]:
    for feature in SCHEMA.features:
        if feature.methods:
            await server.node.server._features.load(feature.name)
    return {name: endpoint.rule for name, endpoint in server.node.server.dispatcher.endpoints.items()}
