"""Endpoints of the catalog and of health checks, and the agent's cache for them."""

import asyncio
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.http.options import HttpOptions
from discovery.model.records import CheckServiceNode, Coordinate, HealthCheck, Node, NodeCoordinate, NodeService, ServiceNode
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    DeregisterRequest,
    Empty,
    IndexedCheckServiceNodes,
    IndexedCoordinates,
    IndexedHealthChecks,
    IndexedNodes,
    IndexedNodeServiceList,
    IndexedNodeServices,
    IndexedServiceNodes,
    IndexedServices,
    NodeServices,
    ServiceSpecificRequest,
)
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META, FakeDelegate
from tests.unit.reads.helpers import create_cache


def build_instance(node: str, *statuses: str) -> CheckServiceNode:
    checks = [HealthCheck(node=node, check_id=f"c{i}", status=status) for i, status in enumerate(statuses)]
    return CheckServiceNode(node=Node(node=node), service=NodeService(id="w", service="w"), checks=checks)


def build_coordinate(node: str, x: float) -> NodeCoordinate:
    return NodeCoordinate(node=node, coord=Coordinate(vec=[x] + [0.0] * 7))


INSTANCES = [build_instance("n1", "passing"), build_instance("n2", "passing", "warning"), build_instance("n3")]


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.CATALOG_REGISTER: Empty(),
        methods.CATALOG_DEREGISTER: Empty(),
        methods.CATALOG_LIST_DATACENTERS: ["dc1"],
        methods.CATALOG_LIST_NODES: IndexedNodes(nodes=[Node(node=name) for name in ("n1", "n2", "n3")], **META),
        methods.CATALOG_LIST_SERVICES: IndexedServices(services={"web": ["b", "a"], "consul": []}, **META),
        methods.CATALOG_SERVICE_NODES: IndexedServiceNodes(service_nodes=[ServiceNode(node="n1", service_tags=["x"])], **META),
        methods.CATALOG_NODE_SERVICES: IndexedNodeServices(**META),
        methods.CATALOG_NODE_SERVICE_LIST: IndexedNodeServiceList(**META),
        methods.HEALTH_SERVICE_NODES: IndexedCheckServiceNodes(nodes=INSTANCES, **META),
        methods.HEALTH_SERVICE_CHECKS: IndexedHealthChecks(health_checks=[HealthCheck(check_id="a", status="passing")], **META),
        methods.HEALTH_NODE_CHECKS: IndexedHealthChecks(**META),
        methods.HEALTH_CHECKS_IN_STATE: IndexedHealthChecks(**META),
        methods.COORDINATE_LIST_NODES: IndexedCoordinates(
            coordinates=[build_coordinate("n1", 3.0), build_coordinate("n3", 1.0), build_coordinate("node1", 0.0)], **META
        ),
    }


async def test_register_sends_node_service_and_check(api: ApiHarness) -> None:
    response = await api.put(
        "/v1/catalog/register",
        {"Node": "n", "Address": "a", "Service": {"Service": "w"}, "Check": {"Name": "c", "Definition": {"Interval": "10s"}}},
    )
    assert response.text == "true"
    request = api.delegate.last_request
    assert (request.node, request.datacenter, request.service.service) == ("n", "dc1", "w")
    assert request.check.definition.interval == 10**10


@pytest.mark.parametrize("verb", ["register", "deregister"])
async def test_catalog_writes_prefer_datacenter_of_the_body(api: ApiHarness, verb: str) -> None:
    await api.put(f"/v1/catalog/{verb}?dc=dc3", {"Node": "n", "Datacenter": "dc2"})
    assert api.delegate.last_request.datacenter == "dc2"
    await api.put(f"/v1/catalog/{verb}?dc=dc3", {"Node": "n"})
    assert api.delegate.last_request.datacenter == "dc3"


async def test_deregister_ignores_address(api: ApiHarness) -> None:
    body = {"Node": "n", "ServiceID": "w", "CheckID": "c", "Address": "unused"}
    assert (await api.put("/v1/catalog/deregister", body)).text == "true"
    assert api.delegate.last_request == DeregisterRequest(
        datacenter="dc1", received_by="node1.dc1", node="n", service_id="w", check_id="c"
    )


@pytest.mark.parametrize("target", ["/v1/catalog/register", "/v1/catalog/deregister"])
async def test_catalog_writes_reject_unknown_fields(api: ApiHarness, target: str) -> None:
    response = await api.put(target, {"Node": "n", "Bogus": 1})
    assert (response.status, response.text) == (400, 'Request decode failed: json: unknown field "Bogus"')
    assert api.delegate.calls == []


async def test_datacenters_response_has_no_index_header(api: ApiHarness) -> None:
    response = await api.get("/v1/catalog/datacenters")
    assert response.json() == ["dc1"]
    assert "X-Consul-Index" not in response.headers


async def test_nodes_are_selected_by_metadata_and_filter(api: ApiHarness) -> None:
    response = await api.get("/v1/catalog/nodes?node-meta=rack:r1:x&node-meta=flag&filter=Node+!=+n2")
    assert [node["Node"] for node in response.json()] == ["n1", "n3"]
    assert api.delegate.last_request.node_meta_filters == {"rack": "r1:x", "flag": ""}
    assert response.headers["X-Consul-Effective-Consistency"] == "leader"


@pytest.mark.parametrize(
    ("near", "order"),
    [("n3", ["n3", "n1", "n2"]), ("N3", ["n3", "n1", "n2"]), ("_agent", ["n3", "n1", "n2"]), ("unknown", ["n1", "n2", "n3"])],
)
async def test_nodes_are_sorted_by_distance(api: ApiHarness, near: str, order: list[str]) -> None:
    nodes = (await api.get(f"/v1/catalog/nodes?near={near}&stale")).json()
    assert [node["Node"] for node in nodes] == order


@pytest.mark.parametrize("path", ["catalog/nodes", "catalog/service/w", "health/service/w", "health/connect/w"])
@pytest.mark.parametrize(("query", "datacenter"), [("", "dc1"), ("&consistent", "dc1"), ("&dc=dc2", "dc2")])
async def test_servers_sort_an_ordinary_read_by_distance(api: ApiHarness, path: str, query: str, datacenter: str) -> None:
    assert (await api.get(f"/v1/{path}?near=_agent{query}")).status == 200
    ((_, request),) = api.delegate.calls
    assert (request.source.datacenter, request.source.node) == (datacenter, "node1")


async def test_responses_sorted_by_distance_are_not_cached(api: ApiHarness) -> None:
    for _ in range(3):
        await api.get("/v1/catalog/nodes?near=n3")
    assert api.server.fastpath_hits == 0


async def test_services_are_returned_with_their_tags(api: ApiHarness) -> None:
    assert (await api.get("/v1/catalog/services")).text == '{"consul":[],"web":["b","a"]}'


async def test_services_filter_of_a_blocking_query_applies_to_instances(api: ApiHarness) -> None:
    def instance(node: str, service: str, *tags: str) -> CheckServiceNode:
        return CheckServiceNode(
            node=Node(node=node, meta={"rack": node}),
            service=NodeService(id=service, service=service, tags=[*tags]),
            checks=[],
        )

    dump = [instance("n1", "web", "b", "a"), instance("n2", "web", "a", "c"), instance("n2", "db", "a")]
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=dump, **META)
    for query, expected in (
        ("filter=a+in+ServiceTags", {"web": ["b", "a", "c"], "db": ["a"]}),
        ("filter=b+in+ServiceTags", {"web": ["b", "a"]}),
        ("filter=a+in+ServiceTags&node-meta=rack:n2", {"web": ["a", "c"], "db": ["a"]}),
        ("filter=Node+==+n3", {}),
    ):
        response = await api.get(f"/v1/catalog/services?{query}&index=1")
        assert (response.json(), response.headers["X-Consul-Index"]) == (expected, "7")
        assert not api.delegate.last_request.filter


async def test_services_filter_of_a_single_read_is_left_to_the_server(api: ApiHarness) -> None:
    await api.get("/v1/catalog/services?filter=a+in+ServiceTags&node-meta=rack:n2")
    request = api.delegate.last_request
    assert (request.filter, request.node_meta_filters) == ("a in ServiceTags", {"rack": "n2"})


async def test_service_instances_are_selected_by_tags_and_filter(api: ApiHarness) -> None:
    response = await api.get("/v1/catalog/service/web?tag=a&tag=b&filter=x+in+ServiceTags")
    request = api.delegate.last_request
    assert (request.service_name, request.service_tags, request.service_tag, request.tag_filter) == ("web", ["a", "b"], "", True)
    assert len(response.json()) == 1


async def test_empty_tag_parameter_is_sent_as_tag(api: ApiHarness) -> None:
    await api.get("/v1/catalog/service/web?tag=")
    assert (api.delegate.last_request.service_tags, api.delegate.last_request.tag_filter) == ([""], True)


async def test_connect_endpoint_requests_mesh_instances(api: ApiHarness) -> None:
    await api.get("/v1/catalog/connect/web")
    assert api.delegate.last_request.connect


async def test_unknown_node_returns_null(api: ApiHarness) -> None:
    assert (await api.get("/v1/catalog/node/n")).text == "null"
    assert (await api.get("/v1/catalog/node-services/n")).text == '{"Node":null,"Services":null}'


async def test_node_services_can_be_filtered(api: ApiHarness) -> None:
    services = {name: NodeService(id=name, service=name) for name in ("a", "b")}
    api.delegate.replies[methods.CATALOG_NODE_SERVICES] = IndexedNodeServices(
        node_services=NodeServices(node=Node(node="n"), services=services), **META
    )
    node_services = (await api.get("/v1/catalog/node/n?filter=Service+==+b")).json()
    assert list(node_services["Services"]) == ["b"]


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("/v1/catalog/service/", "Missing service name"),
        ("/v1/catalog/connect/", "Missing service name"),
        ("/v1/catalog/node/", "Missing node name"),
        ("/v1/catalog/node-services/", "Missing node name"),
        ("/v1/catalog/gateway-services/", "Missing gateway name"),
        ("/v1/health/node/", "Missing node name"),
        ("/v1/health/checks/", "Missing service name"),
        ("/v1/health/service/", "Missing service name"),
        ("/v1/health/connect/", "Missing service name"),
        ("/v1/health/ingress/", "Missing service name"),
        ("/v1/health/state/", "Missing check state"),
    ],
)
async def test_missing_name_in_path_returns_consul_error(api: ApiHarness, target: str, text: str) -> None:
    response = await api.get(target)
    assert (response.status, response.text) == (400, text)


@pytest.mark.parametrize(
    ("query", "nodes"),
    [
        ("", ["n1", "n2", "n3"]),
        ("?passing", ["n1", "n3"]),
        ("?passing=1", ["n1", "n3"]),
        ("?passing=true", ["n1", "n3"]),
        ("?passing=false", ["n1", "n2", "n3"]),
        ("?filter=Checks.Status==warning", ["n2"]),
        ("?near=n3&stale", ["n3", "n1", "n2"]),
    ],
)
async def test_service_health_is_filtered_and_sorted(api: ApiHarness, query: str, nodes: list[str]) -> None:
    instances = (await api.get(f"/v1/health/service/w{query}")).json()
    assert [instance["Node"]["Node"] for instance in instances] == nodes


async def test_invalid_passing_parameter_is_rejected(api: ApiHarness) -> None:
    response = await api.get("/v1/health/service/w?passing=maybe")
    assert (response.status, response.text) == (400, "Invalid value for ?passing")


async def test_ingress_endpoint_requests_ingress_gateways(api: ApiHarness) -> None:
    await api.get("/v1/health/ingress/w")
    assert (api.delegate.last_request.ingress, api.delegate.last_request.connect) == (True, False)


@pytest.mark.parametrize(
    ("target", "method", "field", "value"),
    [
        ("/v1/health/node/n1", methods.HEALTH_NODE_CHECKS, "node", "n1"),
        ("/v1/health/checks/w", methods.HEALTH_SERVICE_CHECKS, "service_name", "w"),
        ("/v1/health/state/any", methods.HEALTH_CHECKS_IN_STATE, "state", "any"),
    ],
)
async def test_check_endpoints_call_their_rpc_methods(api: ApiHarness, target: str, method: str, field: str, value: str) -> None:
    response = await api.get(target)
    assert response.status == 200
    assert (api.delegate.calls[-1][0], getattr(api.delegate.last_request, field)) == (method, value)


async def test_invalid_filter_returns_400(api: ApiHarness) -> None:
    response = await api.get("/v1/health/checks/w?filter=Foo==x")
    assert response.status == 400
    assert response.text == 'Failed to create boolean expression evaluator: Selector "Foo" is not valid'


# --- Cache of the agent --------------------------------------------------------------------------------------------


async def test_cached_query_is_refreshed_in_background(api: ApiHarness) -> None:
    requested_indexes: list[int] = []
    changed = asyncio.Event()

    async def reply(request: Any) -> IndexedCheckServiceNodes:
        requested_indexes.append(request.min_query_index)
        if request.min_query_index == 7:
            await changed.wait()
            return IndexedCheckServiceNodes(nodes=INSTANCES[:1], **(META | {"index": 9}))
        if request.min_query_index:
            await asyncio.Event().wait()
        return IndexedCheckServiceNodes(nodes=INSTANCES, **META)

    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = reply
    first = await api.get("/v1/health/service/w?cached")
    assert (first.headers["X-Cache"], "Age" in first.headers) == ("MISS", False)
    second = await api.get("/v1/health/service/w?cached&stale")
    assert [response.headers["X-Consul-Effective-Consistency"] for response in (first, second)] == ["leader", "stale"]
    assert (second.headers["X-Cache"], second.headers["Age"]) == ("HIT", "0")
    assert requested_indexes == [0, 7]
    other = await api.connect()
    waiting = asyncio.create_task(other.request("GET", "/v1/health/service/w?cached&index=7"))
    changed.set()
    response = await asyncio.wait_for(waiting, 30)
    assert (response.headers["X-Consul-Index"], len(response.json())) == ("9", 1)
    assert (await api.get("/v1/health/service/other?cached")).headers["X-Cache"] == "MISS"


async def test_cached_blocking_query_returns_after_wait_time(api: ApiHarness) -> None:
    async def reply(request: Any) -> IndexedCheckServiceNodes:
        if request.min_query_index:
            await asyncio.Event().wait()
        return IndexedCheckServiceNodes(nodes=INSTANCES, **META)

    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = reply
    await api.get("/v1/health/service/w?cached")
    response = await api.get("/v1/health/service/w?cached&index=7&wait=10ms")
    assert (response.headers["X-Consul-Index"], response.headers["X-Cache"], "Age" in response.headers) == ("7", "MISS", False)
    assert (await api.get("/v1/health/service/w?cached&index=6")).headers["X-Cache"] == "HIT"


async def test_cached_blocking_query_returns_when_index_decreases(api: ApiHarness) -> None:
    """A restore can decrease the index."""
    restored = asyncio.Event()

    async def reply(request: Any) -> IndexedCheckServiceNodes:
        if request.min_query_index == 7:
            await restored.wait()
        elif request.min_query_index:
            await asyncio.Event().wait()
        return IndexedCheckServiceNodes(nodes=INSTANCES, **META | {"index": 2 if restored.is_set() else 7})

    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = reply
    await api.get("/v1/health/service/w?cached")
    other = await api.connect()
    waiting = asyncio.create_task(other.request("GET", "/v1/health/service/w?cached&index=7"))
    await api.get("/v1/status/leader")
    restored.set()
    assert (await asyncio.wait_for(waiting, 30)).headers["X-Consul-Index"] == "2"


async def test_cached_reply_ages_only_after_refresh_fails(manual_clock) -> None:
    disconnected = asyncio.Event()

    async def reply(request: Any) -> IndexedCheckServiceNodes:
        if request.min_query_index:
            await disconnected.wait()
            raise RequestFailed("disconnected")
        return IndexedCheckServiceNodes(nodes=INSTANCES, **META)

    delegate = FakeDelegate()
    delegate.replies[methods.HEALTH_SERVICE_NODES] = reply
    cache = create_cache(delegate)

    async def age() -> int | None:
        return (await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, ServiceSpecificRequest(service_name="w"))).age

    ages = [await age()]
    manual_clock.seconds = 300.0
    ages.append(await age())
    disconnected.set()
    for _ in range(5):
        await asyncio.sleep(0)
    manual_clock.seconds = 340.0
    ages.append(await age())
    cache.close()
    assert ages == [None, 0, 40]


async def test_cache_control_limits_age_of_cached_datacenters(api: ApiHarness) -> None:
    target = "/v1/catalog/datacenters?cached"
    cache_results = [
        (await api.get(target)).headers["X-Cache"],
        (await api.get(target)).headers["X-Cache"],
        (await api.get(target, Cache_Control="must-revalidate")).headers["X-Cache"],
        (await api.get(target, Cache_Control="max-age=0")).headers["X-Cache"],
        (await api.get(target, Cache_Control="max-age=100")).headers["X-Cache"],
    ]
    assert cache_results == ["MISS", "HIT", "MISS", "MISS", "HIT"]
    api.delegate.replies[methods.CATALOG_LIST_DATACENTERS] = ConnectionError
    for other in (target, "/v1/catalog/services", "/v1/kv/a?raw"):
        response = await api.get(other, Cache_Control="max-age=x")
        assert (response.status, response.text) == (400, "Invalid Cache-Control header.")


async def test_cached_parameter_is_ignored_if_cache_is_disabled(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(use_cache=False))
    assert "X-Cache" not in (await api.get("/v1/catalog/services?cached")).headers
