"""Traffic through a terminating and an API gateway with real Envoy, a client agent, default deny and the least permissions.

The API gateway `edge` and the sidecar of `web` call services without a sidecar, which the terminating gateway `exit` serves.
"""

import http.client
import json
import ssl
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.mesh.ca.identity import service_host
from tests.framework.agents import Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, REFUSED, Mesh, add_external, new_port, request
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

pytestmark = needs("envoy")

EXT, DB, EXIT, EDGE, HTTP, HTTPS, TCP, OTHER = (new_port() for _ in range(8))
INTENTIONS = "service-intentions"
CALLERS = [{"Name": name, "Action": "allow"} for name in ("web", "edge")]
SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
LINKED = [{"Name": name} for name in ("ext", "db", "admin", "forbidden")]


@pytest.fixture(scope="module")
def shared_mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    flags = (ACL, "-grpc-port=8502")
    with (
        storing_protections(),
        running(Cluster(tmp_path_factory.mktemp("gateways"), 1, clients=1, flags=flags)) as cluster,
        Mesh(cluster.clients[0]) as mesh,
    ):
        for name in ("ext", "admin"):
            mesh.write("service-defaults", name, Protocol="http")
        for service_id in ("ext-v1", "ext-v2", "db", "admin", "forbidden"):
            add_external(mesh, service_id)
        mesh.write(INTENTIONS, "db", Sources=CALLERS)
        mesh.add_service("web", Upstreams=[mesh.upstream("ext", EXT), mesh.upstream("db", DB)])
        mesh.start_envoy("web", "-sidecar-for=web", f"-token={mesh.create_token('web')}")
        writes = " ".join(f'service "{name}" {{ policy = "write" }}' for name in ("exit", "ext", "db", "admin"))
        mesh.api("PUT", "acl/policy", {"Name": "exit", "Rules": f'{writes} node "outside" {{ policy = "read" }}'})
        grants = {
            "exit": {"Policies": [{"Name": "exit"}]},
            "edge": {"TemplatedPolicies": [{"TemplateName": "builtin/api-gateway", "TemplateVariables": {"Name": "edge"}}]},
        }
        for name, kind, port in (("exit", "terminating", EXIT), ("edge", "api", EDGE)):
            token = mesh.api("PUT", "acl/token", grants[name])["SecretID"]
            address = f"-address={mesh.agent.address}:{port}"
            mesh.start_envoy(name, f"-gateway={kind}", "-register", f"-service={name}", address, f"-token={token}")
        yield mesh


@pytest.fixture
def mesh(shared_mesh: Mesh) -> Iterator[Mesh]:
    shared_mesh.write("terminating-gateway", "exit", Services=LINKED)
    shared_mesh.write(INTENTIONS, "ext", Sources=CALLERS)
    shared_mesh.write("service-resolver", "ext", DefaultSubset="v1", Subsets=SUBSETS)
    shared_mesh.expect("db", DB)
    until(lambda: sample(shared_mesh, EXT, 20).keys() == {"ext-v1"}, "the default subset")
    start = len(shared_mesh.agent.log())
    yield shared_mesh
    assert [text for text in ("Traceback", "PRIVATE KEY") if text in shared_mesh.agent.log()[start:]] == []


def set_status(mesh: Mesh, service_id: str, status: str) -> None:
    check = {"CheckID": service_id, "Name": "up", "ServiceID": service_id, "Status": status}
    mesh.api("PUT", "catalog/register", {"Node": "outside", "Address": "127.0.0.1", "Check": check})


def sample(mesh: Mesh, port: int, count: int, path: str = "/") -> Counter[str]:
    with mesh.connect(port) as connection:
        return Counter(request(connection, path) for _ in range(count))


def get_with_tls(mesh: Mesh, port: int, context: ssl.SSLContext, server_name: str | None, path: str = "/", **headers: str) -> str:
    with mesh.connect(port) as connection:
        try:
            connection.connect()
            connection.sock = context.wrap_socket(connection.sock, server_hostname=server_name)
            return request(connection, path, **headers)
        except OSError, http.client.HTTPException:
            return REFUSED


def call_gateway(mesh: Mesh, directory: Path, source: str, service: str | None, path: str = "/", **headers: str) -> str:
    """Call the terminating gateway with the certificate of `source`, if any. A `service` with an underscore is the whole SNI."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if source:
        leaf = mesh.api("GET", f"agent/connect/ca/leaf/{source}")
        (directory / "leaf.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
        context.load_cert_chain(directory / "leaf.pem")
    if service and "_" not in service:
        service = service_host(mesh.api("GET", "connect/ca/roots")["TrustDomain"], "dc1", service)
    return get_with_tls(mesh, EXIT, context, service, path, **headers)


# --- Terminating gateway ----------------------------------------------------------------------------------------------


def test_external_service_sees_the_identity_of_its_caller(mesh: Mesh) -> None:
    assert json.loads(mesh.get(EXT, "/headers"))["x-forwarded-client-cert"].endswith("/svc/web")


def test_no_caller_gets_around_the_terminating_gateway(mesh: Mesh, tmp_path: Path) -> None:
    assert call_gateway(mesh, tmp_path, "web", "v1.ext") == "ext-v1"
    # The agent has this certificate now, but the token of the gateway may not have it.
    mesh.api("GET", "agent/connect/ca/leaf/forbidden")
    mesh.write(INTENTIONS, "forbidden", Sources=CALLERS)
    permissions = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
    mesh.write(INTENTIONS, "ext", Sources=[{"Name": "web", "Permissions": permissions}])
    mesh.expect("403", EXT, "/admin")
    assert {mesh.get(EXT, path) for path in ("/a/../admin", "/%61dmin", "/a/%2e%2e/admin", "/./admin")} == {"403"}
    attempts = [("", "ext"), ("", "db"), ("other", "db"), ("web", "unknown"), ("web", "forbidden"), ("web", "v3.ext")]
    for source, service in (*attempts, ("web", None), ("web", "local_agent"), ("web", "self_admin")):
        assert call_gateway(mesh, tmp_path, source, service) == REFUSED, (source, service)
    assert {call_gateway(mesh, tmp_path, *pair) for pair in (("other", "ext"), ("other", "v2.ext"), ("web", "admin"))} == {"403"}
    assert call_gateway(mesh, tmp_path, "web", "v1.ext", Host="admin") == "ext-v1"
    assert mesh.get(EXIT) == REFUSED
    assert "the service forbidden is closed: the token of the gateway needs service:write" in mesh.agent.log()


def test_unlinked_service_refuses_also_open_connections(mesh: Mesh) -> None:
    with mesh.connect(EXT) as connection:
        assert request(connection) == "ext-v1"
        mesh.write("terminating-gateway", "exit", Services=[{"Name": "db"}])
        until(lambda: request(connection) != "ext-v1", "the rejection")
    assert mesh.get(DB) == "db"


def test_subset_fails_over_behind_the_gateway(mesh: Mesh) -> None:
    mesh.write("service-resolver", "ext", DefaultSubset="v1", Subsets=SUBSETS, Failover={"v1": {"ServiceSubset": "v2"}})
    for status, result in (("critical", "ext-v2"), ("passing", "ext-v1")):
        set_status(mesh, "ext-v1", status)
        until(lambda: sample(mesh, EXT, 20).keys() == {result}, result)  # noqa: B023


def test_gateway_verifies_the_external_server(mesh: Mesh, tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    context = ca.create_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*ca.issue("db", "db.example"))
    context.verify_mode = ssl.CERT_REQUIRED
    add_external(mesh, "admin", context, "localhost")
    mesh.write(INTENTIONS, "admin", Sources=CALLERS)
    (tmp_path / "other").mkdir()
    good = dict(zip(("CertFile", "KeyFile"), ca.issue("exit"), strict=True), CAFile=str(ca.file), SNI="db.example")
    wrong = [{"SNI": "other.example"}, {"CAFile": str(Ca(tmp_path / "other").file)}, {"CAFile": str(tmp_path / "missing")}]
    for change in wrong:
        for link, result in ((good, "admin"), (good | change, "503")):
            mesh.write("terminating-gateway", "exit", Services=[{"Name": "db"}, {"Name": "admin", **link}])
            until(lambda: call_gateway(mesh, tmp_path, "web", "admin") == result, f"{result} with {link}")  # noqa: B023
        assert mesh.get(DB) == "db"
    mesh.api("DELETE", f"config/{INTENTIONS}/admin")
    add_external(mesh, "admin")


def test_wildcard_serves_the_built_in_proxy(mesh: Mesh) -> None:
    mesh.write("terminating-gateway", "exit", Services=[{"Name": "ext"}])
    mesh.expect(REFUSED, DB)
    mesh.write("terminating-gateway", "exit", Services=[{"Name": "*"}])
    mesh.add_service("edge-1", Upstreams=[mesh.upstream("db", port := new_port())])
    command = mesh.command("-sidecar-for=edge-1", f"-token={mesh.create_token('edge')}", proxy="proxy")
    with subprocess.Popen(command) as process:
        try:
            mesh.expect("db", port)
        finally:
            process.kill()


# --- API gateway ------------------------------------------------------------------------------------------------------


def listen(mesh: Mesh, *listeners: dict) -> None:
    mesh.write(
        "api-gateway",
        "edge",
        Listeners=[{"Name": f"l{number}", "Protocol": "http", **each} for number, each in enumerate(listeners)],
    )


def rule(prefix: str, *services: dict, **fields: object) -> dict:
    return {"Matches": [{"Path": {"Match": "prefix", "Value": prefix}}], "Services": services or [{"Name": "ext"}], **fields}


def route(*rules: dict, section: str = "", **fields: object) -> dict:
    return {"Parents": [{"Name": "edge", "SectionName": section}], "Rules": rules, **fields}


def test_http_route_matches_rewrites_and_divides(mesh: Mesh) -> None:
    listen(mesh, {"Port": HTTP})
    mesh.write(INTENTIONS, "admin", Sources=CALLERS)
    headers = {"Headers": [{"Set": {"One": "rule", "Two": "rule", "Three": "rule"}}]}
    own = {"Headers": [{"Set": {"two": "service"}, "Remove": ["three"]}]}
    match = {
        "Method": "get",
        "Headers": [{"Match": "exact", "Name": "Beta", "Value": "1"}],
        "Path": {"Match": "prefix", "Value": "/a"},
    }
    rules = [
        rule(
            "/a",
            Filters={"URLRewrite": {"Path": "/b"}, "TimeoutFilter": {"RequestTimeout": "5s"}, "RetryFilter": {"NumRetries": 2}},
        ),
        rule("/a/long"),
        {"Matches": [match], "Services": [{"Name": "admin"}]},
        rule("/headers", {"Name": "ext", "Filters": own}, Filters=headers),
        rule("/split", {"Name": "ext", "Weight": 3}, {"Name": "admin", "Filters": {"URLRewrite": {"Path": "/new"}}}),
    ]
    with mesh.entry("http-route", "shop", **route(*rules, Hostnames=["shop.example", "*.shop.example", mesh.agent.address])):
        mesh.expect("ext-v1/b/x", HTTP, "/a/x", Host="shop.example")
        assert mesh.get(HTTP, "/a/long", Host="www.Shop.example:1") == "ext-v1/a/long"
        assert {mesh.get(HTTP, "/a", Host="badshop.example"), mesh.get(HTTP, "/other")} == {"404"}
        mesh.expect("admin/a", HTTP, "/a", Beta="1")
        seen = json.loads(mesh.get(HTTP, "/headers", **{"X-Forwarded-Client-Cert": "URI=forged"}))
        assert (seen["one"], seen["two"], seen.get("three")) == ("rule", "service", None)
        assert seen["x-forwarded-client-cert"].endswith("/svc/edge")
        assert "forged" not in seen["x-forwarded-client-cert"]
        shares = sample(mesh, HTTP, 400, "/split")
        assert shares.keys() == {"ext-v1/split", "admin/new"}
        assert 55 < shares["admin/new"] < 150
        mesh.api("DELETE", f"config/{INTENTIONS}/admin")
        mesh.expect("403", HTTP, "/a", Beta="1")
    mesh.expect("404", HTTP, "/a")


def test_no_request_gets_around_an_unsupported_protection(mesh: Mesh) -> None:
    jwt = {"JWT": {"Providers": [{"Name": "login"}]}}
    listen(mesh, {"Port": HTTP}, {"Port": HTTP, "Hostname": "*.secret.example", "Override": jwt}, {"Port": OTHER, "Default": jwt})
    hosts = ["*", "a.secret.example"]
    with mesh.entry("http-route", "shop", **route(rule("/"), rule("/admin", Filters=jwt), Hostnames=hosts)):
        mesh.expect("ext-v1", HTTP)
        assert {mesh.get(HTTP, path) for path in ("/admin", "/a/../admin", "/%61dmin", "/a/%2E%2e/admin")} == {"403"}
        assert {mesh.get(HTTP, Host=host) for host in ("a.secret.example", "B.secret.example:80")} == {"403"}
        assert mesh.get(OTHER) == REFUSED
        for path in ("http-route/shop", "api-gateway/edge"):
            assert "JWT is not supported" in str(mesh.api("GET", f"config/{path}")["Status"])


def test_missing_certificate_closes_only_its_listener(mesh: Mesh, tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    context = ca.create_context()
    # The client would accept these certificates for the closed listeners, so that only the gateway can reject those.
    texts, paths = (ca.issue(name, f"{name}.example", "late.example", "lost.example") for name in ("inline", "file"))
    mesh.write("inline-certificate", "inline", Certificate=Path(texts[0]).read_text(), PrivateKey=Path(texts[1]).read_text())
    mesh.write("file-system-certificate", "file", Certificate=paths[0], PrivateKey=paths[1])
    mesh.write("file-system-certificate", "lost", Certificate=paths[0], PrivateKey=str(tmp_path / "lost"))

    def with_tls(name: str, kind: str = "file-system", **fields: object) -> dict:
        return {"Port": HTTPS, "TLS": {"Certificates": [{"Kind": f"{kind}-certificate", "Name": name}]}, **fields}

    named = [with_tls(name, Hostname=f"{name}.example") for name in ("late", "lost")]
    listen(mesh, with_tls("inline", "inline", Hostname="inline.example"), with_tls("file"), *named, with_tls("late", Port=OTHER))

    def get(name: str, host: str = "") -> str:
        return get_with_tls(mesh, HTTPS, context, f"{name}.example", Host=f"{host or name}.example")

    with mesh.entry("http-route", "shop", **route(rule("/"))):
        until(lambda: get("inline") == get("file") == "ext-v1", "both certificates")
        assert {get("late"), get("lost"), mesh.get(OTHER), mesh.get(HTTPS)} == {REFUSED}
        assert get("inline", "late") == "404"
        mesh.write("file-system-certificate", "late", Certificate=paths[0], PrivateKey=paths[1])
        until(lambda: get("late") == "ext-v1", "the late certificate")


def test_tcp_listener_has_one_route_and_may_use_the_port_of_the_check(mesh: Mesh) -> None:
    listen(mesh, {"Port": TCP, "Protocol": "tcp"}, {"Port": EDGE, "Protocol": "tcp"})
    with mesh.entry("tcp-route", "db", Parents=[{"Name": "edge"}], Services=[{"Name": "db"}]):
        mesh.expect("db", TCP)
        mesh.expect("db", EDGE)
        with mesh.entry("tcp-route", "second", Parents=[{"Name": "edge", "SectionName": "l0"}], Services=[{"Name": "db"}]):
            mesh.expect(REFUSED, TCP)
            assert mesh.get(EDGE) == "db"
        mesh.expect("db", TCP)


@pytest.mark.parametrize("directory", ["/public/", "relative/"])
def test_rewrite_cannot_leave_its_directory(mesh: Mesh, directory: str) -> None:
    listen(mesh, {"Port": HTTP})
    with mesh.entry("http-route", "shop", **route(rule("/a", Filters={"URLRewrite": {"Path": directory}}))):
        mesh.expect(f"ext-v1/{directory.strip('/')}/x", HTTP, "/ax")
        assert {mesh.get(HTTP, path) for path in ("/a../admin", "/a%2e%2E/admin", "/a.%2e/admin", "/a..\\admin")} == {"404"}


def test_small_share_is_divided_by_its_splitter(mesh: Mesh) -> None:
    listen(mesh, {"Port": HTTP})
    splits = [{"Weight": 50, "ServiceSubset": name} for name in SUBSETS]
    with (
        mesh.entry("service-splitter", "ext", Splits=splits),
        mesh.entry("http-route", "shop", **route(rule("/", {"Name": "ext"}, {"Name": "admin", "Weight": 199}))),
    ):
        for subset in ("ext-v1", "ext-v2"):
            # A subset gets one of 400 requests. Their number must not depend on the speed of the machine.
            until(lambda: any(subset in sample(mesh, HTTP, 200) for _ in range(40)), subset)  # noqa: B023


def test_closed_listener_refuses_open_connections_and_spares_its_port(mesh: Mesh) -> None:
    invalid = [{"Port": HTTP, "Hostname": host} for host in ("a.example", "A.example", "a\nb")]
    listen(mesh, {"Port": HTTP}, *invalid)
    with mesh.entry("http-route", "shop", **route(rule("/"))), mesh.connect(HTTP) as connection:
        until(lambda: request(connection) == "ext-v1", "the valid listener")
        mesh.expect("403", HTTP, Host="a.example")
        opened = connection.sock
        listen(mesh, {"Port": HTTP, "Override": {"JWT": {"Providers": [{"Name": "login"}]}}})
        until(lambda: request(connection) == "403", "the rejection")
        assert connection.sock is opened


def test_protection_outlasts_a_change_of_protocol(mesh: Mesh) -> None:
    listen(mesh, {"Port": HTTP})
    rules = [rule("/admin", Filters={"JWT": {"Providers": [{"Name": "login"}]}}), rule("/db", {"Name": "db"})]
    with mesh.entry("http-route", "admin", **route(*rules)), mesh.entry("http-route", "shop", **route(rule("/"))):
        mesh.expect("ext-v1/db", HTTP, "/db")
        assert mesh.get(HTTP, "/admin") == "403"


def test_invalid_filter_of_one_service_delays_no_route(mesh: Mesh) -> None:
    listen(mesh, {"Port": HTTP})
    with (
        mesh.entry("service-resolver", "admin", DefaultSubset="bad", Subsets={"bad": {"Filter": "Unknown == 1"}}),
        mesh.entry(
            "http-route", "shop", **route(rule("/admin", {"Name": "admin"}), rule("/", Filters={"URLRewrite": {"Path": "/new/"}}))
        ),
    ):
        until(lambda: mesh.get(HTTP) == "ext-v1/new", "the route, before Envoy stops waiting for endpoints", 10)
        assert 'Selector "Unknown" is not valid' in mesh.agent.log()


def test_new_filter_of_a_subset_keeps_its_connections(mesh: Mesh) -> None:
    def select(instance: str) -> int:
        mesh.write(
            "service-resolver", "ext", DefaultSubset="v1", Subsets=SUBSETS | {"v1": {"Filter": f"Service.ID == `{instance}`"}}
        )
        mesh.expect(instance, EXT)
        return mesh.read_stat("exit", "listener_manager.listener_modified")

    assert select("ext-v2") == select("ext-v1")


def test_header_limit_of_one_service_does_not_close_the_gateways(mesh: Mesh) -> None:
    mesh.write("service-defaults", "ext", Protocol="http", MaxRequestHeadersKB=9000)
    listen(mesh, {"Port": HTTP, "MaxRequestHeadersKB": 9000})
    with mesh.entry("http-route", "shop", **route(rule("/"))):
        mesh.expect("ext-v1", HTTP, **{f"Large{number}": "x" * 40_000 for number in range(2)})
        assert mesh.get(DB) == "db"
    mesh.write("service-defaults", "ext", Protocol="http")
