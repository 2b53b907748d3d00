"""What tokens see, including when their permissions change while a query waits."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied, TokenUnknown
from discovery.acl.settings import AccessOptions
from discovery.base.errors import InvalidRequest
from discovery.model.deregister_everywhere import build_marker, build_marker_prefix
from discovery.model.records import DirEntry, HealthCheck, NodeService, PreparedQuery, Proxy, QueryService, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from tests.framework.server_rig import Cluster
from tests.framework.waiting import wait_until

from .tokens import ROOT, Tokens, start_protected_cluster

WAIT = {"min_query_index": 1, "max_query_time": 600 * 10**9}


class Client:
    def __init__(self, cluster: Cluster, tokens: Tokens) -> None:
        self.cluster = cluster
        self.server = cluster.nodes[0]
        self.tokens = tokens

    async def call(self, method: Method[Any, Any], request: Any, token: str = ROOT) -> Any:
        return await self.server.call(method, replace(request, token=token))

    async def put(self, *keys: str) -> None:
        for key in keys:
            await self.call(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key=key, value=b"v")))

    async def register(self, node: str, service_id: str, name: str) -> None:
        service = NodeService(id=service_id, service=name)
        await self.call(methods.CATALOG_REGISTER, r.RegisterRequest(node=node, address="10.0.0.1", service=service))

    async def start_waiting(self, method: Method[Any, Any], request: Any, token: str) -> asyncio.Task[Any]:
        """Start a blocking query for the next change."""
        index = self.server.server.store.index
        blocking = replace(request, min_query_index=index, max_query_time=600 * 10**9)
        task = asyncio.create_task(self.call(method, blocking, token))
        queries = self.server.server.blocking_queries
        await wait_until(lambda: queries.waiting or task.done(), "the query to wait")
        return task


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with start_protected_cluster(tmp_path) as (cluster, tokens):
        yield Client(cluster, tokens)


# --- Blocking queries -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        (methods.KVS_GET, r.KeyRequest(key="k")),
        (methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web")),
        (methods.INTERNAL_CHANGES, r.ChangesRequest()),
    ],
)
async def test_waiting_query_ends_when_its_token_is_revoked(client: Client, method: Method[Any, Any], request_: Any) -> None:
    await client.put("k")
    await client.tokens.grant("t", "key:read", "service:read", "node:read")
    waiting = await client.start_waiting(method, request_, "t")
    await client.tokens.grant("t", "key:read", "service:read", "node:read", "session:read")
    await waiting
    waiting = await client.start_waiting(method, request_, "t")
    await client.tokens.revoke("t")
    with pytest.raises(TokenUnknown):
        await waiting


async def test_waiting_query_returns_nothing_that_the_token_may_no_longer_read(client: Client) -> None:
    await client.put("k")
    await client.register("n1", "w1", "web")
    await client.tokens.grant("t", "key:read", "service:read", "node:read")
    key = await client.start_waiting(methods.KVS_GET, r.KeyRequest(key="k"), "t")
    health = await client.start_waiting(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), "t")
    await client.tokens.grant("t", "service:read", "node:read:n2")
    await client.put("k/other")
    await client.call(methods.KVS_APPLY, r.KVSRequest(op="set", dir_ent=DirEntry(key="k", value=b"secret")))
    with pytest.raises(PermissionDenied):
        await key
    assert (await health).nodes == []
    health = await client.start_waiting(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), "t")
    await client.register("n2", "w2", "web")
    assert [row.node.node for row in (await health).nodes] == ["n2"]


# --- Keys -------------------------------------------------------------------------------------------------------------


async def test_directory_is_visible_if_a_key_in_it_is(client: Client) -> None:
    await client.put("a/1", "a/2", "b/1", "c")
    await client.tokens.grant("t", "key:read:a/2", "key:read:c")
    request = r.KeyListRequest(prefix="", seperator="/")
    reply = await client.call(methods.KVS_LIST_KEYS, request, "t")
    assert (reply.keys, reply.results_filtered_by_acls) == (["a/", "c"], True)
    reply = await client.call(methods.KVS_LIST_KEYS, request, "")
    # Without a token, the reply must not tell that there is anything.
    assert (reply.keys, reply.results_filtered_by_acls) == (None, False)
    reply = await client.call(methods.KVS_LIST_KEYS, request)
    assert (reply.keys, reply.results_filtered_by_acls) == (["a/", "b/", "c"], False)


async def test_key_list_policy_applies_to_all_ways_to_list_keys(tmp_path: Path) -> None:
    options = AccessOptions(enabled=True, allow_by_default=False, requires_key_list=True)
    async with start_protected_cluster(tmp_path, access=options) as (cluster, tokens):
        client = Client(cluster, tokens)
        await client.put("a/1", "a/2")
        await tokens.grant("reader", "key:read")
        await tokens.grant("lister", "key:list:a/*")
        tree = r.TxnOp(kv=r.TxnKVOp("get-tree", DirEntry(key="a/")))
        for method, request in (
            (methods.KVS_LIST, r.KeyRequest(key="a/")),
            (methods.KVS_LIST_KEYS, r.KeyListRequest(prefix="a/")),
        ):
            with pytest.raises(PermissionDenied, match="key:list"):
                await client.call(method, request, "reader")
            await client.call(method, request, "lister")
        for txn_method in (methods.TXN_READ, methods.TXN_APPLY):
            transaction = txn_method.request_type(ops=[tree])
            refused = await client.call(txn_method, transaction, "reader")
            assert ([error.op_index for error in refused.errors], refused.results) == ([0], None)
            assert len((await client.call(txn_method, transaction, "lister")).results) == 2


async def test_markers_of_deregistered_services_need_permission_for_the_service(client: Client) -> None:
    """A marker makes an agent remove its service, so access to all keys must not be enough."""
    await client.register("N1", "w1", "web")
    marker = build_marker("N1", "w1", 1.0)
    await client.tokens.grant("keys", "key:write")
    await client.tokens.grant("service", "service:write:web")
    await client.tokens.grant("agent", "node:write:N1")

    async def write(op: str, entry: DirEntry, token: str) -> None:
        await client.call(methods.KVS_APPLY, r.KVSRequest(op=op, dir_ent=entry), token)

    for op in ("set", "cas", "delete"):
        with pytest.raises(PermissionDenied):
            await write(op, marker, "keys")
    transaction = r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp("set", marker))])
    assert (await client.call(methods.TXN_APPLY, transaction, "keys")).errors
    with pytest.raises(PermissionDenied):
        await write("set", build_marker("N1", "other", 1.0), "service")
    await write("set", marker, "service")
    markers = await client.call(methods.KVS_LIST, r.KeyRequest(key=build_marker_prefix("N1")), "agent")
    assert [entry.key for entry in markers.entries] == [marker.key]
    await write("delete", marker, "agent")
    await write("delete-tree", DirEntry(key=build_marker_prefix("N1")), "agent")


# --- Catalog ----------------------------------------------------------------------------------------------------------


async def test_services_of_a_node_are_filtered_by_name_and_not_by_id(client: Client) -> None:
    await client.register("n1", "visible", "hidden")
    await client.register("n1", "hidden", "visible")
    await client.tokens.grant("t", "service:read:visible", "node:read")
    request = r.NodeSpecificRequest(node="n1")
    reply = await client.call(methods.CATALOG_NODE_SERVICES, request, "t")
    assert list(reply.node_services.services) == ["hidden"]
    listed = await client.call(methods.CATALOG_NODE_SERVICE_LIST, request, "t")
    assert [service.service for service in listed.node_services.services] == ["visible"]
    dump = await client.call(methods.INTERNAL_NODE_DUMP, r.DCSpecificRequest(), "t")
    assert {service.service for info in dump.dump for service in info.services} == {"visible"}


async def test_proxies_are_visible_only_with_their_service(client: Client) -> None:
    await client.register("n1", "w", "web")
    request = r.ServiceSpecificRequest(service_name="web", connect=True)
    proxy = NodeService(id="p", service="proxy", kind="connect-proxy", port=1, proxy=Proxy("web"))
    await client.call(methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1", service=proxy))
    await client.tokens.grant("t", "service:read:proxy", "node:read")
    for refused in (request, replace(request, connect=False, ingress=True)):
        with pytest.raises(PermissionDenied, match="service:read"):
            await client.call(methods.HEALTH_SERVICE_NODES, refused, "t")
    assert (await client.call(methods.CATALOG_SERVICE_NODES, request, "t")).service_nodes == []
    await client.tokens.grant("t", "service:read", "node:read")
    assert len((await client.call(methods.HEALTH_SERVICE_NODES, request, "t")).nodes) == 1


async def test_node_check_that_names_a_service_is_listed_with_it(client: Client) -> None:
    request = r.ServiceSpecificRequest(service_name="db")
    await client.register("n1", "w", "web")
    waiting = await client.start_waiting(methods.HEALTH_SERVICE_CHECKS, request, ROOT)
    check = HealthCheck(check_id="c", service_name="DB")
    await client.call(methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1", check=check))
    assert [each.check_id for each in (await waiting).health_checks] == ["c"]
    await client.tokens.grant("t", "node:read")
    assert (await client.call(methods.HEALTH_SERVICE_CHECKS, request, "t")).health_checks == []


async def test_query_with_the_placeholder_of_a_token_is_refused(client: Client) -> None:
    query = PreparedQuery(name="q", token="<hidden>", service=QueryService(service="web"))
    with pytest.raises(InvalidRequest, match="placeholder"):
        await client.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=query))


async def test_summaries_count_only_visible_nodes(client: Client) -> None:
    for node in ("n1", "n2", "n3"):
        await client.register(node, "w", "web")
    await client.register("n3", "d", "db")
    await client.tokens.grant("t", "service:read", "node:read:n1", "node:read:n2")
    reply = await client.call(methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(), "t")
    assert [(summary.name, summary.nodes, summary.instance_count) for summary in reply.services] == [("web", ["n1", "n2"], 2)]
    assert reply.results_filtered_by_acls


async def test_changes_are_filtered_one_by_one(client: Client) -> None:
    index = client.server.server.store.index
    await client.put("a", "b")
    await client.register("n1", "w", "web")
    await client.register("n1", "d", "db")
    for service_id in ("w", "d"):
        await client.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", service_id=service_id))
    await client.tokens.grant("t", "service:read:web", "node:read", "key:read:b")
    reply = await client.call(methods.INTERNAL_CHANGES, r.ChangesRequest(min_query_index=index), "t")
    found = [(change.kind, change.key or change.id, change.deleted) for change in reply.changes]
    assert found == [("key", "b", False), ("node", "", False), ("service", "w", True)]


async def test_changes_report_objects_that_a_token_no_longer_sees(client: Client) -> None:
    await client.register("N1", "renamed", "web")
    await client.register("N2", "removed", "web")
    index = client.server.server.store.index
    await client.register("N1", "renamed", "db")
    await client.register("N1", "renamed", "secret")
    await client.register("N1", "hidden", "secret")
    await client.call(methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="N2"))
    await client.tokens.grant("t", "service:read:web", "node:read:N1", "node:read:N2")
    reply = await client.call(methods.INTERNAL_CHANGES, r.ChangesRequest(min_query_index=index), "t")
    found = [(change.node_name, change.id, change.service_name, change.deleted) for change in reply.changes]
    assert found == [("N1", "renamed", "web", True), ("N2", "removed", "web", True), ("N2", "", "", True)]
    assert reply.former is None


# --- Prepared queries -------------------------------------------------------------------------------------------------


async def test_prepared_query_runs_with_its_own_token(client: Client) -> None:
    await client.register("n1", "w", "web")
    await client.tokens.grant("t", "service:read", "node:read")
    await client.tokens.grant("reader", "query:read")
    create = r.PreparedQueryRequest(op="create", query=PreparedQuery(name="q", token="t", service=QueryService(service="web")))
    query_id = await client.call(methods.PREPARED_QUERY_APPLY, create)
    execute = r.PreparedQueryExecuteRequest(query_id_or_name="q")
    assert len((await client.call(methods.PREPARED_QUERY_EXECUTE, execute, "")).nodes) == 1
    get = r.PreparedQuerySpecificRequest(query_id=query_id)
    assert (await client.call(methods.PREPARED_QUERY_GET, get, "reader")).queries[0].token == "<hidden>"
    assert (await client.call(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest(), "reader")).queries[0].token == "<hidden>"
    assert (await client.call(methods.PREPARED_QUERY_GET, get)).queries[0].token == "t"
    await client.tokens.revoke("t")
    with pytest.raises(TokenUnknown):
        await client.call(methods.PREPARED_QUERY_EXECUTE, execute)


async def test_query_without_name_is_known_only_by_its_id(client: Client) -> None:
    await client.register("n1", "w", "web")
    await client.tokens.grant("t", "query:read")
    session = await client.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=Session(node="n1")))
    create = r.PreparedQueryRequest(op="create", query=PreparedQuery(session=session, service=QueryService(service="web")))
    query_id = await client.call(methods.PREPARED_QUERY_APPLY, create, "")
    reply = await client.call(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest(), "t")
    assert (reply.queries, reply.results_filtered_by_acls) == ([], False)
    assert len((await client.call(methods.PREPARED_QUERY_LIST, r.DCSpecificRequest())).queries) == 1
    assert (await client.call(methods.PREPARED_QUERY_GET, r.PreparedQuerySpecificRequest(query_id=query_id), "")).queries
