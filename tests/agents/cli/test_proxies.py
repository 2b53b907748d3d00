"""Commands that reach the agent through a reverse proxy or a forward proxy. Source of the expectations: Consul's Go client."""

import contextlib
import http.server
import select
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.api_client.client import Client, RequestError
from discovery.api_client.endpoint import Endpoint, TlsFiles
from tests.framework.certificates import Ca
from tests.framework.command_line import FakeAgent, Result, run

CREDENTIALS = "Basic dXNlcjpwQHNz"


class Front(http.server.ThreadingHTTPServer):
    """Server that redirects each request to `location`, and opens each tunnel to `agent`."""

    def __init__(self, host: str) -> None:
        super().__init__((host, 0), Handler)
        self.address = f"{host}:{self.server_address[1]}"
        self.status, self.location, self.agent = 308, "", ""
        self.requests = []


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.server.requests.append((self.path, dict(self.headers)))
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.send_response(self.server.status)
        self.send_header("Location", self.server.location + self.path)
        self.end_headers()

    do_PUT = do_GET

    def do_CONNECT(self) -> None:
        self.do_GET()
        if self.server.status != 200:
            return
        host, port = self.server.agent.split(":")
        with socket.create_connection((host, int(port))) as agent, contextlib.suppress(ConnectionError):
            others = {agent: self.connection, self.connection: agent}
            while data := (source := select.select(list(others), [], [])[0][0]).recv(4096):
                others[source].sendall(data)

    def log_message(self, *_values) -> None:
        """Log nothing, because the server records all requests."""


@pytest.fixture
def front() -> Iterator[Front]:
    with Front("127.0.0.1") as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def agent() -> Iterator[FakeAgent]:
    with contextlib.closing(FakeAgent("127.0.0.1")) as agent:
        yield agent


@pytest.fixture
def tls_agent(tmp_path: Path) -> Iterator[FakeAgent]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Ca(tmp_path).issue("agent", "agent.invalid"))
    with contextlib.closing(FakeAgent("127.0.0.1", tls=context)) as agent:
        agent.set_response("GET /v1/kv/a", b"value")
        yield agent


@pytest.fixture(autouse=True)
def without_proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)


def create_client(address: str, tls: TlsFiles | None = None, **settings) -> Client:
    return Client(Endpoint(token="secret", tls=tls, **settings).move_to(address))


@pytest.mark.parametrize(("path", "sent"), [("/consul", "/consul"), ("/a/b%20c/", "/a/b%20c"), ("/ä b", "/%C3%A4%20b")])
def test_path_of_the_address_precedes_each_request(agent: FakeAgent, path: str, sent: str) -> None:
    agent.set_response(f"GET {sent}/v1/kv/?keys=&separator=%2F", ["a"])
    assert run("kv", "get", "-keys", address=f"http://{agent.address}{path}") == Result(0, "a\n", "")


@pytest.mark.parametrize("address", ["fd00::1:8500", "[fd00::1]:8500", "[fd00::1]:8500/consul"])
def test_ipv6_address_needs_no_brackets_before_a_port(address: str) -> None:
    assert Endpoint().move_to(address)[:2] == ("fd00::1", 8500)


@pytest.mark.parametrize("status", [307, 308])
def test_write_follows_a_redirect_on_the_same_host(front: Front, agent: FakeAgent, tmp_path: Path, status: int) -> None:
    front.status, front.location = status, f"http://{agent.address}/consul"
    agent.set_response("PUT /consul/v1/snapshot?dc=a", b"")
    (tmp_path / "body").write_bytes(b"content")
    with (tmp_path / "body").open("rb") as body:
        create_client(front.address).put("/v1/snapshot", body, {"dc": "a"})
    assert [(each.body, each.headers["X-Consul-Token"]) for each in agent.requests] == [(b"content", "secret")]


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_read_follows_a_redirect_to_https(front: Front, tls_agent: FakeAgent, tmp_path: Path, status: int) -> None:
    front.status, front.location = status, f"https://{tls_agent.address}"
    client = create_client(front.address, resolve_tls=lambda: TlsFiles(str(tmp_path / "ca.pem")))
    assert client.get("/v1/kv/a").body == b"value"
    with pytest.raises(RequestError, match=f"https://{tls_agent.address}/v1/kv/a.*tls: unable to get local issuer"):
        create_client(front.address).get("/v1/kv/a")


@pytest.mark.parametrize(("status", "host"), [(308, "localhost"), (308, "127.0.0.1@localhost"), (302, "127.0.0.1")])
def test_other_redirect_of_a_write_is_shown(front: Front, agent: FakeAgent, status: int, host: str) -> None:
    front.status, front.location = status, f"http://{agent.address.replace('127.0.0.1', host)}"
    with pytest.raises(RequestError, match=rf"{status} \(redirect to http://\S+/v1/kv/a\)"):
        create_client(front.address).put("/v1/kv/a", b"")
    assert agent.requests == []


def test_redirect_from_https_to_http_is_not_followed(front: Front, agent: FakeAgent, tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Ca(tmp_path).issue("front"))
    with Front("127.0.0.1") as secure:
        secure.socket, secure.location = context.wrap_socket(secure.socket, server_side=True), f"http://{agent.address}"
        threading.Thread(target=secure.handle_request, daemon=True).start()
        with pytest.raises(RequestError, match="redirect to http://"):
            create_client(secure.address, TlsFiles(verify=False)).get("/v1/kv/a")
    assert agent.requests == []


def test_endless_redirects_fail(front: Front) -> None:
    with pytest.raises(RequestError, match="stopped after 10 redirects"):
        create_client(front.address).get("/v1/kv/a")


def test_http_proxy_gets_requests_for_remote_agents_only(agent: FakeAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", f"user:p%40ss@{agent.address}")
    agent.set_response("GET http://agent.invalid:8500/consul/v1/kv/a", b"remote")
    agent.set_response("GET /v1/kv/a", b"local")
    assert create_client("agent.invalid:8500/consul").get("/v1/kv/a").body == b"remote"
    assert create_client(agent.address).get("/v1/kv/a").body == b"local"
    assert [each.headers.get("Proxy-Authorization") for each in agent.requests] == [CREDENTIALS, None]


def test_https_proxy_gets_only_a_tunnel(front: Front, tls_agent: FakeAgent, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", f"http://user:p%40ss@{front.address}")
    front.status, front.agent = 200, tls_agent.address
    client = create_client("agent.invalid:8501", TlsFiles(str(tmp_path / "ca.pem")))
    assert client.get("/v1/kv/a").body == b"value"
    assert front.requests == [("agent.invalid:8501", {"Host": "agent.invalid:8501", "Proxy-Authorization": CREDENTIALS})]
    assert "Proxy-Authorization" not in tls_agent.requests[0].headers
    front.status = 407
    with pytest.raises(RequestError, match=f"proxyconnect tcp {front.address}: .*407.*HTTPS_PROXY") as caught:
        client.get("/v1/kv/a")
    assert "p%40ss" not in str(caught.value)
