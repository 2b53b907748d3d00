"""`connect proxy` with one agent. The service `web` has the upstream `api`."""

import contextlib
import json
import os
import socket
import ssl
import stat
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from discovery.__main__ import main
from tests.framework.agents import HTTP_PORT, Agent
from tests.framework.features.mesh.builtin_proxy import ECHO_PORT, Host, Proxy, always, create_context, echoes, fresh_port
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import TIMEOUT_SECONDS, until

TO_API, TO_IMPOSTOR = fresh_port(), fresh_port()


class Pair(NamedTuple):
    web: Proxy
    api: Proxy
    api_port: int


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    with contextlib.ExitStack() as stack:
        agent = Agent(tmp_path_factory.mktemp("mesh"), "dev", "-dev", "-hcl=enable_central_service_config = true").start()
        stack.callback(agent.kill)
        yield Host(agent.ready(), stack)


@pytest.fixture(scope="module", autouse=True)
def pair(host: Host) -> Pair:
    port = host.register("api")
    host.register("web", {"api": TO_API, "impostor": TO_IMPOSTOR})
    pair = Pair(host.start_proxy("-sidecar-for=web"), host.start_proxy("-proxy-id=api-sidecar-proxy"), port)
    host.wait_until_allowed(TO_API)
    return pair


def read_certificate(host: Host, port: int, context: ssl.SSLContext) -> Any:
    """Exchange data with a sidecar directly, and return its certificate."""
    with context.wrap_socket(host.connect(port)) as connection:
        if not echoes(connection):
            raise ConnectionResetError
        return connection.getpeercert()


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_certificate_of_sidecar_chains_to_the_roots(host: Host, pair: Pair, version: ssl.TLSVersion) -> None:
    context = create_context(host, "web")
    context.maximum_version = version
    uri = f"spiffe://{host.http('GET', 'connect/ca/roots')['TrustDomain']}/ns/default/dc/dc1/svc/api"
    assert read_certificate(host, pair.api_port, context)["subjectAltName"] == (("URI", uri),)


def test_client_without_certificate_is_refused(host: Host, pair: Pair) -> None:
    with pytest.raises((ssl.SSLError, ConnectionError)):
        read_certificate(host, pair.api_port, create_context(host))
    pair.api.wait_for_log("PEER_DID_NOT_RETURN_A_CERTIFICATE")


@needs("openssl")
def test_client_of_unknown_ca_is_refused(host: Host, pair: Pair, tmp_path: Path) -> None:
    uri = host.http("GET", "agent/connect/ca/leaf/web")["ServiceURI"]
    command = f"openssl req -x509 -newkey ed25519 -nodes -subj /CN=web -keyout key -out cert -addext subjectAltName=URI:{uri}"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = create_context(host)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        read_certificate(host, pair.api_port, context)
    pair.api.wait_for_log("CERTIFICATE_VERIFY_FAILED")


@pytest.mark.parametrize("size", [0, 1, 20 << 20])
def test_response_arrives_completely_after_client_finished_sending(host: Host, size: int) -> None:
    data = os.urandom(size)
    with host.connect(TO_API) as connection, connection.makefile("rb") as reader, ThreadPoolExecutor() as threads:
        response = threads.submit(reader.read)
        connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)
        assert response.result() == data + b"end"


def test_client_that_does_not_read_is_slowed_down(host: Host) -> None:
    with host.connect(TO_API) as connection:
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            sum(connection.send(bytes(1 << 20)) for _ in range(2000))


def test_closed_connections_leave_no_descriptors(host: Host, pair: Pair) -> None:
    def count() -> int:
        return sum(len(os.listdir(f"/proc/{proxy.process.pid}/fd")) for proxy in (pair.web, pair.api))

    before = count()
    for _ in range(20):
        assert host.reaches(TO_API)
        host.connect(TO_API).close()
        host.connect(pair.api_port).close()
    until(lambda: count() < before + 10, "the proxies to close their connections")


def test_deny_intention_ends_only_the_connections_of_its_source(host: Host, pair: Pair) -> None:
    with host.connect(TO_API) as denied, create_context(host, "shop").wrap_socket(host.connect(pair.api_port)) as other:
        assert echoes(denied)
        assert echoes(other)
        host.set_intention("web", "api", Action="deny")
        host.wait_until_denied(TO_API)
        assert denied.recv(1) == b""
        assert echoes(other)
    host.set_intention("web", "api")
    host.wait_until_allowed(TO_API)


def test_intention_with_http_permissions_denies_connections(host: Host) -> None:
    host.http("PUT", "config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    host.set_intention("web", "api", Permissions=[{"Action": "allow", "HTTP": {"PathPrefix": "/"}}])
    host.wait_until_denied(TO_API)
    assert not host.authorizes("web", "api")
    host.set_intention("web", "api")
    host.wait_until_allowed(TO_API)


@pytest.mark.parametrize("uri", ["spiffe://a.consul", "spiffe://a.consul/agent/client/dc/dc1/id/web"])
def test_authorize_refuses_identities_that_are_not_services(host: Host, uri: str) -> None:
    status, _, text = host.agent.status_of("POST", "/v1/agent/connect/authorize", {"Target": "api", "ClientCertURI": uri})
    assert (status, text) == (400, b"ClientCertURI not a valid Service identifier")


def test_pitfall_wildcard_destination_is_matched_and_watched(host: Host) -> None:
    host.set_intention("web", "*", Action="deny")
    host.wait_until_denied(TO_API)
    assert not host.authorizes("web", "api")
    host.set_intention("*", "api", Action="allow")
    host.wait_until_allowed(TO_API)
    host.set_intention("web", "*")
    host.set_intention("*", "api")


def test_pitfall_uri_of_server_is_compared_exactly(host: Host, pair: Pair) -> None:
    host.http("PUT", "agent/service/register", {"Name": "impostor", "Port": pair.api_port, "Connect": {"Native": True}})
    with always(lambda: not host.reaches(TO_IMPOSTOR)):
        pair.web.wait_for_log("/svc/api, expected spiffe://")


def test_pitfall_critical_sidecar_is_checked_before_its_interval(host: Host) -> None:
    check = {"Name": "Connect Sidecar Listening", "TCP": f"{host.agent.address}:{ECHO_PORT}", "Interval": "1000h"}
    host.http("PUT", "agent/service/register", {"Name": "early", "Port": 1, "Connect": {"SidecarService": {"Check": check}}})
    until(lambda: host.http("GET", "health/connect/early?passing"), "the check to pass")


def test_unreachable_instance_fails_no_connection(host: Host, pair: Pair) -> None:
    host.http("PUT", "agent/service/register", {"ID": "closed", "Name": "api", "Port": 1, "Connect": {"Native": True}})
    with always(lambda: host.reaches(TO_API)):
        pair.web.wait_for_log(f"address={host.agent.address}:1 ")
    host.http("PUT", "agent/service/deregister/closed")


def test_proxy_from_flags_is_registered_while_it_runs(host: Host) -> None:
    address, by_name, by_query = host.agent.address, fresh_port(), fresh_port()
    host.http("POST", "query", {"Name": "nearest", "Service": {"Service": "api"}})
    proxy = host.start_proxy(
        *("-service=db", f"-listen={address}:{fresh_port()}", f"-service-addr={address}:{ECHO_PORT}", "-register"),
        *("-register-id=1", f"-upstream=db:{address}:{by_name}", f"-upstream=nearest.query:{address}:{by_query}", "-log-json"),
    )
    host.wait_until_allowed(by_name)
    host.wait_until_allowed(by_query)
    assert "db-proxy-1" in host.http("GET", "agent/services")
    proxy.process.terminate()
    assert proxy.process.wait(TIMEOUT_SECONDS) == 0
    assert "db-proxy-1" not in host.http("GET", "agent/services")
    assert all(map(json.loads, proxy.log_file.read_text().splitlines()))


def test_proxy_applies_changed_registration(host: Host, tmp_path: Path) -> None:
    port, path = fresh_port(), tmp_path / "s"
    host.register("changing", {"api": port})
    proxy = host.start_proxy("-sidecar-for=changing")
    host.wait_until_allowed(port)
    with host.connect(port) as old, socket.socket(socket.AF_UNIX) as new:
        assert echoes(old)
        upstream = {"DestinationName": "api", "LocalBindSocketPath": str(path), "LocalBindSocketMode": "0600"}
        host.register("changing", Upstreams=[upstream])
        proxy.wait_for_log("listening for an upstream", 2)
        new.connect(str(path))
        assert echoes(new)
        assert echoes(old)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with pytest.raises(ConnectionRefusedError):
        host.connect(port)


@pytest.mark.parametrize(
    "place",
    [
        pytest.param(
            place, marks=pytest.mark.effect_of(f"{place}/Config.local_service_address", f"{place}/Config.handshake_timeout_ms")
        )
        for place in ("proxy", "proxy-defaults")
    ],
)
def test_config_sets_the_local_service_and_the_time_for_a_handshake(host: Host, place: str) -> None:
    name, port = f"from-{place}", fresh_port()

    def configure(**config: object) -> int:
        if place == "proxy-defaults":
            host.http("PUT", "config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})
        return host.register(name, {name: port}, LocalServicePort=1, Config=config if place == "proxy" else {})

    def closes_a_silent_client() -> bool:
        with host.connect(public_port) as connection:
            # The default is 10 seconds.
            connection.settimeout(5)
            return connection.recv(1) == b""

    configure(local_service_address=f"{host.agent.address}:{ECHO_PORT}")
    host.start_proxy(f"-sidecar-for={name}")
    host.wait_until_allowed(port)
    public_port = configure(handshake_timeout_ms=50)
    until(closes_a_silent_client, "the shorter time")
    host.http("DELETE", "config/proxy-defaults/global")


def test_central_configuration_is_merged_into_sidecars(host: Host) -> None:
    path = "agent/service/merged-sidecar-proxy"
    host.register("merged", {"other": fresh_port()}, Config={"a": "own"})
    original = host.http("GET", path)
    overrides = {"Defaults": {"ConnectTimeoutMs": 1}, "Overrides": [{"Name": "other", "Limits": {"MaxConnections": 2}}]}
    entries: list[dict[str, Any]] = [
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"a": "central", "b": 1}, "MeshGateway": {"Mode": "none"}},
        {"Kind": "service-defaults", "Name": "other", "Protocol": "grpc"},
        {"Kind": "service-defaults", "Name": "merged", "Protocol": "http", "UpstreamConfig": overrides},
    ]
    service = original
    for entry in entries:
        host.http("PUT", "config", entry)
        service = host.http("GET", f"{path}?hash={service['ContentHash']}")
    proxy = service["Proxy"]
    assert proxy["Config"] == {"a": "own", "b": 1, "protocol": "http"}
    assert proxy["Upstreams"][0]["Config"] == {"protocol": "grpc", "connect_timeout_ms": 1, "limits": {"max_connections": 2}}
    assert proxy["MeshGateway"] == proxy["Upstreams"][0]["MeshGateway"] == {"Mode": "none"}
    until(lambda: host.http("GET", "catalog/connect/merged")[0]["ServiceProxy"]["Config"] == proxy["Config"], "the catalog")
    for entry in entries:
        host.http("DELETE", f"config/{entry['Kind']}/{entry['Name']}")
    until(lambda: host.http("GET", path) == original, "the original registration")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "-service, -sidecar-for or -proxy-id must be specified"),
        ("-sidecar-for=unknown", "No sidecar proxy registered for unknown"),
        ("-proxy-id=web", "is not a connect-proxy"),
        ("-service=a -upstream=b", "should be name:addr"),
        ("-service=a -upstream=b:70000", "invalid port"),
        ("-service=a -listen=:1", "must be specified together"),
        ("-service=a -register", "only be specified with -listen"),
    ],
)
def test_invalid_flags_stop_the_proxy(host: Host, capsys: pytest.CaptureFixture[str], flags: str, message: str) -> None:
    assert main(["connect", "proxy", f"-http-addr={host.agent.address}:{HTTP_PORT}", *flags.split()]) == 1
    assert message in capsys.readouterr().err


@needs("consul")
def test_proxy_of_consul_connects_to_itself_and_ours(host: Host) -> None:
    ports = to_ours, to_itself, from_ours = fresh_port(), fresh_port(), fresh_port()
    host.register("go", {"api": to_ours, "go": to_itself})
    host.start_proxy("-sidecar-for=go", program=[str(find("consul"))])
    host.start_proxy("-service=python", f"-upstream=go:{host.agent.address}:{from_ours}")
    for port in ports:
        host.wait_until_allowed(port)
    host.set_intention("go", "*", Action="deny")
    host.set_intention("python", "go", Action="deny")
    for port in ports:
        host.wait_until_denied(port)


def test_pitfall_leaf_before_new_root_fails_no_request_in_rotation(
    host: Host, pair: Pair, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (tmp_path / "ca.json").write_text(json.dumps({"Provider": "consul", "Config": {"PrivateKey": key.decode()}}))
    address = f"-http-addr={host.agent.address}:{HTTP_PORT}"
    old_context = create_context(host, "web")
    old_issuer = read_certificate(host, pair.api_port, old_context)["issuer"]
    with host.connect(TO_API) as connection, always(lambda: echoes(connection)), always(lambda: host.reaches(TO_API)):
        assert main(["connect", "ca", "set-config", address, f"-config-file={tmp_path}/ca.json"]) == 0
        for proxy in (pair.web, pair.api):
            # At the start, with the new root, and with the new leaf.
            proxy.wait_for_log("certificates loaded", 3)
    assert read_certificate(host, pair.api_port, old_context)["issuer"] != old_issuer
    assert main(["connect", "ca", "get-config", address]) == 0
    output = capsys.readouterr().out + host.agent.log() + pair.web.log_file.read_text() + pair.api.log_file.read_text()
    assert "PRIVATE KEY" not in output
    assert "Traceback" not in output
