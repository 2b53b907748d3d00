"""The JSON gateway of an agent, through raw sockets. Tests with the fixture `server` also run against etcd."""

import asyncio
import base64
import json
import re
import socket
from collections.abc import Iterator
from http.client import HTTPResponse

import pytest

from discovery.features.etcd.api.gateway import connection
from discovery.features.etcd.api.gateway.routing import Gateway
from discovery.features.etcd.api.options import EtcdOptions
from discovery.http.connection import base
from discovery.transport.grpc.calls import Router
from tests.framework.features.etcd.helpers import ETCD_PORT, run_etcd_agent
from tests.framework.waiting import TIMEOUT_SECONDS

CHUNKED = "Transfer-Encoding: chunked"


class Http(socket.socket):
    def __init__(self, address: str) -> None:
        super().__init__()
        self.settimeout(TIMEOUT_SECONDS)
        self.connect((address, ETCD_PORT))

    def start(self, path: str, *headers: str, method: str = "POST", version: str = "1.1") -> None:
        self.sendall("\r\n".join([f"{method} {path} HTTP/{version}", "Host: localhost", *headers, "\r\n"]).encode())

    def chunk(self, text: str) -> None:
        self.sendall(f"{len(text):x}\r\n{text}\r\n".encode())

    def response(self) -> HTTPResponse:
        response = HTTPResponse(self)
        response.begin()
        return response

    def request(self, path: str, body: str, *headers: str, **line: str) -> HTTPResponse:
        self.start(path, f"Content-Length: {len(body)}", *headers, **line)
        self.sendall(body.encode())
        return self.response()

    def call(self, path: str, **fields) -> dict:
        return json.load(self.request("/v3/" + path, json.dumps(fields)))


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


@pytest.fixture(scope="module")
def ours(tmp_path_factory) -> Iterator[str]:
    origins = '-hcl=http_config { allowed_origins = ["https://admin.example"] }'
    with run_etcd_agent(tmp_path_factory.mktemp("agent"), "", origins) as agent:
        yield agent.address


@pytest.fixture(params=["ours", "real_etcd"])
def server(request) -> str:
    return request.getfixturevalue(request.param)


LIMITS = ["1.0", "1e2", '"1e2"', "1.5", '""', '" 1"', "null", "true", '"99999999999999999999"']
OPTIONS = ['"keys_only":"true"', '"keysOnly":true', '"sort_order":"descend"', '"sort_order":2', '"unknown":[]']
REQUESTS = [
    ("POST", "/v3/lease/grant", '{"ID":"77","TTL":600}'),
    ("POST", "/v3/kv/put", '{"key":"YQ==","value":"-_8","lease":77}'),
    *(("POST", "/v3/kv/range", body) for body in ["", "null", "[]", "{", '{"key":"YQ"}x', '{"key":1}', '{"key":"a b"}']),
    *(("POST", "/v3/kv/range", f'{{"key":"YQ==","limit":{limit}}}') for limit in LIMITS),
    *(("POST", "/v3beta/kv/range?x", f'{{"key":"YQ==",{option}}}') for option in OPTIONS),
    ("POST", "/v3/kv/txn", '{"compare":{}}'),
    ("POST", "/v3/kv/txn", '{"compare":[{"key":"YQ==","version":0,"value":"YQ=="}]}'),
    ("POST", "/v3/kv/txn", '{"success":[{"requestPut":{"key":"YQ==","prev_kv":true}},{"request_range":{"key":"YQ=="}}]}'),
    ("POST", "/v3/lease/keepalive", '{"ID":77} {"ID":78}x'),
    ("POST", "/v3/kv/lease/revoke", '{"ID":78}'),
    ("POST", "/v3/kv/deleterange", '{"key":"YQ==","prev_kv":true}'),
    ("POST", "/v3/unknown", "{}"),
    ("GET", "/v3/kv/range", ""),
    ("OPTIONS", "/v3/kv/put", ""),
    ("GET", "/v2/keys", ""),
    ("GET", "/version", ""),
    ("POST", "/version", ""),
]


def comparable(response: HTTPResponse) -> tuple:
    """Remove what depends on the cluster and on the build of etcd, and the wording of syntax errors."""
    body = response.read().decode().replace(', "', ',"').replace(", {", ",{")
    body = re.sub(r'(_id":"|revision":"|_term":"|"3\.5\.)\d+', r"\1", body)
    if '"code"' in body:
        error = json.loads(body)
        body = f"{error['code']} {re.findall('^etcdserver.*', error['message'])}"
    return response.status, {name: value for name, value in response.getheaders() if name not in ("Date", "Content-Length")}, body


def test_responses_equal_those_of_etcd(ours, real_etcd):
    with Http(ours) as actual, Http(real_etcd) as expected:
        for method, path, body in REQUESTS:
            first, second = (comparable(http.request(path, body, method=method)) for http in (actual, expected))
            assert first == second, (path, body)


def test_chunked_body_after_continue(server):
    with Http(server) as http:
        http.start("/v3/kv/put", CHUNKED, "Expect: 100-continue")
        assert http.recv(100) == b"HTTP/1.1 100 Continue\r\n\r\n"
        for text in ('{"key":"Yw', '==","value":"dg=="}', ""):
            http.chunk(text)
        assert "header" in json.load(http.response())
        assert http.call("kv/range", key="Yw==")["kvs"][0]["value"] == "dg=="


def test_pipelined_requests_are_answered_in_order(server):
    put = b'POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: 29\r\n\r\n{"key":"cA==","prev_kv":true}'
    with Http(server) as http, http.makefile("rb") as responses:
        http.sendall(put * 10 + b"GET /version HTTP/1.0\r\n\r\n")
        assert b"".join(re.findall(rb'"version":"(\d)"', responses.read())) == b"123456789"


@pytest.mark.parametrize("version", ["1.0", "1.1"])
def test_long_and_short_values_are_watched_and_read(server, version):
    key, values = b64("long" + version), [b64("x" * size) for size in (1_400_000, 1, 20_000, 2, 1_000_000)]
    with Http(server) as watcher, Http(server) as http:
        lines = watcher.request("/v3/watch", json.dumps({"create_request": {"key": key}}), version=version)
        assert json.loads(lines.readline())["result"]["created"]
        for value in values:
            http.call("kv/put", key=key, value=value)
            assert http.call("kv/range", key=key)["kvs"][0]["value"] == value
        seen: list[str] = []
        while len(seen) < len(values):
            seen += [event["kv"]["value"] for event in json.loads(lines.readline())["result"]["events"]]
        assert seen == values


def test_stream_is_answered_while_its_body_continues(ours):
    with Http(ours) as http:
        http.start("/v3alpha/lease/keepalive", CHUNKED)
        http.chunk('{"ID":1}{"I')
        lines = http.response()
        assert json.loads(lines.readline())["result"]["ID"] == "1"
        http.chunk('D":2}' + '\n{"ID":3}' * 500)
        http.chunk("")
        assert [json.loads(line)["result"]["ID"] for line in lines] == ["2"] + ["3"] * 500
        response = http.request("/v3/watch", '{"create_request":1}')
        assert (response.status, json.load(response)["error"]["grpc_code"]) == (400, 3)


@pytest.mark.parametrize("path", ["/v3/kv/put", "/v3/watch"])
def test_endless_request_is_refused(ours, path):
    with Http(ours) as http:
        http.start(path, CHUNKED)
        http.chunk('{"key":"' + "A" * 5_000_000)
        response = http.response()
        assert (response.status, response.will_close) == (429, True)


def test_deadline_ends_a_waiting_lock(server):
    with Http(server) as http:
        http.call("kv/put", key=b64("busy/holder"))
        for timeout, status in (("50m", 504), ("soon", 400)):
            with http.request("/v3/lock/lock", json.dumps({"name": b64("busy")}), f"Grpc-Timeout: {timeout}") as response:
                assert (response.status, "message" in json.load(response)) == (status, True)


def test_malformed_request_is_refused(server):
    with Http(server) as http:
        assert http.request("/v3/kv/put", "{}", "Content-Length: 3").status == 400


@pytest.mark.parametrize(("origin", "status"), [("https://other.example", 403), ("null", 403), ("https://admin.example", 200)])
def test_only_allowed_web_pages_may_call(ours, origin, status):
    for path in ("/v3/kv/put", "/v3/kv/range"):
        with Http(ours) as http:
            assert http.request(path, '{"key":"dw=="}', f"Origin: {origin}").status == status


@pytest.mark.parametrize(
    ("timeout", "rest"),
    [("IDLE", b""), ("HEAD", b"GET /ver"), ("BODY", b"POST /v3/kv/put HTTP/1.0\r\nContent-Length: 2\r\n\r\n{")],
)
async def test_silent_client_is_disconnected(monkeypatch, timeout, rest):
    for name in ("IDLE", "HEAD", "BODY"):
        monkeypatch.setattr(base, f"{name}_TIMEOUT_SECONDS", 0.05 if name == timeout else 3600)
    near, far = socket.socketpair()
    reader, writer = await asyncio.open_connection(sock=near)
    writer.write(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n" + rest)
    protocol = connection.HttpConnection(Gateway(Router(), EtcdOptions(requires_identity=False)))
    await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, far)
    await asyncio.wait_for(reader.read(), TIMEOUT_SECONDS)
    writer.close()
