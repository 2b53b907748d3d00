"""Traffic between two peered clusters through real Envoy, with a default of deny. The long tests run in both directions.

Both clusters have the same services: the caller `web`, the TCP service `db`, and the HTTP services `api` and `spare`. A response
names the service and its cluster, such as `api-west`. A proxy starts when a test first needs it.

The situations are those of Consul's Envoy cases for peering: TCP, HTTP, a router and a redirect at the exporter, and a failover
and a splitter at a sidecar and at an ingress gateway. `peering/test_port.py` shows that a peer can neither call xDS nor log in.
"""

import datetime
import http.client
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from discovery.features.mesh.ca.certificates import create_key
from discovery.features.mesh.ca.identity import exported_host, gateway_uri, service_host, service_uri
from tests.features.peering.clusters import Side, establish, run_sides
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, REFUSED, Mesh, new_port, request
from tests.framework.installed_programs import needs
from tests.framework.waiting import TIMEOUT_SECONDS, until

from .hosts import FLAGS, INTENTIONS, READ_NODES, READ_SERVICES, allow, grant, wait_for

pytestmark = [needs("envoy"), pytest.mark.timeout(600)]

LONG = pytest.mark.long
DB, API, ALIAS, LEGACY, LOCAL_API, MIX, GATEWAY, INGRESS, TERMINATING = (new_port() for _ in range(9))
EXPORTS = ("db", "api", "alias", "legacy")
CALLER_HEADER = "X-Forwarded-Client-Cert"
_START_SECONDS = 120


class Site(Mesh):
    """Services and proxies at one agent of a cluster."""

    def __init__(self, side: Side, peer: str) -> None:
        super().__init__(side.agent)
        self.side, self.name, self.peer = side, side.name, peer
        self.domain = self.api("GET", "connect/ca/roots")["TrustDomain"]
        self.write("proxy-defaults", "global")
        for name in ("api", "spare", "mix", "remote"):
            self.write("service-defaults", name, Protocol="http")
        imports = {"db": DB, "api": API, "alias": ALIAS, "legacy": LEGACY}
        upstreams = [self.upstream(name, port, DestinationPeer=peer) for name, port in imports.items()]
        self.add_service(f"web-{self.name}", Upstreams=[*upstreams, self.upstream("api", LOCAL_API), self.upstream("mix", MIX)])
        for name in ("db", "api", "spare"):
            self.add_service(f"{name}-{self.name}")

    def reset(self) -> None:
        self.side.export(self.peer, *EXPORTS)
        for name in ("db", "api", "spare", "legacy"):
            self.allow(name, "web", "ingress")

    def allow(self, service: str, *callers: str, **rule: object) -> None:
        """Allow these services of both clusters, and the local service `admin`."""
        remote = [{"Name": name, "Peer": self.peer, **(rule or {"Action": "allow"})} for name in callers]
        self.write(INTENTIONS, service, Sources=[*remote, *allow("admin", *callers)])

    def need(self, *names: str) -> None:
        """Start the proxies that do not run yet, and wait until they are ready."""
        gateways = {
            "gateway": ("mesh", GATEWAY, 'mesh = "write"'),
            "ingress": ("ingress", new_port(), ""),
            "out": ("terminating", TERMINATING, grant("write", "legacy")),
        }
        for name in (name for name in names if name not in self.admin_ports):
            if name not in gateways:
                self.start_envoy(name, f"-sidecar-for={name}-{self.name}", f"-token={self.create_token(name)}")
                continue
            kind, port, rule = gateways[name]
            rules = "\n".join((grant("write", name), READ_SERVICES, READ_NODES, rule))
            policy = self.api("PUT", "acl/policy", {"Name": name, "Rules": rules})
            token = self.api("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
            service = {"Name": name, "Kind": f"{kind}-gateway", "Address": self.agent.address, "Port": port}
            self.api("PUT", "agent/service/register", service)
            self.start_envoy(name, f"-gateway={kind}", f"-service={name}", f"-token={token}")
        for name in names:
            wait_for("LIVE\n", partial(self.get, self.admin_ports[name], "/ready"), _START_SECONDS)

    def count_connections(self, proxy: str, cluster: str) -> int:
        text = self.get(self.admin_ports[proxy], f"/stats?filter=^cluster.{cluster}.*upstream_cx_total$")
        return sum(map(int, text.split()[1::2]))

    def read_leaf(self, service: str) -> str:
        leaf = self.api("GET", f"agent/connect/ca/leaf/{service}")
        return str(leaf["CertPEM"] + leaf["PrivateKeyPEM"])

    def call(self, port: int, server_name: str, identity: str, **headers: str) -> str:
        """Send a request over TLS. `identity` has a certificate and its key."""
        context, file = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), self.agent.log_file.with_name("caller.pem")
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        file.write_text(identity)
        context.load_cert_chain(file)
        with closing(http.client.HTTPConnection(self.agent.address, port, timeout=TIMEOUT_SECONDS)) as connection:
            try:
                connection.connect()
                connection.sock = context.wrap_socket(connection.sock, server_hostname=server_name)
                return request(connection, "/", "GET", **headers)
            except ConnectionError, ssl.SSLError:
                return REFUSED

    def call_export(self, service: str, identity: str, **headers: str) -> str:
        return self.call(GATEWAY, exported_host(self.domain, self.peer, service), identity, **headers)

    def rotate_root(self) -> tuple[x509.Certificate, str]:
        """Give the CA a new root, and return it with its key."""
        key = create_key("ec", 256)
        self.api("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {"PrivateKey": key}})
        root = next(each["RootCert"] for each in self.api("GET", "connect/ca/roots")["Roots"] if each["Active"])
        return x509.load_pem_x509_certificate(root.encode()), key


class Direction(NamedTuple):
    near: Site
    far: Site


def issue(root: x509.Certificate, root_key: str, *uris: str) -> str:
    """Return a certificate with its key, as a CA that follows no rules can issue it."""
    key, signer = ec.generate_private_key(ec.SECP256R1()), serialization.load_pem_private_key(root_key.encode(), None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    now, hour = datetime.datetime.now(datetime.UTC), datetime.timedelta(hours=1)
    subject = x509.Name.from_rfc4514_string("CN=caller")
    builder = x509.CertificateBuilder(root.subject, subject, key.public_key(), 1, now - hour, now + hour)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.UniformResourceIdentifier, uris)), critical=False)
    builder = builder.add_extension(x509.AuthorityKeyIdentifier(_get_key_id(root), None, None), critical=False)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return (builder.sign(signer, hashes.SHA256()).public_bytes(pem) + private).decode()


def _get_key_id(root: x509.Certificate) -> bytes:
    return root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value.digest


@contextmanager
def run_sites(directory: Path, *, clients: int) -> Iterator[dict[str, Site]]:
    with run_sides(directory, "west", "east", clients=clients, flags=(ACL, *FLAGS)) as sides, ExitStack() as stack:
        for side in sides:
            side.token = MANAGEMENT_TOKEN
        establish(*sides)
        yield {side.name: stack.enter_context(Site(side, other.name)) for side, other in zip(sides, sides[::-1], strict=True)}


@contextmanager
def call_from(name: str, sites: dict[str, Site]) -> Iterator[Direction]:
    """Wait until `web` of the cluster `name` reaches the TCP service and the HTTP service of the other cluster."""
    near = sites[name]
    far = sites[near.peer]
    for site in (near, far):
        site.reset()
    far.need("gateway", "db", "api")
    near.need("web")
    near.expect(f"db-{far.name}", DB)
    near.expect(f"api-{far.name}", API)
    yield Direction(near, far)
    for site in (near, far):
        assert "proxy rejected" not in site.agent.log()


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Site]]:
    with run_sites(tmp_path_factory.mktemp("peers"), clients=1) as found:
        yield found


@pytest.fixture(params=["east", "west"], ids="from-{}".format)
def direction(request: pytest.FixtureRequest, sites: dict[str, Site]) -> Iterator[Direction]:
    with call_from(request.param, sites) as found:
        yield found


@pytest.mark.long
def test_only_the_allowed_service_calls_tcp_and_http_at_single_servers(tmp_path: Path) -> None:
    with run_sites(tmp_path, clients=0) as sites, call_from("east", sites) as direction:
        check_that_only_web_may_call(direction)
        check_that_metrics_have_the_peer_as_a_label(direction)


def check_that_metrics_have_the_peer_as_a_label(direction: Direction) -> None:
    near, far = direction
    near.write("service-resolver", "mix", Redirect={"Service": "spare", "Peer": far.name})
    near.write("service-resolver", "api", Failover={"*": {"Targets": [{"Service": "api", "Peer": "missing"}]}})

    def find(metric: str, prefix: str, **labels: str) -> list[str]:
        expected = [f'consul_{prefix}_{label}="{value}"' for label, value in labels.items()]
        lines = near.get(near.admin_ports["web"], "/stats/prometheus").splitlines()
        return [line for line in lines if line.startswith(f"envoy_{metric}{{") and all(each in line for each in expected)]

    for service, peer in (("db", far.name), ("spare", far.name), ("api", "missing")):
        lines = until(
            partial(find, "cluster_upstream_cx_total", "destination", service=service, peer=peer), f"{service}'s metric"
        )
        assert not any("consul_destination_datacenter" in line for line in lines)
    assert find("tcp_downstream_cx_total", "upstream", service="db", peer=far.name)
    assert find("http_downstream_rq_total", "upstream", service="api", peer=far.name)
    assert find("http_downstream_rq_total", "upstream", service="api", datacenter=near.name)
    names = [line.partition("{")[0] for line in near.get(near.admin_ports["web"], "/stats/prometheus").splitlines()]
    assert not [name for name in names if name.startswith(("envoy_cluster", "envoy_tcp")) and far.name in name]


@LONG
def test_only_the_allowed_service_calls_tcp_and_http(direction: Direction) -> None:
    check_that_only_web_may_call(direction)


def check_that_only_web_may_call(direction: Direction) -> None:
    near, far = direction
    web, admin = near.read_leaf("web"), near.read_leaf("admin")
    assert [far.call_export(name, web) for name in ("db", "api", "spare")] == [f"db-{far.name}", f"api-{far.name}", REFUSED]
    claim = {CALLER_HEADER: f"By=a;Hash=0;URI={service_uri(near.domain, near.name, 'web')}"}
    assert [far.call_export(name, admin, **claim) for name in ("db", "api")] == [REFUSED, "403"]
    local_name = service_host(far.domain, far.name, "api")
    assert far.call(GATEWAY, local_name, far.read_leaf("outsider"), **claim) == "403"
    for name in ("db", "api"):
        far.write(INTENTIONS, name, Sources=allow("web", "*"))
    near.expect(REFUSED, DB)
    near.expect("403", API)


@LONG
def test_mode_local_passes_both_gateways(direction: Direction) -> None:
    near, far = direction
    near.need("gateway")

    def passes(service: str, port: int) -> bool:
        before = near.count_connections("gateway", f"{service}.*external")
        return near.get(port) == f"{service}-{far.name}" and near.count_connections("gateway", f"{service}.*external") > before

    with near.entry("service-defaults", "web", MeshGateway={"Mode": "local"}):
        until(partial(passes, "db", DB), "TCP through the local gateway")
        until(lambda: near.get(API) == f"api-{far.name}" and near.count_connections("gateway", "api.*external"), "HTTP too")


@LONG
def test_router_of_the_exporter_and_permissions_apply(direction: Direction) -> None:
    near, far = direction
    far.need("spare")
    route = {"Match": {"HTTP": {"PathPrefix": "/spare/"}}, "Destination": {"Service": "spare", "PrefixRewrite": "/"}}
    with far.entry("service-router", "api", Routes=[route]):
        far.allow("spare", "web", Permissions=[{"Action": "allow", "HTTP": {"PathExact": "/open"}}])
        near.expect(f"spare-{far.name}/open", API, "/spare/open")
        near.expect("403", API, "/spare/closed")
        assert near.get(API, "/other") == f"api-{far.name}/other"


@LONG
def test_exported_resolver_redirects_tcp(direction: Direction) -> None:
    near, far = direction
    with far.entry("service-resolver", "alias", Redirect={"Service": "db"}):
        far.side.export(near.name, "alias")
        near.expect(REFUSED, DB)
        near.expect(f"db-{far.name}", ALIAS)


@pytest.fixture(params=["sidecar", "ingress"])
def entrance(request: pytest.FixtureRequest, direction: Direction) -> Iterator[dict[str, int]]:
    """Ports at which the sidecar of `web`, or an ingress gateway, leads to the local chains of `api` and `mix`."""
    near = direction.near
    near.need("api")
    if request.param == "sidecar":
        yield {"api": LOCAL_API, "mix": MIX}
        return
    ports = {"api": INGRESS, "mix": new_port()}
    listeners = [{"Port": port, "Protocol": "http", "Services": [{"Name": name, "Hosts": ["*"]}]} for name, port in ports.items()]
    with near.entry("ingress-gateway", "ingress", Listeners=listeners):
        near.need("ingress")
        yield ports


@LONG
def test_resolver_fails_over_and_redirects_to_the_peer(direction: Direction, entrance: dict[str, int]) -> None:
    (near, far), port = direction, entrance["api"]
    with near.entry("service-resolver", "api", Failover={"*": {"Targets": [{"Peer": far.name}]}}):
        near.expect(f"api-{near.name}", port)
        near.api("PUT", f"agent/check/fail/api-{near.name}")
        try:
            near.expect(f"api-{far.name}", port)
        finally:
            near.api("PUT", f"agent/check/pass/api-{near.name}")
        near.expect(f"api-{near.name}", port)
        near.write("service-resolver", "api", Redirect={"Service": "api", "Peer": far.name})
        near.expect(f"api-{far.name}", port)


@LONG
def test_splitter_divides_requests_between_the_clusters(direction: Direction, entrance: dict[str, int]) -> None:
    near, far = direction
    splits = [{"Weight": 50, "Service": name, "RequestHeaders": {"Set": {"Echo": name}}} for name in ("api", "remote")]
    with (
        near.entry("service-resolver", "remote", Redirect={"Service": "api", "Peer": far.name}),
        near.entry("service-splitter", "mix", Splits=splits),
    ):
        expected = {f"api-{near.name}api", f"api-{far.name}remote"}
        until(lambda: {near.get(entrance["mix"]) for _ in range(30)} == expected, "responses of both clusters")


@LONG
@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_service_behind_a_terminating_gateway_is_exported(direction: Direction, protocol: str) -> None:
    near, far = direction
    text = f"legacy-{protocol}"
    far.api("PUT", "agent/service/register", {"Name": "legacy", "Address": "127.0.0.1", "Port": far.start_http_server(text)})
    with (
        far.entry("service-defaults", "legacy", Protocol=protocol),
        far.entry("terminating-gateway", "out", Services=[{"Name": "legacy"}]),
    ):
        far.need("out")
        near.expect(text, LEGACY)
        wait_for(REFUSED if protocol == "tcp" else "403", partial(far.call_export, "legacy", near.read_leaf("admin")))


@LONG
def test_sanitized_header_still_identifies_the_caller(direction: Direction) -> None:
    near, far = direction
    assert f"URI={service_uri(near.domain, near.name, 'web')}," in near.get(API, "/caller")
    with far.entry("mesh", "mesh", HTTP={"SanitizeXForwardedClientCert": True}):
        near.expect(f"api-{far.name}/caller", API, "/caller")
        assert [far.call_export("api", near.read_leaf(name)) for name in ("web", "admin")] == [f"api-{far.name}", "403"]


@LONG
def test_ca_of_the_peer_cannot_issue_local_identities(direction: Direction) -> None:
    near, far = direction
    forge = partial(issue, *near.rotate_root())
    web, outsider = (service_uri(near.domain, near.name, name) for name in ("web", "outsider"))
    admin, gateway = service_uri(far.domain, far.name, "admin"), gateway_uri(far.domain, far.name)
    for name in ("db", "api"):
        # This also shows that the proxies have the new root.
        wait_for(f"{name}-{far.name}", partial(far.call_export, name, forge(web)))
        assert far.call(GATEWAY, service_host(far.domain, far.name, name), far.read_leaf("admin")) == f"{name}-{far.name}"
        port, claim = far.public_ports[f"{name}-{far.name}"], {CALLER_HEADER: f"By=a;Hash=0;URI={web}"}
        hosts = (service_host(far.domain, far.name, name), exported_host(far.domain, near.name, name))
        for uris in ([admin], [gateway], [outsider, admin], [admin, outsider], [outsider, gateway]):
            results = {far.call(each, host, forge(*uris), **claim) for each in (GATEWAY, port) for host in hosts}
            assert results <= {REFUSED, "403"}, (name, uris)
    assert far.call_export("api", forge(web, admin)) == "403"


@LONG
@pytest.mark.parametrize("removed", ["export", "peering"])
def test_open_connection_loses_its_access(direction: Direction, removed: str) -> None:
    near, far = direction
    context, file = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), near.agent.log_file.with_name("web.pem")
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    file.write_text(web := near.read_leaf("web"))
    context.load_cert_chain(file)
    with far.connect(GATEWAY) as connection:
        connection.connect()
        connection.sock = context.wrap_socket(connection.sock, server_hostname=exported_host(far.domain, near.name, "api"))
        assert request(connection) == f"api-{far.name}"
        if removed == "export":
            far.side.export(near.name)
        else:
            far.api("DELETE", f"peering/{near.name}")
        try:
            wait_for("403", partial(request, connection))
            wait_for(REFUSED, partial(far.call_export, "db", web))
            near.expect(REFUSED, DB)
        finally:
            if removed == "peering":
                near.api("DELETE", f"peering/{far.name}")
                establish(*sorted((near.side, far.side), key=lambda side: side.name != "west"))
