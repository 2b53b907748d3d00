"""Two federated datacenters whose services have no route to each other: real Envoy on separate hosts, with a default of deny.

`web` in dc1 may call the HTTP service `api` and the TCP service `cache` in dc2, but not `db`. Only the servers reach each other,
and the mesh gateways do on a network of their own.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.framework.agents import Cluster, running
from tests.framework.features.mesh.envoy import MANAGEMENT_TOKEN, REFUSED
from tests.framework.installed_programs import needs
from tests.framework.network import Network, can_create_namespaces, network
from tests.framework.waiting import until

from .hosts import (
    FLAGS,
    INTENTIONS,
    READ_NODES,
    READ_SERVICES,
    HostedMesh,
    allow,
    create_root_settings,
    grant,
    repeating,
    wait_for,
)

pytestmark = [needs("envoy"), pytest.mark.long, pytest.mark.timeout(600)]

DC1 = SERVER_1, GATEWAY_1, WEB, SPARE = range(4)
DC2 = SERVER_2, GATEWAY_2, API, CACHE, DB = range(4, 9)
GATEWAY_PORT = 8443
UPSTREAM_PORTS = {"api": 9001, "cache": 9002, "db": 9003}
GATEWAY_RULES = (grant("write", "mesh-gateway"), READ_SERVICES, READ_NODES)
"""Sidecars have the service identity of their service."""
ACL = f"""-hcl=primary_datacenter = "dc1" acl {{ enabled = true default_policy = "deny" enable_token_replication = true
    tokens {{ initial_management = "{MANAGEMENT_TOKEN}" agent = "{MANAGEMENT_TOKEN}" replication = "{MANAGEMENT_TOKEN}" }} }}"""


class Datacenters(NamedTuple):
    near: HostedMesh
    far: HostedMesh

    def call(self, service: str, path: str = "/") -> str:
        return self.near.call(WEB, "127.0.0.1", UPSTREAM_PORTS[service], path)


def format_wan_address(host: int) -> str:
    return f"10.78.0.{host + 1}"


@contextmanager
def run_datacenter(directory: Path, hosts: Network, name: str, server: int, gateway: int) -> Iterator[HostedMesh]:
    """Run a server, and a client agent on the host of the gateway."""
    (directory / name).mkdir()
    flags = (ACL, *FLAGS, f"-datacenter={name}")
    cluster = Cluster(directory / name, 1, clients=1, flags=flags, addresses=[hosts.addresses[server]])
    cluster.servers[0].flags += (f"-retry-join-wan={hosts.addresses[SERVER_1]}", "-retry-interval-wan=1s")
    for host, agent in zip((server, gateway), cluster.agents, strict=True):
        agent.prefix, agent.address = hosts.prefix(host), hosts.addresses[host]
    with running(cluster), HostedMesh(cluster.clients[0], hosts) as mesh:
        yield mesh


@pytest.fixture(scope="module")
def shared_datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    if not can_create_namespaces():
        pytest.skip("needs the permission to create network namespaces")
    directory = tmp_path_factory.mktemp("mesh")
    with network(len(DC1) + len(DC2)) as hosts, ExitStack() as stack:
        hosts.partition(DC1[1:], DC2)
        hosts.partition([SERVER_1], DC2[1:])
        near = stack.enter_context(run_datacenter(directory, hosts, "dc1", SERVER_1, GATEWAY_1))
        gateway_token = near.create_policy_token("mesh-gateway", *GATEWAY_RULES)
        tokens = {name: near.create_token(name) for name in ("web", "spare", *UPSTREAM_PORTS)}
        for name in ("api", "spare"):
            near.write("service-defaults", name, Protocol="http")
        far = stack.enter_context(run_datacenter(directory, hosts, "dc2", SERVER_2, GATEWAY_2))
        until(lambda: far.api("GET", "acl/replication")["ReplicatedTokenIndex"], "the tokens to be replicated")
        for mesh, host in ((near, GATEWAY_1), (far, GATEWAY_2)):
            hosts.configure(host, f"address add {format_wan_address(host)}/24 dev eth0")
            addresses = (f"-address={hosts.addresses[host]}:{GATEWAY_PORT}", f"-wan-address={format_wan_address(host)}:443")
            mesh.run_envoy(host, "gateway", "-gateway=mesh", "-register", *addresses, f"-token={gateway_token}")
        upstreams = [{"DestinationName": name, "LocalBindPort": port} for name, port in UPSTREAM_PORTS.items()]
        near.add_pod(WEB, "web", tokens["web"], Upstreams=upstreams)
        near.add_pod(SPARE, "spare", tokens["spare"])
        for host, name in ((API, "api"), (CACHE, "cache"), (DB, "db")):
            far.add_pod(host, name, tokens[name])
        for mesh in (near, far):
            mesh.wait_for_proxies()
        yield Datacenters(near, far)


@pytest.fixture
def datacenters(shared_datacenters: Datacenters) -> Iterator[Datacenters]:
    near, far = shared_datacenters
    near.write("proxy-defaults", "global", MeshGateway={"Mode": "local"})
    for name in UPSTREAM_PORTS:
        near.write("service-resolver", name, Redirect={"Datacenter": "dc2"})
    for name in ("api", "cache", "spare"):
        near.write(INTENTIONS, name, Sources=allow("web"))
    near.write(INTENTIONS, "db", Sources=allow("api"))
    wait_for("api /admin web", lambda: shared_datacenters.call("api", "/admin"), 90)
    wait_for("cache /", lambda: shared_datacenters.call("cache"))
    yield shared_datacenters
    near.check_log()
    far.check_log()


def test_mode_local_passes_both_gateways(datacenters: Datacenters) -> None:
    def count_connections() -> list[int]:
        stats = (mesh.read_admin("gateway", "/stats?filter=^cluster.*dc2.*upstream_cx_total$") for mesh in datacenters)
        return [sum(map(int, text.split()[1::2])) for text in stats]

    before = count_connections()
    assert datacenters.call("cache") == "cache /"
    assert count_connections() == [count + 1 for count in before]
    datacenters.near.write("proxy-defaults", "global", MeshGateway={"Mode": "none"})
    wait_for(REFUSED, lambda: datacenters.call("cache"))


def test_mode_remote_passes_only_the_gateway_of_the_target(datacenters: Datacenters) -> None:
    near = datacenters.near
    near.write("proxy-defaults", "global", MeshGateway={"Mode": "remote"})
    wait_for(REFUSED, lambda: datacenters.call("cache"))
    near.hosts.configure(WEB, f"address add {format_wan_address(WEB)}/24 dev eth0")
    try:
        wait_for("cache /", lambda: datacenters.call("cache"))
        wait_for("api / web", lambda: datacenters.call("api"))
    finally:
        near.hosts.configure(WEB, f"address del {format_wan_address(WEB)}/24 dev eth0")


def test_critical_remote_service_fails_over(datacenters: Datacenters) -> None:
    near, far = datacenters
    targets = [{"Datacenter": "dc2"}, {"Service": "spare"}]
    near.write("service-resolver", "api", Failover={"*": {"Targets": targets}})
    until(lambda: f"{near.hosts.addresses[SPARE]}:" in near.read_admin("web", "/clusters"), "the failover target")
    wait_for("api / web", lambda: datacenters.call("api"))
    far.api("PUT", "agent/check/fail/api")
    try:
        wait_for("spare / web", lambda: datacenters.call("api"))
    finally:
        far.api("PUT", "agent/check/pass/api")
    wait_for("api / web", lambda: datacenters.call("api"))


def test_subset_of_a_remote_service_has_its_own_route(datacenters: Datacenters) -> None:
    subsets = {"all": {"Filter": 'Service.ID != ""'}, "empty": {"Filter": "Service.Meta.version == v9"}}
    near = datacenters.near
    near.write("service-resolver", "api", Subsets=subsets, Failover={"*": {"Targets": [{"Datacenter": "dc2"}]}})
    call = partial(near.call, GATEWAY_1, near.hosts.addresses[GATEWAY_1], GATEWAY_PORT, "/")
    context, name = near.create_context("web"), near.format_sni("api", "dc2")
    wait_for("api / web", lambda: call((context, f"all.{name}")))
    assert {call((context, f"{subset}.{name}")) for subset in ("empty", "unknown")} == {REFUSED}


@pytest.mark.parametrize("gateway", [GATEWAY_1, GATEWAY_2], ids=["local", "remote"])
def test_gateway_gives_no_access_that_the_intentions_deny(datacenters: Datacenters, gateway: int) -> None:
    near, far = datacenters
    host, port = (near.hosts.addresses[gateway], GATEWAY_PORT) if gateway == GATEWAY_1 else (format_wan_address(gateway), 443)

    def call(service: str, name: str, path: str = "/", header: str = "api") -> str:
        return near.call(GATEWAY_1, host, port, path, (near.create_context(service), name), Host=header)

    api, db = (near.format_sni(name, "dc2") for name in ("api", "db"))
    wait_for("db /", lambda: call("api", db))
    assert call("web", api, header=db) == "api / web"
    permissions = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}, {"Action": "allow", "HTTP": {"PathPrefix": "/"}}]
    near.write(INTENTIONS, "api", Sources=[{"Name": "web", "Permissions": permissions}])
    wait_for("403", lambda: call("web", api, "/admin"))
    with far.unreached("api", "cache", "db"):
        assert {datacenters.call("db"), call("web", db), call("", db), call("", api)} == {REFUSED}
        assert call("spare", api) == "403"
        assert near.call(GATEWAY_1, host, port, Host=api) == REFUSED
        assert {call("web", api, path) for path in ("/%61dmin", "/x/%2e%2e/admin", "/x/../admin")} == {"403"}
        unknown = ("", "local_agent", "self_admin", f"x.{api}", near.format_sni("api", "dc3"), api.partition(".default.")[2])
        assert {call("web", name) for name in unknown} == {REFUSED}


@pytest.mark.parametrize("name", ["local_agent", "self_admin", "consul", "plain"])
def test_gateway_connects_only_to_proxies(datacenters: Datacenters, name: str) -> None:
    """The gateway checks no certificate, so any other target would be open to all clients."""
    far = datacenters.far
    far.api("PUT", "agent/service/register", {"Name": "plain", "Address": far.hosts.addresses[DB], "Port": 8080})
    until(lambda: far.api("GET", "catalog/service/plain"), "the service to be in the catalog")

    def count_connections() -> int:
        return sum(map(int, far.read_admin("gateway", "/stats?filter=^cluster.*upstream_cx_total$").split()[1::2]))

    before = count_connections()
    for sni in (name, far.format_sni(name, "dc2")):
        assert far.call(GATEWAY_1, format_wan_address(GATEWAY_2), 443, tls=(far.create_context(), sni)) == REFUSED
    assert count_connections() == before


def test_rotation_of_the_root_fails_no_request_between_datacenters(datacenters: Datacenters) -> None:
    near, far = datacenters
    before = [(mesh, name, mesh.list_leaf_serials(name)) for mesh, name in ((near, "web"), (far, "api"), (far, "cache"))]
    with repeating(partial(datacenters.call, "api"), partial(datacenters.call, "cache")) as results:
        near.api("PUT", "connect/ca/configuration", create_root_settings())
        until(lambda: all(old and old.isdisjoint(mesh.list_leaf_serials(name)) for mesh, name, old in before), "new leaves", 120)
    assert results.keys() == {"api / web", "cache /"}, results
