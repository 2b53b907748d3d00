"""A denial that was asked for happens: with real Envoy proxies, on an agent that denies by default but has no ACLs.

The TCP services `feed`, behind a sidecar, and `log`, behind a terminating gateway, send a greeting to each new connection.
"""

import hashlib
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from discovery.features.mesh.ca.identity import service_host, service_uri
from tests.framework.agents import run_agent
from tests.framework.features.mesh.envoy import REFUSED, Mesh, new_port
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import needs
from tests.framework.waiting import TIMEOUT_SECONDS, until

pytestmark = needs("envoy")

API = new_port()
INTENTIONS = "service-intentions"
GREETING = b"hello"


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):
            self.request.sendall(GREETING)
            while data := self.request.recv(100):
                self.request.sendall(data)


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    settings = '-hcl=acl { enabled = false default_policy = "deny" }'
    with (
        storing_protections(),
        run_agent(tmp_path_factory.mktemp("denials"), "agent", "-dev", settings) as agent,
        Mesh(agent) as mesh,
    ):
        server = mesh.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Greeter))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        mesh.callback(server.shutdown)
        port = server.server_address[1]
        mesh.write("service-defaults", "api", Protocol="http")
        mesh.add_service("web", Upstreams=[mesh.upstream("api", API)])
        mesh.add_service("api")
        mesh.add_service("feed", LocalServicePort=port)
        for service in mesh.public_ports:
            mesh.start_envoy(service, f"-sidecar-for={service}")
        mesh.api("PUT", "agent/service/register", {"Name": "log", "Address": "127.0.0.1", "Port": port})
        mesh.api("PUT", "agent/service/register", {"Name": "other", "Address": "127.0.0.1", "Port": port})
        mesh.write("terminating-gateway", "exit", Services=[{"Name": "log"}, {"Name": "other"}])
        address = f"-address={agent.address}:{mesh.public_ports.setdefault('log', new_port())}"
        mesh.start_envoy("log", "-gateway=terminating", "-register", "-service=exit", address)
        mesh.public_ports["other"] = mesh.public_ports["log"]
        for admin_port in mesh.admin_ports.values():
            mesh.expect("LIVE\n", admin_port, "/ready")
        yield mesh
        assert "proxy rejected" not in agent.log()


class Caller:
    """Client with the certificate of `source` that sends nothing by itself, and resumes its last accepted TLS session."""

    def __init__(self, mesh: Mesh, directory: Path, source: str, service: str, version: ssl.TLSVersion) -> None:
        leaf = mesh.api("GET", f"agent/connect/ca/leaf/{source}")
        (directory / source).write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname, self._context.verify_mode, self._context.maximum_version = False, ssl.CERT_NONE, version
        self._context.load_cert_chain(directory / source)
        self._address = mesh.agent.address, mesh.public_ports[service]
        self._host = service_host(mesh.api("GET", "connect/ca/roots")["TrustDomain"], "dc1", service)
        self._session: ssl.SSLSession | None = None

    def connect(self) -> ssl.SSLSocket:
        with socket.create_connection(self._address, TIMEOUT_SECONDS) as plain:
            return self._context.wrap_socket(plain, server_hostname=self._host, session=self._session)

    def is_greeted(self) -> bool:
        with suppress(ssl.SSLError, ConnectionError), self.connect() as connection:
            if connection.recv(100):
                self._session = connection.session
                return True
        return False


def list_sources(others: str, exception: str, *names: str) -> list[dict]:
    return [{"Name": "*", "Action": others}, *({"Name": name, "Action": exception} for name in names)]


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=lambda version: version.name)
@pytest.mark.parametrize("service", ["feed", "log"])
def test_denied_tcp_caller_receives_no_byte(mesh: Mesh, tmp_path: Path, service: str, version: ssl.TLSVersion) -> None:
    callers = {name: Caller(mesh, tmp_path, name, service, version) for name in ("we", "web", "web-2", "my-web")}

    def expect(*names: str) -> None:
        until(lambda: {name for name, caller in callers.items() if caller.is_greeted()} == set(names), f"greetings for {names}")

    expect()
    with mesh.entry(INTENTIONS, service, Sources=list_sources("allow", "deny")):
        expect(*callers)
        mesh.write(INTENTIONS, service, Sources=list_sources("allow", "deny", "web"))
        expect("we", "web-2", "my-web")
        mesh.write(INTENTIONS, service, Sources=list_sources("deny", "allow", "web"))
        expect("web")
        mesh.write("service-defaults", service, EnvoyExtensions=[{"Name": "builtin/wasm"}])
        expect()
    mesh.api("DELETE", f"config/service-defaults/{service}")


def test_many_exceptions_apply_and_spare_an_open_connection(mesh: Mesh, tmp_path: Path) -> None:
    names = [f"{number}-service-of-the-shop" for number in range(1000)]
    denied, allowed = (Caller(mesh, tmp_path, name, "feed", ssl.TLSVersion.TLSv1_3) for name in (names[500], "web"))
    with mesh.entry(INTENTIONS, "feed", Sources=list_sources("allow", "deny")):
        until(denied.is_greeted, "the permission")
        with allowed.connect() as connection:
            assert connection.recv(100) == GREETING
            mesh.write(INTENTIONS, "feed", Sources=list_sources("allow", "deny", *names))
            until(lambda: not denied.is_greeted(), "the denial")
            assert allowed.is_greeted()
            connection.sendall(b"x")
            assert connection.recv(100) == b"x"


@pytest.mark.long
@pytest.mark.parametrize(("others", "exception", "length"), [("allow", "deny", 20), ("deny", "allow", 200)])
def test_too_many_exceptions_close_only_their_service_in_a_gateway(
    mesh: Mesh, tmp_path: Path, others: str, exception: str, length: int
) -> None:
    """Names without common beginnings give the largest expression. 2,000 of these are the limit."""
    names = [hashlib.shake_128(b"%d" % number).hexdigest(length // 2) for number in range(2000)]
    source = "web" if others == "allow" else names[0]
    log, other = (Caller(mesh, tmp_path, source, service, ssl.TLSVersion.TLSv1_3) for service in ("log", "other"))
    with mesh.entry(INTENTIONS, "other", Sources=list_sources(others, exception, *names)):
        until(other.is_greeted, "the permission")
        names += [hashlib.shake_128(b"long%d" % number).hexdigest(100) for number in range(300 if others == "allow" else 1)]
        mesh.write(INTENTIONS, "other", Sources=list_sources(others, exception, *names))
        until(lambda: not other.is_greeted(), "the rejection")
        with mesh.entry(INTENTIONS, "log", Sources=list_sources("allow", "deny")):
            until(log.is_greeted, "the other service of the gateway")
    assert f"TCP callers have {sum(map(len, names))} characters" in mesh.agent.log()


def test_client_without_the_setting_denies_like_its_servers(mesh: Mesh, tmp_path: Path) -> None:
    with run_agent(tmp_path, "client", f"-retry-join={mesh.agent.address}", "-grpc-port=8502") as agent, Mesh(agent) as client:
        client.add_service("news", LocalServicePort=mesh.api("GET", "agent/service/log")["Port"])
        client.enter_context(client.entry(INTENTIONS, "news", Sources=[{"Name": "web", "Action": "allow"}]))
        client.start_envoy("news", "-sidecar-for=news")
        allowed, denied = (Caller(client, tmp_path, name, "news", ssl.TLSVersion.TLSv1_3) for name in ("web", "shop"))
        until(allowed.is_greeted, "the allowed caller")
        assert not denied.is_greeted()
        uri = service_uri(client.api("GET", "connect/ca/roots")["TrustDomain"], "dc1", "shop")
        assert not client.api("POST", "agent/connect/authorize", {"Target": "news", "ClientCertURI": uri})["Authorized"]


def test_default_policy_denies_without_acls(mesh: Mesh) -> None:
    sources = [{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/a"}}]}]
    with mesh.entry(INTENTIONS, "api", Sources=sources):
        mesh.expect("api/a", API, "/a")
        assert mesh.get(API, "/b") == "403"
    assert not mesh.api("GET", "connect/intentions/check?source=web&destination=feed")["Allowed"]
    uri = service_uri(mesh.api("GET", "connect/ca/roots")["TrustDomain"], "dc1", "web")
    assert not mesh.api("POST", "agent/connect/authorize", {"Target": "feed", "ClientCertURI": uri})["Authorized"]
    assert not mesh.api("GET", "internal/ui/permissions")["ConnectsByDefault"]
    (upstream,) = mesh.api("GET", "internal/ui/topology?service=web")["Upstreams"]
    assert upstream["Decision"]["Action"] == "deny"


def test_built_in_proxy_denies_by_default_without_acls(mesh: Mesh, tmp_path: Path) -> None:
    mesh.add_service("cache")
    mesh.write(INTENTIONS, "cache", Sources=[{"Name": "web", "Action": "allow"}])
    mesh.callback(mesh.enter_context(subprocess.Popen(mesh.command("-sidecar-for=cache", proxy="proxy"))).kill)

    def is_served(source: str) -> bool:
        caller = Caller(mesh, tmp_path, source, "cache", ssl.TLSVersion.TLSv1_3)
        with suppress(ssl.SSLError, ConnectionError), caller.connect() as tls:
            tls.sendall(b"GET / HTTP/1.0\r\n\r\n")
            return bool(tls.recv(100))
        return False

    until(lambda: is_served("web"), "the allowed caller")
    assert not is_served("other")


@pytest.mark.parametrize(
    ("kind", "name", "extension", "expected"),
    [
        ("service-defaults", "api", "lua", "403"),
        ("service-defaults", "api", "ext-proc", "403"),
        ("service-defaults", "web", "lua", REFUSED),
        ("proxy-defaults", "global", "wasm", REFUSED),
    ],
)
def test_extension_that_can_refuse_stops_the_traffic(mesh: Mesh, kind: str, name: str, extension: str, expected: str) -> None:
    fields = {"Protocol": "http"} if name == "api" else {}
    with mesh.entry(INTENTIONS, "api", Sources=list_sources("allow", "deny")):
        mesh.write(kind, name, EnvoyExtensions=[{"Name": "builtin/otel-access-logging"}], **fields)
        mesh.expect("api", API)
        mesh.write(kind, name, EnvoyExtensions=[{"Name": f"builtin/{extension}"}], **fields)
        mesh.expect(expected, API)
        mesh.write(kind, name, **fields)
        mesh.expect("api", API)
