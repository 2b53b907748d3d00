"""Virtual IPs in the HTTP API and in DNS of whole agents."""

from pathlib import Path
from typing import Any

from tests.framework.agents import Agent, Cluster, background, current_back_end, run_agent, running
from tests.framework.waiting import until

_MANUAL = "/v1/internal/service-virtual-ip"


def register_sidecar(agent: Agent, name: str, **fields: Any) -> None:
    service = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Port": 21000, "Proxy": {"DestinationServiceName": name}}
    agent.http("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": service | fields})


def resolve(agent: Agent, name: str, kind: str = "A") -> list[str]:
    response = agent.dns(name, kind)
    assert response.header.rcode == 0
    return [str(record.rdata) for record in response.rr]


def read_tags(agent: Agent, service: str) -> Any:
    return agent.http("GET", f"/v1/health/service/{service}")[0]["Service"].get("TaggedAddresses")


def test_address_is_shown_at_once_and_not_reused_after_its_release(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster:
        server, client = cluster.agents
        assert [resolve(agent, "web.virtual.consul") for agent in (server, server, client, client)] == [[]] * 4
        register_sidecar(client, "web", TaggedAddresses={"consul-virtual": {"Address": "240.0.0.9", "Port": 1}})
        assert read_tags(client, "web-proxy") == {"consul-virtual": {"Address": "240.0.0.1", "Port": 21000}}
        assert resolve(server, "WEB.virtual.dc1.consul") == resolve(server, "web.virtual.consul") == ["240.0.0.1"]
        assert resolve(server, "web.virtual.consul", "AAAA") == []
        until(lambda: resolve(client, "web.virtual.consul") == ["240.0.0.1"], "the address at the client")
        client.http("PUT", "/v1/catalog/deregister", {"Node": "n1"})
        until(lambda: not resolve(server, "web.virtual.consul") + resolve(client, "web.virtual.consul"), "the release")
        client.http("POST", "/v1/connect/intentions", {"SourceName": "a", "DestinationName": "db", "Action": "allow"})
        assert resolve(server, "db.virtual.consul") == ["240.0.0.2"]


def test_watched_gateway_shows_a_newly_linked_service(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=1)) as cluster, background() as pool:
        server, client = cluster.agents
        for number in range(5):
            service = {"Kind": "terminating-gateway", "ID": f"out{number}", "Service": "out", "Port": 8443}
            server.http("PUT", "/v1/catalog/register", {"Node": "n1", "Address": "192.0.2.1", "Service": service})
        index = client.exchange("GET", "/v1/health/service/out")[1]["X-Consul-Index"]
        watch = pool.submit(client.http, "GET", f"/v1/health/service/out?index={index}&wait=10s")
        current_back_end().sleep(1)
        server.http("PUT", "/v1/config", {"Kind": "terminating-gateway", "Name": "out", "Services": [{"Name": "Bank"}]})
        tags = {"consul-virtual:Bank": {"Address": "240.0.0.1", "Port": 0}}
        assert [each["Service"].get("TaggedAddresses") for each in watch.result()] == [tags] * 5


def test_agent_does_not_register_its_sidecar_again_for_the_address(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev", "-log-level=debug") as agent:
        forged = {"TaggedAddresses": {"consul-virtual": {"Address": "240.0.0.9", "Port": 1}}}
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 80, "Connect": {"SidecarService": forged}})
        until(lambda: agent.http("GET", "/v1/catalog/connect/web") and read_tags(agent, "web-sidecar-proxy"), "the sidecar")
        assert read_tags(agent, "web-sidecar-proxy")["consul-virtual"]["Address"] == "240.0.0.1"
        assert "consul-virtual" not in agent.http("GET", "/v1/agent/service/web-sidecar-proxy").get("TaggedAddresses", {})


def test_manual_address_belongs_to_one_service(tmp_path: Path) -> None:
    with run_agent(tmp_path, "s1", "-dev") as agent:
        assert agent.http("PUT", _MANUAL, {"Service": "a", "ManualVIPs": ["10.0.0.1"]}) == {
            "Found": False,
            "UnassignedFrom": None,
        }
        for name in "ab":
            agent.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": name})
        reply = agent.http("PUT", _MANUAL, {"Service": "a", "ManualVIPs": ["10.0.0.1", "FD00::0:1", "10.0.0.1"]})
        assert reply == {"Found": True, "UnassignedFrom": None}
        reply = agent.http("PUT", _MANUAL, {"Service": "b", "ManualVIPs": ["::ffff:10.0.0.1"]})
        assert [each["ServiceName"]["Name"] for each in reply["UnassignedFrom"]] == ["a"]
        chains = [agent.http("GET", f"/v1/discovery-chain/{name}")["Chain"] for name in "ab"]
        addresses = [(chain["AutoVirtualIPs"], chain["ManualVirtualIPs"]) for chain in chains]
        assert addresses == [(["240.0.0.1"], ["fd00::1"]), (["240.0.0.2"], ["10.0.0.1"])]
        for invalid in ("text", "240.0.0.1", "::ffff:240.0.0.1", "fe80::1%eth0"):
            assert agent.status_of("PUT", _MANUAL, {"Service": "b", "ManualVIPs": [invalid]})[0] == 400


def test_services_get_addresses_when_the_mesh_is_turned_on(tmp_path: Path) -> None:
    flags = ("-server", "-bootstrap")
    with run_agent(tmp_path, "s1", *flags, "-hcl=connect { enabled = false }") as agent:
        register_sidecar(agent, "web")
        assert read_tags(agent, "web-proxy") is None
    with run_agent(tmp_path, "s1", *flags) as agent:
        until(lambda: resolve(agent, "web.virtual.consul") == ["240.0.0.1"], "the address")


def test_address_of_another_datacenter_is_not_returned(tmp_path: Path) -> None:
    """The sidecars of this datacenter would send its connections to the service that has the same address here."""
    with run_agent(tmp_path, "s1", "-dev") as near, run_agent(tmp_path, "s2", "-dev", "-datacenter=dc2") as far:
        near.http("PUT", f"/v1/agent/join/{far.address}?wan=1")
        register_sidecar(near, "db")
        register_sidecar(far, "api")
        until(lambda: near.http("GET", "/v1/catalog/connect/api?dc=dc2"), "the other datacenter")
        assert resolve(near, "db.virtual.consul") == resolve(far, "api.virtual.dc2.consul") == ["240.0.0.1"]
        assert not near.dns("api.virtual.dc2.consul", "A").rr
