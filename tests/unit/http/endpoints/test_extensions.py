"""Endpoints that Consul does not have: event stream, health of all services, bulk registration."""

import asyncio
from typing import Any

import pytest

from discovery.base.errors import NoLeader
from discovery.http.endpoints import event_stream
from discovery.model.records import CheckServiceNode, DirEntry, HealthCheck, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    Change,
    ChangesReply,
    ChangesRequest,
    IndexedCheckServiceNodes,
    RegisterManyResponse,
    TxnError,
)
from tests.unit.http.conftest import ApiHarness, Client
from tests.unit.http.fakes import META

# --- Event stream --------------------------------------------------------------------------------------------------


class ScriptedChanges:
    """Source of changes that returns one of `replies` per request, and blocks when there are none left."""

    def __init__(self, api: ApiHarness, *replies: ChangesReply | Exception) -> None:
        self.replies = list(replies)
        self.requests: list[ChangesRequest] = []
        api.delegate.replies[methods.INTERNAL_CHANGES] = self.reply

    async def reply(self, request: ChangesRequest) -> ChangesReply:
        self.requests.append(request)
        if not self.replies:
            await asyncio.Event().wait()
        reply = self.replies.pop(0)
        if isinstance(reply, Exception):
            raise reply
        return reply


def build_reply(index: int, *changes: Change, complete: bool = True) -> ChangesReply:
    return ChangesReply(index=index, changes=list(changes), complete=complete)


def build_key_change(index: int, name: str) -> Change:
    return Change(index=index, kind="key", key=name, kv=DirEntry(key=name, value=b"v", modify_index=index))


async def receive_events(client: Client, count: int) -> list[str]:
    """Return the next `count` events or comments."""
    text = b""
    while text.count(b"\n\n") < count:
        size = int(await client.reader.readline(), 16)
        text += await client.reader.readexactly(size)
        await client.reader.readexactly(2)
    return text.decode().split("\n\n")[:-1]


async def open_stream(api: ApiHarness, target: str = "", **headers: str) -> Client:
    client = await api.connect()
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    client.send(f"GET /v1/events/stream{target} HTTP/1.1\r\nHost: t\r\n{lines}\r\n".encode())
    response = await client.receive(body=False)
    assert (response.status, response.headers["Content-Type"]) == (200, "text/event-stream")
    assert response.headers["Cache-Control"] == "no-cache"
    return client


async def test_stream_without_index_starts_with_next_change(api: ApiHarness) -> None:
    changes = ScriptedChanges(api, build_reply(7), build_reply(9, build_key_change(8, "a"), build_key_change(9, "b")))
    client = await open_stream(api, "?kind=key&prefix=a/&stale")
    ready, first, second = await receive_events(client, 3)
    assert ready == 'event: ready\nid: 7\ndata: {"Index":7}'
    assert first.startswith('event: key\nid: 8\ndata: {"Index":8,"Kind":"key","Key":"a","KV":{"LockIndex":0,')
    assert second.startswith("event: key\nid: 9\n")
    assert [request.min_query_index for request in changes.requests] == [0, 7, 9]
    requests = changes.requests[0]
    assert (requests.kinds, requests.key_prefix, requests.allow_stale) == (["key"], "a/", True)


async def test_changes_at_one_index_share_one_event_id(api: ApiHarness) -> None:
    service = Change(index=9, kind="service", node_name="n", id="w", service=NodeService(id="w", service="web"))
    deleted_check = Change(index=9, kind="check", node_name="n", id="c", deleted=True)
    ScriptedChanges(api, build_reply(9, service, deleted_check))
    client = await open_stream(api, "?index=8")
    first, second = await receive_events(client, 2)
    assert first.startswith('event: service\ndata: {"Index":9,"Kind":"service","NodeName":"n","ID":"w","Service":{')
    assert second == 'event: check\nid: 9\ndata: {"Index":9,"Kind":"check","NodeName":"n","ID":"c","Deleted":true}'


async def test_stream_resumes_after_last_event_id(api: ApiHarness) -> None:
    changes = ScriptedChanges(api, build_reply(8), build_reply(9, build_key_change(9, "a")))
    client = await open_stream(api, "?index=3", Last_Event_ID="8")
    keepalive, event = await receive_events(client, 2)
    assert (keepalive, event.splitlines()[:2]) == (":", ["event: key", "id: 9"])
    assert changes.requests[0].min_query_index == 8


async def test_stream_sends_reset_if_changes_are_missing(api: ApiHarness) -> None:
    ScriptedChanges(api, build_reply(50, complete=False), build_reply(60, build_key_change(60, "a"), complete=False))
    client = await open_stream(api, "?index=3")
    reset, end, second_reset, event, second_end = await receive_events(client, 5)
    assert end == second_end == ":"
    assert reset == 'event: reset\nid: 50\ndata: {"Index":50}'
    assert second_reset == 'event: reset\ndata: {"Index":60}'
    assert event.startswith("event: key\nid: 60\n")


async def test_stream_continues_after_leader_loss(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_stream, "_RETRY_PAUSE_SECONDS", 0.0)
    changes = ScriptedChanges(
        api, build_reply(7), NoLeader("two of three servers have failed"), build_reply(8, build_key_change(8, "a"))
    )
    client = await open_stream(api)
    _, comment, event = await receive_events(client, 3)
    assert comment == ": No cluster leader"
    assert event.startswith("event: key\nid: 8\n")
    assert [request.min_query_index for request in changes.requests[:3]] == [0, 7, 7]
    assert changes.requests[2].max_query_time == 1


@pytest.mark.parametrize(
    ("target", "text"),
    [("?kind=zap", "Invalid kind 'zap', must be one of: key, node, service, check"), ("?index=x", "Invalid index")],
)
async def test_stream_rejects_invalid_parameters(api: ApiHarness, target: str, text: str) -> None:
    response = await api.get(f"/v1/events/stream{target}")
    assert (response.status, response.text) == (400, text)


async def test_stream_returns_error_if_first_query_fails(api: ApiHarness) -> None:
    ScriptedChanges(api, NoLeader())
    response = await api.get("/v1/events/stream")
    assert (response.status, response.text) == (500, "No cluster leader")


async def test_stream_closes_after_internal_error(api: ApiHarness, caplog: pytest.LogCaptureFixture) -> None:
    ScriptedChanges(api, build_reply(7), RuntimeError("planted"))
    client = await open_stream(api)
    await receive_events(client, 1)
    assert await client.reader.read() == b""
    assert "planted" in caplog.text


# --- Health of all services ----------------------------------------------------------------------------------------


def instance(name: str, node: str, status: str = "passing", tags: list[str] | None = None) -> CheckServiceNode:
    checks = [HealthCheck(node=node, check_id="c", status=status)]
    return CheckServiceNode(Node(node=node, meta={"rack": node}), NodeService(id=name, service=name, tags=tags or []), checks)


DUMP = [instance("web", "n1", tags=["A"]), instance("web", "n2", "critical"), instance("db", "n2")]


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("", {"web": ["n1", "n2"], "db": ["n2"]}),
        ("?passing", {"web": ["n1"], "db": ["n2"]}),
        ("?passing=0", {"web": ["n1", "n2"], "db": ["n2"]}),
        ("?tag=a", {"web": ["n1"]}),
        ("?node-meta=rack:n2", {"web": ["n2"], "db": ["n2"]}),
        ("?filter=Service.Service+!=+web", {"db": ["n2"]}),
        ("?filter=Service.Service+==+none", {}),
    ],
)
async def test_all_services_are_filtered_by_parameters(api: ApiHarness, target: str, expected: dict[str, list[str]]) -> None:
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=DUMP, **META)
    response = await api.get(f"/v1/health/services{target}")
    services = response.json()
    assert {name: [item["Node"]["Node"] for item in instances] for name, instances in services.items()} == expected
    assert response.headers["X-Consul-Index"] == "7"


async def test_all_services_reject_invalid_filter_with_400(api: ApiHarness) -> None:
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=DUMP, **META)
    response = await api.get("/v1/health/services?filter=Service")
    assert (response.status, response.text[:45]) == (400, "Failed to create boolean expression evaluator")


async def test_all_services_support_blocking_queries(api: ApiHarness) -> None:
    api.delegate.replies[methods.INTERNAL_SERVICE_DUMP] = IndexedCheckServiceNodes(nodes=DUMP, **META)
    await api.get("/v1/health/services?index=7&wait=3s")
    assert (api.delegate.last_request.min_query_index, api.delegate.last_request.max_query_time) == (7, 3 * 10**9)


# --- Bulk registration ---------------------------------------------------------------------------------------------

BULK = "/v1/catalog/register/bulk"


async def test_bulk_registration_returns_number_of_changes(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_REGISTER_MANY] = RegisterManyResponse(changed=1)
    body = [{"node": "a", "address": "1"}, {"Node": "b", "Address": "2", "Datacenter": "dc1", "Service": {"Service": "w"}}]
    response = await api.put(BULK, body)
    assert (response.status, response.json()) == (200, {"Registered": 2, "Changed": 1, "Errors": None})
    registrations = api.delegate.last_request.registrations
    assert [(item.node, item.address, item.datacenter) for item in registrations] == [("a", "1", "dc1"), ("b", "2", "dc1")]


async def test_bulk_registration_with_error_registers_nothing(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_REGISTER_MANY] = RegisterManyResponse(
        errors=[TxnError(op_index=3, what="Must provide node")]
    )
    response = await api.put(BULK, [{}])
    assert (response.status, response.json()["Registered"]) == (409, 0)
    assert response.json()["Errors"] == [{"OpIndex": 3, "What": "Must provide node"}]


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "EOF"),
        ({}, "expected an array of registrations"),
        ([{"Node": "a"}, {"Bogus": 1}], '[1]: json: unknown field "Bogus"'),
        ([5], "[0]: json: cannot unmarshal number into Go value of type RegisterRequest"),
    ],
)
async def test_bulk_registration_reports_position_of_invalid_item(api: ApiHarness, body: Any, text: str) -> None:
    response = await api.put(BULK, body)
    assert (response.status, response.text) == (400, f"Request decode failed: {text}")
