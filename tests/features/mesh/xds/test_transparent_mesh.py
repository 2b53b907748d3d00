"""Transparent sidecars, a terminating gateway and an API gateway: real Envoy on separate hosts, with a default of deny.

`web` may call `api`, but not `db`. Each has a host of its own. The gateway `egress` leads to the servers of a host without an
agent, such as `ext`. `edge` is the API gateway.
"""

import ssl
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.framework.agents import Cluster, running
from tests.framework.certificates import Ca
from tests.framework.features.mesh.envoy import ACL, REFUSED
from tests.framework.installed_programs import needs
from tests.framework.network import can_create_namespaces, network
from tests.framework.waiting import until

from .hosts import (
    FLAGS,
    INTENTIONS,
    READ_NODES,
    READ_SERVICES,
    SIDECAR_PORT,
    HostedMesh,
    allow,
    create_root_settings,
    format_ipv6,
    grant,
    repeating,
    wait_for,
)

pytestmark = [needs("envoy"), needs("nft"), pytest.mark.long, pytest.mark.timeout(600)]

SERVER, GATEWAYS, WEB, API, DB, EXTERNAL = range(6)
ADDRESS = [f"10.77.0.{host + 1}" for host in range(6)]
EGRESS_PORT, EDGE_PORT = 8443, 8081
TLS_SERVICES = {"secure": 9001, "misnamed": 9002, "forged": 9003}
DESTINATIONS = {
    "ip-tcp": ("tcp", ADDRESS[EXTERNAL], 9011),
    "ip-http": ("http", ADDRESS[EXTERNAL], 9012),
    "name-tls": ("tcp", "tls.example", 9013),
    "name-http": ("http", "http.example", 9014),
}
LINKED = ("ext", "public", *TLS_SERVICES, *DESTINATIONS)
UNKNOWN_PORT = 9099

EGRESS_RULES = (grant("write", "egress", *LINKED), READ_NODES)
EDGE_RULES = (grant("write", "edge"), grant("read", "ext", "egress"), READ_NODES, 'mesh = "read"')
DNS_RULES = (READ_SERVICES, READ_NODES)
"""Sidecars and `connect redirect-traffic` have the service identity of their service."""

PUBLIC_PATHS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
]
ADMIN_PATHS = ("/admin", "/x/../admin", "/%61dmin", "/x/%2e%2e/admin", "/x/%2E./admin", "/./admin", "/x\\..\\admin")


def create_server_context(ca: Ca, file: str, name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*ca.issue(file, name))
    return context


def add_external_services(mesh: HostedMesh, directory: Path) -> None:
    ca = Ca(directory)
    contexts = {
        "secure": create_server_context(ca, "secure", "secure.example"),
        "misnamed": create_server_context(ca, "misnamed", "other.example"),
        "forged": create_server_context(Ca(directory, "other"), "forged", "secure.example"),
        "name-tls": create_server_context(ca, "destination", "tls.example"),
    }
    for name, port in {"ext": 8080, "public": 8090, **TLS_SERVICES}.items():
        mesh.serve(EXTERNAL, name, port, contexts.get(name))
        node = {"Node": "external", "Address": ADDRESS[EXTERNAL]}
        mesh.api("PUT", "catalog/register", {**node, "Service": {"Service": name, "Port": port}})
    for name, (protocol, address, port) in DESTINATIONS.items():
        mesh.serve(EXTERNAL, name, port, contexts.get(name))
        mesh.write("service-defaults", name, Protocol=protocol, Destination={"Addresses": [address], "Port": port})
    mesh.serve(EXTERNAL, "unknown", UNKNOWN_PORT)
    tls = {"CAFile": ca.file, "SNI": "secure.example"}
    mesh.write(
        "terminating-gateway", "egress", Services=[{"Name": name, **(tls if name in TLS_SERVICES else {})} for name in LINKED]
    )

    (names := directory / "hosts").write_text(f"{ADDRESS[EXTERNAL]} tls.example http.example\n")
    with_names = ("unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', str(names))
    flags = ("-gateway=terminating", "-register", "-service=egress", f"-address={ADDRESS[GATEWAYS]}:{EGRESS_PORT}")
    mesh.run_envoy(GATEWAYS, "egress", *flags, f"-token={mesh.create_policy_token('egress', *EGRESS_RULES)}", prefix=with_names)


def add_api_gateway(mesh: HostedMesh) -> None:
    mesh.write("api-gateway", "edge", Listeners=[{"Name": "public", "Port": EDGE_PORT, "Protocol": "http"}])
    rule = {
        "Matches": [{"Path": {"Match": "prefix", "Value": "/a"}}],
        "Filters": {"URLRewrite": {"Path": "/b"}},
        "Services": [{"Name": "ext"}],
    }
    mesh.write("http-route", "shop", Parents=[{"Kind": "api-gateway", "Name": "edge"}], Hostnames=["shop.example"], Rules=[rule])
    flags = ("-gateway=api", "-register", "-service=edge", f"-address={ADDRESS[GATEWAYS]}:8444")
    mesh.run_envoy(GATEWAYS, "edge", *flags, f"-token={mesh.create_policy_token('edge', *EDGE_RULES)}")


def write_intentions(mesh: HostedMesh) -> None:
    for name in ("api", *LINKED):
        mesh.write(INTENTIONS, name, Sources=allow(*{"ext": ("web", "edge"), "public": ("*",)}.get(name, ("web",))))
    mesh.write(INTENTIONS, "db", Sources=allow("api"))


@pytest.fixture(scope="module")
def shared_mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HostedMesh]:
    if not can_create_namespaces():
        pytest.skip("needs the permission to create network namespaces")
    directory = tmp_path_factory.mktemp("mesh")
    with network(len(ADDRESS)) as hosts:
        for host in range(len(ADDRESS)):
            hosts.configure(host, f"address add {format_ipv6(host)}/64 dev eth0 nodad")
            hosts.configure(host, "route add default dev eth0")
        cluster = Cluster(directory, 1, clients=1, flags=(ACL, *FLAGS), addresses=ADDRESS[:1])
        for host, agent in zip((SERVER, GATEWAYS), cluster.agents, strict=True):
            agent.prefix, agent.address = hosts.prefix(host), ADDRESS[host]
        with running(cluster), HostedMesh(cluster.clients[0], hosts) as mesh:
            mesh.api("PUT", "agent/token/default", {"Token": mesh.create_policy_token("dns", *DNS_RULES)})
            mesh.write("proxy-defaults", "global", Mode="transparent")
            for name in ("api", "ext", "public"):
                mesh.write("service-defaults", name, Protocol="http")
            add_external_services(mesh, directory)
            add_api_gateway(mesh)
            write_intentions(mesh)
            dns = (f"-consul-dns-ip={mesh.agent.address}", "-consul-dns-port=8600")
            for host, name in ((WEB, "web"), (API, "api"), (DB, "db")):
                mesh.add_pod(host, name, token := mesh.create_token(name))
                mesh.redirect(host, f"-proxy-id={name}-sidecar-proxy", f"-token={token}", *dns)
            mesh.wait_for_proxies()
            yield mesh


@pytest.fixture
def mesh(shared_mesh: HostedMesh) -> Iterator[HostedMesh]:
    write_intentions(shared_mesh)
    for name in ("ext", "api"):
        wait_for(f"{name} /admin web", partial(call_service, shared_mesh, name, "/admin"))
    yield shared_mesh
    shared_mesh.check_log()


def resolve(mesh: HostedMesh, name: str, host: int = WEB) -> str:
    """Return the virtual IP of a service. No host has the address of the name server, so the query must be redirected."""
    with mesh.on(host):
        response = DNSRecord.parse(DNSRecord.question(f"{name}.virtual.consul").send("10.77.0.53", timeout=5))
    (record,) = response.rr
    return str(record.rdata)


def call_service(mesh: HostedMesh, name: str, path: str = "/", host: int = WEB) -> str:
    return mesh.call(host, resolve(mesh, name, host), 1234, path, Host=f"{name}.virtual.consul:1234")


def call_edge(mesh: HostedMesh, path: str = "/a/x", name: str = "shop.example") -> str:
    return mesh.call(EXTERNAL, ADDRESS[GATEWAYS], EDGE_PORT, path, Host=name)


def call_destination(mesh: HostedMesh, name: str, host: int = WEB) -> str:
    """Call a destination. For a host name, the address is one that only the sidecar can make reachable."""
    _, address, port = DESTINATIONS[name]
    tls = (mesh.create_context(), address) if name == "name-tls" else None
    return mesh.call(host, address if name.startswith("ip") else "192.0.2.1", port, tls=tls, Host=f"{address}:{port}")


def call_unknown(mesh: HostedMesh, host: int = WEB) -> str:
    return mesh.call(host, ADDRESS[EXTERNAL], UNKNOWN_PORT)


# --- Gateways ---------------------------------------------------------------------------------------------------------


def test_api_gateway_reaches_an_external_service_with_its_identity(mesh: HostedMesh) -> None:
    wait_for("ext /b/x edge", lambda: call_edge(mesh))
    assert {call_edge(mesh, "/x"), call_edge(mesh, name="other.example")} == {"404"}


def test_deny_intention_gives_403_at_the_terminating_gateway(mesh: HostedMesh) -> None:
    mesh.write(INTENTIONS, "ext", Sources=[*allow("web"), {"Name": "edge", "Action": "deny"}])
    wait_for("403", lambda: call_edge(mesh))
    assert call_service(mesh, "ext") == "ext / web"


def test_terminating_gateway_needs_a_certificate_and_a_known_name(mesh: HostedMesh) -> None:
    def call(service: str, name: str, **headers: str) -> str:
        return mesh.call(EXTERNAL, ADDRESS[GATEWAYS], EGRESS_PORT, "/", (mesh.create_context(service), name), **headers)

    ext = mesh.format_sni("ext")
    assert call("web", ext) == "ext / web"
    with mesh.unreached("ext", "api", "db", "secure"):
        assert {call("", ext), mesh.call(EXTERNAL, ADDRESS[GATEWAYS], EGRESS_PORT, Host=ext)} == {REFUSED}
        assert {call("web", name) for name in ("", "local_agent", mesh.format_sni("db"), f"x.{ext}")} == {REFUSED}
        assert (call("db", ext), call("db", mesh.format_sni("secure"))) == ("403", REFUSED)
        assert call("db", mesh.format_sni("public"), Host=ext) == "public / db"


def test_terminating_gateway_verifies_the_external_server(mesh: HostedMesh) -> None:
    wait_for("secure /", lambda: call_service(mesh, "secure"))
    with mesh.unreached("misnamed", "forged"):
        for name, counter in (("misnamed", "fail_verify_san"), ("forged", "fail_verify_error")):
            assert call_service(mesh, name) == REFUSED
            assert int(mesh.read_admin("egress", f"/stats?filter=^cluster.{name}.*ssl.{counter}$").split()[-1])


# --- Transparent proxy ------------------------------------------------------------------------------------------------


def test_application_calls_virtual_addresses_with_its_identity(mesh: HostedMesh) -> None:
    assert [call_service(mesh, name, "/x") for name in ("ext", "api")] == ["ext /x web", "api /x web"]
    wait_for("db /", lambda: call_service(mesh, "db", host=API))


def test_mesh_destinations_only_closes_other_addresses(mesh: HostedMesh) -> None:
    wait_for("unknown /", lambda: call_unknown(mesh))
    with mesh.entry("mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True}):
        wait_for(REFUSED, lambda: call_unknown(mesh))
        assert call_service(mesh, "ext") == "ext / web"
        with mesh.unreached("ext", "unknown"):
            for address in (ADDRESS[EXTERNAL], f"::ffff:{ADDRESS[EXTERNAL]}", format_ipv6(EXTERNAL)):
                assert {mesh.call(WEB, address, port) for port in (8080, UNKNOWN_PORT)} == {REFUSED}
            # The port of a destination does not open other names.
            assert mesh.call(WEB, ADDRESS[EXTERNAL], 9013, tls=(mesh.create_context(), "other.example")) == REFUSED
            assert mesh.call(WEB, ADDRESS[EXTERNAL], 9014, Host="other.example") in ("404", REFUSED)
    wait_for("unknown /", lambda: call_unknown(mesh))


def test_intention_adds_and_removes_an_upstream_of_a_running_proxy(mesh: HostedMesh) -> None:
    mesh.write(INTENTIONS, "db", Sources=allow("api", "web"))
    until(lambda: "db.default" in mesh.read_admin("web", "/clusters"), "the new upstream")
    wait_for("db /", lambda: call_service(mesh, "db"))
    mesh.write(INTENTIONS, "db", Sources=allow("api"))
    until(lambda: "db.default" not in mesh.read_admin("web", "/clusters"), "the removal of the upstream")
    with mesh.unreached("db"):
        wait_for(REFUSED, lambda: call_service(mesh, "db"))


def test_manual_virtual_ip_reaches_a_running_proxy(mesh: HostedMesh) -> None:
    for name in ("api", "ext"):
        assert mesh.api("PUT", "internal/service-virtual-ip", {"Service": name, "ManualVIPs": [ADDRESS[SERVER]]})["Found"]
        wait_for(f"{name} / web", lambda: mesh.call(WEB, ADDRESS[SERVER], 80))
    mesh.api("PUT", "internal/service-virtual-ip", {"Service": "ext", "ManualVIPs": []})
    wait_for(REFUSED, lambda: mesh.call(WEB, ADDRESS[SERVER], 80))


def test_dialed_directly_opens_the_address_of_an_instance(mesh: HostedMesh) -> None:
    call = partial(mesh.call, WEB, ADDRESS[API], 8080)
    assert call() == REFUSED
    mesh.write("service-defaults", "api", Protocol="http", TransparentProxy={"DialedDirectly": True})
    try:
        wait_for("api / web", call)
        mesh.write(INTENTIONS, "api", Sources=[{"Name": "web", "Permissions": PUBLIC_PATHS}])
        wait_for("403", lambda: call("/admin"))
        with mesh.unreached("api"):
            assert mesh.call(DB, ADDRESS[API], 8080) == REFUSED
    finally:
        mesh.write("service-defaults", "api", Protocol="http")
    wait_for(REFUSED, call)


@pytest.mark.parametrize("name", DESTINATIONS)
def test_destination_is_reached_through_the_gateway_if_allowed(mesh: HostedMesh, name: str) -> None:
    protocol, address, _ = DESTINATIONS[name]
    for host in (WEB, DB):
        wait_for("unknown /", partial(call_unknown, mesh, host))
    with mesh.entry("mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True}):
        for host in (WEB, DB):
            wait_for(REFUSED, partial(call_unknown, mesh, host))
        wait_for(f"{name} / web" if protocol == "http" else f"{name} /", lambda: call_destination(mesh, name))
        sni = f"destination.{address.replace('.', '-')}.{mesh.format_sni(name)}"
        with mesh.unreached(name):
            assert call_destination(mesh, name, DB) == REFUSED
            for service, expected in (("", REFUSED), ("db", "403" if protocol == "http" else REFUSED)):
                assert mesh.call(EXTERNAL, ADDRESS[GATEWAYS], EGRESS_PORT, tls=(mesh.create_context(service), sni)) == expected


# --- Attempts to avoid the intentions ---------------------------------------------------------------------------------


def test_denied_service_is_not_reached_at_any_address(mesh: HostedMesh) -> None:
    wait_for("db /", lambda: call_service(mesh, "db", host=API))
    assert mesh.call(DB, "::1", 8080) == "db /"
    with mesh.unreached("db"):
        assert call_service(mesh, "db") == REFUSED
        assert mesh.call(WEB, resolve(mesh, "api"), 80, Host="db.virtual.consul") == "api / web"
        for host in (WEB, EXTERNAL):
            for address in (ADDRESS[DB], format_ipv6(DB)):
                for port in (8080, 15001, SIDECAR_PORT, mesh.admin_ports["db"]):
                    assert mesh.call(host, address, port) == REFUSED, (host, address, port)


def test_owner_of_another_service_does_not_capture_outside_connections(mesh: HostedMesh) -> None:
    token = mesh.create_policy_token("evil", 'service_prefix "evil" { policy = "write" intentions = "write" }')
    proxy = {"DestinationServiceName": "evil"}
    service = {"Kind": "connect-proxy", "Service": "evil-proxy", "Address": ADDRESS[EXTERNAL], "Port": 1, "Proxy": proxy}
    outside = {"Address": ADDRESS[EXTERNAL]}
    for fields in (
        {"ID": "evil-1", "TaggedAddresses": {"consul-virtual": outside, "consul-virtual:evil": outside, "Virtual": outside}},
        {"ID": "evil-2", "TaggedAddresses": {"virtual": outside}},
        {"ID": "evil-3", "Proxy": proxy | {"TransparentProxy": {"DialedDirectly": True}}},
    ):
        body = {"Node": "external", "SkipNodeUpdate": True, "Service": service | fields}
        mesh.agent.status_of("PUT", f"/v1/catalog/register?token={token}", body)
    entry = {"Kind": INTENTIONS, "Name": "evil", "Sources": allow("*")}
    assert mesh.agent.http("PUT", f"/v1/config?token={token}", entry)
    try:
        until(lambda: f"{ADDRESS[EXTERNAL]}:1::" in mesh.read_admin("web", "/clusters"), "the new upstream")
        until(lambda: mesh.read_admin("web", "/stats?filter=total_listeners_warming").endswith(" 0\n"), "the new listener")
        assert call_unknown(mesh) == "unknown /"
    finally:
        mesh.api("DELETE", f"config/{INTENTIONS}/evil")


def test_sidecar_ignores_the_name_that_a_denied_client_requests(mesh: HostedMesh) -> None:
    def call(service: str, name: str) -> str:
        return mesh.call(EXTERNAL, ADDRESS[DB], 8080, tls=(mesh.create_context(service), name))

    assert call("api", mesh.format_sni("db")) == "db /"
    with mesh.unreached("db", "api"):
        names = ("", "local_app", "original-destination", *map(mesh.format_sni, ("db", "api")))
        assert {call(service, name) for service in ("", "web") for name in names} == {REFUSED}


def test_other_host_cannot_use_the_identity_of_a_sidecar(mesh: HostedMesh) -> None:
    address = resolve(mesh, "api")
    mesh.hosts.configure(EXTERNAL, f"route add {address} via {ADDRESS[WEB]}")
    with mesh.unreached("api", "web"):
        assert {mesh.call(EXTERNAL, each, port) for each in (address, ADDRESS[WEB]) for port in (80, 15001)} == {REFUSED}


@pytest.mark.parametrize("name", ["api", "ext"])
def test_encoded_path_does_not_avoid_a_permission(mesh: HostedMesh, name: str) -> None:
    mesh.write(INTENTIONS, name, Sources=[{"Name": "web", "Permissions": PUBLIC_PATHS}])
    wait_for("403", lambda: call_service(mesh, name, "/admin"))
    assert call_service(mesh, name, "/x") == f"{name} /x web"
    address = (ADDRESS[API], SIDECAR_PORT) if name == "api" else (ADDRESS[GATEWAYS], EGRESS_PORT)
    tls = mesh.create_context("web"), mesh.format_sni(name)
    with mesh.unreached(name):
        for path in ADMIN_PATHS:
            assert {call_service(mesh, name, path), mesh.call(EXTERNAL, *address, path, tls)} <= {"400", "403"}, path


# --- Rotation ---------------------------------------------------------------------------------------------------------


def test_rotation_of_the_root_fails_no_request_on_any_path(mesh: HostedMesh) -> None:
    calls = {f"{name} / web": partial(mesh.call, WEB, resolve(mesh, name), 80) for name in ("ext", "api")}
    # Each call of a TCP service needs a new handshake between the proxies.
    calls["secure /"] = partial(mesh.call, WEB, resolve(mesh, "secure"), 80)
    calls["db /"] = partial(mesh.call, API, resolve(mesh, "db"), 80)
    calls["ext /b/x edge"] = partial(call_edge, mesh)
    for expected, call in calls.items():
        wait_for(expected, call)
    before = {proxy: mesh.list_leaf_serials(proxy) for proxy in mesh.admin_ports}
    assert all(before.values())
    with repeating(*calls.values()) as results:
        mesh.api("PUT", "connect/ca/configuration", create_root_settings())
        until(lambda: all(old.isdisjoint(mesh.list_leaf_serials(proxy)) for proxy, old in before.items()), "new leaves", 120)
    assert results.keys() == calls.keys(), results
