"""The xDS stream and `connect envoy` with an agent in development mode: access control, limits and rejections."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest

from discovery.features.mesh.commands.connect_envoy import ENVOY
from discovery.features.mesh.xds.messages import CLUSTERS, ENDPOINTS, LISTENERS, SECRETS
from tests.framework.agents import Agent
from tests.framework.features.mesh.envoy import ACL, MANAGEMENT_TOKEN, Mesh, subscribe
from tests.framework.features.mesh.protections import storing_protections
from tests.framework.installed_programs import find, needs
from tests.framework.waiting import until

WEB = "web-sidecar-proxy"
WITHOUT_EXTRA = "import sys, runpy; sys.modules.update(envoy=None, xds=None); runpy.run_module('discovery', run_name='__main__')"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    with storing_protections(), Mesh(Agent(tmp_path_factory.mktemp("xds"), "dev", "-dev", ACL)) as mesh:
        mesh.callback(mesh.agent.kill)
        mesh.agent.start().ready()
        mesh.add_service("web", Upstreams=[mesh.upstream("db", 1234), mesh.upstream("api", 1235)])
        mesh.add_service("db", Config={"envoy_local_cluster_json": "{}"})
        yield mesh
        assert "Traceback" not in mesh.agent.log()


def run_command(mesh: Mesh, *flags: str) -> int:
    mode = () if "-bootstrap=false" in flags else ("-bootstrap",)
    return ENVOY([f"-http-addr={mesh.agent.address}:8500", f"-token={MANAGEMENT_TOKEN}", *mode, *flags])


def assert_refused(agent: Agent, proxy_id: str, token: str, error: str) -> None:
    with subscribe(agent, proxy_id, SECRETS, token) as (_, responses), pytest.raises(grpc.RpcError, match=error):
        next(responses)


def test_pitfall_token_needs_write_access_to_the_service(mesh: Mesh) -> None:
    assert_refused(mesh.agent, WEB, "", "PERMISSION_DENIED")
    assert_refused(mesh.agent, WEB, "unknown", "UNAUTHENTICATED")
    assert_refused(mesh.agent, WEB, mesh.create_token("db"), "service:write")


def test_pitfall_missing_read_access_to_upstreams_is_logged(mesh: Mesh) -> None:
    mesh.write("service-intentions", "*", Sources=[{"Name": "everywhere", "Action": "allow"}])
    mesh.api("PUT", "acl/policy", {"Name": "few", "Rules": 'service "web" { policy = "write" } service "db" { policy = "read" }'})
    token = mesh.api("PUT", "acl/token", {"Policies": [{"Name": "few"}]})["SecretID"]
    with subscribe(mesh.agent, WEB, LISTENERS, token) as (_, responses):
        assert b"/svc/everywhere" in next(responses).resources[0].resource.value
        until(lambda: "db has no instance that the token of the proxy may read" in mesh.agent.log(), "the warning")
        assert "lacks permission 'service:read'" in mesh.agent.log()


def test_hidden_target_of_a_redirect_has_no_instances(mesh: Mesh) -> None:
    rules = 'service "caller" { policy = "write" } service "alias" { policy = "read" }'
    mesh.api("PUT", "acl/policy", {"Name": "caller", "Rules": rules})
    token = mesh.api("PUT", "acl/token", {"Policies": [{"Name": "caller"}]})["SecretID"]
    mesh.write("service-resolver", "alias", Redirect={"Service": "hidden"})
    proxy = {"DestinationServiceName": "caller", "Upstreams": [{"DestinationName": "alias", "LocalBindPort": 1}]}
    mesh.api("PUT", "agent/service/register", {"ID": "p", "Name": "caller", "Kind": "connect-proxy", "Port": 2, "Proxy": proxy})
    with subscribe(mesh.agent, "p", ENDPOINTS, token) as (_, responses):
        assert any("hidden." in resource.name for resource in next(responses).resources)


def test_deleted_token_ends_the_stream(mesh: Mesh) -> None:
    token = mesh.api("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    with subscribe(mesh.agent, WEB, SECRETS, token["SecretID"]) as (_, responses):
        assert {resource.name for resource in next(responses).resources} == {"leaf", "roots"}
        mesh.api("DELETE", f"acl/token/{token['AccessorID']}")
        with pytest.raises(grpc.RpcError, match="UNAUTHENTICATED"):
            next(responses)


def test_idle_stream_ends_when_its_token_loses_write_access(mesh: Mesh) -> None:
    reads = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
    policy = mesh.api("PUT", "acl/policy", {"Name": "shrinks", "Rules": reads + ' service "web" { policy = "write" }'})
    token = mesh.api("PUT", "acl/token", {"Policies": [{"Name": "shrinks"}]})["SecretID"]
    with subscribe(mesh.agent, WEB, SECRETS, token) as (_, responses):
        next(responses)
        mesh.api("PUT", f"acl/policy/{policy['ID']}", {"Name": "shrinks", "Rules": reads})
        with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
            next(responses)


@pytest.mark.parametrize(
    ("proxy_id", "error"),
    [
        ("", "node.id is empty"),
        ("web", "not a proxy"),
        pytest.param("x" * 2**22, "RESOURCE_EXHAUSTED", id="large"),
    ],
)
def test_stream_of_an_unusable_proxy_is_refused(mesh: Mesh, proxy_id: str, error: str) -> None:
    assert_refused(mesh.agent, proxy_id, MANAGEMENT_TOKEN, error)


def test_missing_prepared_query_delays_no_removal_of_a_listener(mesh: Mesh) -> None:
    missing = mesh.upstream("missing", 1237, DestinationType="prepared_query")
    mesh.add_service("asks", Upstreams=[missing, mesh.upstream("db", 1236)])
    with subscribe(mesh.agent, "asks-sidecar-proxy", LISTENERS, MANAGEMENT_TOKEN) as (requests, responses):
        response = next(responses)
        (listener,) = (each.name for each in response.resources if each.name.endswith(":1236"))
        mesh.add_service("asks", Upstreams=[missing])
        while listener not in response.removed_resources:
            requests.put(DeltaDiscoveryRequest(type_url=LISTENERS, response_nonce=response.nonce))
            response = next(responses)


def test_stream_waits_for_a_registration_with_many_upstreams(mesh: Mesh) -> None:
    with subscribe(mesh.agent, "late-sidecar-proxy", CLUSTERS, MANAGEMENT_TOKEN) as (requests, responses):
        until(lambda: "late-sidecar-proxy" in mesh.agent.log(), "the stream")
        mesh.add_service("late", Upstreams=[mesh.upstream(f"s{number}", 2000 + number) for number in range(150)])
        names: set[str] = set()
        while len(names) < 151:
            response = next(responses)
            names |= {resource.name for resource in response.resources}
            requests.put(DeltaDiscoveryRequest(type_url=CLUSTERS, response_nonce=response.nonce, error_detail={"message": "odd"}))
        until(lambda: "error=odd" in mesh.agent.log(), "the rejection in the log")


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("-gateway=other", "Gateway must be one of"),
        ("-gateway=mesh -register -expose-servers", "servers federate directly"),
        ("-mesh-gateway", "0 matching services of the kind mesh-gateway"),
        ("-gateway=terminating -register -address=host.example:1", "not an IP address"),
        ("-sidecar-for=db", "envoy_local_cluster_json is not supported"),
        ("-gateway=ingress", "Pass -register"),
        ("-sidecar-for=web -admin-bind=a", "expected host:port"),
        ("-sidecar-for=web -bootstrap=false -envoy-binary=missing", "Install Envoy"),
        ("-sidecar-for=web -envoy-version=1.9.0", "expected 1.37 or later"),
        ("", "No proxy ID specified"),
    ],
)
def test_command_explains_its_refusal(mesh: Mesh, capsys: pytest.CaptureFixture[str], flags: str, error: str) -> None:
    assert run_command(mesh, *flags.split()) == 1
    assert error in capsys.readouterr().err


@pytest.mark.parametrize(
    ("version", "error"),
    [("1.36.4", "Envoy 1.36.4 cannot hide"), ("1.37.0", "No proxy ID"), ("2.0.0-dev", "No proxy ID"), ("", "No proxy ID")],
)
def test_command_refuses_an_old_envoy(
    mesh: Mesh, capsys: pytest.CaptureFixture[str], tmp_path: Path, version: str, error: str
) -> None:
    program = tmp_path / "envoy"
    program.write_text(f"#!/bin/sh\necho $0 version: 0bad8280/{version}/Clean/RELEASE/BoringSSL")
    program.chmod(0o700)
    assert run_command(mesh, "-bootstrap=false", f"-envoy-binary={program}") == 1
    assert error in capsys.readouterr().err


@pytest.mark.parametrize(("wan_port", "expected"), [(8443, {"0.0.0.0:8443"}), (443, {"0.0.0.0:8443", "127.0.0.9:443"})])
def test_mesh_gateway_on_all_addresses_listens_on_its_wan_port(mesh: Mesh, wan_port: int, expected: set[str]) -> None:
    assert run_command(mesh, "-gateway=mesh", "-register", f"-wan-address=127.0.0.9:{wan_port}") == 0
    try:
        with subscribe(mesh.agent, "mesh-gateway", LISTENERS, MANAGEMENT_TOKEN) as (_, responses):
            assert {each.name.partition(":")[2] for each in next(responses).resources} == expected
    finally:
        mesh.api("PUT", "agent/service/deregister/mesh-gateway")


@needs("envoy")
def test_envoy_accepts_the_bootstrap_with_all_settings(mesh: Mesh, capsys: pytest.CaptureFixture[str]) -> None:
    config = {
        "envoy_stats_bind_addr": ":9102",
        "envoy_statsd_url": "udp://127.0.0.1:8125",
        "envoy_dogstatsd_url": "unix:///run/statsd",
        "envoy_stats_tags": ["team=a", "canary"],
        "envoy_stats_flush_interval": "1m",
        "envoy_extra_static_clusters_json": '{"name": "a"}, {"name": "b"}',
    }
    with mesh.entry("proxy-defaults", "global", Config=config):
        assert run_command(mesh, "-sidecar-for=web", "-grpc-addr=unix:///run/grpc") == 0
    bootstrap = capsys.readouterr().out
    assert len(json.loads(bootstrap)["stats_sinks"]) == 2
    result = subprocess.run(
        [str(find("envoy")), "--mode", "validate", "--config-yaml", bootstrap], capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert "deprecated" not in result.stderr


def test_agent_and_command_name_the_missing_extra(tmp_path: Path) -> None:
    with Mesh(Agent(tmp_path, "plain", "-dev")) as mesh:
        mesh.agent.program = [sys.executable, "-c", WITHOUT_EXTRA]
        mesh.callback(mesh.agent.kill)
        assert_refused(mesh.agent.start().ready(), WEB, "", "pip install .*xds-protos")
        assert "pip install 'xds-protos" in subprocess.run(mesh.command(), capture_output=True, text=True).stderr
