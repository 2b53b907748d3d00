"""Traffic through real Envoy proxies that are only in the catalog, and get their configuration from a server."""

import json
import subprocess
from pathlib import Path

from discovery.features.mesh.envoy.bootstrap import Bootstrap, build_bootstrap, parse_address
from tests.framework.agents import run_agent
from tests.framework.features.mesh.envoy import ACL, Mesh, new_port
from tests.framework.installed_programs import find, needs

from .dataplanes import NODE, register

pytestmark = needs("envoy")


def start_sidecar(mesh: Mesh, name: str, **proxy: object) -> None:
    address = mesh.agent.address
    service = {"ID": f"{name}-1", "Service": f"{name}-sidecar-proxy", "Kind": "connect-proxy", "Address": address}
    register(mesh, {**service, "Port": new_port(), "Proxy": {"DestinationServiceName": name, **proxy}})
    inputs = Bootstrap(
        proxy_id=f"{name}-1", service=name, datacenter="dc1", token=mesh.create_token(name), config={}, environment={},
        agent_address=parse_address(f"{address}:8502"), agent_tls=None,
        admin_address=parse_address(f"{address}:{new_port()}"), admin_logs=[], prometheus_path="/metrics",
    )  # fmt: skip
    bootstrap = build_bootstrap(inputs)
    bootstrap["node"]["metadata"]["node_name"] = NODE
    command = [str(find("envoy")), "--config-yaml", json.dumps(bootstrap), "--concurrency", "1", "--disable-hot-restart"]
    with mesh.agent.log_file.with_name(f"envoy-{name}.log").open("ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    mesh.callback(mesh.enter_context(process).kill)


def test_intention_allows_and_then_denies_a_request(tmp_path: Path) -> None:
    with run_agent(tmp_path, "server", "-dev", ACL) as agent, Mesh(agent) as mesh:
        mesh.write("service-defaults", "db", Protocol="http")
        mesh.write("service-intentions", "db", Sources=[{"Name": "web", "Action": "allow"}])
        start_sidecar(mesh, "db", LocalServicePort=mesh.start_http_server("db"))
        start_sidecar(mesh, "web", Upstreams=[mesh.upstream("db", port := new_port())])
        mesh.expect("db", port)
        mesh.write("service-intentions", "db", Sources=[{"Name": "web", "Action": "deny"}])
        mesh.expect("403", port)
        assert not mesh.api("GET", "agent/services")
        assert "Traceback" not in agent.log()
