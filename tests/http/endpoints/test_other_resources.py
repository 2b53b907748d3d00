"""Endpoints of all resources that have no test module of their own, such as events, prepared queries and intentions."""

import asyncio
from typing import Any

import pytest

from discovery.features.mesh.schema import (
    CONFIG_ENTRY_APPLY,
    CONFIG_ENTRY_LIST,
    INTENTION_APPLY,
    INTENTION_CHECK,
    INTENTION_GET,
    INTENTION_LIST,
    INTENTION_MATCH,
    IndexedIntentionMatches,
    IndexedIntentions,
    Intention,
    IntentionCheckResponse,
)
from discovery.http.options import HttpOptions
from discovery.model import methods
from discovery.model.delegate import ArchiveSink
from discovery.model.duration import Duration
from discovery.model.errors import NotFound, RemoteError, RequestFailed
from discovery.model.records import (
    AutopilotConfig,
    CheckServiceNode,
    Coordinate,
    HealthCheck,
    Node,
    NodeCoordinate,
    NodeService,
    PreparedQuery,
    QueryService,
)
from discovery.model.requests import (
    DatacenterMap,
    Empty,
    IndexedCheckServiceNodes,
    IndexedConfigEntries,
    IndexedCoordinates,
    IndexedNodeDump,
    IndexedPreparedQueries,
    NodeInfo,
    OperatorHealthReply,
    PreparedQueryExecuteResponse,
    PreparedQueryExplainResponse,
    QueryMeta,
    RaftConfigurationResponse,
)
from tests.http.conftest import ApiHarness
from tests.http.fakes import META

ID = "11111111-2222-3333-4444-555555555555"
COORDINATE = NodeCoordinate(node="n", coord=Coordinate(vec=[0.5] + [0.0] * 7))
A_TO_B = Intention(id=ID, source_ns="default", source_name="a", destination_name="b", action="deny", precedence=9)


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.COORDINATE_LIST_DATACENTERS: [DatacenterMap("dc1", "wan", [COORDINATE])],
        methods.COORDINATE_LIST_NODES: IndexedCoordinates(coordinates=[COORDINATE], **META),
        methods.COORDINATE_NODE: IndexedCoordinates(**META),
        methods.COORDINATE_UPDATE: Empty(),
        methods.OPERATOR_RAFT_GET_CONFIGURATION: RaftConfigurationResponse(),
        methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID: Empty(),
        methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION: AutopilotConfig(last_contact_threshold=Duration.parse("200ms")),
        methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION: True,
        methods.OPERATOR_SERVER_HEALTH: OperatorHealthReply(healthy=True),
        methods.PREPARED_QUERY_APPLY: ID,
        methods.PREPARED_QUERY_LIST: IndexedPreparedQueries(**META),
        methods.PREPARED_QUERY_GET: NotFound("Query not found"),
        CONFIG_ENTRY_APPLY: True,
        methods.CONFIG_ENTRY_GET: IndexedConfigEntries(**META),
        CONFIG_ENTRY_LIST: IndexedConfigEntries(entries=[{"Kind": "service-defaults"}], **META),
        INTENTION_APPLY: ID,
        INTENTION_LIST: IndexedIntentions(intentions=[A_TO_B], **META),
        INTENTION_GET: IndexedIntentions(intentions=[A_TO_B], **META),
        INTENTION_MATCH: IndexedIntentionMatches(matches=[[A_TO_B]], **META),
        INTENTION_CHECK: IntentionCheckResponse(allowed=True),
    }


# --- Events --------------------------------------------------------------------------------------------------------


async def test_fired_events_are_listed(api: ApiHarness) -> None:
    fired = (await api.put("/v1/event/fire/deploy?node=n.*", b"v1")).json()
    assert fired == {
        "ID": "00000000-0000-0000-0000-000000000001", "Name": "deploy", "Payload": "djE=", "NodeFilter": "n.*",
        "ServiceFilter": "", "TagFilter": "", "Version": 1, "LTime": 0,
    }  # fmt: skip
    await api.put("/v1/event/fire/other")
    assert [event["Name"] for event in (await api.get("/v1/event/list")).json()] == ["deploy", "other"]
    assert [event["Payload"] for event in (await api.get("/v1/event/list?name=other")).json()] == [None]


async def test_event_list_with_index_waits_for_next_event(api: ApiHarness) -> None:
    await api.put("/v1/event/fire/one")
    index = (await api.get("/v1/event/list")).headers["X-Consul-Index"]
    waiting = asyncio.create_task(api.get(f"/v1/event/list?index={index}"))
    other = await api.connect()
    await other.request("GET", "/v1/nothing")
    await other.request("PUT", "/v1/event/fire/two")
    response = await asyncio.wait_for(waiting, 30)
    assert len(response.json()) == 2
    assert response.headers["X-Consul-Index"] != index
    again = await api.get(f"/v1/event/list?index={response.headers['X-Consul-Index']}&wait=10ms")
    assert again.headers["X-Consul-Index"] == response.headers["X-Consul-Index"]


@pytest.mark.parametrize(
    ("target", "status", "text"),
    [
        ("", 400, "Missing name"),
        ("e?tag=t", 400, "Cannot provide tag filter without service filter"),
        ("e?service=s&tag=[", 400, "Invalid tag filter: error parsing regexp: missing closing ]: `[`"),
    ],
)
async def test_invalid_event_returns_consul_error(api: ApiHarness, target: str, status: int, text: str) -> None:
    response = await api.put(f"/v1/event/fire/{target}")
    assert (response.status, response.text[: len(text)]) == (status, text)
    assert api.agent.user_events == []


# --- Coordinates ---------------------------------------------------------------------------------------------------


async def test_coordinates_are_returned_by_segment_and_node(api: ApiHarness) -> None:
    assert (await api.get("/v1/coordinate/datacenters")).json()[0]["AreaID"] == "wan"
    assert (await api.get("/v1/coordinate/nodes")).json()[0]["Node"] == "n"
    assert (await api.get("/v1/coordinate/nodes?segment=x")).text == "[]"
    missing = await api.get("/v1/coordinate/node/unknown")
    assert (missing.status, missing.body, "X-Consul-Index" in missing.headers) == (404, b"", False)


@pytest.mark.parametrize("target", ["/v1/coordinate/node/unknown", "/v1/internal/ui/node/unknown"])
async def test_404_has_index_header_only_if_client_accepts_gzip(api: ApiHarness, target: str) -> None:
    api.delegate.replies[methods.INTERNAL_NODE_INFO] = IndexedNodeDump(**META)
    missing = await api.get(target, Accept_Encoding="gzip")
    assert (missing.status, missing.body, "X-Consul-Index" in missing.headers) == (404, b"", True)


async def test_coordinate_update_rejects_incompatible_coordinates(api: ApiHarness) -> None:
    coord = {"Vec": [0.5] * 8, "Error": 1, "Adjustment": 0, "Height": 0}
    assert (await api.put("/v1/coordinate/update", {"Node": "n", "Coord": coord})).body == b""
    assert api.delegate.last_request.coord == Coordinate(vec=[0.5] * 8, error=1.0)
    for bad in ({"Node": "n"}, {"Node": "n", "Coord": {"Vec": [1]}}):
        response = await api.put("/v1/coordinate/update", bad)
        assert (response.status, response.text) == (400, "incompatible coordinate")


async def test_disabled_coordinates_return_consul_error(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(coordinates=False))
    response = await api.get("/v1/coordinate/nodes")
    assert (response.status, response.text) == (401, "Coordinate support disabled")


# --- Operator, snapshots -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("", "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"),
        ("?id=a&address=b", "Must specify only one of ?id or ?address"),
    ],
)
async def test_remove_peer_requires_either_id_or_address(api: ApiHarness, query: str, text: str) -> None:
    response = await api.request("DELETE", f"/v1/operator/raft/peer{query}")
    assert (response.status, response.text) == (400, text)


async def test_remove_peer_sends_server_id(api: ApiHarness) -> None:
    assert (await api.request("DELETE", "/v1/operator/raft/peer?id=x")).body == b""
    assert api.delegate.last_request.id == "x"
    assert (await api.request("DELETE", "/v1/operator/raft/peer?id=")).status == 200
    assert api.delegate.last_request.id == ""


async def test_autopilot_configuration_is_read_and_updated(api: ApiHarness) -> None:
    assert (await api.get("/v1/operator/autopilot/configuration")).json()["LastContactThreshold"] == "200ms"
    assert (await api.put("/v1/operator/autopilot/configuration?cas=5", {"MaxTrailingLogs": 3})).text == "true"
    assert (api.delegate.last_request.cas, api.delegate.last_request.config.modify_index) == (True, 5)
    assert api.delegate.last_request.config.server_stabilization_time == 0
    bad = await api.put("/v1/operator/autopilot/configuration?cas=x", {})
    assert (bad.status, bad.text) == (
        400,
        'Error parsing cas value: strconv.ParseUint: parsing "x": invalid syntax',
    )
    assert (await api.put("/v1/operator/autopilot/configuration", b"")).text == "Error parsing autopilot config: EOF"


@pytest.mark.parametrize(("healthy", "status"), [(True, 200), (False, 429)])
async def test_autopilot_health_determines_http_status(api: ApiHarness, healthy: bool, status: int) -> None:
    api.delegate.replies[methods.OPERATOR_SERVER_HEALTH] = OperatorHealthReply(healthy=healthy)
    response = await api.get("/v1/operator/autopilot/health")
    assert (response.status, response.json()["Healthy"]) == (status, healthy)


async def test_snapshot_is_saved_and_restored(api: ApiHarness) -> None:
    saved = await api.get("/v1/snapshot", Accept_Encoding="gzip")
    assert (saved.body, saved.headers["Content-Type"], saved.headers["X-Consul-Index"]) == (b"archive", "application/x-gzip", "7")
    assert (await api.put("/v1/snapshot", b"z" * 3_000_000)).body == b""
    assert api.delegate.restored == b"z" * 3_000_000


async def test_snapshot_is_saved_with_http_1_0(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(b"GET /v1/snapshot HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    assert (await client.reader.read()).endswith(b"\r\n\r\narchive")


@pytest.mark.parametrize("version", [b"1.0", b"1.1"])
async def test_broken_snapshot_is_not_a_complete_response(
    api: ApiHarness, monkeypatch: pytest.MonkeyPatch, version: bytes
) -> None:
    async def save_snapshot(sink: ArchiveSink, **_options: object) -> None:
        await sink.start(QueryMeta())
        await sink.write(b"start")
        raise RequestFailed("broken")

    monkeypatch.setattr(api.delegate, "save_snapshot", save_snapshot)
    client = await api.connect()
    client.send(b"GET /v1/snapshot HTTP/%b\r\nHost: a\r\n\r\n" % version)
    with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
        await (client.receive() if version == b"1.1" else client.reader.read())


# --- Prepared queries ----------------------------------------------------------------------------------------------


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
    for value, expected in (("", True), ("=", True), ("=0", False), ("=T", True)):
        await api.get(f"/v1/query/q/execute?connect{value}")
        assert api.delegate.last_request.connect is expected
    bad = await api.get("/v1/query/q/execute?connect=x")
    assert (bad.status, bad.text) == (400, 'Invalid value for ?connect: "x", expected true, false or no value')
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


# --- Configuration entries -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "entry"),
    [
        (
            {"kind": "service-defaults", "name": "w", "protocol": "http", "mesh_gateway": {"mode": "local"}},
            {"Kind": "service-defaults", "Name": "w", "Protocol": "http", "MeshGateway": {"Mode": "local"}, "Expose": {}},
        ),
        (
            {"Kind": "proxy-defaults", "Name": "other", "Config": {"a": 1}},
            {"Kind": "proxy-defaults", "Name": "other", "Config": {"a": 1}, "MeshGateway": {}, "Expose": {}},
        ),
        (
            {"Kind": "service-resolver", "Name": "w", "ConnectTimeout": "3s", "Subsets": {"v1": {"Filter": "f"}}},
            {"Kind": "service-resolver", "Name": "w", "ConnectTimeout": "3s", "Subsets": {"v1": {"Filter": "f"}}},
        ),
        (
            {"Kind": "service-splitter", "Name": "w", "Splits": [{"weight": 90, "service_subset": "v1"}, {"Weight": 9.5}]},
            {"Kind": "service-splitter", "Name": "w", "Splits": [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 9.5}]},
        ),
        (
            {"Kind": "ingress-gateway", "Name": "g", "Listeners": [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "w"}]}]},
            {
                "Kind": "ingress-gateway", "Name": "g", "TLS": {"Enabled": False},
                "Listeners": [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "w", "Hosts": None}]}],
            },
        ),
    ],
)  # fmt: skip
async def test_config_entry_is_normalized(api: ApiHarness, body: Any, entry: dict[str, Any]) -> None:
    assert (await api.put("/v1/config", body)).text == "true"
    assert (api.delegate.last_request.op, api.delegate.last_request.entry) == ("upsert", entry)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"Protocol": 5}, {"Protocol": "5"}),
        ({"Protocol": True}, {"Protocol": "1"}),
        ({"Protocol": 1e6}, {"Protocol": "1000000"}),
        ({"Protocol": 2.5}, {"Protocol": "2.5"}),
        ({"Protocol": ["http"]}, {"Protocol": "http"}),
        ({"Meta": {"a": 5}}, {"Meta": {"a": "5"}}),
        ({"Expose": [{"Checks": "t"}]}, {"Expose": {"Checks": True}}),
        ({"Expose": {"Checks": 0}}, {"Expose": {}}),
        ({"expose": {"paths": {"path": "/x", "listener_port": "0x10", "local_path_port": 7.9}}},
         {"Expose": {"Paths": [{"Path": "/x", "ListenerPort": 16, "LocalPathPort": 7, "ParsedFromCheck": False}]}}),
        ({"Kind": "service-splitter", "Splits": {"Weight": "99.5"}}, {"Splits": [{"Weight": 99.5}]}),
        ({"Kind": "service-resolver", "Subsets": [{"v1": {}}, {"v2": {"OnlyPassing": "1"}}]},
         {"Subsets": {"v1": {}, "v2": {"OnlyPassing": True}}}),
        ({"Kind": "service-resolver", "Failover": {"*": {"Datacenters": "dc2"}}}, {"Failover": {"*": {"Datacenters": ["dc2"]}}}),
        ({"Kind": "service-resolver", "Subsets": []}, {}),
    ],
)  # fmt: skip
async def test_config_entry_values_are_converted_to_field_types(
    api: ApiHarness, fields: dict[str, Any], expected: dict[str, Any]
) -> None:
    response = await api.put("/v1/config", {"Kind": "service-defaults", "Name": "w"} | fields)
    assert response.text == "true"
    entry = api.delegate.last_request.entry
    assert {name: entry[name] for name in expected} == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"Protocol": ["a", "b"]},
        {"Protocol": {"a": "b", "c": {}}},
        {"Expose": []},
        {"Expose": "x"},
        {"Expose": {"Checks": "bogus"}},
        {"Expose": {"Paths": [{"ListenerPort": ""}]}},
        {"Expose": {"Paths": [{"ListenerPort": "x"}]}},
        {"Kind": "service-splitter", "Splits": [{"Weight": "x"}]},
        {"Kind": "service-resolver", "ConnectTimeout": ""},
    ],
)
async def test_config_entry_with_inconvertible_value_is_rejected(api: ApiHarness, fields: dict[str, Any]) -> None:
    response = await api.put("/v1/config", {"Kind": "service-defaults", "Name": "w"} | fields)
    assert (response.status, response.text.startswith("Request decoding failed: ")) == (400, True)


async def test_config_entry_check_and_set_accepts_index_zero(api: ApiHarness) -> None:
    await api.put("/v1/config?cas=0", {"Kind": "service-defaults", "Name": "w"})
    assert (api.delegate.last_request.op, api.delegate.last_request.cas) == ("upsert-cas", 0)


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "EOF"),
        (b"[]", "'' expected a map, got 'slice'"),
        (b'{"Kind": 5}', "Kind value in payload is not a string"),
        (
            {"Kind": "service-router", "Name": "w", "Routes": [{"Mach": {}}], "Namespace": "n", "connect": 1},
            '3 errors occurred:\n\t* invalid config key "Routes[0].Mach"\n\t* invalid config key "Namespace", namespaces are a '
            'consul enterprise feature\n\t* invalid config key "connect"\n\n',
        ),
        (b"null", "Payload does not contain a kind/Kind key at the top level"),
        ({"Name": "w"}, "Payload does not contain a kind/Kind key at the top level"),
        ({"Kind": "bogus"}, "invalid config entry kind: bogus"),
        ({"Kind": "service-defaults", "Bogus": 1}, '1 error occurred:\n\t* invalid config key "Bogus"\n\n'),
    ],
)
async def test_invalid_config_entry_returns_consul_error(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.put("/v1/config", body)
    assert (response.status, response.text) == (400, f"Request decoding failed: {text}")


async def test_config_entries_are_read_and_listed(api: ApiHarness) -> None:
    missing = await api.get("/v1/config/service-defaults/w")
    assert (missing.status, missing.text) == (404, 'Config entry not found for "service-defaults" / "w"')
    assert missing.headers["X-Consul-Index"] == "7"
    assert len((await api.get("/v1/config/service-defaults")).json()) == 1
    assert len((await api.get("/v1/config/")).json()) == 1
    bad = await api.get("/v1/config/bogus")
    assert (bad.status, bad.text) == (400, "invalid config entry kind: bogus")


async def test_config_entry_is_deleted_conditionally(api: ApiHarness) -> None:
    assert (await api.request("DELETE", "/v1/config/service-defaults/w")).text == "{}"
    assert api.delegate.last_request.op == "delete"
    for succeeded in (True, False):
        api.delegate.replies[CONFIG_ENTRY_APPLY] = succeeded
        assert (await api.request("DELETE", "/v1/config/service-defaults/w?cas=7")).text == str(succeeded).lower()
        assert (api.delegate.last_request.op, api.delegate.last_request.cas) == ("delete-cas", 7)
    assert (await api.request("DELETE", "/v1/config/service-defaults/w?cas=x")).status == 400
    missing = await api.request("DELETE", "/v1/config/service-defaults")
    assert (missing.status, missing.text) == (404, "Must provide both a kind and name to delete")


# --- Intentions ----------------------------------------------------------------------------------------------------


async def test_intention_is_created_updated_and_deleted(api: ApiHarness) -> None:
    body = {"SourceName": "a", "DestinationName": "b", "Action": "allow"}
    assert (await api.request("POST", "/v1/connect/intentions", body)).json() == {"ID": ID}
    assert (api.delegate.last_request.op, api.delegate.last_request.intention.source_name) == ("create", "a")
    assert (await api.put(f"/v1/connect/intentions/{ID}", body)).json() == {"ID": ID}
    assert (api.delegate.last_request.op, api.delegate.last_request.intention.id) == ("update", ID)
    assert (await api.get(f"/v1/connect/intentions/{ID}")).json()["Action"] == "deny"
    assert len((await api.get("/v1/connect/intentions?filter=Precedence==9")).json()) == 1
    assert (await api.request("DELETE", f"/v1/connect/intentions/{ID}")).text == "true"


async def test_intention_with_unknown_field_is_rejected(api: ApiHarness) -> None:
    response = await api.request("POST", "/v1/connect/intentions", {"Bogus": 1})
    assert (response.status, response.text) == (400, 'Failed to decode request body: json: unknown field "Bogus"')
    response = await api.put(f"/v1/connect/intentions/{ID}", {"Bogus": 1})
    assert (response.status, response.text) == (400, 'Request decode failed: json: unknown field "Bogus"')


async def test_invalid_intention_id_returns_400(api: ApiHarness) -> None:
    api.delegate.replies[INTENTION_GET] = RemoteError("failed intention lookup: index error: UUID must be 36 characters")
    response = await api.get("/v1/connect/intentions/x")
    assert response.status == 400
    assert "failed intention lookup" in response.text


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("match?name=a", "required query parameter 'by' not set"),
        ("match?by=source&by=source&name=a", "required query parameter 'by' not set"),
        ("match?by=source&name=a/b/c", "name \"a/b/c\" is invalid: input can contain at most one '/'"),
        ("check?source=a/b/c&destination=a", "source \"a/b/c\" is invalid: input can contain at most one '/'"),
        ("check?source=a&source=b&destination=a", 'Conflicting values for the parameter "source". Pass it only once.'),
        ("match?by=colour&name=a", "'by' parameter must be one of 'source' or 'destination'"),
        ("match?by=source", "required query parameter 'name' not set"),
        ("check?source=a", "required query parameter 'destination' not set"),
        ("check?destination=a", "required query parameter 'source' not set"),
    ],
)
async def test_invalid_intention_query_returns_consul_error(api: ApiHarness, target: str, text: str) -> None:
    response = await api.get(f"/v1/connect/intentions/{target}")
    assert (response.status, response.text) == (400, text)


async def test_intentions_can_be_matched_and_checked(api: ApiHarness) -> None:
    match = await api.get("/v1/connect/intentions/match?by=destination&name=b")
    assert list(match.json()) == ["b"]
    assert "X-Consul-Index" in match.headers
    assert (await api.get("/v1/connect/intentions/check?source=a&destination=b")).json() == {"Allowed": True}


@pytest.mark.parametrize(
    ("source", "authorized", "reason"),
    [
        ("a", False, f"Matched L4 intention: default/a => default/b (ID: {ID}, Precedence: 9, Action: DENY)"),
        ("c", True, "Default behavior configured by ACLs"),
    ],
)
async def test_authorize_applies_matching_intention_from_cache(
    api: ApiHarness, source: str, authorized: bool, reason: str
) -> None:
    uri = f"spiffe://{ID}.consul/ns/default/dc/dc1/svc/{source}"
    for cache in ("MISS", "HIT"):
        response = await api.request("POST", "/v1/agent/connect/authorize", {"Target": "b", "ClientCertURI": uri})
        assert response.json() == {"Authorized": authorized, "Reason": reason}
        assert response.headers["X-Cache"] == cache


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ({}, "Target service must be specified"),
        ({"Target": "b", "ClientCertURI": "http://x"}, "ClientCertURI not a valid Connect identifier"),
        (b"", "Request decode failed: EOF"),
    ],
)
async def test_invalid_authorize_request_returns_consul_error(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.request("POST", "/v1/agent/connect/authorize", body)
    assert (response.status, response.text) == (400, text)


# --- UI, ACLs ------------------------------------------------------------------------------------------------------


async def test_ui_endpoints_return_nodes_and_service_summaries(api: ApiHarness) -> None:
    info = NodeInfo(node="n", services=[NodeService(id="w")], checks=[HealthCheck(status="passing")])
    api.delegate.replies[methods.INTERNAL_NODE_DUMP] = IndexedNodeDump(dump=[info], **META)
    api.delegate.replies[methods.INTERNAL_NODE_INFO] = IndexedNodeDump(**META)
    instances = [
        CheckServiceNode(Node(node="n1"), NodeService(service="web", tags=["x"]), [HealthCheck(status="passing")] * 2),
        CheckServiceNode(Node(node="n1"), NodeService(service="web"), [HealthCheck(status="critical")]),
        CheckServiceNode(Node(node="n2"), NodeService(service="api"), []),
    ]
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=instances, **META)
    assert (await api.get("/v1/internal/ui/nodes")).json()[0]["Services"][0]["Tags"] is None
    assert (await api.get("/v1/internal/ui/node/unknown")).status == 404
    api_service, web_service = (await api.get("/v1/internal/ui/services")).json()
    assert api_service["Name"] == "api"
    assert web_service == {
        "Name": "web", "Tags": ["x"], "Nodes": ["n1", "n1"], "InstanceCount": 2, "ChecksPassing": 2, "ChecksWarning": 0,
        "ChecksCritical": 1, "ExternalSources": None, "GatewayConfig": {},
    }  # fmt: skip


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "acl/tokens"),
        ("PUT", "acl/token"),
        ("DELETE", "acl/policy/x"),
        ("GET", "acl/role/name/r"),
        ("PUT", "agent/token/default"),
    ],
)
async def test_acl_endpoints_return_acl_disabled_error(api: ApiHarness, method: str, target: str) -> None:
    response = await api.request(method, f"/v1/{target}")
    assert (response.status, response.text) == (401, "ACL support disabled")
