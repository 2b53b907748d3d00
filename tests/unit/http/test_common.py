"""Behaviour that all endpoints share: errors, headers, parameters and limits."""

import asyncio
import base64
import gzip
import json
import logging
import os
import pwd
import socket
from pathlib import Path

import pytest

from discovery.base.errors import NoLeader, NoPathToDatacenter, NoServers, OutcomeUnknown, RemoteError, RequestFailed
from discovery.http.options import HttpOptions
from discovery.http.response.long_json import encode_json
from discovery.http.response.reply import accepts_gzip, to_json
from discovery.model.records import DirEntry, Node
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, IndexedNodes
from discovery.model.settings.sections import Limits
from discovery.transport.listeners.options import Listener
from tests.unit.http.conftest import ApiHarness, Client, Response, encode_request
from tests.unit.http.fakes import META


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (NoServers(), 500, "No known Consul servers"),
        (NoPathToDatacenter(), 500, "No path to datacenter"),
        (NoLeader(), 500, "No cluster leader"),
        (RemoteError("No path to datacenter"), 500, "rpc error making call: No path to datacenter"),
        (RequestFailed("Must provide node"), 500, "Must provide node"),
        (RequestFailed("Permission denied", status=403), 403, "Permission denied"),
        (OutcomeUnknown(), 500, "leadership lost while committing log"),
    ],
)
async def test_server_error_is_returned_as_text(api: ApiHarness, error: Exception, status: int, text: str) -> None:
    api.delegate.replies[methods.KVS_GET] = error
    response = await api.get("/v1/kv/a")
    assert (response.status, response.text) == (status, text)
    assert response.headers["Content-Type"] == "text/plain; charset=utf-8"
    assert "X-Consul-Index" not in response.headers


async def test_missing_leader_error_includes_reason(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = NoLeader("2 of 3 servers are unreachable")
    response = await api.get("/v1/kv/a")
    assert response.text.startswith("No cluster leader")
    assert response.headers["X-Consul-Reason"] == "2 of 3 servers are unreachable"


async def test_error_reason_cannot_inject_headers(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = NoLeader("a\r\nX-Evil: 1")
    assert "X-Evil" not in (await api.get("/v1/kv/a")).headers


async def test_failed_catalog_query_has_zero_query_headers(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_LIST_NODES] = NoPathToDatacenter()
    headers = (await api.get("/v1/catalog/nodes?dc=nowhere")).headers
    assert (headers["X-Consul-Index"], headers["X-Consul-Knownleader"], headers["X-Consul-Lastcontact"]) == ("1", "false", "0")


async def test_internal_error_details_are_only_logged(api: ApiHarness, caplog: pytest.LogCaptureFixture) -> None:
    api.delegate.replies[methods.KVS_GET] = KeyError("secret detail")
    with caplog.at_level(logging.ERROR):
        response = await api.get("/v1/kv/a")
    assert response.status == 500
    assert "secret detail" not in response.text
    assert "Traceback" not in response.text
    assert "secret detail" in caplog.text
    assert (await api.get("/v1/status/leader")).status == 200


@pytest.mark.parametrize(
    ("query", "text"),
    [
        ("stale&consistent", "Cannot specify ?stale with ?consistent, conflicting semantics."),
        ("cached&consistent", "Cannot specify ?cached with ?consistent, conflicting semantics."),
        ("wait=10", "Invalid wait time"),
        ("wait=long", "Invalid wait time"),
        ("index=-1", "Invalid index"),
        ("index=1.5", "Invalid index"),
        ("index=18446744073709551616", "Invalid index"),
        ("max_stale=x", 'Invalid max_stale value "x"'),
    ],
)
async def test_invalid_query_parameter_returns_400(api: ApiHarness, query: str, text: str) -> None:
    response = await api.get(f"/v1/kv/a?{query}")
    assert (response.status, response.text) == (400, text)
    assert api.delegate.calls == []


async def test_query_parameters_become_query_options(api: ApiHarness) -> None:
    await api.get("/v1/kv/a?index=5&wait=1m30s&stale&dc=dc2&token=t")
    request = api.delegate.last_request
    assert (request.min_query_index, request.max_query_time) == (5, 90 * 10**9)
    assert (request.allow_stale, request.require_consistent) == (True, False)
    assert (request.datacenter, request.token) == ("dc2", "t")


async def test_max_stale_allows_stale_read(api: ApiHarness) -> None:
    await api.get("/v1/kv/a?max_stale=10s")
    assert (api.delegate.last_request.allow_stale, api.delegate.last_request.max_stale_duration) == (True, 10**10)


async def test_discovery_max_stale_applies_to_catalog_queries_without_mode(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(discovery_max_stale=1))
    api.delegate.replies[methods.CATALOG_LIST_NODES] = IndexedNodes(**META)
    stale = []
    for target in ("/v1/catalog/nodes", "/v1/catalog/nodes?leader", "/v1/catalog/nodes?consistent", "/v1/kv/a"):
        await api.get(target)
        stale.append(api.delegate.last_request.allow_stale)
    assert stale == [True, False, False, False]


@pytest.mark.parametrize(
    ("query", "headers", "token"),
    [
        ("?token=q", {"X_Consul_Token": "h"}, "q"),
        ("", {"X_Consul_Token": "h", "Authorization": "Bearer b"}, "h"),
        ("", {"Authorization": "Bearer b"}, "b"),
        ("", {"Authorization": "Bearer \udcff"}, "\ufffd"),
        ("", {"Authorization": "Basic b"}, "agent"),
        ("", {}, "agent"),
    ],
)
async def test_token_is_taken_from_request_or_options(api: ApiHarness, query: str, headers: dict[str, str], token: str) -> None:
    api.access.tokens.default = "agent"
    await api.get(f"/v1/kv/a{query}", **headers)
    assert api.delegate.last_request.token == token


async def test_query_headers_are_converted(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(index=0, known_leader=False, last_contact=12_900_000)
    headers = (await api.get("/v1/kv/a")).headers
    assert (headers["X-Consul-Index"], headers["X-Consul-Knownleader"], headers["X-Consul-Lastcontact"]) == ("1", "false", "12")
    assert headers["Vary"] == "Accept-Encoding"


async def test_pretty_indents_json(api: ApiHarness) -> None:
    assert (await api.get("/v1/status/peers?pretty=true")).text == '[\n    "127.0.0.1:8300"\n]\n'
    assert (await api.get("/v1/status/peers")).text == '["127.0.0.1:8300"]'
    assert (await api.put("/v1/kv/a?pretty", b"x")).text == "true\n"


async def test_json_is_escaped_and_sorted_like_go(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_LIST_NODES] = IndexedNodes(nodes=[Node(node="<a>&b", meta={"z": "1", "a": "2"})], **META)
    text = (await api.get("/v1/catalog/nodes")).text
    assert r'"Node":"\u003ca\u003e\u0026b"' in text
    assert '"Meta":{"a":"2","z":"1"}' in text


@pytest.mark.parametrize("size", [1, 5000])
async def test_response_is_compressed_if_client_accepts_gzip(api: ApiHarness, size: int) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[DirEntry(key="a", value=b"x" * size)], **META)
    response = await api.get("/v1/kv/a?raw", Accept_Encoding="deflate, gzip")
    assert response.headers["Content-Encoding"] == "gzip"
    assert gzip.decompress(response.body) == b"x" * size
    assert "Content-Encoding" not in (await api.get("/v1/kv/a?raw", Accept_Encoding="gzip;q=0")).headers


@pytest.mark.parametrize(
    ("header", "accepted"),
    [
        ("gzip", True),
        ("br, gzip;q=0.5", True),
        ("gzip; q=1", True),
        ("gzip;q=0", False),
        ("gzip;q=0.0", False),
        ("x-gzip", False),
    ],
)
def test_accepts_gzip_considers_weight(header: str, accepted: bool) -> None:
    assert accepts_gzip(header) is accepted


async def test_configured_headers_are_added_to_errors(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(response_headers={"Access-Control-Allow-Origin": "*"}))
    for target in ("/v1/status/leader", "/v1/nothing", "/v1/kv/"):
        assert (await api.get(target)).headers["Access-Control-Allow-Origin"] == "*"


async def test_blocked_endpoint_returns_403(api: ApiHarness) -> None:
    api.server.reconfigure(HttpOptions(block_endpoints=("/v1/agent",)))
    response = await api.get("/v1/agent/self")
    assert (response.status, response.text) == (403, "Endpoint is blocked by agent configuration")
    assert (await api.get("/v1/status/leader")).status == 200


@pytest.mark.parametrize(("network", "status"), [("10.0.0.0/8", 403), ("127.0.0.0/8", 200)])
async def test_writes_are_restricted_to_configured_networks(api: ApiHarness, network: str, status: int) -> None:
    api.server.reconfigure(HttpOptions(allow_write_http_from=(network,)))
    assert (await api.put("/v1/kv/a", b"x")).status == status
    assert (await api.request("POST", "/v1/kv/a", b"x")).status == 405
    assert (await api.get("/v1/status/leader")).status == 200


async def test_http_1_0_connection_closes_by_default(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(b"GET /v1/status/leader HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    response = await client.receive()
    assert response.headers["Connection"] == "keep-alive"
    client.send(b"GET /v1/status/leader HTTP/1.0\r\n\r\n")
    assert (await client.receive()).headers["Connection"] == "close"
    assert await client.is_closed()


async def test_invalid_http_returns_400_without_traceback(api: ApiHarness, caplog: pytest.LogCaptureFixture) -> None:
    client = await api.connect()
    client.send(b"\x16\x03\x01 hello\r\n\r\n")
    response = await client.receive()
    assert response.status == 400
    assert await client.is_closed()
    assert "Traceback" not in response.text + caplog.text


async def test_connection_close_header_closes_connection(api: ApiHarness) -> None:
    client = await api.connect()
    assert (await client.request("GET", "/v1/status/leader", Connection="close")).headers["Connection"] == "close"
    assert await client.is_closed()


async def test_expect_continue_is_acknowledged(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/a", b"", {"Expect": "100-continue", "Content-Length": "3"}))
    assert (await client.receive()).status == 100
    client.send(b"abc")
    assert (await client.receive()).text == "true"
    assert api.delegate.last_request.dir_ent.value == b"abc"


async def test_excess_connection_returns_429(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.http.connection.limits.PATIENCE_SECONDS", 0.05)
    api.server.reconfigure(HttpOptions(limits=Limits(http_max_conns_per_client=1)))
    first = await api.connect()
    assert (await first.request("GET", "/v1/status/leader")).status == 200
    first.send(b"PUT /v1/kv/busy HTTP/1.1\r\nHost: test\r\nContent-Length: 1\r\n\r\n")
    second = await api.connect()
    refused = await second.request("GET", "/v1/status/leader")
    assert refused.status == 429
    assert "limits.http_max_conns_per_client" in refused.text
    assert await second.is_closed()
    assert api.metrics.client_http_exceeded.count == 1
    first.writer.close()
    async with asyncio.timeout(30):
        while (await (await api.connect()).request("GET", "/v1/status/leader")).status == 429:
            pass


async def test_requests_are_counted_in_metrics(api: ApiHarness) -> None:
    api.delegate.replies[methods.CATALOG_LIST_NODES] = IndexedNodes(**META)
    for target in ("/v1/kv/a", "/v1/kv/a", "/v1/kv/b", "/v1/catalog/nodes"):
        await api.get(target)
    api.delegate.replies[methods.CATALOG_LIST_NODES] = NoServers()
    await api.get("/v1/catalog/nodes?stale")
    assert api.server.fastpath_hits == 1
    assert api.metrics.api_http.of("GET", "v1_kv_").count == 3
    nodes = api.metrics.client_api["catalog_nodes"]
    assert (nodes.requests.count, nodes.succeeded.count, nodes.failed.count) == (2, 1, 1)


async def test_disconnect_cancels_blocking_query(api: ApiHarness) -> None:
    started, ended = asyncio.Event(), asyncio.Event()

    async def wait_forever() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    api.delegate.replies[methods.KVS_GET] = lambda _request: wait_forever()
    client = await api.connect()
    client.send(encode_request("GET", "/v1/kv/a?index=7"))
    await asyncio.wait_for(started.wait(), 30)
    client.writer.close()
    await asyncio.wait_for(ended.wait(), 30)


async def test_server_stop_cancels_queries_that_get_no_reply(api: ApiHarness) -> None:
    started = asyncio.Event()

    async def wait_forever() -> None:
        started.set()
        await asyncio.Event().wait()

    api.delegate.replies[methods.KVS_GET] = lambda _request: wait_forever()
    client = await api.connect()
    client.send(encode_request("GET", "/v1/kv/a?index=7"))
    await asyncio.wait_for(started.wait(), 30)
    await asyncio.wait_for(api.server.stop(), 30)
    assert await client.is_closed()


async def test_unix_socket_is_served_and_removed(api: ApiHarness, tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    await api.server.start([Listener(unix_path=str(path), unix_mode=0o600)])
    assert path.stat().st_mode & 0o777 == 0o600
    client = Client(*await asyncio.open_unix_connection(str(path)))
    response: Response = await client.request("GET", "/v1/status/leader")
    assert response.json() == "127.0.0.1:8300"
    client.writer.close()
    await api.server.stop()
    assert not path.exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may give files away")
async def test_socket_files_belong_to_the_configured_user_and_group(api: ApiHarness, tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    await api.server.start([Listener(unix_path=str(path), unix_user="nobody", unix_group="1234", unix_mode=0o660)])
    found = path.stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (pwd.getpwnam("nobody").pw_uid, 1234, 0o660)


async def test_a_socket_file_with_an_unknown_owner_is_not_served(api: ApiHarness, tmp_path: Path) -> None:
    with pytest.raises(OSError, match=r"unix_sockets: .*name not found: 'nosuch'"):
        await api.server.start([Listener(unix_path=str(tmp_path / "api.sock"), unix_user="nosuch")])


async def test_stale_unix_socket_is_replaced(api: ApiHarness, tmp_path: Path) -> None:
    path = tmp_path / "api.sock"
    # An asyncio server deletes its socket file when it closes.
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    assert path.exists()
    await api.server.start([Listener(unix_path=str(path))])
    client = Client(*await asyncio.open_unix_connection(str(path)))
    assert (await client.request("GET", "/v1/status/leader")).status == 200
    client.writer.close()


async def test_port_in_use_raises_and_closes_other_listeners(api: ApiHarness) -> None:
    _, port = api.server.addresses[0]
    other = ApiHarness(HttpOptions())
    with pytest.raises(OSError, match="in use"):
        await other.server.start([Listener(host="127.0.0.1"), Listener(host="127.0.0.1", port=port)])
    assert other.server.addresses == []


async def test_chunked_list_encoding_equals_normal_encoding() -> None:
    for count in (0, 1, 2047, 2048, 2049, 5000):
        entries = [DirEntry(key=f"k<{number}>", value=b"v") for number in range(count)]
        assert b"".join(await encode_json(entries)) == to_json(entries)
        assert b"".join(await encode_json(entries, pretty=True)) == to_json(entries, pretty=True)


async def test_other_tasks_run_while_long_list_is_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler.MAX_WORK_SECONDS", 0.0)
    iterations = 0

    async def count_iterations() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(count_iterations())
    await encode_json([DirEntry(key="k", value=b"v")] * 20_480)
    task.cancel()
    assert iterations >= 640


async def test_long_body_is_compressed(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[DirEntry(key="k", value=b"v" * 300_000)], **META)
    response = await api.get("/v1/kv/k?raw", Accept_Encoding="gzip")
    assert response.headers["Content-Encoding"] == "gzip"
    assert gzip.decompress(response.body) == b"v" * 300_000


async def test_very_long_body_is_complete_with_and_without_gzip(api: ApiHarness) -> None:
    value = bytes(range(256)) * 2048
    entries = [DirEntry(key=f"big/{number}", value=value) for number in range(20)]
    api.delegate.replies[methods.KVS_LIST] = IndexedDirEntries(index=7, entries=entries)
    plain = await api.get("/v1/kv/big/?recurse")
    assert len(plain.body) > 8 << 20
    assert [base64.b64decode(entry["Value"]) for entry in json.loads(plain.body)] == [value] * 20
    compressed = await api.get("/v1/kv/big/?recurse", Accept_Encoding="gzip")
    assert gzip.decompress(compressed.body) == plain.body
    assert (await api.get("/v1/kv/big/?recurse")).body == plain.body
