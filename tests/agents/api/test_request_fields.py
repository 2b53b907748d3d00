"""Fields of Consul 1.10 to 2.1 in requests and files. Source: structs and tests of the Go client, version 1.34."""

from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import pytest

from tests.framework.agents import Agent
from tests.framework.waiting import until

CONFIG = """
locality { region = "eu" zone = "eu-1" }
service {
  name = "shop"
  ports { name = "http" port = 80 default = true }
  ports { name = "Admin" port = 81 }
  locality { region = "eu" zone = "eu-2" }
  ai { role = "ai-agent" agent { mcp { hitl { port = 7 } } } }
  connect { sidecar_service { proxy {
    mode = "transparent"
    access_logs { json_format = "{}" }
    upstreams { destination_name = "db" local_bind_socket_path = "/run/db" }
    upstreams { destination_name = "db" destination_port = "admin" local_bind_socket_path = "/run/admin" }
  } } }
}
"""
HTTP_PORT = {"Name": "http", "Port": 80, "Default": True}
PORTS = [HTTP_PORT, {"Name": "Admin", "Port": 81, "Default": False}]
REGISTER = "/v1/agent/service/register"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("agent"), "dev", "-dev", "-hcl", CONFIG).start()
    try:
        agent.ready()
        yield agent
    finally:
        agent.kill()


def register_in_catalog(agent: Agent, node: str, **fields: object) -> None:
    agent.http("PUT", "/v1/catalog/register", {"Node": node, "Address": "10.0.0.1", **fields})


def resolve_ports(agent: Agent, name: str) -> list[int]:
    return [record.rdata.port for record in agent.dns(f"{name}.service.consul", "SRV").rr]


def test_fields_from_file_reach_catalog(agent: Agent) -> None:
    (instance,) = agent.http("GET", "/v1/health/service/shop")
    service = instance["Service"]
    assert instance["Node"]["Locality"] == {"Region": "eu", "Zone": "eu-1"}
    assert (service["Port"], service["Ports"], service["Locality"]["Zone"]) == (80, PORTS, "eu-2")
    assert service["AI"] == {"Role": "ai-agent", "Agent": {"MCP": {"HITL": {"Port": 7}}}}
    assert agent.http("GET", "/v1/catalog/service/shop")[0]["ServicePorts"] == PORTS


def test_sidecar_inherits_ports_and_locality(agent: Agent) -> None:
    sidecar = agent.http("GET", "/v1/agent/service/shop-sidecar-proxy")
    proxy = sidecar["Proxy"]
    assert (sidecar["Locality"]["Zone"], proxy["LocalServicePort"], proxy["LocalServicePorts"]) == ("eu-2", 80, PORTS)
    assert (proxy["Mode"], proxy["AccessLogs"]) == ("transparent", {"JSONFormat": "{}"})
    assert [upstream["LocalBindSocketPath"] for upstream in proxy["Upstreams"]] == ["/run/db", "/run/admin"]


def test_sidecar_connects_to_socket_of_service(agent: Agent) -> None:
    scope = {"Namespace": "default", "Partition": ""}
    agent.http("PUT", REGISTER, {"Name": "unix", "SocketPath": "/run/s", "Connect": {"SidecarService": scope}, **scope})
    proxy = agent.http("GET", "/v1/agent/service/unix-sidecar-proxy")["Proxy"]
    assert (proxy["LocalServiceSocketPath"], proxy.get("LocalServiceAddress")) == ("/run/s", None)


@pytest.mark.parametrize(
    ("name", "ports"), [("shop", [80]), ("http.port.shop", [80]), ("admin.port.shop", [81]), ("x.port.shop", [])]
)
def test_dns_returns_named_port(agent: Agent, name: str, ports: list[int]) -> None:
    assert resolve_ports(agent, name) == ports


def test_dns_finds_tag_that_ends_with_port(agent: Agent) -> None:
    register_in_catalog(agent, "tagged", Service={"Service": "old", "Port": 5, "Tags": ["a.port"]})
    assert resolve_ports(agent, "a.port.old") == [5]


def test_filter_skips_nodes_without_locality(agent: Agent) -> None:
    register_in_catalog(agent, "nowhere")
    register_in_catalog(agent, "west", Locality={"Region": "us"})
    assert [node["Node"] for node in agent.http("GET", "/v1/catalog/nodes?filter=" + quote("Locality.Region == us"))] == ["west"]


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Ports": PORTS, "Port": 1}, "with Ports cannot have"),
        ({"Ports": PORTS, "SocketPath": "/s"}, "with Ports cannot have"),
        ({"Ports": PORTS[1:]}, "must be marked as Default"),
        ({"Ports": [HTTP_PORT, HTTP_PORT]}, "has to be unique"),
        ({"Ports": [HTTP_PORT | {"Port": 65536}]}, "but is 65536"),
        ({"Partition": "other"}, 'unknown field "Partition"'),
        ({"Locality": {"Rack": ""}}, 'unknown field "Rack"'),
        ({"Kind": "connect-proxy", "Proxy": {"Mode": "x"}}, "Invalid Proxy Mode"),
    ],
)
def test_invalid_service_is_refused(agent: Agent, fields: dict[str, Any], text: str) -> None:
    status, _, body = agent.status_of("PUT", REGISTER, {"Name": "bad", **fields})
    assert status == 400
    assert text in body.decode()


@pytest.mark.parametrize(("count", "status"), [(128, 200), (129, 413)])
def test_transaction_allows_128_operations(agent: Agent, count: int, status: int) -> None:
    assert agent.status_of("PUT", "/v1/txn", [{"KV": {"Verb": "set", "Key": "k", "Partition": ""}}] * count)[0] == status


@pytest.mark.parametrize(("port", "status"), [(0, 200), (80, 200), (81, 409)])
def test_transaction_requires_port_to_be_default_port(agent: Agent, port: int, status: int) -> None:
    register_in_catalog(agent, "txn")
    operation = {"Verb": "set", "Node": "txn", "Service": {"Service": "multi", "Port": port, "Ports": PORTS}}
    assert agent.status_of("PUT", "/v1/txn", [{"Service": operation}])[0] == status


def test_template_fills_failover_targets(agent: Agent) -> None:
    service = {"Service": "none", "Failover": {"Targets": [{"Datacenter": "${name.suffix}"}]}}
    agent.http("POST", "/v1/query", {"Name": "in-", "Template": {"Type": "name_prefix_match"}, "Service": service})
    failover = agent.http("GET", "/v1/query/in-dc2/explain")["Query"]["Service"]["Failover"]
    assert failover["Targets"] == [{"Peer": "", "Datacenter": "dc2"}]


def test_failover_targets_exclude_nearest_datacenters(agent: Agent) -> None:
    service = {"Service": "none", "Failover": {"NearestN": 1, "Targets": [{"Datacenter": "dc2"}]}}
    assert b"Targets cannot be populated" in agent.status_of("POST", "/v1/query", {"Name": "both", "Service": service})[2]


@pytest.mark.effect_of("catalog-check/Definition.SessionName")
def test_session_check_shows_whether_session_exists(agent: Agent) -> None:
    register_in_catalog(agent, "job", Check={"CheckID": "c", "Type": "session", "Definition": {"SessionName": "lead"}})
    session = agent.http("PUT", "/v1/session/create", {"Node": "job", "Name": "lead", "NodeChecks": ["c"]})["ID"]
    agent.http("PUT", "/v1/session/create", {"Node": "job", "Name": "dependent", "NodeChecks": ["c"]})
    assert agent.http("GET", "/v1/health/node/job")[0]["Status"] == "passing"
    agent.http("PUT", f"/v1/session/destroy/{session}")
    assert agent.http("GET", "/v1/health/node/job")[0]["Status"] == "critical"
    assert agent.http("GET", "/v1/session/node/job") == []


def test_interval_and_timeout_of_a_check_reach_the_catalog(agent: Agent) -> None:
    agent.http("PUT", REGISTER, {"Name": "timed", "Check": {"TCP": "127.0.0.1:1", "Interval": "90s", "Timeout": "2s"}})
    (stored,) = until(lambda: agent.http("GET", "/v1/health/checks/timed"), "the check in the catalog")
    for check in (stored, agent.http("GET", "/v1/agent/checks")["service:timed"]):
        assert (check["Interval"], check["Timeout"]) == ("1m30s", "2s")


def test_another_interval_alone_does_not_change_a_check(agent: Agent) -> None:
    """A server may have lost these fields with an earlier release, and all servers must have the same indexes."""
    versions = []
    for interval in ("", "10s"):
        register_in_catalog(agent, "same-index", Check={"Name": "c", "Interval": interval})
        versions.append(agent.http("GET", "/v1/health/node/same-index"))
    assert versions[0] == versions[1]


def test_entry_can_be_written_back_and_its_hash_follows_its_content(agent: Agent) -> None:
    def write(entry: dict[str, Any]) -> Any:
        agent.http("PUT", "/v1/config", entry)
        return agent.http("GET", "/v1/config/service-defaults/hashed")

    first = write({"Kind": "service-defaults", "Name": "hashed", "UpstreamConfig": {"Defaults": {"Protocol": "http"}}})
    assert (first["TransparentProxy"], first["UpstreamConfig"]["Defaults"]["MeshGateway"]) == ({}, {})
    second = write(first)
    assert write(second)["Hash"] == second["Hash"]
    assert write(second | {"Protocol": "grpc"})["Hash"] != second["Hash"]
