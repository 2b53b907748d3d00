"""Calls that must add no entry to the log: reads, and all calls with a token that may not write.

Each entry costs every server a write to disk, and stays until the next snapshot. The requests are those of the table in
`cases.py`, one request of each method with all fields set, and their variants.
"""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from discovery.acl.identities import GLOBAL_READ_ONLY
from discovery.acl.identity import PermissionDenied
from discovery.base.errors import DiscoveryError
from discovery.features.history.schema import HISTORY_ERASE, HISTORY_ERASURES, EraseRequest, ErasuresRequest
from discovery.features.mesh.schema import INTENTION_APPLY, Intention, IntentionRequest
from discovery.features.mesh.state import State as MeshState
from discovery.model.records import DirEntry, HealthCheck, Node, NodeService, PreparedQuery, QueryService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.server.context import ServerContext
from discovery.syntax.duration import Nanoseconds
from tests.framework.schema import METHODS
from tests.framework.server_rig import client_member
from tests.framework.waiting import wait_until

from .cases import CASES, Server, load_rules
from .cases import server as server
from .tokens import ROOT

UNKNOWN_ID: Final = "aaaaaaaa-2222-3333-4444-555555555555"
TEXTS: Final = ("", "unknown", UNKNOWN_ID)
OPERATIONS: Final = (
    "", "unknown", "create", "update", "upsert", "upsert-cas", "set", "cas", "lock", "unlock", "destroy", "delete", "delete-cas",
    "delete-tree", "get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists",
)  # fmt: skip
UNNAMED_QUERY: Final = PreparedQuery(session=UNKNOWN_ID, service=QueryService(service="web"))
REPORT: Final = ErasuresRequest(node="c1", prefixes=("k/",), max_query_time=Nanoseconds(1))
WRITE_ONCE: Final = {
    "ACL.BootstrapTokens": "it creates the first token of a cluster, and is rejected afterwards",
    "Internal.Origin": "the first call stores the mark by which other datacenters recognize this cluster",
}
"""Methods whose first call adds an entry without a token, with the reason."""
READ_BEFORE_WRITE: Final = r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key="k/1")), node=r.TxnNodeOp("set", Node(node="n1")))
READING_TRANSACTIONS: Final = (
    (methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key="k/1")))])),
    (methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(node=r.TxnNodeOp("get", Node(node="n1", address="10.0.0.1")))])),
    (methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(service=r.TxnServiceOp("get", "n1", NodeService(id="w", service="web")))])),
    (methods.TXN_APPLY, r.TxnRequest(ops=[r.TxnOp(check=r.TxnCheckOp("get", HealthCheck(node="n1", check_id="c")))])),
    (methods.TXN_APPLY, r.TxnRequest(ops=[READ_BEFORE_WRITE])),
)
MORE_REQUESTS: Final = (
    (methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=UNNAMED_QUERY)),
    (methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", address="10.0.0.1")),
    (methods.CATALOG_REGISTER, r.RegisterRequest(node="n1", skip_node_update=True)),
    (methods.CATALOG_DEREGISTER, r.DeregisterRequest(node="n1", check_id="c")),
    *READING_TRANSACTIONS,
    (INTENTION_APPLY, IntentionRequest(op="delete", intention=Intention(id=UNKNOWN_ID))),
    (HISTORY_ERASURES, replace(REPORT, digest="forged")),
)


def build(kind: inspect.Type, depth: int = 0) -> Any:
    """Return a value of a type in which the texts, lists and records are set. Return None for other types."""
    if isinstance(kind, inspect.UnionType):
        return build(kind.types[0], depth)
    if isinstance(kind, inspect.ListType) and (item := build(kind.item_type, depth)) is not None:
        return [item]
    if isinstance(kind, inspect.StructType) and depth < 2 and not any(field.required for field in kind.fields):
        values = {field.name: build(field.type, depth + 1) for field in kind.fields if field.name not in ("datacenter", "token")}
        return kind.cls(**{name: value for name, value in values.items() if value is not None})
    return "n1" if isinstance(kind, inspect.StrType) else None


def list_variants(value: Any, name: str = "") -> Iterator[Any]:
    """Yield copies in which one operation, one text or one list is different."""
    if name in ("op", "verb"):
        yield from OPERATIONS
    elif isinstance(value, str) and value:
        yield from TEXTS
    elif isinstance(value, list) and value:
        yield []
        yield from ([item] for item in list_variants(value[0]))
    elif isinstance(value, msgspec.Struct):
        for field in value.__struct_fields__:
            yield from (replace(value, **{field: each}) for each in list_variants(getattr(value, field), field))


async def list_requests(server: Server) -> list[tuple[Method[Any, Any], Any]]:
    public = [METHODS[name] for name, rule in (await load_rules(server)).items() if not rule.servers_only]
    given: list[tuple[Method[Any, Any], Any]] = [*MORE_REQUESTS, *((case.method, case.request) for case in CASES)]
    return [
        *((method, variant) for method, request in given for variant in (request, *list_variants(request))),
        *((method, method.request_type()) for method in public),
        *((method, build(inspect.type_info(method.request_type))) for method in public),
    ]


async def wait_for_own_writes(context: ServerContext) -> None:
    """Wait for the entries that the leader adds by itself after its start."""
    await context.access_task.wait_until_ready()
    for hook in context.hooks.after_mesh_write:
        await hook()
    await wait_until(lambda: context.replica.configuration.cluster_id, "the cluster id")
    await wait_until(lambda: context.reader.try_read(lambda store: bool(store.coordinates.table.rows)), "the coordinate")
    await wait_until(
        lambda: context.reader.try_read(lambda store: bool(store.feature(MeshState).connect_ca.roots().value)),
        "the root certificate",
    )


async def find_writes(server: Server, requests: list[tuple[Method[Any, Any], Any]], token: str) -> list[str]:
    """Make the calls, and return the methods that made the log longer."""
    found: list[str] = []
    await wait_for_own_writes(server.node.server.context)
    for method, request in requests:
        before = server.count_entries()
        at_once = replace(request, max_query_time=1) if hasattr(request, "max_query_time") else request
        with contextlib.suppress(DiscoveryError):
            await server.call(method, at_once, token)
        if server.count_entries() != before:
            found.append(method)
    return found


async def add_recorder(server: Server) -> None:
    server.node.cluster.pool.put(client_member("c1"))
    await wait_until(lambda: server.node.serf_status("c1"), "the node")
    await server.call(HISTORY_ERASURES, REPORT)


async def test_token_that_may_not_write_adds_no_entry(server: Server) -> None:
    await add_recorder(server)
    await server.tokens.set_rules("reader", GLOBAL_READ_ONLY.rules)
    requests = await list_requests(server)
    assert sorted(await find_writes(server, requests, "")) == sorted(WRITE_ONCE)
    assert await find_writes(server, requests, "reader") == []


async def test_read_adds_no_entry_with_all_permissions(server: Server) -> None:
    reads = [(case.method, case.request) for case in CASES if isinstance(case.request, r.QueryOptions)]
    assert await find_writes(server, [*reads, *READING_TRANSACTIONS], ROOT) == []


async def test_query_without_a_name_needs_only_the_id_of_a_session(server: Server) -> None:
    """This is the only write that a caller without permissions can repeat. Consul documents it."""
    requests = [
        (methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=replace(UNNAMED_QUERY, session=session)))
        for session in (server.ids["session"], server.ids["session"].upper(), UNKNOWN_ID)
    ]
    assert await find_writes(server, requests[:1], "") == [methods.PREPARED_QUERY_APPLY]
    assert await find_writes(server, requests[1:], "") == []


async def test_query_is_deleted_once_in_any_spelling_of_its_id(server: Server) -> None:
    create = r.PreparedQueryRequest(op="create", query=replace(UNNAMED_QUERY, session="{session}"))
    query_id = await server.call(methods.PREPARED_QUERY_APPLY, create, "")
    delete = (methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="delete", query=PreparedQuery(id=query_id.upper())))
    assert await find_writes(server, [delete, delete], "") == [methods.PREPARED_QUERY_APPLY]


async def test_report_of_a_recorder_is_changed_only_with_write_access_to_its_node(server: Server) -> None:
    await add_recorder(server)
    await server.tokens.set_rules("reader", GLOBAL_READ_ONLY.rules)
    await server.tokens.grant("other", "node:write:c2")
    await server.tokens.grant("own", "node:write:c1")
    withdrawal, erase = replace(REPORT, prefixes=()), EraseRequest(key="k/1")
    await server.call(HISTORY_ERASURES, REPORT, "reader")
    with pytest.raises(PermissionDenied, match="node:write"):
        await server.call(HISTORY_ERASURES, withdrawal, "reader")
    for request in (replace(withdrawal, node_token="other"), replace(REPORT, digest="forged")):
        with pytest.raises(PermissionDenied, match="node:write"):
            await server.call(HISTORY_ERASURES, request, "reader")
    assert (await server.call(HISTORY_ERASE, erase)).pending == ["c1"]
    await server.call(HISTORY_ERASURES, replace(withdrawal, node_token="own"), "reader")
    assert (await server.call(HISTORY_ERASE, erase)).pending == []
