"""Endpoints of prepared queries."""

import pytest

from discovery.base.errors import NotFound
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService, PreparedQuery, QueryService
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedPreparedQueries, PreparedQueryExecuteResponse, PreparedQueryExplainResponse
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META

ID = "11111111-2222-3333-4444-555555555555"


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.PREPARED_QUERY_APPLY: ID,
        methods.PREPARED_QUERY_LIST: IndexedPreparedQueries(**META),
        methods.PREPARED_QUERY_GET: NotFound("Query not found"),
    }


async def test_prepared_query_is_created_updated_and_deleted(api: ApiHarness) -> None:
    assert (await api.request("POST", "/v1/query", {"Name": "q", "Service": {"Service": "w"}})).json() == {"ID": ID}
    assert (api.delegate.last_request.op, api.delegate.last_request.query) == (
        "create",
        PreparedQuery(name="q", service=QueryService(service="w")),
    )
    assert (await api.put(f"/v1/query/{ID}", {"Name": "q2"})).body == b""
    assert (api.delegate.last_request.op, api.delegate.last_request.query.id) == ("update", ID)
    assert (await api.request("DELETE", f"/v1/query/{ID}")).body == b""
    assert (api.delegate.last_request.op, api.delegate.last_request.query.id) == ("delete", ID)
    assert (await api.get("/v1/query")).text == "[]"


async def test_unknown_prepared_query_returns_404(api: ApiHarness) -> None:
    response = await api.get(f"/v1/query/{ID}")
    assert (response.status, response.text, "X-Consul-Index" in response.headers) == (404, "Query not found", True)


async def test_execute_query_parses_its_parameters(api: ApiHarness) -> None:
    instance = CheckServiceNode(node=Node(node="n"), service=NodeService(id="w"), checks=[HealthCheck(check_id="c")])
    api.delegate.replies[methods.PREPARED_QUERY_EXECUTE] = PreparedQueryExecuteResponse(
        service="w", nodes=[instance], datacenter="dc1", known_leader=True, consistency_level="leader"
    )
    response = await api.get("/v1/query/a%2Fb/execute?limit=2&connect=true", X_Forwarded_For="10.1.1.1, 10.2.2.2")
    reply = response.json()
    assert (reply["Nodes"][0]["Service"]["Tags"], reply["Nodes"][0]["Checks"][0]["ServiceTags"]) == (None, None)
    assert [reply[key] for key in ("Index", "LastContact", "KnownLeader", "ConsistencyLevel")] == [1, 0, True, "leader"]
    assert response.headers["X-Consul-Index"] == "1"
    request = api.delegate.last_request
    assert (request.query_id_or_name, request.limit, request.connect, request.source.ip) == ("a/b", 2, True, "10.1.1.1")
    assert request.agent.node == "node1"
    for value, expected in (("", False), ("=", False), ("=0", False), ("=T", True)):
        await api.get(f"/v1/query/q/execute?connect{value}")
        assert api.delegate.last_request.connect is expected
    bad = await api.get("/v1/query/q/execute?connect=x")
    assert (bad.status, bad.text) == (400, 'Invalid value for ?connect: "x", expected true or false')
    bad = await api.get("/v1/query/q/execute?limit=x")
    assert (bad.status, bad.text) == (400, 'Bad limit: strconv.Atoi: parsing "x": invalid syntax')


@pytest.mark.parametrize("action", ["execute", "explain"])
async def test_query_actions_allow_only_get(api: ApiHarness, action: str) -> None:
    for method in ("PUT", "POST", "DELETE"):
        response = await api.request(method, f"/v1/query/q/{action}")
        assert (response.status, response.headers["Allow"]) == (405, "GET")
    assert (await api.request("OPTIONS", f"/v1/query/q/{action}")).headers["Allow"] == "OPTIONS,GET"


async def test_explain_query_returns_query(api: ApiHarness) -> None:
    api.delegate.replies[methods.PREPARED_QUERY_EXPLAIN] = PreparedQueryExplainResponse(
        query=PreparedQuery(name="q"), known_leader=True
    )
    assert (await api.get("/v1/query/q/explain")).json()["Query"]["Name"] == "q"
