"""Endpoints of sessions and transactions."""

import base64
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.model.records import DirEntry, HealthCheck, NodeService, ServiceCheckRef, Session
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    IndexedSessions,
    TxnCheckOp,
    TxnError,
    TxnKVOp,
    TxnOp,
    TxnReadResponse,
    TxnResponse,
    TxnResult,
    TxnServiceOp,
)
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META

ID = "11111111-2222-3333-4444-555555555555"
SESSION = Session(id=ID, name="s", node="node1", lock_delay=15 * 10**9, behavior="release", node_checks=["serfHealth"])


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.SESSION_APPLY: ID,
        methods.SESSION_GET: IndexedSessions(sessions=[SESSION], **META),
        methods.SESSION_RENEW: IndexedSessions(**META),
        methods.TXN_APPLY: TxnResponse(results=[]),
        methods.TXN_READ: TxnReadResponse(results=[], known_leader=True),
    }


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", {}),
        (b"null", {}),
        ({"Bogus": 1, "ID": "given"}, {}),
        (
            {"Name": "x", "node": "n2", "Behavior": "delete", "TTL": "15s"},
            {"name": "x", "node": "n2", "behavior": "delete", "ttl": "15s"},
        ),
        ({"LockDelay": "5s"}, {"lock_delay": 5 * 10**9}),
        ({"LockDelay": 7}, {"lock_delay": 7 * 10**9}),
        ({"LockDelay": 0}, {"lock_delay": 0}),
        ({"LockDelay": "7ns"}, {"lock_delay": 7 * 10**9}),
        ({"LockDelay": True}, {"lock_delay": 0}),
        ({"NodeChecks": None}, {"node_checks": None}),
        ({"LockDelay": 2 * 10**9}, {"lock_delay": 2 * 10**9}),
        ({"LockDelay": -(2**63) + 1024}, {"lock_delay": -(2**63) + 1024}),
        ({"NodeChecks": []}, {"node_checks": []}),
        ({"NodeChecks": ["a"], "Checks": ["b"]}, {"node_checks": ["a"], "checks": ["b"]}),
        ({"NodeChecks": ["serfHealth"], "Checks": ["b"]}, {"checks": ["b"]}),
        ({"NodeChecks": [], "Checks": ["b"]}, {"node_checks": [], "checks": ["b"]}),
        ({"NodeChecks": ["a"], "Checks": []}, {"node_checks": ["a"]}),
        ({"NodeChecks": ["a"], "Checks": ["serfHealth"]}, {"node_checks": ["a"], "checks": ["serfHealth"]}),
        ({"Checks": []}, {"node_checks": []}),
        ({"Node": None}, {}),
        ({"Node": ""}, {"node": ""}),
        ({"Checks": None}, {"node_checks": []}),
        ({"Checks": ["serfHealth"]}, {}),
        ({"Checks": ["c"]}, {"checks": ["c"]}),
        ({"ServiceChecks": [{"ID": "c"}]}, {"service_checks": [ServiceCheckRef(id="c")]}),
    ],
)
async def test_create_session_applies_defaults(api: ApiHarness, body: Any, expected: dict[str, Any]) -> None:
    response = await api.put("/v1/session/create", body)
    assert response.json() == {"ID": ID}
    default: dict[str, Any] = {
        "node": "node1", "lock_delay": 15 * 10**9, "behavior": "release", "node_checks": ["serfHealth"],
    }  # fmt: skip
    assert api.delegate.last_request.session == Session(**(default | expected))
    assert api.delegate.last_request.op == "create"


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        ({"LockDelay": "x"}, 'time: invalid duration "x"'),
        ({"LockDelay": 1e300}, "json: cannot unmarshal number 1e+300 into Go struct field .LockDelay of type int64"),
        (b"x", "invalid character 'x' looking for beginning of value"),
        ({"Checks": "x"}, "json: cannot unmarshal string into Go struct field .Checks of type []string"),
    ],
)
async def test_create_session_rejects_invalid_body(api: ApiHarness, body: Any, detail: str) -> None:
    response = await api.put("/v1/session/create", body)
    assert (response.status, response.text) == (400, f"Request decode failed: {detail}")


async def test_session_info_returns_session(api: ApiHarness) -> None:
    response = await api.get(f"/v1/session/info/{ID}")
    assert response.text == (
        f'[{{"ID":"{ID}","Name":"s","Node":"node1","LockDelay":15000000000,"Behavior":"release","TTL":"",'
        '"NodeChecks":["serfHealth"],"ServiceChecks":null,"CreateIndex":0,"ModifyIndex":0}]'
    )
    assert "X-Consul-Effective-Consistency" not in response.headers


async def test_session_info_error_has_query_headers(api: ApiHarness) -> None:
    api.delegate.replies[methods.SESSION_GET] = RequestFailed("failed session lookup: index error: UUID must be 36 characters")
    response = await api.get("/v1/session/info/nonsense")
    assert (response.status, response.headers["X-Consul-Knownleader"]) == (500, "false")


async def test_renew_unknown_session_returns_404(api: ApiHarness) -> None:
    response = await api.put(f"/v1/session/renew/{ID}")
    assert (response.status, response.text) == (404, f"Session id '{ID}' not found")


async def test_destroy_session_sends_its_id(api: ApiHarness) -> None:
    assert (await api.put(f"/v1/session/destroy/{ID}")).text == "true"
    assert (api.delegate.last_request.op, api.delegate.last_request.session.id) == ("destroy", ID)


@pytest.mark.parametrize(
    ("method", "target", "text"),
    [
        ("GET", "/v1/session/info/", "Missing session"),
        ("GET", "/v1/session/node/", "Missing node name"),
        ("PUT", "/v1/session/renew/", "Missing session"),
        ("PUT", "/v1/session/destroy/", "Missing session"),
    ],
)
async def test_missing_name_in_path_returns_consul_error(api: ApiHarness, method: str, target: str, text: str) -> None:
    response = await api.request(method, target)
    assert (response.status, response.text) == (400, text)


def kv_operation(verb: str, **fields: Any) -> dict[str, Any]:
    return {"KV": {"Verb": verb, "Key": "k", **fields}}


async def test_write_transaction_returns_results(api: ApiHarness) -> None:
    entry = DirEntry(key="k", create_index=5, modify_index=5)
    api.delegate.replies[methods.TXN_APPLY] = TxnResponse(results=[TxnResult(kv=entry)], errors=[])
    response = await api.put(
        "/v1/txn", [kv_operation("cas", Value=base64.b64encode(b"v").decode(), Index=3, Flags=2, Session="s")]
    )
    assert response.text == (
        '{"Results":[{"KV":{"LockIndex":0,"Key":"k","Flags":0,"Value":null,"CreateIndex":5,"ModifyIndex":5}}],"Errors":null}'
    )
    expected = DirEntry(key="k", value=b"v", flags=2, session="s", modify_index=3)
    assert api.delegate.last_request.ops == [TxnOp(kv=TxnKVOp(verb="cas", dir_ent=expected))]
    assert "X-Consul-Knownleader" not in response.headers


async def test_read_transaction_returns_query_metadata(api: ApiHarness) -> None:
    response = await api.put("/v1/txn?stale", [kv_operation("get")])
    assert response.json() == {
        "Results": [], "Errors": None, "Index": 1, "LastContact": 0, "KnownLeader": True, "ConsistencyLevel": "",
        "NotModified": False, "Backend": 0, "ResultsFilteredByACLs": False,
    }  # fmt: skip
    assert (api.delegate.calls[-1][0], api.delegate.last_request.allow_stale) == (methods.TXN_READ, True)
    assert response.headers["X-Consul-Knownleader"] == "true"
    assert "X-Consul-Index" not in response.headers


@pytest.mark.parametrize(
    ("operation", "method"),
    [
        (kv_operation("zap"), methods.TXN_READ),
        (kv_operation("get-tree"), methods.TXN_READ),
        (kv_operation("delete-tree"), methods.TXN_APPLY),
        ({"Node": {"Verb": "get", "Node": {"Node": "n"}}}, methods.TXN_READ),
        ({"Node": {"Verb": "zap"}}, methods.TXN_APPLY),
        ({}, methods.TXN_READ),
    ],
)
async def test_transaction_verb_selects_rpc_method(api: ApiHarness, operation: dict[str, Any], method: str) -> None:
    assert (await api.put("/v1/txn", [operation])).status == 200
    assert api.delegate.calls[-1][0] == method


async def test_failed_transaction_returns_409_with_errors(api: ApiHarness) -> None:
    api.delegate.replies[methods.TXN_APPLY] = TxnResponse(results=[], errors=[TxnError(1, 'key "k" exists')])
    response = await api.put("/v1/txn", [kv_operation("set")])
    assert (response.status, response.json()) == (409, {"Results": None, "Errors": [{"OpIndex": 1, "What": 'key "k" exists'}]})


async def test_transaction_accepts_service_and_check_operations(api: ApiHarness) -> None:
    await api.put(
        "/v1/txn",
        [
            {"Service": {"Verb": "set", "Node": "n", "Service": {"Service": "w", "Tags": ["a"]}}},
            {"Check": {"Verb": "delete", "Check": {"Node": "n", "CheckID": "c"}}},
        ],
    )
    assert api.delegate.last_request.ops == [
        TxnOp(service=TxnServiceOp("set", "n", NodeService(service="w", tags=["a"]))),
        TxnOp(check=TxnCheckOp("delete", HealthCheck(node="n", check_id="c"))),
    ]


async def test_transaction_results_contain_null_for_empty_tags(api: ApiHarness) -> None:
    api.delegate.replies[methods.TXN_READ] = TxnReadResponse(
        results=[TxnResult(service=NodeService(id="w")), TxnResult(check=HealthCheck(check_id="c"))]
    )
    service, check = (await api.put("/v1/txn", [kv_operation("get")])).json()["Results"]
    assert service["Service"]["Tags"] is None
    assert check["Check"]["ServiceTags"] is None


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (b"", 400, "Failed to parse body: EOF"),
        (b"{}", 400, "Failed to parse body: json: cannot unmarshal object into Go value of type api.TxnOps"),
        ([{"Bogus": 1}], 400, 'Failed to parse body: json: unknown field "Bogus"'),
        ([kv_operation("set", Value="!")], 400, "Failed to parse body: illegal base64 data: Only base64 data is allowed"),
        ([kv_operation("get")] * 129, 413, "Transaction contains too many operations (129 > 128)"),
    ],
)
async def test_invalid_transaction_returns_consul_error(api: ApiHarness, body: Any, status: int, text: str) -> None:
    response = await api.put("/v1/txn", body)
    assert (response.status, response.text) == (status, text)


async def test_too_large_transaction_is_rejected(api: ApiHarness) -> None:
    response = await api.put("/v1/txn", b"x" * 524289)
    assert response.status == 413
    assert response.text.startswith("Request body(524289 bytes) too large, max size: 524288 bytes.")
    assert "txn_max_req_len" in response.text


@pytest.mark.parametrize(("verb", "path"), [("PUT", "renew"), ("GET", "info")])
async def test_session_is_named_in_the_fields_of_old_and_new_servers(api: ApiHarness, verb: str, path: str) -> None:
    api.delegate.replies[methods.SESSION_RENEW] = api.delegate.replies[methods.SESSION_GET] = IndexedSessions(**META)
    await (await api.connect()).request(verb, f"/v1/session/{path}/id")
    assert (api.delegate.last_request.session_id, api.delegate.last_request.session) == ("id", "id")
