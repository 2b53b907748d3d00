"""Every RPC method that filters, with hidden objects among visible ones.

The server has three objects of each kind, such as `node-a` to `node-c`. The ID of an object contains the names that a token must
be able to read to see it. So a token that may read all but one name must get the whole reply without the texts with this name.
"""

import re
from collections.abc import AsyncIterator, Iterator
from itertools import product
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest

from discovery.acl.identity import PermissionDenied
from discovery.features.mesh import schema as mesh
from discovery.features.status import schema as ui
from discovery.model import commands as c
from discovery.model.records import SERF_CHECK_ID, DirEntry, HealthCheck, Node, NodeService, PreparedQuery, QueryService, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.server.subscriptions.topics import Format
from tests.features.cases import CLUSTER_ID, Filter, collect_cases
from tests.features.external_checks.cases import register_frozen_check
from tests.features.mesh.cases import register_closed_gateway
from tests.features.peering.cases import create_exports

from .cases import CASES, COORDINATE, Server, load_rules
from .tokens import start_protected_cluster

NODES, SERVICES, KEYS, QUERIES = ([f"{kind}-{letter}" for letter in "abc"] for kind in ("node", "service", "key", "query"))
NAME: Final = re.compile(r"(?:node|service|key|query)-[abc]\b")
NAMES: Final = {"node": NODES, "session": NODES, "service": SERVICES, "intention": SERVICES, "key": KEYS, "query": QUERIES}
"""Names to which the rules for each resource refer."""

Texts = set[tuple[tuple[str, ...], str]]
"""Texts of a message that contain a name, each with the fields that lead to it."""


def _list_transactions(method: Method[Any, Any], *, is_reported: bool) -> Iterator[Filter]:
    def create(ops: list[r.TxnOp], resource: str, *reveals: str) -> Filter:
        return Filter(method, method.request_type(ops=ops), (resource,), reveals, is_reported)

    def get_check(node: str, check_id: str) -> r.TxnOp:
        return r.TxnOp(check=r.TxnCheckOp("get", HealthCheck(node=node, check_id=check_id)))

    instances = [NodeService(id=f"node-b.{name}") for name in SERVICES]
    yield create([r.TxnOp(kv=r.TxnKVOp("get-tree", DirEntry(key="key")))], "key", "node")
    yield create([r.TxnOp(kv=r.TxnKVOp("get", DirEntry(key=f"{key}/1"))) for key in KEYS], "key", "node")
    yield create([r.TxnOp(node=r.TxnNodeOp("get", Node(node=node))) for node in NODES], "node")
    yield create([get_check(node, f"check.{node}") for node in NODES], "node")
    yield create([r.TxnOp(service=r.TxnServiceOp("get", "node-b", each)) for each in instances], "service", "node")
    yield create([get_check("node-b", f"check.{each.id}") for each in instances], "service", "node")


CATALOG: Final = ("node", "service")
ALL: Final = r.DCSpecificRequest()
ONE_NODE: Final = r.NodeSpecificRequest(node="node-b")
ONE_SERVICE: Final = r.ServiceSpecificRequest(service_name="service-b")
ONE_QUERY: Final = r.PreparedQueryExecuteRequest(query_id_or_name="{query-b for service-b}")
FILTERS: Final[tuple[Filter, ...]] = (
    Filter(methods.CATALOG_LIST_NODES, ALL, ("node",)),
    Filter(methods.CATALOG_LIST_SERVICES, ALL, ("service",)),
    Filter(methods.CATALOG_SERVICE_NODES, ONE_SERVICE, CATALOG),
    Filter(methods.CATALOG_NODE_SERVICES, ONE_NODE, CATALOG),
    Filter(methods.CATALOG_NODE_SERVICE_LIST, ONE_NODE, CATALOG),
    Filter(methods.HEALTH_CHECKS_IN_STATE, r.ChecksInStateRequest(state="any"), CATALOG),
    Filter(methods.HEALTH_NODE_CHECKS, ONE_NODE, CATALOG),
    Filter(methods.HEALTH_SERVICE_CHECKS, ONE_SERVICE, CATALOG),
    Filter(methods.HEALTH_SERVICE_NODES, ONE_SERVICE, CATALOG),
    Filter(methods.INTERNAL_NODE_INFO, ONE_NODE, CATALOG),
    Filter(methods.INTERNAL_NODE_DUMP, ALL, CATALOG),
    Filter(methods.INTERNAL_SERVICE_DUMP, r.ServiceDumpRequest(), CATALOG),
    Filter(methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(), CATALOG),
    Filter(methods.INTERNAL_CHANGES, r.ChangesRequest(min_query_index=1), (*CATALOG, "key")),
    Filter(methods.COORDINATE_LIST_NODES, ALL, ("node",)),
    Filter(methods.KVS_LIST, r.KeyRequest(key=""), ("key",)),
    Filter(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix=""), ("key",)),
    Filter(methods.KVS_LIST_KEYS, r.KeyListRequest(prefix="", seperator="/"), ("key",)),
    *_list_transactions(methods.TXN_READ, is_reported=True),
    *_list_transactions(methods.TXN_APPLY, is_reported=False),
    Filter(methods.SESSION_GET, r.SessionSpecificRequest(session_id="{session on node-b}"), ("session",)),
    Filter(methods.SESSION_LIST, ALL, ("session",)),
    Filter(methods.SESSION_NODE_SESSIONS, ONE_NODE, ("session",)),
    Filter(methods.PREPARED_QUERY_LIST, ALL, ("query",), ("service",)),
    Filter(
        methods.PREPARED_QUERY_GET, r.PreparedQuerySpecificRequest(query_id="{query-b for service-b}"), ("query",), ("service",)
    ),
    Filter(methods.PREPARED_QUERY_EXPLAIN, ONE_QUERY, ("query",), ("service",)),
    Filter(methods.PREPARED_QUERY_EXECUTE, ONE_QUERY, CATALOG),
    Filter(
        methods.PREPARED_QUERY_EXECUTE_REMOTE,
        r.PreparedQueryExecuteRemoteRequest(query=PreparedQuery(service=QueryService(service="service-b"))),
        CATALOG,
    ),
    Filter(methods.CONFIG_ENTRY_GET, r.ConfigEntryQuery(kind="service-defaults", name="service-b"), ("service",)),
    *collect_cases("FILTERS"),
)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    """Start a server with the objects, the token `reader`, and a token `RESOURCE:NAME` that hides each name."""
    async with start_protected_cluster(tmp_path, connect_ca={"ClusterID": CLUSTER_ID}) as (cluster, tokens):
        server = Server(cluster.nodes[0], tokens, {})
        await _create_catalog(server)
        await _create_keys_and_queries(server)
        await _create_mesh(server)
        await tokens.set_rules("reader", _allow_all_but("node", "none"))
        for resource, names in NAMES.items():
            for name in names:
                await tokens.set_rules(f"{resource}:{name}", _allow_all_but(resource, name))
        yield server


def _allow_all_but(resource: str, name: str) -> str:
    rules = [f'{each}_prefix "" {{ policy = "read" }}' for each in ("node", "session", "key", "query")]
    # Either end of an intention makes it visible, so the end `other` must not.
    rules += [
        'service_prefix "" { policy = "read" intentions = "read" }',
        'service "other" { policy = "read" intentions = "deny" }',
    ]
    denial = {
        "service": f'service "{name}" {{ policy = "deny" intentions = "read" }}',
        "intention": f'service "{name}" {{ policy = "read" intentions = "deny" }}',
        "key": f'key_prefix "{name}/" {{ policy = "deny" }}',
    }
    return "\n".join([*rules, denial.get(resource, f'{resource} "{name}" {{ policy = "deny" }}')])


async def _create_catalog(server: Server) -> None:
    # The second status gives each check a change.
    for status, node, name in product(("warning", "passing"), NODES, SERVICES):
        service = NodeService(id=f"{node}.{name}", service=name)
        checks = [
            HealthCheck(check_id=f"check.{node}", status=status),
            HealthCheck(check_id=f"check.{service.id}", status=status, service_id=service.id),
        ]
        await server.call(methods.CATALOG_REGISTER, r.RegisterRequest(node=node, address="::1", service=service, checks=checks))
    await server.node.server.replica.propose(c.CoordinateBatch([(node, "", COORDINATE) for node in NODES]))


async def _create_keys_and_queries(server: Server) -> None:
    for node, key, name in zip(NODES, KEYS, QUERIES, strict=True):
        session = await server.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=Session(node=node)))
        server.ids[f"session on {node}"] = session
        entry = DirEntry(key=f"{key}/1", value=b"value", session=session)
        assert await server.call(methods.KVS_APPLY, r.KVSRequest(op="lock", dir_ent=entry))
        query = r.PreparedQueryRequest(op="create", query=PreparedQuery(name=name, service=QueryService(service="service-b")))
        server.ids[f"{name} for service-b"] = await server.call(methods.PREPARED_QUERY_APPLY, query)


async def _create_mesh(server: Server) -> None:
    async def write_entry(kind: str, name: str, **entry: Any) -> None:
        await server.call(mesh.CONFIG_ENTRY_APPLY, r.ConfigEntryRequest(op="upsert", kind=kind, name=name, entry=entry))

    for name in SERVICES:
        await write_entry("service-defaults", name, Protocol="http")
        for source, destination in ((name, "other"), ("other", name)):
            intention = mesh.Intention(source_name=source, destination_name=destination, action="allow")
            request = mesh.IntentionRequest(op="create", intention=intention)
            server.ids[f"{source} to {destination}"] = await server.call(mesh.INTENTION_APPLY, request)
    await write_entry("terminating-gateway", "gateway", Services=[{"Name": name} for name in SERVICES])
    for command in create_exports(*SERVICES):
        await server.node.server.replica.propose(command)


def _find_texts(value: Any, path: tuple[str, ...] = ()) -> Texts:
    if isinstance(value, msgspec.Struct):
        return {text for name in value.__struct_fields__ for text in _find_texts(getattr(value, name), (*path, name))}
    if isinstance(value, dict) and "Kind" in value:
        # Entries of several kinds have the same name.
        return _find_texts(list(value.values()), (*path, value["Kind"]))
    if isinstance(value, dict | list | tuple):
        items = value.items() if isinstance(value, dict) else value
        return {text for item in items for text in _find_texts(item, (*path, "item"))}
    return {(path, value)} if isinstance(value, str) and NAME.search(value) else set()


def _find_names(texts: Texts) -> set[str]:
    return {name for _, text in texts for name in NAME.findall(text)}


async def _list_problems(server: Server, case: Filter) -> AsyncIterator[str]:
    everything = _find_texts(await server.call(case.method, case.request, "reader"))
    present, requested = _find_names(everything), _find_names(_find_texts(case.request))
    if untested := present.difference(*(NAMES[resource] for resource in (*case.resources, *case.reveals))):
        yield f"no resource is listed for {sorted(untested)}"
    for resource in case.resources:
        selected = requested.intersection(NAMES[resource])
        if not present >= (selected or set(NAMES[resource])):
            yield f"the whole reply does not have objects of the resource {resource}"
        for name in NAMES[resource]:
            try:
                reply = await server.call(case.method, case.request, f"{resource}:{name}")
            except PermissionDenied:
                if selected != {name}:
                    yield f"rejected without {resource}:{name}"
                continue
            found = _find_texts(reply)
            if selected == {name}:
                # The reply may repeat the request.
                leaked, lost = {(path, text) for path, text in found if len(path) > 1}, set()
            else:
                leaked, lost = _select(found, resource, name), everything - _select(everything, resource, name) - found
            if leaked or lost:
                yield f"without {resource}:{name}, shows {sorted(leaked)} and lacks {sorted(lost)}"
            if case.is_reported and selected != {name} and name in present and not reply.results_filtered_by_acls:
                yield f"does not report that {resource}:{name} is missing"


def _select(texts: Texts, resource: str, name: str) -> Texts:
    """Return the texts that need read access to a name. Each kind of config entry depends on one resource only."""
    other_kind = "service-defaults" if resource == "intention" else "service-intentions"
    return {(path, text) for path, text in texts if name in text and other_kind not in path}


async def test_hidden_objects_are_removed_and_all_others_remain(server: Server) -> None:
    for name in SERVICES:
        await server.node.server.replica.propose(register_closed_gateway(NODES[0], name))
        for node in NODES:
            await server.node.server.replica.propose(register_frozen_check(node, name))
    problems = [f"{case.method}: {problem}" for case in FILTERS async for problem in _list_problems(server, case)]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("method", "resource"),
    [(ui.INTERNAL_SERVICE_HEALTH, "node"), (ui.INTERNAL_NODE_HEALTH, "service")],
)
async def test_health_rows_count_and_describe_only_visible_instances(
    server: Server, method: Method[Any, Any], resource: str
) -> None:
    for node in NODES:
        checks = [
            HealthCheck(check_id=f"check.{node}.{name}", status="critical", service_id=f"{node}.{name}") for name in SERVICES
        ]
        checks.append(HealthCheck(check_id=SERF_CHECK_ID, status="critical"))
        await server.call(methods.CATALOG_REGISTER, r.RegisterRequest(node=node, skip_node_update=True, checks=checks))
    for name in NAMES[resource]:
        reply = await server.call(method, ui.HealthRowsRequest(), f"{resource}:{name}")
        assert [row.critical for row in reply.rows if NAME.match(row.name)] == [2, 2, 2]
        assert name not in _find_names(_find_texts(reply))


async def test_tokens_of_all_listed_queries_are_hidden(server: Server) -> None:
    for name in ("first", "second"):
        query = PreparedQuery(name=name, token="reader", service=QueryService(service="web"))
        await server.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="create", query=query))
    for token in ("reader", "query:query-a"):
        reply = await server.call(methods.PREPARED_QUERY_LIST, ALL, token)
        assert [query.token for query in reply.queries if query.token] == ["<hidden>", "<hidden>"]


async def test_match_of_intentions_is_refused_for_any_hidden_name_or_intention(server: Server) -> None:
    async def match(token: str) -> Any:
        entries = [mesh.IntentionMatchEntry(name=name) for name in SERVICES]
        request = mesh.IntentionQueryRequest(match=mesh.IntentionQueryMatch("destination", entries))
        return await server.call(mesh.INTENTION_MATCH, request, token)

    assert [len(intentions) for intentions in (await match("reader")).matches] == [1, 1, 1]
    for name in SERVICES:
        with pytest.raises(PermissionDenied):
            await match(f"intention:{name}")
    # Rules distinguish letter case, but the store does not. This intention is the last one of the last name.
    hidden = mesh.Intention(source_name="web", destination_name="SERVICE-C", action="deny")
    await server.call(mesh.INTENTION_APPLY, mesh.IntentionRequest(op="create", intention=hidden))
    await server.tokens.grant("lower case", *(f"intention:read:{name}" for name in SERVICES))
    with pytest.raises(PermissionDenied):
        await match("lower case")


@pytest.mark.parametrize("hidden", [NODES[0], NODES[-1]])
async def test_subscription_has_all_instances_but_the_hidden_one(server: Server, hidden: str) -> None:
    form = Format(lambda instance, _is_removed: instance.node.node.encode(), lambda _index, parts, _is_snapshot: list(parts))
    request = r.ServiceSpecificRequest(service_name="service-b", token=f"node:{hidden}")
    async with server.node.server.publisher.subscribe(request) as subscription:
        _, messages = await subscription.receive(form)
    assert sorted(message.decode() for message in messages) == [node for node in NODES if node != hidden]


async def test_every_method_that_filters_is_listed(server: Server) -> None:
    """A method without a filter in its rule may filter in its endpoint. Its `Case` then has the `field` that becomes empty."""
    filtering = {name for name, rule in (await load_rules(server)).items() if rule.filter is not None}
    filtering |= {case.method for case in CASES if case.field and not case.method.write}
    assert filtering - {case.method for case in FILTERS} == set(collect_cases("WHOLE_FILTERS"))
