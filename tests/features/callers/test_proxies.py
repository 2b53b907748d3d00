"""The stream of a proxy or gRPC client uses each service to which it may send traffic, for as long as it has that service."""

from collections.abc import Iterator, Set
from contextlib import closing
from pathlib import Path

import pytest

from tests.features.mesh.xds.dataplanes import Dataplane, register, register_sidecar
from tests.features.peering.clusters import run_peered
from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh
from tests.framework.waiting import until

from .helpers import ENABLED
from .streams import open_grpc_client

FLAGS = ("-grpc-port=8502", ENABLED, "-hcl=connect { enabled = true }")


@pytest.fixture
def mesh(tmp_path: Path) -> Iterator[Mesh]:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", ACL, *FLAGS) as agent:
        yield Mesh(agent)
        assert "Traceback" not in agent.log()


def expect(agent: Agent, open_uses: set[str], ended: Set[str] = frozenset()) -> None:
    """Wait for exactly these uses, each counted once. They have the form `SOURCE > SERVICE.DATACENTER` or `.PEER`."""
    expected = {(use, True, 1) for use in open_uses} | {(use, False, 1) for use in ended}

    def has_uses() -> bool:
        rows = agent.http("GET", f"/v1/callers?token={MANAGEMENT_TOKEN}")["Callers"]
        found = {
            (f"{row['Detail']} > {row['Service']}.{row['Peer'] or row['Datacenter']}", row["Open"], row["Count"]) for row in rows
        }
        if found != expected:
            raise ValueError(f"surplus: {found - expected}, missing: {expected - found}")
        return True

    until(has_uses, "the uses", 90)


def test_sidecar_uses_its_upstreams_and_their_targets_until_they_are_removed(mesh: Mesh) -> None:
    mesh.write("service-resolver", "alias", Redirect={"Service": "db"})
    mesh.api("POST", "query", {"Name": "nearest", "Service": {"Service": "cache"}})
    upstreams: list[dict[str, object]] = [
        {"DestinationName": "alias"},
        {"DestinationName": "far", "Datacenter": "dc2"},
        {"DestinationName": "imported", "DestinationPeer": "east"},
        {"DestinationName": "nearest", "DestinationType": "prepared_query"},
        {"DestinationName": "deleted", "DestinationType": "prepared_query"},
    ]
    upstreams = [each | {"LocalBindPort": port} for port, each in enumerate(upstreams, 1234)]
    register_sidecar(mesh, "pod", "web", Upstreams=upstreams)
    kept = {"web > alias.dc1", "web > db.dc1"}
    others = {"web > far.dc2", "web > imported.east", "web > cache.dc1", "web > deleted.dc1"}
    with closing(Dataplane(mesh.agent, "pod", mesh.create_token("web"))) as proxy:
        proxy.expect("port_value=1234")
        expect(mesh.agent, kept | others)
        register_sidecar(mesh, "pod", "web", Upstreams=upstreams[:1])
        expect(mesh.agent, kept, others)
    expect(mesh.agent, set(), kept | others)


def test_transparent_proxy_and_gateways_use_the_services_that_they_may_call(mesh: Mesh) -> None:
    for name in ("allowed", "denied", "shop", "api"):
        register_sidecar(mesh, name, name)
    register(mesh, {"Service": "legacy", "Address": "10.0.0.7", "Port": 80}, "external")
    register_sidecar(mesh, "pod", "web", Mode="transparent")
    mesh.write("service-intentions", "allowed", Sources=[{"Name": "web", "Action": "allow"}])
    mesh.write("ingress-gateway", "ingress-gateway", Listeners=[{"Port": 7001, "Services": [{"Name": "shop"}]}])
    mesh.write("terminating-gateway", "terminating-gateway", Services=[{"Name": "legacy"}])
    mesh.write("api-gateway", "api-gateway", Listeners=[{"Name": "tcp", "Port": 7002, "Protocol": "tcp"}])
    mesh.write("tcp-route", "api", Parents=[{"Name": "api-gateway"}], Services=[{"Name": "api"}])
    gateways = [f"{kind}-gateway" for kind in ("ingress", "api", "terminating", "mesh")]
    for name in gateways:
        register(mesh, {"Service": name, "Kind": name, "Address": "10.0.0.2", "Port": 8443})
    with mesh:
        for name in ("pod", *gateways):
            mesh.enter_context(closing(Dataplane(mesh.agent, name, MANAGEMENT_TOKEN))).expect("port_value")
        expect(mesh.agent, {"web > allowed.dc1", "ingress-gateway > shop.dc1", "api-gateway > api.dc1"})


def test_grpc_client_uses_its_names_and_their_targets_unless_its_token_is_unknown(mesh: Mesh) -> None:
    mesh.write("service-resolver", "db", Failover={"*": {"Service": "spare"}})
    uses = {" > db.dc1", " > spare.dc1", " > far.dc2"}
    with (
        closing(open_grpc_client(mesh.agent, "unknown", "refused")),
        closing(open_grpc_client(mesh.agent, MANAGEMENT_TOKEN, "DB", "far.service.dc2", "in:valid")),
    ):
        expect(mesh.agent, uses)
    expect(mesh.agent, set(), uses)


def test_streams_that_get_nothing_in_an_outage_are_counted(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1, flags=FLAGS)) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        proxy = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1234}]}
        client.http("PUT", "/v1/agent/service/register", {"Name": "proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy})
        server.kill()
        with closing(Dataplane(client, "proxy", "")) as sidecar, closing(open_grpc_client(client, "", "cache")):
            sidecar.poll(1)
            assert not sidecar.resources
        server.start().ready()
        expect(client, set(), {"web > db.dc1", " > cache.dc1"})


@pytest.mark.long
def test_mesh_gateway_uses_the_target_to_which_an_exported_service_redirects(tmp_path: Path) -> None:
    with run_peered(tmp_path, clients=0, flags=FLAGS) as pair:
        mesh = Mesh(pair.west.cluster.servers[0])
        register_sidecar(mesh, "db", "db")
        register(mesh, {"Service": "gateway", "Kind": "mesh-gateway", "Address": "10.0.0.2", "Port": 8443})
        mesh.write("service-resolver", "alias", Redirect={"Service": "db"})
        pair.west.export("east", "alias")
        with closing(Dataplane(mesh.agent, "gateway", "")):
            expect(mesh.agent, {"gateway > db.west"})
