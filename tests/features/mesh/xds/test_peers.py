"""What proxies get for cluster peers, in virtual time. `east` calls the services of `west`."""

import asyncio
import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from discovery.features.mesh.ca.identity import service_uri
from discovery.features.mesh.schema import PEER_TRUST
from discovery.features.mesh.xds import reads
from discovery.model.capabilities import CapabilityUnavailable
from discovery.model.records import CheckServiceNode, Connect, Node, NodeService, PeerMeta
from discovery.model.rpc.requests import IndexedCheckServiceNodes
from tests.features.mesh.fields.paths import list_marks
from tests.features.peering.clusters import Side, establish, run_sides
from tests.framework.agents import HTTP_PORT, BackEnd, current_back_end
from tests.framework.command_line import run
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .dataplanes import Dataplane, register, register_sidecar
from .hosts import FLAGS, INTENTIONS, READ_NODES, READ_SERVICES, create_root_settings, grant

GATEWAY_RULES = (grant("write", "gateway"), READ_SERVICES, READ_NODES)
NO_IMPORTS = "envoy_gateway_no_imported_services"
LONG = pytest.mark.long
LOCAL = {"Mode": "local"}
TO_PEER = {"DestinationName": "api", "DestinationPeer": "west", "LocalBindPort": 1}


class Site(NamedTuple):
    """Cluster whose catalog has a mesh gateway. Its `server` serves the proxies of the catalog."""

    side: Side
    server: Mesh
    connect: Callable[..., Dataplane]

    @property
    def domain(self) -> str:
        return str(self.server.api("GET", "connect/ca/roots")["TrustDomain"])

    def connect_sidecar(self, name: str, **proxy: Any) -> Dataplane:
        register_sidecar(self.server, name, name, **proxy)
        return self.connect(self.server.agent, name, self.server.create_token(name)).expect()

    def connect_gateway(self, *rules: str, name: str = "gateway") -> Dataplane:
        policy = self.server.api("PUT", "acl/policy", {"Name": f"{name}-{len(rules)}", "Rules": "\n".join(rules)})
        token = self.server.api("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
        return self.connect(self.server.agent, name, token).expect("socket_address")


def expect_no(proxy: Dataplane, text: str) -> None:
    until(lambda: not proxy.has(text), f"the removal of {text}")


@pytest.fixture(autouse=True)
def back_end() -> Iterator[BackEnd]:
    """Replace the usual fixture, because the client of the streams needs virtual time."""
    with run_virtual_agents(0) as virtual:
        yield virtual


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[list[Site]]:
    with run_sides(tmp_path, "west", "east", clients=1, flags=(ACL, *FLAGS)) as sides, ExitStack() as stack:

        def connect(*arguments: Any) -> Dataplane:
            return stack.enter_context(closing(Dataplane(*arguments)))

        found = [Site(side, Mesh(side.cluster.servers[0]), connect) for side in sides]
        for number, site in enumerate(found, 1):
            site.side.token = MANAGEMENT_TOKEN
            wan = {"wan": {"Address": f"198.51.100.{number}", "Port": 443}}
            gateway = {"Service": "gateway", "Kind": "mesh-gateway", "Address": f"10.0.{number}.9", "Port": 8443}
            register(site.server, {**gateway, "TaggedAddresses": wan})
        establish(*sides)
        yield found


def test_called_side_follows_the_exports_the_roots_and_the_peering(sites: list[Site]) -> None:
    west, east = sites
    west.server.write(INTENTIONS, "api", Sources=[{"Name": "web", "Peer": "east", "Action": "allow"}])
    sidecar, other = west.connect_sidecar("api"), west.connect_sidecar("db")
    gateway = west.connect_gateway(*GATEWAY_RULES, 'mesh = "write"')
    name, roots = f"server_names=api.default.default.east.external.{west.domain}", f"name=roots:{east.domain}"
    assert not any(proxy.has("east") for proxy in (sidecar, gateway))

    west.side.export("east", "api")
    gateway.expect(name).expect(f"cluster=exported~api.default.west.internal.{west.domain}")
    sidecar.expect(f"server_names=*.east.external.{west.domain}").expect(roots).expect("suffix=/svc/web")
    assert not gateway.has("transport_socket")

    west.server.write("service-defaults", "api", Protocol="http")
    gateway.expect("forward_client_cert_details=SANITIZE_SET").expect(roots).expect("leaf.tls_certificate")
    sidecar.expect(f"prefix=spiffe://{west.domain}/gateway/mesh/dc/").expect("header.name=x-forwarded-client-cert")

    east.server.api("PUT", "connect/ca/configuration", create_root_settings())
    root = next(each["RootCert"] for each in east.server.api("GET", "connect/ca/roots")["Roots"] if each["Active"])
    for proxy in (sidecar, gateway):
        proxy.expect(root)
        assert all(line.startswith(f"roots:{east.domain}") for line in proxy.received if root in line)

    for remove in (lambda: west.side.export("east"), lambda: east.side.http("DELETE", "peering/west")):
        west.side.export("east", "api")
        gateway.expect(name)
        remove()
        expect_no(gateway, name)
        expect_no(sidecar, "server_names=")
    assert not other.has("east")
    assert not any("east" in line for line in other.received)


def test_sidecar_at_a_client_agent_calls_an_imported_service(sites: list[Site]) -> None:
    west, east = sites
    client = Mesh(east.side.agent)
    upstream = {"DestinationName": "api", "DestinationPeer": "west", "LocalBindPort": 1234}
    client.api(
        "PUT", "agent/service/register", {"Name": "web", "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}
    )
    register_sidecar(east.server, "api", "api", port=20001)
    register_sidecar(west.server, "api", "api")
    proxy = east.connect(client.agent, "web-sidecar-proxy", client.create_token("web"), "").expect("api?peer=west:127.0.0.1:1234")
    gateway, name = east.connect_gateway(*GATEWAY_RULES), f"api.default.default.east.external.{west.domain}"

    west.server.write("service-defaults", "api", Protocol="http")
    west.side.export("east", "api")
    proxy.expect(f"name=api.default.west.external.{west.domain}").expect(f"sni={name}").expect("address=198.51.100.1")
    proxy.expect(f"exact=spiffe://{west.domain}/gateway/mesh/dc/west").expect(f"name=roots:{west.domain}").expect("rds.route")
    assert not gateway.has(f"server_names={name}")

    overrides = [{"Name": "api", "Peer": "west", "MeshGateway": {"Mode": "local"}}]
    client.write("service-defaults", "web", UpstreamConfig={"Overrides": overrides})
    proxy.expect("address=10.0.2.9")
    gateway.expect(f"server_names={name}").expect("address=198.51.100.1")

    west.side.export("east")
    expect_no(proxy, f"sni={name}")
    expect_no(gateway, f"server_names={name}")
    assert not any("port_value=20001" in line for line in proxy.received), "the local service of this name is never used"


@pytest.mark.effect_of(*list_marks(f"service/Proxy.Config.{NO_IMPORTS}", f"proxy-defaults/Config.{NO_IMPORTS}"))
def test_gateway_setting_removes_only_the_routes_to_imports(sites: list[Site]) -> None:
    west, east = sites
    for site, peer in ((west, "east"), (east, "west")):
        register_sidecar(site.server, "api", "api")
        site.side.export(peer, "api")
    register_sidecar(east.server, "web", "web", MeshGateway=LOCAL, Upstreams=[TO_PEER])
    imported = f"api.default.default.east.external.{west.domain}"
    exported = f"server_names=api.default.default.west.external.{east.domain}"
    gateway = east.connect_gateway(*GATEWAY_RULES).expect(f"server_names={imported}").expect(exported)

    east.server.write("proxy-defaults", "global", Config={NO_IMPORTS: True})
    expect_no(gateway, f"server_names={imported}")
    east.server.write("proxy-defaults", "global", Config={NO_IMPORTS: False})
    gateway.expect(f"server_names={imported}")
    register(east.server, {"Service": "gateway", "Kind": "mesh-gateway", "Port": 8443, "Proxy": {"Config": {NO_IMPORTS: True}}})
    expect_no(gateway, f"server_names={imported}")
    assert gateway.has(exported)


@pytest.mark.parametrize("stride", [3, pytest.param(1, marks=LONG)])
def test_gateway_has_routes_to_a_peer_exactly_while_a_proxy_uses_them(sites: list[Site], stride: int) -> None:
    """Compare the gateway with the sidecar, for each way to name the peer and each place that sets the mode."""
    west, east = sites
    register_sidecar(west.server, "api", "api")
    west.side.export("east", "api")
    until(lambda: east.side.http("GET", "health/connect/api?peer=west"), "the import")
    east.server.write("service-resolver", "alias", Redirect={"Service": "api", "Peer": "west"})
    east.server.api("POST", "query", {"Name": "query", "Service": {"Service": "api", "Peer": "west"}})
    east.server.api("POST", "connect/intentions", {"SourceName": "web", "DestinationName": "alias", "Action": "allow"})
    route = f"server_names=api.default.default.east.external.{west.domain}"
    gateway = east.connect_gateway(*GATEWAY_RULES)
    upstreams = {
        "peer": [TO_PEER],
        "chain": [{"DestinationName": "alias", "LocalBindPort": 1}],
        "query": [{"DestinationType": "prepared_query", "DestinationName": "query", "LocalBindPort": 1}],
        "transparent": [],
        "none": [],
    }
    places = ("nowhere", "upstream", "proxy", "global", "web", "api", "upstream defaults", "override")
    outcomes = set()
    for way, place in list(itertools.product(upstreams, places))[::stride]:
        mode = {each: {"MeshGateway": LOCAL} if each == place else {} for each in places}
        override = {"Name": "alias"} if way == "chain" else {"Name": "api", "Peer": "west"}
        config = {"Defaults": mode["upstream defaults"], "Overrides": [override | mode["override"]]}
        east.server.write("proxy-defaults", "global", **mode["global"])
        east.server.write("service-defaults", "api", **mode["api"])
        east.server.write("service-defaults", "web", UpstreamConfig=config, **mode["web"])
        registered = [each | mode["upstream"] for each in upstreams[way]]
        proxy_mode = "transparent" if way == "transparent" else "direct"
        proxy = east.connect_sidecar("web", Mode=proxy_mode, Upstreams=registered, **mode["proxy"])
        # The gateway reads the registrations every five seconds, and each update waits for the previous acknowledgement.
        for seconds in (6, *[0.2] * 5):
            current_back_end().sleep(seconds)
            assert gateway.poll() is proxy.poll() is None
        outcomes.add(is_used := proxy.has("address=10.0.2.9"))
        assert gateway.has(route) == is_used, (way, place)
        proxy.close()
    assert outcomes == {True, False}


@pytest.mark.parametrize("mode", ["none", "local"])
def test_silent_peer_is_the_last_resort_of_a_failover(sites: list[Site], mode: str) -> None:
    west, east = sites
    register_sidecar(west.server, "api", "api")
    west.side.export("east", "api")
    proxy = east.connect_sidecar("web", MeshGateway={"Mode": mode}, Upstreams=[TO_PEER])
    proxy.expect("address=10.0.2.9" if mode == "local" else "address=198.51.100.1")
    assert not proxy.has("health_status=DEGRADED")
    west.server.agent.kill()
    until(lambda: proxy.has("health_status=DEGRADED"), "the lower priority", 120)
    west.server.agent.start()
    until(lambda: not proxy.has("health_status=DEGRADED"), "the normal priority", 120)


def test_transparent_sidecar_calls_an_imported_service_at_its_virtual_ip(sites: list[Site]) -> None:
    west, east = sites
    for site in sites:
        register_sidecar(site.server, "api", "api")
    proxy = east.connect_sidecar("web", Mode="transparent").expect("port_value=15001")
    west.side.export("east", "api")
    east.side.http("PUT", "agent/token/default", {"Token": MANAGEMENT_TOKEN})
    names = ("api.virtual.west.peer.consul", "api.virtual.west.consul", "api.virtual.consul")

    def resolve(name: str) -> list[str]:
        return [str(record.rdata) for record in east.side.agent.dns(name).rr]

    [address] = until(lambda: resolve(names[0]), "the virtual IP")
    assert resolve(names[1]) == [address] != resolve(names[2])
    proxy.expect(f"map.{address}.action.typed_config.value=peer:west:api").expect("sni=api.default.default.east.external")
    west.side.export("east")
    expect_no(proxy, "peer:west:api")
    until(lambda: not resolve(names[0]), "the release of the virtual IP")


def test_redirect_and_upstream_to_one_import_keep_their_own_settings(sites: list[Site]) -> None:
    west, east = sites
    register_sidecar(west.server, "api", "api")
    west.side.export("east", "api")
    east.server.write("service-defaults", "alias", Protocol="grpc")
    east.server.write("service-resolver", "alias", Redirect={"Service": "api", "Peer": "west"})
    direct = {"DestinationName": "api", "DestinationPeer": "west", "LocalBindPort": 2}
    proxy = east.connect_sidecar("web", Upstreams=[{"DestinationName": "alias", "LocalBindPort": 1}, direct])
    name = f"api.default.west.external.{west.domain}"
    proxy.expect(f"route.cluster={name}").expect(f"~{name}.transport_socket").expect("address=198.51.100.1")
    assert proxy.has(f"{name}.typed_extension_protocol_options")
    assert not proxy.has(f"~{name}.typed_extension_protocol_options")


def test_chains_and_queries_lead_to_a_peer(sites: list[Site]) -> None:
    west, east = sites
    for name in ("api", "db", "cache"):
        register_sidecar(west.server, name, name)
    west.side.export("east", "api", "db", "cache")
    register_sidecar(east.server, "db", "db", port=20001)
    east.server.write("service-resolver", "alias", Redirect={"Service": "api", "Peer": "west"})
    east.server.write("service-resolver", "db", Failover={"*": {"Targets": [{"Peer": "unknown"}, {"Peer": "west"}]}})
    east.server.api("POST", "query", {"Name": "query", "Service": {"Service": "cache", "Peer": "west"}})
    until(lambda: east.side.http("GET", "health/connect/cache?peer=west"), "the import")
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for port, name in enumerate(("alias", "db", "query"), 1)]
    upstreams[-1]["DestinationType"] = "prepared_query"
    proxy = east.connect_sidecar("web", Upstreams=upstreams).expect("port_value=20001").expect("failover~db")
    for name in ("api", "db", "cache"):
        proxy.expect(f"sni={name}.default.default.east.external.{west.domain}")
    assert "no peering with the name unknown" in east.server.agent.log()


def test_export_reaches_the_local_targets_of_its_chain_and_no_imports(sites: list[Site]) -> None:
    west, east = sites
    register_sidecar(east.server, "api", "api")
    east.side.export("west", "api")
    target, other = west.connect_sidecar("db"), west.connect_sidecar("api")
    register_sidecar(west.server, "web", "web", MeshGateway=LOCAL, Upstreams=[{**TO_PEER, "DestinationPeer": "east"}])
    west.server.write("service-resolver", "alias", Redirect={"Service": "db"})
    west.server.write("service-resolver", "db", Failover={"*": {"Targets": [{"Service": "api", "Peer": "east"}]}})
    west.side.export("east", "alias")
    gateway = west.connect_gateway(*GATEWAY_RULES).expect(f"server_names=alias.default.default.east.external.{west.domain}")
    target.expect("server_names=*.east")
    gateway.expect("address=198.51.100.2")
    assert not other.has("east")
    assert not gateway.has("server_names=db.default.default")
    assert all(line.startswith("api.default.default.west.external") for line in gateway.received if "198.51.100.2" in line)


def test_gateway_serves_http_only_with_mesh_write_and_only_readable_services(sites: list[Site]) -> None:
    west, _ = sites
    for name in ("api", "db", "hidden"):
        register_sidecar(west.server, name, name)
    west.server.write("service-defaults", "api", Protocol="http")
    west.side.export("east", "api", "db", "hidden")
    west.connect_gateway(*GATEWAY_RULES, 'mesh = "write"').expect("server_names=api.default.default")
    # The agent now has the certificate in its cache.
    weak = west.connect_gateway(*GATEWAY_RULES, grant("deny", "hidden"), 'mesh = "read"').expect(
        "server_names=db.default.default"
    )
    assert not any(weak.has(text) for text in ("server_names=api.default.default", "private_key", "hidden"))
    assert "the token of the gateway needs mesh:write" in west.server.agent.log()


def test_intentions_with_a_peer_are_checked_and_shown_apart_from_local_ones(sites: list[Site]) -> None:
    west, _ = sites
    client = Mesh(west.side.agent)
    sources = [{"Name": "web", "Peer": "east", "Action": "allow"}, {"Name": "shop", "Action": "allow"}]
    client.write(INTENTIONS, "api", Sources=sources)

    def list_allowed() -> list[str]:
        callers = {f"{site.side.name} {name}": service_uri(site.domain, "dc", name) for site in sites for name in ("web", "shop")}
        body = {"Target": "api"}
        results = {
            key: client.api("POST", "agent/connect/authorize", body | {"ClientCertURI": uri}) for key, uri in callers.items()
        }
        return [key for key, result in results.items() if result["Authorized"]]

    def run_command(*arguments: str) -> str:
        flags = (arguments[0], f"-token={MANAGEMENT_TOKEN}", *arguments[1:])
        result = run("intention", *flags, address=f"{client.agent.address}:{HTTP_PORT}")
        return result.out + result.err

    until(lambda: list_allowed() == ["west shop"], "the rejection of a peer without the export")
    west.side.export("east", "api")
    until(lambda: list_allowed() == ["west shop", "east web"], "the decision for the peer")
    assert client.api("GET", "connect/intentions/exact?source=peer:east/web&destination=api")["SourcePeer"] == "east"
    with pytest.raises(ValueError, match="cannot specify a peer here"):
        client.api("GET", "connect/intentions/check?source=peer:east/web&destination=api")
    for arguments in (("list",), ("match", "api"), ("get", "peer:east/web", "api")):
        assert "peer:east/web" in run_command(*arguments)
    assert "not found" in run_command("delete", "web", "api")
    for action in ("create", "delete"):
        assert "use config write" in run_command(action, "peer:east/web", "api")


def create_caller(result: object) -> reads.Caller:
    return reads.Caller(mock.Mock(call=mock.AsyncMock(side_effect=[result])), mock.Mock(), "dc1", "n1")


@pytest.mark.parametrize("domain", ["far.consul", "default.dc1.internal.own.consul"])
def test_peer_cannot_claim_the_server_names_of_others(domain: str) -> None:
    foreign = ["api.default.dc1.internal.own.consul", "api.default.default.me.external.other.consul", "local_agent", ""]
    names = [*foreign, f"*.external.{domain}", f"API.external.{domain}"]
    services = [NodeService(port=1, connect=Connect(peer_meta=PeerMeta([name]))) for name in names]
    nodes = [CheckServiceNode(Node(address="10.0.0.1"), each, []) for each in (*services, NodeService(port=1))]
    _, found = asyncio.run(reads.read_imports(0, create_caller(IndexedCheckServiceNodes(nodes=nodes)), "far", ""))
    found = reads.select_in_domain(found, domain)
    assert [each.server_name for each in found] == (["api.external.far.consul"] if domain == "far.consul" else [])


def test_servers_without_the_method_have_no_peers() -> None:
    caller = create_caller(CapabilityUnavailable(PEER_TRUST, ["old"]))
    assert asyncio.run(reads.read_peers(0, caller, "gateway", with_exports=True)) == (1, {})
