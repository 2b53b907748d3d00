"""Traffic through real Envoy proxies, which a client agent with ACLs configures.

`web` calls the TCP service `db` and two versions of the HTTP service `api`. All services may connect, unless a test denies it.
"""

import http.client
import json
import ssl
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from cryptography import x509
from envoy.config.listener.v3.listener_pb2 import Listener
from grpc import insecure_channel

from discovery.features.mesh.ca.certificates import create_signing_request
from discovery.features.mesh.ca.identity import service_uri
from discovery.features.mesh.xds.messages import LISTENERS, SECRETS
from tests.framework.agents import Agent, Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, REFUSED, Mesh, new_port, request, subscribe
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import needs
from tests.framework.operations.grpc_calls import NO_PROXY, is_serving
from tests.framework.operations.tls import files
from tests.framework.waiting import until

pytestmark = needs("envoy")

DB, API, IMPOSTOR, QUERY, GRPC, CACHE, METRICS = (new_port() for _ in range(7))
SUBSETS = {"DefaultSubset": "v1", "Subsets": {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}}
INTENTIONS = "service-intentions"
ALLOW_ALL = [{"Name": "*", "Action": "allow"}]
DENY_WEB = [{"Name": "web", "Action": "deny"}]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    flags = (ACL, "-grpc-port=8502", "-alt-domain=alt.test", "-hcl=connect { enabled = true }")
    with storing_protections(), running(Cluster(tmp_path_factory.mktemp("mesh"), 1, clients=1, flags=flags)) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_mesh(cluster: Cluster) -> Iterator[Mesh]:
    with Mesh(cluster.clients[0]) as mesh:
        mesh.api("PUT", "config", {"Kind": INTENTIONS, "Name": "*", "Sources": ALLOW_ALL})
        mesh.write("service-defaults", "api", Protocol="http")
        upstreams = [
            mesh.upstream("db", DB),
            mesh.upstream("api", API),
            mesh.upstream("bank", IMPOSTOR),
            mesh.upstream("cache", CACHE),
        ]
        upstreams += [mesh.upstream("nearest", QUERY, DestinationType="prepared_query"), mesh.upstream("rpc", GRPC)]
        mesh.add_service("web", Upstreams=upstreams, Config={"envoy_prometheus_bind_addr": f"{mesh.agent.address}:{METRICS}"})
        for service in ("db", "api-v1", "api-v2"):
            mesh.add_service(service)
        for service in mesh.public_ports:
            mesh.start_envoy(service, f"-sidecar-for={service}", f"-token={mesh.create_token(service.partition('-')[0])}")
        for port in mesh.admin_ports.values():
            mesh.expect("LIVE\n", port, "/ready")
        yield mesh


@pytest.fixture
def mesh(shared_mesh: Mesh) -> Iterator[Mesh]:
    shared_mesh.write(INTENTIONS, "*", Sources=ALLOW_ALL)
    shared_mesh.write("service-resolver", "api", **SUBSETS)
    shared_mesh.expect("db", DB)
    until(lambda: sample(shared_mesh, 20).keys() == {"api-v1"}, "the default subset")
    yield shared_mesh
    log = shared_mesh.agent.log()
    assert [text for text in ("proxy rejected", "Traceback", "PRIVATE KEY", "hpack") if text in log] == []


def sample(mesh: Mesh, count: int, **headers: str) -> Counter[str]:
    with mesh.connect(API) as connection:
        return Counter(request(connection, **headers) for _ in range(count))


@contextmanager
def load_without_failures(mesh: Mesh) -> Iterator[None]:
    """Send requests on new TCP connections, on one that stays open, and to the HTTP service. All must succeed."""
    stop = threading.Event()

    def send() -> Counter[str]:
        results: Counter[str] = Counter()
        with mesh.connect(DB) as lasting:
            while not stop.wait(0.01) or results.total() < 60:
                results.update([mesh.get(DB), request(lasting), mesh.get(API).partition("-")[0]])
        return results

    with ThreadPoolExecutor() as threads:
        results = threads.submit(send)
        try:
            yield
        finally:
            stop.set()
        assert results.result().keys() == {"db", "api"}, results.result()


def trust_active_root(mesh: Mesh) -> ssl.SSLContext:
    root = next(root for root in mesh.api("GET", "connect/ca/roots")["Roots"] if root["Active"])
    return ssl.create_default_context(cadata=root["RootCert"])


def read_certificate(mesh: Mesh, service: str) -> x509.Certificate:
    """Return the certificate of a sidecar. Raises `ssl.SSLError` unless it chains to the active root."""
    context = trust_active_root(mesh)
    context.check_hostname = False
    with mesh.connect(mesh.public_ports[service]) as connection:
        connection.connect()
        with context.wrap_socket(connection.sock) as tls:
            return x509.load_der_x509_certificate(tls.getpeercert(True) or b"")


# --- Certificates -----------------------------------------------------------------------------------------------------


def test_sidecar_certificate_chains_to_the_root_and_names_its_service(mesh: Mesh) -> None:
    names = read_certificate(mesh, "db").extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [name.value for name in names] == [service_uri(mesh.api("GET", "connect/ca/roots")["TrustDomain"], "dc1", "db")]


def test_sidecar_refuses_clients_without_a_certificate(mesh: Mesh) -> None:
    context = trust_active_root(mesh)
    context.check_hostname, context.maximum_version = False, ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError, match="HANDSHAKE_FAILURE"):
        http.client.HTTPSConnection(mesh.agent.address, mesh.public_ports["db"], context=context).connect()


def test_envoy_and_the_built_in_proxy_accept_each_other(mesh: Mesh) -> None:
    mesh.add_service("cache", Upstreams=[mesh.upstream("api", port := new_port())])
    command = mesh.command("-sidecar-for=cache", f"-token={mesh.create_token('cache')}", proxy="proxy")
    mesh.callback(mesh.enter_context(subprocess.Popen(command)).kill)
    mesh.expect("cache", CACHE)
    mesh.expect("api-v1", port)


def test_pitfall_uri_san_of_the_upstream_is_compared_exactly(mesh: Mesh) -> None:
    proxy = {
        "Kind": "connect-proxy",
        "Service": "x",
        "Port": mesh.public_ports["db"],
        "Proxy": {"DestinationServiceName": "bank"},
    }
    mesh.api("PUT", "catalog/register", {"Node": "other", "Address": mesh.agent.address, "Service": proxy})
    until(lambda: mesh.read_stat("web", "cluster.bank.*membership_healthy"), "the endpoint")
    assert mesh.get(IMPOSTOR) == REFUSED
    assert mesh.read_stat("web", "cluster.bank.*ssl.fail_verify_san")


def test_pitfall_certificate_expiry_is_visible_in_metrics(mesh: Mesh) -> None:
    metrics = mesh.get(METRICS, "/metrics")
    assert "envoy_server_days_until_first_cert_expiring" in metrics
    assert 'consul_destination_service="db"' in metrics
    assert mesh.get(METRICS, "/config_dump") == "404"


def test_metrics_of_a_cluster_have_the_labels_of_its_target(mesh: Mesh) -> None:
    domain = mesh.api("GET", "connect/ca/roots")["TrustDomain"].removesuffix(".consul")
    lines = [line for line in mesh.get(METRICS, "/metrics").splitlines() if line.startswith("envoy_cluster_upstream_cx_total{")]
    line = next(line for line in lines if 'consul_destination_target="v1.api.default.dc1"' in line)
    expected = {"full_target": f"v1.api.default.dc1.internal.{domain}", "partition": "", "service": "api", "datacenter": "dc1"}
    for label, value in expected.items():
        assert f'consul_destination_{label}="{value}"' in line


def test_pitfall_verify_incoming_does_not_apply_to_the_grpc_port(tmp_path: Path) -> None:
    ca = Ca(tmp_path)
    settings = f"-hcl={files(ca, ca.issue('agent', 'server.dc1.consul'))} verify_incoming = true"
    with Mesh(Agent(tmp_path, "tls", "-dev", "-grpc-tls-port=8503", "-grpc-port=-1", settings)) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        mesh.add_service("db", Upstreams=[mesh.upstream("db", DB)])
        mesh.start_envoy("db", "-sidecar-for=db", f"-grpc-ca-file={ca.file}", "-tls-server-name=server.dc1.consul")
        mesh.expect("db", DB)


# --- Intentions -------------------------------------------------------------------------------------------------------


def test_deny_intention_refuses_tcp_connections(mesh: Mesh) -> None:
    with mesh.entry(INTENTIONS, "db", Sources=DENY_WEB):
        mesh.expect(REFUSED, DB)


def test_deny_intention_applies_to_open_http_connections(mesh: Mesh) -> None:
    with mesh.entry(INTENTIONS, "api", Sources=DENY_WEB):
        mesh.expect("403", API)
        assert sample(mesh, 20) == {"403": 20}


def test_pitfall_wildcard_destination_reaches_every_proxy(mesh: Mesh) -> None:
    mesh.write(INTENTIONS, "*", Sources=ALLOW_ALL + DENY_WEB)
    mesh.expect(REFUSED, DB)
    mesh.expect("403", API)


def test_first_matching_permission_decides_else_the_default(mesh: Mesh) -> None:
    permissions = [
        {"Action": "deny", "HTTP": {"PathPrefix": "/v1/admin", "Header": [{"Name": "Role", "Exact": "boss", "Invert": True}]}},
        {"Action": "allow", "HTTP": {"PathRegex": "/v1/.*", "Methods": ["GET"]}},
    ]
    with mesh.entry(INTENTIONS, "api", Sources=[{"Name": "web", "Permissions": permissions}]):
        mesh.expect("403", API)
        assert mesh.get(API, "/v1/items") == "api-v1/v1/items"
        assert mesh.get(API, "/v1/admin", Role="boss") == "api-v1/v1/admin"
        assert {mesh.get(API, "/v1/admin"), mesh.get(API, "/v1/x/../admin"), mesh.get(API, "/v1/items", "DELETE")} == {"403"}


def test_jwt_requirement_fails_closed(mesh: Mesh) -> None:
    mesh.write("jwt-provider", "login", Issuer="a", JSONWebKeySet={"Local": {"Filename": "keys.json"}})
    with mesh.entry(INTENTIONS, "api", Sources=ALLOW_ALL, JWT={"Providers": [{"Name": "login"}]}):
        mesh.expect("403", API)


@pytest.mark.parametrize(
    "settings",
    [{"EnvoyExtensions": [{"Name": "builtin/lua", "Required": True}]}, {"Config": {"max_inbound_connections": "few"}}],
)
def test_unusable_protection_fails_closed(mesh: Mesh, settings: dict) -> None:
    with mesh.entry("proxy-defaults", "global", **settings):
        mesh.expect(REFUSED, DB)
        until(lambda: "all traffic is rejected" in mesh.agent.log(), "the log line")


# --- Discovery chains -------------------------------------------------------------------------------------------------


def test_splitter_divides_requests_without_a_failure(mesh: Mesh) -> None:
    splits = [
        {"Weight": 20, "ServiceSubset": "v1"},
        {"Weight": 80, "ServiceSubset": "v2", "RequestHeaders": {"Set": {"Echo": "!"}}},
    ]
    with load_without_failures(mesh), mesh.entry("service-splitter", "api", Splits=splits):
        mesh.expect("api-v2!", API)
        assert 270 < sample(mesh, 400)["api-v2!"] < 370


def test_router_selects_subset_and_rewrites_the_request(mesh: Mesh) -> None:
    match = {"PathPrefix": "/new", "Header": [{"Name": "Beta", "Present": True}], "QueryParam": [{"Name": "a", "Regex": "1|2"}]}
    destination = {"ServiceSubset": "v2", "PrefixRewrite": "/x", "RequestTimeout": "20s", "RetryOnStatusCodes": [503]}
    with mesh.entry("service-router", "api", Routes=[{"Match": {"HTTP": match}, "Destination": destination}]):
        mesh.expect("api-v2/x?a=1", API, "/new?a=1", Beta="yes")
        assert mesh.get(API, "/new?a=1") == "api-v1/new?a=1"
        assert mesh.get(API, "/new?a=3", Beta="yes") == "api-v1/new?a=3"


def test_rewritten_path_stays_in_its_directory(mesh: Mesh) -> None:
    route = {"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"PrefixRewrite": "/public/"}}
    with mesh.entry("service-router", "api", Routes=[route]):
        mesh.expect("api-v1/public/x", API, "/ax")
        assert mesh.get(API, "/a../admin") == "404"


def test_pitfall_critical_sidecar_is_not_used_and_failover_takes_over(mesh: Mesh) -> None:
    mesh.api("PUT", "agent/check/fail/api-v1")
    mesh.expect("503", API)
    failover = {"v1": {"Targets": [{"Datacenter": "unreachable"}, {"ServiceSubset": "v2"}]}}
    mesh.write("service-resolver", "api", **SUBSETS, Failover=failover)
    mesh.expect("api-v2", API)
    mesh.api("PUT", "agent/check/pass/api-v1")
    mesh.expect("api-v1", API)
    assert sample(mesh, 20) == {"api-v1": 20}


def test_changed_cluster_applies_its_hash_policy(mesh: Mesh) -> None:
    mesh.write("service-resolver", "api")
    mesh.expect("api-v2", API)
    hashes = [
        {"Field": "header", "FieldValue": "user", "Terminal": True},
        {"Field": "cookie", "FieldValue": "c", "CookieConfig": {"TTL": "1h"}},
    ]
    mesh.write("service-resolver", "api", LoadBalancer={"Policy": "ring_hash", "HashPolicies": hashes})
    until(lambda: set(sample(mesh, 20, user="a")) in ({"api-v1"}, {"api-v2"}), "one instance for one user")
    assert mesh.read_stat("web", "cluster.api.*init_fetch_timeout") == 0


def test_prepared_query_is_an_upstream(mesh: Mesh) -> None:
    mesh.api("POST", "query", {"Name": "nearest", "Service": {"Service": "db"}})
    mesh.expect("db", QUERY)


def test_grpc_service_works_with_central_limits(mesh: Mesh) -> None:
    check = {"Interval": "5s", "MaxFailures": 3, "EnforcingConsecutive5xx": 50}
    mesh.write(
        "service-defaults", "web", UpstreamConfig={"Defaults": {"Limits": {"MaxConnections": 77}, "PassiveHealthCheck": check}}
    )
    mesh.write("service-defaults", "rpc", Protocol="grpc", MaxInboundConnections=10, LocalRequestTimeoutMs=20000)
    exposed = {"Path": "/v1/status/leader", "LocalPathPort": 8500, "ListenerPort": (port := new_port())}
    mesh.add_service("rpc", LocalServiceAddress=mesh.agent.address, LocalServicePort=8502, Expose={"Paths": [exposed]})
    mesh.start_envoy("rpc", "-sidecar-for=rpc", f"-token={mesh.create_token('rpc')}")
    mesh.expect("404", port, "/v1/status/peers")
    assert json.loads(mesh.get(port, "/v1/status/leader")).endswith(":8300")
    until(lambda: mesh.read_stat("web", "cluster.rpc.*membership_healthy"), "the endpoint")
    with insecure_channel(f"{mesh.agent.address}:{GRPC}", [NO_PROXY]) as channel:
        assert is_serving(channel)
    for proxy, cluster in (("web", "rpc"), ("rpc", "local_app")):
        until(partial(mesh.read_stat, proxy, f"cluster.{cluster}.*grpc.grpc.health.v1.Health.Check.0"), "the count of the method")
    assert "max_connections::77" in mesh.get(mesh.admin_ports["web"], "/clusters")


def test_one_path_is_exposed_on_two_ports(mesh: Mesh) -> None:
    ports = [new_port(), new_port()]
    paths = [{"Path": "/v1/status/leader", "LocalPathPort": 8500, "ListenerPort": port} for port in ports]
    mesh.add_service("twice", LocalServiceAddress=mesh.agent.address, Expose={"Paths": paths})
    mesh.start_envoy("twice", "-sidecar-for=twice", f"-token={mesh.create_token('twice')}")
    for port in ports:
        mesh.expect("404", port, "/v1/status/peers")
        assert json.loads(mesh.get(port, "/v1/status/leader")).endswith(":8300")
    until(lambda: mesh.api("GET", "catalog/connect/twice"), "the sync of the sidecar")


@pytest.mark.effect_of("proxy/Expose.Checks")
def test_checks_run_through_the_listeners_of_the_sidecar(mesh: Mesh) -> None:
    mesh.add_service("hidden", LocalServiceAddress=mesh.agent.address, Expose={"Checks": True})
    # Nothing listens at these targets. Only the sidecar knows the address of the service, which is the agent.
    for name, target in {"HTTP": "http://127.0.0.1:8500/v1/status/leader?stale", "GRPC": "127.0.0.1:8502"}.items():
        mesh.api("PUT", "agent/check/register", {"Name": name, "ServiceID": "hidden", name: target, "Interval": "1s"})
    mesh.start_envoy("hidden", "-sidecar-for=hidden", f"-token={mesh.create_token('hidden')}")
    until(
        lambda: [check["Status"] for check in mesh.api("GET", "health/checks/hidden")] == ["passing"] * 2, "both checks to pass"
    )
    port = mesh.api("GET", "agent/checks")["HTTP"]["ExposedPort"]
    assert mesh.get(port, "/v1/status/peers") == "404"
    with subscribe(mesh.agent, "hidden-sidecar-proxy", LISTENERS, mesh.create_token("hidden")) as (_, responses):
        (listener,) = (each.resource.value for each in next(responses).resources if each.name.endswith(f":{port}"))
    (chain,) = Listener.FromString(listener).filter_chains
    sources = {(each.address_prefix, each.prefix_len.value) for each in chain.filter_chain_match.source_prefix_ranges}
    assert sources == {("127.0.0.0", 8), (mesh.agent.address, 32)}

    mesh.api("PUT", "agent/check/deregister/HTTP")
    until(lambda: f":{port}" not in mesh.get(mesh.admin_ports["hidden"], "/listeners"), "the listener to close")
    mesh.api("PUT", "agent/service/deregister/hidden")


def test_ingress_gateway_serves_tcp_http_and_tls(mesh: Mesh) -> None:
    ready, tcp, plain, secure, external = (new_port() for _ in range(5))
    flags = ("-gateway=ingress", "-register", "-service=edge", f"-address={mesh.agent.address}:{ready}")
    mesh.start_envoy("edge", *flags, f"-token={mesh.create_token('edge')}")
    mesh.expect("LIVE\n", ready, "/ready")
    tls = {"Enabled": True, "TLSMinVersion": "TLSv1_2", "CipherSuites": ["TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"]}
    hosts = ["shop.example", "server.dc1.consul", "*.dc1.consul"]
    listeners = [
        {"Port": tcp, "Protocol": "tcp", "Services": [{"Name": "db"}]},
        {"Port": plain, "Protocol": "http", "Services": [{"Name": "*"}]},
        {"Port": secure, "Protocol": "http", "Services": [{"Name": "api", "Hosts": hosts}], "TLS": tls},
        {"Port": external, "Services": [{"Name": "db"}], "TLS": {"SDS": {"ClusterName": "a", "CertResource": "b"}}},
    ]
    with mesh.entry("ingress-gateway", "edge", Listeners=listeners), mesh.connect(secure) as connection:
        mesh.expect("db", tcp)
        mesh.expect("api-v1", plain, Host="api.ingress.consul")
        assert (mesh.get(plain, Host="db.ingress.consul"), mesh.get(external)) == ("404", REFUSED)
        until(lambda: mesh.read_stat("edge", "listener_manager.total_listeners_active") == 4, "all listeners")
        connection.connect()
        connection.sock = trust_active_root(mesh).wrap_socket(connection.sock, server_hostname="shop.example")
        assert request(connection, Host=f"shop.example:{secure}") == "api-v1"
        names = {name for kind, name in connection.sock.getpeercert()["subjectAltName"] if kind == "DNS"}
        assert names == {
            "shop.example",
            *(f"*.ingress.{domain}" for domain in ("consul", "dc1.consul", "alt.test", "dc1.alt.test")),
        }
        with mesh.entry(INTENTIONS, "api", Sources=[{"Name": "edge", "Action": "deny"}]):
            mesh.expect("403", plain, Host="api.ingress.consul")
    mesh.expect(REFUSED, tcp)


# --- Rotation and outages ---------------------------------------------------------------------------------------------


def count_listener_changes(mesh: Mesh) -> list[int]:
    return [mesh.read_stat(proxy, "listener_manager.listener_modified") for proxy in ("web", "db", "api-v1")]


@pytest.mark.long
def test_pitfall_new_root_before_its_leaves_rotation_fails_no_request(mesh: Mesh) -> None:
    changes, before = count_listener_changes(mesh), read_certificate(mesh, "db")
    _, key = create_signing_request(service_uri("a.consul", "dc1", "any"))
    with load_without_failures(mesh):
        mesh.api("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": key}})
        until(lambda: all(read_certificate(mesh, name) != before for name in ("web", "db")), "leaves of the new root", 90)
    assert mesh.get(DB) == "db"
    assert count_listener_changes(mesh) == changes


def test_traffic_and_intentions_survive_the_loss_of_servers_and_agent(mesh: Mesh, cluster: Cluster) -> None:
    permissions = [{"Action": "allow", "HTTP": {"PathExact": "/"}}]
    with mesh.entry(INTENTIONS, "api", Sources=[{"Name": "web", "Permissions": permissions}]), load_without_failures(mesh):
        mesh.expect("403", API, "/admin")
        changes, start = count_listener_changes(mesh), len(mesh.agent.log())
        token = mesh.create_token("web")
        with subscribe(mesh.agent, "web-sidecar-proxy", SECRETS, token) as (_, responses):
            secrets = next(responses).resources
        cluster.servers[0].kill()
        until(lambda: "query failed" in mesh.agent.log()[start:], "the agent to miss its server")
        assert mesh.get(API, "/admin") == "403"
        with subscribe(mesh.agent, "web-sidecar-proxy", SECRETS, token) as (_, responses):
            assert next(responses).resources == secrets
        mesh.agent.kill()
        until(lambda: not mesh.read_stat("api-v1", "control_plane.connected_state"), "Envoy to miss its agent")
        assert mesh.get(API, "/admin") == "403"
        before = {name: read_serial(mesh, name) for name in ("web", "db", "api-v1")}
        cluster.start()
        until(lambda: all(read_serial(mesh, name) != serial for name, serial in before.items()), "new streams", 60)
    mesh.expect("api-v1/admin", API, "/admin")
    assert count_listener_changes(mesh) == changes


def read_serial(mesh: Mesh, service: str) -> int:
    text = ssl.get_server_certificate((mesh.agent.address, mesh.public_ports[service]))
    return x509.load_pem_x509_certificate(text.encode()).serial_number
