"""Registrations of gateways as they are usual for Consul, and what Envoy does with their settings."""

import json
import re
from collections.abc import Iterator

import pytest
from google.protobuf.json_format import MessageToJson

from discovery.features.mesh.xds.messages import CLUSTERS, LISTENERS
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import Mesh, add_external, new_port, subscribe
from tests.framework.installed_programs import needs
from tests.framework.waiting import until

OTHER = {"other": {"Address": "127.0.0.9", "Port": 9}}


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with Mesh(Agent(tmp_path_factory.mktemp("gateways"), "dev", "-dev")) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        yield mesh
        assert "Traceback" not in mesh.agent.log()


def register(mesh: Mesh, kind: str, name: str, port: int = 0, **proxy: object) -> None:
    service = {"Kind": f"{kind}-gateway", "Name": name, "Address": mesh.agent.address, "Port": port, "Proxy": proxy}
    mesh.api("PUT", "agent/service/register", service)


def read_resources(mesh: Mesh, proxy_id: str, kind: str) -> dict[str, str]:
    with subscribe(mesh.agent, proxy_id, kind) as (_, responses):
        return {each.name: MessageToJson(each.resource) for each in next(responses).resources}


def test_api_gateway_needs_no_port(mesh: Mesh) -> None:
    mesh.api("PUT", "agent/service/register", {"Kind": "api-gateway", "Name": "portless", "Check": {"TTL": "1h"}})
    mesh.api("PUT", "agent/check/pass/service:portless")
    [instance] = until(lambda: mesh.api("GET", "health/service/portless?passing"), "the sync")
    assert not instance["Service"].get("Port")
    assert "service:portless" in [check["CheckID"] for check in instance["Checks"]]
    entry = {"Node": "n1", "Address": "192.0.2.1", "Service": {"Kind": "api-gateway", "Service": "remote"}}
    with pytest.raises(ValueError, match="Missing service registration"):
        mesh.api("PUT", "catalog/register", entry | {"Check": {"Name": "up", "ServiceID": "unknown"}})
    assert mesh.api("GET", "catalog/service/remote") == []
    mesh.api("PUT", "catalog/register", entry)
    assert len(mesh.api("GET", "catalog/service/remote")) == 1


@pytest.mark.parametrize("prefix", ["envoy_gateway_", "envoy_mesh_gateway_"])
@pytest.mark.parametrize(
    ("config", "ports"),
    [
        ({"no_default_bind": True, "bind_addresses": OTHER}, {"9"}),
        ({"no_default_bind": "false", "bind_addresses": [OTHER]}, {"9", "8443"}),
        ({"no_default_bind": "true", "bind_tagged_addresses": True}, {"8443"}),
        ({"no_default_bind": 1, "bind_tagged_addresses": "false"}, set()),
    ],
    ids=str,
)
def test_gateway_reads_all_spellings_of_its_addresses(mesh: Mesh, prefix: str, config: dict, ports: set[str]) -> None:
    register(mesh, "mesh", "bound", 8443, Config={prefix + key: value for key, value in config.items()})
    assert {name.rpartition(":")[2] for name in read_resources(mesh, "bound", LISTENERS)} == ports
    assert "has no effect" not in mesh.agent.log()


@pytest.mark.parametrize("kind", ["mesh", "terminating"])
def test_gateway_connects_with_its_own_timeout(mesh: Mesh, kind: str) -> None:
    add_external(mesh, "slow")
    mesh.write("terminating-gateway", "slow-terminating", Services=[{"Name": "slow"}])
    for each in ("terminating", "mesh"):
        register(mesh, each, f"slow-{each}", 8443, Config={"connect_timeout_ms": 42_000})
    until(lambda: '"connectTimeout": "42s"' in "".join(read_resources(mesh, f"slow-{kind}", CLUSTERS).values()), "the timeout")


def test_invalid_number_does_not_close_a_gateway(mesh: Mesh) -> None:
    register(mesh, "mesh", "mistyped", 8443, Config={"connect_timeout_ms": "5s"})
    assert read_resources(mesh, "mistyped", LISTENERS)
    until(lambda: "a setting is ignored: connect_timeout_ms" in mesh.agent.log(), "the warning")


@pytest.mark.parametrize(("own", "is_overridden"), [("", False), ("local", True)])
def test_only_the_registration_of_a_gateway_overrides_the_mode_of_a_service(mesh: Mesh, own: str, is_overridden: bool) -> None:
    mesh.write("service-defaults", "pay", MeshGateway={"Mode": "remote"})
    mesh.write("service-resolver", "pay", Redirect={"Datacenter": "dc2"})
    mesh.write("ingress-gateway", "shop", Listeners=[{"Port": 80, "Services": [{"Name": "pay"}]}])
    with mesh.entry("proxy-defaults", "global", MeshGateway={"Mode": "local"}):
        register(mesh, "ingress", "shop", MeshGateway={"Mode": own})
        [cluster] = until(lambda: read_resources(mesh, "shop", CLUSTERS), "the cluster")
    # The cluster of a chain whose mode is overridden has a hash before its name.
    assert cluster.startswith("pay.") is not is_overridden


@pytest.mark.parametrize("kind", ["api", "ingress"])
def test_grpc_listener_of_a_gateway_counts_calls(mesh: Mesh, kind: str) -> None:
    mesh.write("service-defaults", "rpc", Protocol="grpc")
    fields = {"Name": "rpc"} if kind == "api" else {"Services": [{"Name": "rpc"}]}
    mesh.write(f"{kind}-gateway", f"rpc-{kind}", Listeners=[{"Port": 80, "Protocol": "grpc", **fields}])
    register(mesh, kind, f"rpc-{kind}")
    [listener] = read_resources(mesh, f"rpc-{kind}", LISTENERS).values()
    assert "envoy.filters.http.grpc_stats" in listener


def test_terminating_gateway_warns_about_an_instance_with_a_sidecar(mesh: Mesh) -> None:
    mesh.add_service("moving")
    add_external(mesh, "staying")
    mesh.write("terminating-gateway", "partial", Services=[{"Name": "moving"}, {"Name": "staying"}])
    register(mesh, "terminating", "partial", 8443)
    with subscribe(mesh.agent, "partial", CLUSTERS) as (_, responses):
        next(responses)
        until(lambda: "instances of moving that have a sidecar" in mesh.agent.log(), "the warning")
    assert "instances of staying" not in mesh.agent.log()


@needs("envoy")
@pytest.mark.parametrize("kind", ["api", pytest.param("ingress", marks=pytest.mark.long)])
def test_gateway_trusts_only_a_declared_load_balancer(mesh: Mesh, kind: str) -> None:
    port, name, service = new_port(), f"edge-{kind}", f"site{kind}"
    mesh.write("service-defaults", service, Protocol="http")
    add_external(mesh, service)
    mesh.write("terminating-gateway", f"exit-{kind}", Services=[{"Name": service}])
    register(mesh, "terminating", f"exit-{kind}", new_port())
    if kind == "api":
        mesh.write("api-gateway", name, Listeners=[{"Name": "http", "Port": port, "Protocol": "http"}])
        mesh.write("http-route", name, Parents=[{"Name": name}], Rules=[{"Services": [{"Name": service}]}])
    else:
        listener = {"Port": port, "Protocol": "http", "Services": [{"Name": service, "Hosts": ["*"]}]}
        mesh.write("ingress-gateway", name, Listeners=[listener])
    register(mesh, kind, name)
    for proxy in (name, f"exit-{kind}"):
        mesh.start_envoy(proxy, f"-proxy-id={proxy}")

    def read_headers() -> dict[str, str]:
        sent = {"X-Forwarded-Proto": "https", "X-Forwarded-For": "203.0.113.9", "X-Envoy-Upstream-Rq-Timeout-Ms": "99000"}
        return json.loads(mesh.get(port, "/headers", **sent))

    mesh.expect(service, port)
    seen = read_headers()
    assert seen["x-forwarded-proto"] == "http"
    # For a client on loopback, Envoy adds an address of the machine, which is 127.0.0.1 only if it has no other one.
    assert re.fullmatch(r"203\.0\.113\.9,[\d.]+", seen["x-forwarded-for"])
    register(mesh, kind, name, Config={"envoy_gateway_trusted_hops": 1})
    until(lambda: read_headers()["x-forwarded-proto"] == "https", "the trust")
    seen = until(read_headers, "the headers")
    assert seen["x-forwarded-for"] == "203.0.113.9"
    assert "99000" not in seen.values()
    assert "has no effect" not in mesh.agent.log()
