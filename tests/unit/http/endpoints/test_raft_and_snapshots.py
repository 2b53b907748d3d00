"""Endpoints of Raft peers, autopilot and snapshots."""

import asyncio

import pytest

from discovery.base.errors import RequestFailed
from discovery.model.records import (
    AutopilotConfig,
)
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ArchiveSink
from discovery.model.rpc.requests import Empty, OperatorHealthReply, QueryMeta, RaftConfigurationResponse
from discovery.syntax.duration import Duration
from tests.unit.http.conftest import ApiHarness

ID = "11111111-2222-3333-4444-555555555555"


@pytest.fixture(autouse=True)
def default_replies(api: ApiHarness) -> None:
    api.delegate.replies |= {
        methods.OPERATOR_RAFT_GET_CONFIGURATION: RaftConfigurationResponse(),
        methods.OPERATOR_RAFT_REMOVE_PEER_BY_ID: Empty(),
        methods.OPERATOR_AUTOPILOT_GET_CONFIGURATION: AutopilotConfig(last_contact_threshold=Duration.parse("200ms")),
        methods.OPERATOR_AUTOPILOT_SET_CONFIGURATION: True,
        methods.OPERATOR_SERVER_HEALTH: OperatorHealthReply(healthy=True),
    }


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
