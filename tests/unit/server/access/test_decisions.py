"""Decisions of the rules about single requests, on a store without a server.

Source: docs/operations/security-model.md and Consul's ACL rules.
"""

import asyncio
import inspect
import re
import time
from collections.abc import Callable, Generator
from operator import attrgetter
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog
from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity, PermissionDenied
from discovery.acl.permissions import KEY, NODE, Access
from discovery.acl.settings import AccessOptions
from discovery.base.errors import DiscoveryError, InvalidRequest, NoLeader, OutcomeUnknown
from discovery.model import commands as c
from discovery.model.acl import AclPolicy, TokenRow
from discovery.model.deregister_everywhere import build_limited_value, build_marker
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry, Node, Proxy, Upstream
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.delegate import WatchedReply
from discovery.replication.store_reader import StoreReader
from discovery.server.access import catalog_reads, catalog_writes, entries, keys, transactions
from discovery.server.access.call import (
    ANY_TOKEN,
    OPEN,
    SELF_CHECKED,
    SERVERS_ONLY,
    Call,
    Rule,
    identify_query,
    keep,
    requires,
    when_selecting,
)
from discovery.server.access.guard import Guard
from discovery.server.execution.shared_results import MIN_ROWS, SharedQuery, SharedResults
from discovery.state.containers.chunks import join_result
from discovery.state.containers.tables import Steps
from discovery.tasks import run_in_steps
from tests.unit.server.access.rig import create_resolver
from tests.unit.server.readers import create_reader
from tests.unit.state.store_helpers import StoreHarness, check, check_op, config_entry, kv_op, node_op, service, service_op, uuid

from .tokens import to_rule

LONG_ID = "x" * 257
RAW = {"envoy_local_cluster_json": "{}"}
RAW_FOR_WEB = {"envoy_public_listener_json": "{}"}


@pytest.fixture(scope="module")
def harness() -> StoreHarness:
    """Return a store with the node `n1`, whose instances `w` and `d` belong to `web` and `db`, and the empty node `Upper`."""
    created = StoreHarness()
    created.register("n1", id=uuid(1), service=service("web", id="w"), checks=[check("of-w", service_id="w"), check("of-n1")])
    created.register("n1", id=uuid(1), service=service("db", id="d"), check=check("of-d", service_id="d"))
    created.register("n1", id=uuid(1), service=service("web", id=LONG_ID + "stored"))
    created.register("Upper", id=uuid(2))
    created.apply(config_entry("proxy-defaults", "global", Config=RAW))
    created.apply(config_entry("service-defaults", "web", UpstreamConfig={"Defaults": {"EnvoyListenerJSON": "{}"}}))
    return created


def create_call(harness: StoreHarness, request: Any, permissions: str, accessor: str = "accessor") -> Call:
    authorizer = AuthorizerCache(allow_by_default=False).get(map(to_rule, permissions.split()))
    return Call(Identity(authorizer, accessor), request, create_reader(harness.store), requires_key_list=True, members=tuple)


async def is_allowed(rule: Callable[..., Any], call: Call) -> bool:
    try:
        result = call.reader.try_read(rule, call)
        if isinstance(result, Generator):
            result = run_in_steps(result)
        return (await result if inspect.isawaitable(result) else result) is None
    except PermissionDenied:
        return False


def register(node: str = "n1", **fields: Any) -> tuple[Any, Any]:
    return catalog_writes.check_registration, r.RegisterRequest(node=node, **{"skip_node_update": True, **fields})


def register_proxy(**fields: Any) -> tuple[Any, Any]:
    return register(service=service("proxy", kind="connect-proxy", proxy=Proxy(**{"destination_service_name": "web", **fields})))


def deregister(node: str = "n1", **fields: Any) -> tuple[Any, Any]:
    return catalog_writes.check_deregistration, r.DeregisterRequest(node=node, **fields)


def write(verb: str, entry: DirEntry | str) -> tuple[Any, Any]:
    return keys.check_apply, r.KVSRequest(op=verb, dir_ent=DirEntry(key=entry) if isinstance(entry, str) else entry)


def transact(*ops: r.TxnOp) -> tuple[Any, Any]:
    return transactions.find_refusals, r.TxnRequest(ops=list(ops))


def read_entry(kind: str) -> tuple[Any, Any]:
    return entries.check_entry_read, r.ConfigEntryQuery(kind=kind, name="web")


def marker(service_id: str = "w", node: str = "n1", ahead_seconds: int = 0) -> DirEntry:
    return build_marker(node, service_id, time.time() + ahead_seconds)


PROXY = "service:write:proxy service:write:web"
RAW_SERVICE = {"proxy": Proxy(config=RAW_FOR_WEB)}
# Each request with its sufficient sets of permissions, separated by `|`. No permission of a set is unnecessary.
REQUIRED = [
    (register("new", skip_node_update=False, address="::1"), "node:write:new"),
    (register("new", skip_node_update=False, address="::1", id=uuid(1)), "node:write:new node:write:n1"),
    (register("upper", skip_node_update=False, address="::1"), "node:write:upper node:write:Upper"),
    (register(service=service("api")), "service:write:api"),
    (register(service=service("WEB", id="new")), "service:write:WEB service:write:web"),
    (register(service=service("api", id="d")), "service:write:api service:write:db"),
    (register(service=service("d", id="")), "service:write:d service:write:db"),
    (register(service=service("api", proxy=Proxy(destination_service_name="web"))), "service:write:api service:write:web"),
    (register(service=service("api", kind="connect-proxy")), "service:write:api service:write:"),
    (register_proxy(destination_service_id="d"), f"{PROXY} service:write:db"),
    (register_proxy(config=RAW), PROXY),
    (register_proxy(upstreams=[Upstream(config={"envoy_listener_json": "{}"})]), PROXY),
    (register_proxy(config=RAW | RAW_FOR_WEB), f"{PROXY} mesh:write"),
    (register_proxy(upstreams=[Upstream(config=RAW_FOR_WEB)]), f"{PROXY} mesh:write"),
    (register(service=service("web", proxy=Proxy(config={"envoy_listener_json": "{}"}))), "service:write:web"),
    (register(check=check("new")), "node:write:n1"),
    (register("upper", check=check("new")), "node:write:upper node:write:Upper"),
    (register(checks=[check("a", service_id="w"), check("b", service_id="d")]), "service:write:web service:write:db"),
    (register(check=check("of-d", service_id="w")), "service:write:web service:write:db"),
    (register(check=replace(check("of-n1", service_id="w"), check_id="")), "service:write:web node:write:n1"),
    (register(check=replace(check("of-n1", service_id="w"), name="new")), "service:write:web node:write:n1"),
    (register(service=service("api", id="A"), check=check("new", service_id="a")), "service:write:api"),
    (deregister(), "node:write:n1"),
    (deregister("upper"), "node:write:upper node:write:Upper"),
    (deregister(service_id="w"), "node:write:n1 | service:write:web"),
    (deregister(check_id="of-w"), "node:write:n1 | service:write:web"),
    (deregister(check_id="of-n1"), "node:write:n1"),
    (deregister(service_id="d", check_id="of-w"), "node:write:n1 | service:write:db"),
    *((write(verb, marker()), "node:write:n1 | service:write:web") for verb in ("set", "cas", "delete", "delete-cas")),
    (write("set", marker(node="Upper")), "node:write:Upper"),
    (write("set", marker(LONG_ID[:256], ahead_seconds=1800)), "node:write:n1"),
    (write("set", marker("x")), "node:write:n1"),
    (write("set", marker(LONG_ID + "stored")), "node:write:n1 | service:write:web"),
    (write("delete-tree", marker("")), "node:write:n1"),
    (write("delete-tree", marker("", "Upper")), "node:write:Upper"),
    (write("delete-tree", marker("", "new")), "node:write:new"),
    (write("delete-tree", "a/"), "key:write:a/*"),
    ((keys.check_get, r.KeyRequest(key=marker().key)), f"node:write:n1 | key:read:{marker().key}"),
    ((keys.check_list, r.KeyRequest(key=marker("").key)), "node:write:n1 | key:list:_dismissed/*"),
    ((keys.check_list_keys, r.KeyListRequest(prefix="a/")), "key:list:a/*"),
    *((transact(kv_op(verb, "a")), "key:write:a") for verb in ("set", "cas", "lock", "unlock", "delete", "delete-cas")),
    *((transact(kv_op(verb, "a")), "key:read:a") for verb in ("check-index", "check-session")),
    *((transact(kv_op(verb, "a")), "") for verb in ("get", "get-or-empty")),
    (transact(kv_op("check-not-exists", "a")), "key:write:a"),
    (transact(kv_op("get-tree", "a/")), "key:list:a/*"),
    (transact(kv_op("delete-tree", "a/")), "key:write:a/*"),
    (transact(kv_op("set", "a"), kv_op("set", "b")), "key:write:a key:write:b"),
    (transact(r.TxnOp(kv=r.TxnKVOp("set", marker()))), "node:write:n1"),
    (transact(node_op("get", "n1"), service_op("get", "n1"), check_op("get", "n1")), ""),
    (transact(node_op("set", "new", id=uuid(1))), "node:write:new node:write:n1"),
    (transact(service_op("set", "n1", "api", **RAW_SERVICE)), "service:write:api mesh:write"),
    (transact(service_op("delete", "n1", "api", **RAW_SERVICE)), "service:write:api"),
    (transact(service_op("delete", "n1", "api"), check_op("set", "n1", service_id="api")), "service:write:api node:write:n1"),
    (transact(service_op("set", "n1", "api"), check_op("set", "n2", service_id="api")), "service:write:api node:write:n2"),
    (transact(service_op("set", "n1", "api"), check_op("set", "n1", service_id="d")), "service:write:api service:write:db"),
    *(
        (transact(r.TxnOp(check=r.TxnCheckOp("set", replace(check("of-d", node="n1"), **{empty: ""})))), required)
        for empty, required in [("check_id", "node:write:n1 service:write:db"), ("name", "node:write:n1 service:write:db")]
    ),
    (
        (catalog_writes.find_refused_registrations, r.RegisterManyRequest(registrations=[register(check=check("new"))[1]])),
        "node:write:n1",
    ),
    *((read_entry(kind), "service:read:web") for kind in ("service-router", "ingress-gateway")),
    (read_entry("service-intentions"), "intention:read:web"),
    (read_entry("rate-limit"), "operator:read"),
    (read_entry("exported-services"), "mesh:read"),
    (read_entry("proxy-defaults"), ""),
]


@pytest.mark.parametrize(("case", "required"), REQUIRED)
async def test_request_needs_exactly_the_listed_permissions(harness: StoreHarness, case: tuple[Any, Any], required: str) -> None:
    rule, request = case
    for permissions in required.split("|"):
        assert await is_allowed(rule, create_call(harness, request, permissions))
        for permission in permissions.split():
            others = " ".join(set(permissions.split()) - {permission})
            lower = permission.replace(":read", ":deny").replace(":write", ":read").replace(":list", ":read")
            for weaker in {"", lower, permission.removesuffix("*") if ":list" not in permission else ""} - {permission}:
                assert not await is_allowed(rule, create_call(harness, request, f"{others} {weaker}")), (permission, weaker)


@pytest.mark.parametrize(
    ("case", "permissions"),
    [
        (write("lock", marker()), "node:write key:write"),
        (write("set", replace(marker(), value=b"other")), "node:write key:write"),
        (write("set", replace(marker(), key="_dismissed/N1/w")), "node:write key:write"),
        (write("set", marker(ahead_seconds=86400)), "node:write key:write"),
        (write("set", marker("")), "node:write key:write"),
        (write("set", marker(LONG_ID)), "node:write key:write"),
        (write("set", marker("d")), "service:write:web key:write"),
        (write("delete-tree", marker()), "service:write key:write node:write:w"),
        (read_entry("rate-limit"), "mesh:write"),
        (transact(r.TxnOp(kv=r.TxnKVOp("set", marker()))), "service:write key:write"),
        (deregister(service_id="d", check_id="of-w"), "service:write:web"),
    ],
)
async def test_wide_permissions_of_another_kind_do_not_help(harness: StoreHarness, case: Any, permissions: str) -> None:
    assert not await is_allowed(case[0], create_call(harness, case[1], permissions))


@pytest.mark.parametrize("fields", [{"service_id": "none"}, {"check_id": "none"}])
def test_unknown_object_is_an_error_only_without_the_node(harness: StoreHarness, fields: Any) -> None:
    rule, request = deregister(**fields)
    rule(harness.store, create_call(harness, request, "node:write:n1"))
    with pytest.raises(InvalidRequest, match="Unknown"):
        rule(harness.store, create_call(harness, request, "service:write"))


@pytest.mark.parametrize(
    ("permissions", "value"), [("node:write:n1", marker().value), ("service:write:web", build_limited_value("web"))]
)
def test_marker_is_limited_to_the_permitted_service(harness: StoreHarness, permissions: str, value: bytes) -> None:
    _, request = write("set", marker())
    assert keys.limit_marker(harness.store, create_call(harness, request, permissions)).dir_ent == replace(
        request.dir_ent, value=value
    )


async def test_refusals_have_the_positions_of_their_operations(harness: StoreHarness) -> None:
    ops = [kv_op("check-index", key) for key in "aba"]
    many = r.RegisterManyRequest(registrations=[register(service=service(name))[1] for name in "aba"])
    cases: list[tuple[Any, Any]] = [
        (transactions.find_refusals, r.TxnRequest(ops=ops)),
        (transactions.find_read_refusals, r.TxnReadRequest(ops=ops)),
        (catalog_writes.find_refused_registrations, many),
    ]
    for rule, request in cases:
        reply = await run_in_steps(rule(harness.store, create_call(harness, request, "key:read:b service:write:b")))
        assert await run_in_steps(rule(harness.store, create_call(harness, request, "key:read service:write"))) is None
        assert [(error.op_index, error.what[:17]) for error in reply.errors] == [(n, "Permission denied") for n in (0, 2)]


# --- Results ----------------------------------------------------------------------------------------------------------

RESULTS = {
    "key:read:a": r.TxnResult(kv=DirEntry(key="a")),
    "node:read:n2": r.TxnResult(node=Node(node="n2")),
    "service:read:web": r.TxnResult(service=service("web", id="w")),
    "service:read:db": r.TxnResult(check=check(node="n1", service_id="d", service_name="db")),
    "node:read:n1": r.TxnResult(check=check(node="n1")),
}


@pytest.mark.parametrize("permission", RESULTS)
async def test_transaction_returns_only_visible_results(harness: StoreHarness, permission: str) -> None:
    call = create_call(harness, r.TxnRequest(ops=[r.TxnOp(check=r.TxnCheckOp(verb="get"))]), permission)
    results = list(RESULTS.values())
    assert (await transactions.filter_results(call, r.TxnResponse(results=results))).results == [RESULTS[permission]]
    reply = await transactions.filter_read_results(call, r.TxnReadResponse(results=results))
    assert (reply.results, reply.results_filtered_by_acls) == ([RESULTS[permission]], True)
    assert not (await transactions.filter_read_results(call, r.TxnReadResponse(results=reply.results))).results_filtered_by_acls


@pytest.mark.parametrize(
    ("accessor", "names", "is_reported"), [("a", "n1 n2", True), ("a", "n1", False), (ANONYMOUS_ACCESSOR, "n1 n2", False)]
)
async def test_only_tokens_learn_that_a_list_is_filtered(
    harness: StoreHarness, accessor: str, names: str, is_reported: bool
) -> None:
    reply = r.IndexedNodes(nodes=[Node(node=name) for name in names.split()])
    reply = await keep(attrgetter("nodes"), catalog_reads.sees_node, NODE)(
        create_call(harness, None, "node:read:n1", accessor), reply
    )
    assert (reply.nodes, reply.results_filtered_by_acls) == ([Node(node="n1")], is_reported)


def of_web(**fields: Any) -> tuple[Any, Any]:
    return catalog_reads.may_hide_instances, r.ServiceSpecificRequest(service_name="web", **fields)


def on_node(name: str) -> tuple[Any, Any]:
    return catalog_reads.may_hide_on_node, r.NodeSpecificRequest(node=name)


def reading(*ops: r.TxnOp) -> tuple[Any, Any]:
    return transactions.may_hide, r.TxnReadRequest(ops=list(ops))


@pytest.mark.parametrize(
    ("case", "permissions", "expected"),
    [
        (of_web(), "node:read", True),
        (of_web(), "service:read:web", None),
        *(
            (of_web(**{field: value}), permissions, expected)
            for field, value in [("tag_filter", True), ("node_meta_filters", {"a": "b"})]
            for permissions, expected in [("service:read", True), ("service:read:web node:read", False)]
        ),
        *(
            (of_web(**{field: value}), permissions, expected)
            for field, value in [("connect", True), ("ingress", True), ("service_address", "::1")]
            for permissions, expected in [("service:read", True), ("service:read:web node:read", True)]
        ),
        (of_web(connect=True), "service:read node:read", False),
        (on_node("n1"), "node:read:n2", True),
        (on_node("n1"), "node:read:n1", None),
        (on_node("none"), "node:read:none", False),
        (on_node("none"), "node:read", None),
        (reading(kv_op("get", "a")), "key:read:a", False),
        (reading(kv_op("get", "a"), kv_op("get", "b")), "key:read:a", True),
        (reading(kv_op("get-tree", "a")), "key:read:a", True),
        (reading(kv_op("get-tree", "a")), "key:read:a*", False),
        (reading(node_op("get", "n1")), "node:read", True),
        (reading(node_op("get", "n1")), "service:read", True),
        (reading(node_op("get", "n1")), "node:read service:read", False),
        *(
            ((lambda _store, call: keys.may_hide_below(call, call.request), prefix), "key:read:a*", expected)
            for prefix, expected in [("", None), ("a", False), ("b", True)]
        ),
        *(
            ((when_selecting(bool, NODE), selector), permissions, expected)
            for selector, permissions, expected in [("", "", None), ("a", "node:read:a", True), ("a", "node:read", False)]
        ),
    ],
)
def test_report_of_filtering_confirms_no_guess(harness: StoreHarness, case: Any, permissions: str, expected: bool | None) -> None:
    assert case[0](harness.store, create_call(harness, case[1], permissions)) is expected


@pytest.mark.parametrize("separator", ["/", "//", "a", ""])
@pytest.mark.parametrize("prefix", ["", "a", "a/"])
@pytest.mark.parametrize("hidden", [[], ["a/hidden/1"]])
async def test_filtered_keys_equal_those_of_a_store_without_hidden_ones(prefix: str, separator: str, hidden: list[str]) -> None:
    visible, whole = StoreHarness(), StoreHarness()
    names = ["/x", "/y", "a", "a//1", "a//2", "a/b/1", "a/b/2", "a/c"]
    for name in names:
        visible.set(name)
    for name in names + hidden:
        whole.set(name)
    call = create_call(whole, r.KeyListRequest(prefix=prefix, seperator=separator), "key:read key:deny:a/hidden/*")
    stored = whole.store.kv.keys(prefix, keys.prepare_list_keys(whole.store, call).seperator).value
    reply = await keys.filter_keys(call, r.IndexedKeyList(keys=stored))
    assert (reply.keys, reply.results_filtered_by_acls) == (visible.store.kv.keys(prefix, separator).value, bool(hidden))


@pytest.mark.parametrize(("kind", "is_visible"), [("service-defaults", False), ("proxy-defaults", True)])
async def test_entry_in_another_spelling_needs_its_own_permission(harness: StoreHarness, kind: str, is_visible: bool) -> None:
    async def read(_store: object, call: Call) -> None:
        await entries.filter_entry(call, r.IndexedConfigEntries(entries=[{"Kind": kind, "Name": "Web"}]))

    assert await is_allowed(read, create_call(harness, read_entry(kind)[1], "service:read:web")) is is_visible
    assert await is_allowed(read, create_call(harness, read_entry(kind)[1], "service:read:Web"))


@pytest.mark.parametrize(
    ("fields", "is_same"),
    [
        ({"token": "t", "min_query_index": 5, "allow_stale": True, "source": r.QuerySource(node="n1")}, True),
        *((fields, False) for fields in ({"filter": "a"}, {"service_name": "db"}, {"connect": True}, {"service_tags": ["a"]})),
    ],
)
def test_queries_are_the_same_if_they_select_the_same_data(fields: Any, is_same: bool) -> None:
    request = r.ServiceSpecificRequest(service_name="web")
    assert (identify_query(request) == identify_query(replace(request, **fields))) is is_same


def create_catalog(instances: str, nodes: str = "") -> StoreHarness:
    """Return a store with nodes that have a check, and with instances such as `n1:web`, which have one too."""
    created = StoreHarness()
    for node in nodes.split():
        created.register(node, check=check())
    for node, name in (instance.split(":") for instance in instances.split()):
        created.register(node, service=service(name, id=f"id-{name}"), check=check(name, service_id=f"id-{name}"))
    return created


def list_names(value: Any) -> list[str]:
    """Return the names of all nodes and services in a reply, as often as they occur."""
    return re.findall(r"n[12]|web|db|api", repr(value))


@pytest.mark.parametrize(
    ("permissions", "nodes", "instances"),
    [
        ("node:read:n1 node:read:n2 service:read", "n1 n2", "n1:api n1:db n1:web n2:db n2:web"),
        ("node:read service:read:web", "n1 n2", "n1:web n2:web"),
        ("node:read service:read service:deny:api", "n1 n2", "n1:db n1:web n2:db n2:web"),
        ("node:read:n2 service:read", "n2", "n2:db n2:web"),
    ],
)
async def test_filtered_catalog_equals_one_without_hidden_objects(permissions: str, nodes: str, instances: str) -> None:
    whole = create_catalog("n1:api n1:db n1:web n2:db n2:web", "n1 n2")
    visible = create_catalog(instances, nodes)
    call = create_call(whole, r.ServiceSpecificRequest(service_name="web"), permissions)
    reads: list[tuple[Any, Callable[[Any], Any]]] = [
        (catalog_reads.filter_node_dump, lambda s: r.IndexedNodeDump(dump=join_result(s.node_dump()).value)),
        (catalog_reads.filter_summaries, lambda s: r.IndexedServiceSummaries(services=join_result(s.service_summaries()).value)),
        (catalog_reads.filter_instances, lambda s: r.IndexedCheckServiceNodes(nodes=s.check_service_nodes("db").value)),
        (catalog_reads.filter_service_nodes, lambda s: r.IndexedServiceNodes(service_nodes=s.service_nodes("db").value)),
        (catalog_reads.filter_node_services, lambda s: r.IndexedNodeServices(node_services=s.node_services("n1").value)),
        (
            catalog_reads.filter_node_service_list,
            lambda s: r.IndexedNodeServiceList(node_services=s.node_service_list("n1").value),
        ),
    ]
    for filter_reply, read in reads:
        stored, expected = read(whole.store.catalog_reads), list_names(read(visible.store.catalog_reads))
        reply = await filter_reply(call, stored)
        assert (list_names(reply), reply.results_filtered_by_acls) == (expected, expected != list_names(stored)), filter_reply


@pytest.mark.parametrize("field", ["connect", "ingress"])
@pytest.mark.parametrize(("permission", "count"), [("service:read:web", 1), ("", 0)])
async def test_proxies_need_the_service_that_they_stand_for(
    harness: StoreHarness, field: str, permission: str, count: int
) -> None:
    request = replace(r.ServiceSpecificRequest(service_name="web"), **{field: True})
    reply = r.IndexedCheckServiceNodes(nodes=harness.store.catalog_reads.check_service_nodes("db").value)
    call = create_call(harness, request, f"node:read service:read:db {permission}")
    assert len((await catalog_reads.filter_instances(call, reply)).nodes) == count


@pytest.mark.parametrize(
    "hidden", [{"services": [service("db")]}, {"checks": [check(node="n1", service_id="d", service_name="db")]}]
)
async def test_node_hides_services_and_checks_independently(harness: StoreHarness, hidden: Any) -> None:
    call = create_call(harness, None, "node:read:n1")
    reply = await catalog_reads.filter_node_dump(call, r.IndexedNodeDump(dump=[r.NodeInfo(node="n1", **hidden)]))
    assert list_names(reply) == ["n1"]
    assert not catalog_reads.sees_check(call, check(node="n2"))


async def test_summary_is_filtered_even_if_all_services_remain() -> None:
    whole = create_catalog("n1:web n2:web n2:db")
    reply = r.IndexedServiceSummaries(services=join_result(whole.store.catalog_reads.service_summaries()).value)
    reply = await catalog_reads.filter_summaries(create_call(whole, None, "node:read:n2 service:read"), reply)
    assert [(summary.nodes, summary.instance_count) for summary in reply.services] == [(["n2"], 1)] * 2


# --- The guard --------------------------------------------------------------------------------------------------------

READ_KEY: Rule = Rule(check=keys.check_get)


class Gate:
    """Guard of a store with the tokens `a`, `also a` and `b`, which may read keys with these prefixes. Anonymous is like `a`."""

    def __init__(self, **options: Any) -> None:
        self.harness = StoreHarness()
        self.is_server = False
        for secret in ("a", "also a", "b", "anonymous"):
            self.grant(secret, "b" if secret == "b" else "a")
        access = AccessOptions(enabled=True, allow_by_default=False, **options)
        resolver = create_resolver(create_reader(self.harness.store), access, datacenter="dc1", log=DecisionLog(time.time))
        self.guard = Guard(
            resolver,
            create_reader(self.harness.store),
            members=tuple,
            requires_key_list=False,
            is_main_group=True,
            is_called_by_server=lambda: self.is_server,
        )

    def grant(self, secret: str, prefix: str) -> None:
        token = TokenRow(ANONYMOUS_ACCESSOR if secret == "anonymous" else secret, secret, policies=(secret,))
        policy = AclPolicy(id=secret, name=secret, rules=to_rule(f"key:read:{prefix}*"))
        self.harness.apply(c.AclSet(policies=[policy], tokens=[token]))

    async def execute(self, rule: Rule, request: Any, run: Callable[[Any], Any] = lambda request: WatchedReply(request)) -> Any:
        async def endpoint(_method: object, request: Any) -> Any:
            result = run(request)
            return await result if inspect.isawaitable(result) else result

        return await self.guard.execute(rule, endpoint, methods.KVS_LIST, request)


@pytest.mark.parametrize(
    ("rule", "token", "is_server", "outcome"),
    [
        (OPEN, "unknown", False, "executed"),
        (SELF_CHECKED, "unknown", False, "executed"),
        (SERVERS_ONLY, "unknown", True, "executed"),
        (SERVERS_ONLY, "a", False, "Permission denied"),
        (ANY_TOKEN, "unknown", True, "ACL not found"),
        (READ_KEY, "a", False, "executed"),
        (READ_KEY, "b", True, "Permission denied"),
        (Rule(check=requires(KEY, Access.READ, attrgetter("key"))), "b", False, "Permission denied"),
    ],
)
async def test_guard_executes_only_permitted_requests(rule: Rule, token: str, is_server: bool, outcome: str) -> None:
    gate, outcomes = Gate(), []
    gate.is_server = is_server
    try:
        await gate.execute(rule, r.KeyRequest(key="a", token=token), lambda _: outcomes.append("executed"))
    except DiscoveryError as error:
        outcomes.append(error.text)
    assert [outcome in text for text in outcomes] == [True]


@pytest.mark.parametrize("pauses", [False, True])
async def test_query_is_checked_again_after_its_wait(pauses: bool) -> None:
    gate = Gate()

    async def wait(request: Any) -> WatchedReply[Any]:
        gate.grant("a", "b")
        if pauses:
            await asyncio.Event().wait()
        return WatchedReply(request)

    with pytest.raises(PermissionDenied):
        await gate.execute(READ_KEY, r.KeyRequest(key="a", token="a", min_query_index=1), wait)


async def test_guard_applies_each_part_of_a_rule() -> None:
    def refuse(_store: object, _call: Call) -> Steps[str]:
        yield
        return "refusals"

    def fail(_request: object) -> None:
        raise InvalidRequest("secret", status=404)

    rule: Rule
    gate, request = Gate(), r.KeyRequest(key="a", token="a")
    assert (await gate.execute(Rule(find_refusals=refuse), request, fail)).reply == "refusals"
    assert (await gate.execute(Rule(any_token=True, prepare=lambda _store, call: "prepared"), request)).reply == "prepared"
    for rule, text in [(ANY_TOKEN, "secret"), (Rule(any_token=True, redact=lambda call, text: "hidden"), "hidden")]:
        with pytest.raises(InvalidRequest) as raised:
            await gate.execute(rule, request, fail)
        assert (raised.value.text, raised.value.status) == (text, 404)
    for may_hide, key, is_reported in [(None, "b", True), (False, "b", False), (True, "a", True)]:
        rule = Rule(filter=keys.filter_entries, may_hide=Mock(return_value=may_hide))
        watched = await gate.execute(
            rule, request, Mock(return_value=WatchedReply(r.IndexedDirEntries(entries=[DirEntry(key=key)])))
        )
        assert watched.reply.results_filtered_by_acls is is_reported


@pytest.mark.parametrize("report_only", [False, True])
def test_direct_access_leaves_unknown_tokens_and_changed_requests_to_the_guard(report_only: bool) -> None:
    gate = Gate(report_only=report_only)
    guard = gate.guard
    store = gate.harness.store
    request = r.KeyRequest(key="a", token="a")
    rows = [DirEntry(key="a"), None, DirEntry(key="b")]
    assert guard.check_now(store, READ_KEY, request)
    assert guard.check_now(store, Rule(any_token=True, prepare=lambda _store, call: call.request), request)
    assert not guard.check_now(store, Rule(any_token=True, prepare=lambda _store, call: replace(call.request)), request)
    assert not guard.check_now(store, READ_KEY, replace(request, token="unknown"))
    assert guard.hide_entries(store, rows, "unknown") == [None] * 3
    assert guard.hide_entries(store, rows, "b") == (rows if report_only else [None, None, rows[2]])
    if not report_only:
        with pytest.raises(PermissionDenied):
            guard.check_now(store, READ_KEY, replace(request, token="b"))


async def test_shared_list_is_filtered_once_for_equal_permissions() -> None:
    gate = Gate()
    for number in range(MIN_ROWS):
        gate.harness.set(f"{'ab'[number % 2]}{number}")
    result = gate.harness.store.kv.list_under("")
    shared = SharedQuery(SharedResults(), "", "entries", r.KeyRequest()).add(result, gate.harness.watch(), 0).shared
    gate.grant("none", "c")
    gate.grant("all", "")
    variants = {}
    for token, prefix in [("a", "a"), ("b", "b"), ("", "a"), ("also a", "a"), ("none", "c"), ("all", "")] * 2:
        reply = WatchedReply(r.IndexedDirEntries(entries=result.value.copy()), None, shared)
        watched = await gate.execute(Rule(filter=keys.filter_entries), r.KeyRequest(token=token), Mock(return_value=reply))
        assert watched.reply.entries == ([entry for entry in result.value if entry.key.startswith(prefix)] or None)
        assert watched.reply.results_filtered_by_acls is (token not in ("", "all"))
        # Callers empty their lists when they have sent them.
        (watched.reply.entries or []).clear()
        variants[token] = watched.shared
    assert (variants["also a"], variants["all"], variants["none"]) == (variants["a"], shared, None)
    assert len(set(variants.values())) == len(variants) - 1


async def test_filtered_list_is_not_shared_with_another_query() -> None:
    async def filter_by_key(call: Call, reply: Any) -> Any:
        return replace(reply, entries=[DirEntry(key=call.request.key)])

    gate = Gate()
    shared = (
        SharedQuery(SharedResults(), "", "entries", r.KeyRequest())
        .add(QueryResult(1, [0] * MIN_ROWS, ()), gate.harness.watch(), 0)
        .shared
    )
    for key in "ab":
        run = Mock(return_value=WatchedReply(r.IndexedDirEntries(entries=[]), None, shared))
        assert (await gate.execute(Rule(filter=filter_by_key), r.KeyRequest(key=key), run)).reply.entries == [DirEntry(key=key)]


async def test_written_transaction_is_not_repeated_if_its_filter_fails(harness: StoreHarness) -> None:
    stopped = StoreReader(harness.store, Mock(is_applying=True, finish_entry=AsyncMock(side_effect=NoLeader)))
    call = replace(create_call(harness, r.TxnRequest(), ""), reader=stopped)
    with pytest.raises(OutcomeUnknown):
        await transactions.filter_results(call, r.TxnResponse(results=list(RESULTS.values())))


@pytest.mark.parametrize("parts", [{}, {"keeps_index": True}, {"may_hide": Mock()}, {"is_open": True, "check": Mock()}])
def test_rule_cannot_allow_everything_by_accident(parts: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="a rule must either check or filter"):
        Rule(**parts)
