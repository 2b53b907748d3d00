"""Smoke test of a cluster: services and keys before and after the loss of the leader."""

from functools import partial

from tests.framework.agents import Agent, Cluster, running
from tests.framework.waiting import until


def finds_ports(agent: Agent, expected: set[int]) -> bool:
    """Return whether DNS and HTTP both give the healthy instances of `web` with exactly these ports."""
    by_dns = {record.rdata.port for record in agent.dns("web.service.consul", "SRV").rr}
    by_http = {entry["Service"]["Port"] for entry in agent.http("GET", "/v1/health/service/web?passing")}
    return by_dns == by_http == expected


def wait_for_ports(agents: list[Agent], expected: set[int]) -> None:
    for agent in agents:
        until(partial(finds_ports, agent, expected), f"{agent.name} to find the ports {expected}")


def register(agent: Agent, port: int) -> None:
    check = {"TTL": "1h", "Status": "passing"}
    agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "ID": f"web-{port}", "Port": port, "Check": check})


def run_main_job(cluster: Cluster) -> None:
    """Start three servers and a client agent, and use services and keys before and after the loss of the leader."""
    with running(cluster):
        client = cluster.clients[0]
        register(client, 8001)
        assert client.put("greeting", b"hello")
        wait_for_ports(cluster.agents, {8001})

        leader = cluster.leader()
        leader.kill()
        survivors = [agent for agent in cluster.agents if agent is not leader]
        register(client, 8002)
        wait_for_ports(survivors, {8001, 8002})
        assert until(lambda: client.get("greeting", "&consistent"), "a consistent read") == b"hello"

        client.http("PUT", "/v1/agent/check/fail/service:web-8001")
        wait_for_ports(survivors, {8002})

        leader.start().ready()
        wait_for_ports([leader], {8002})
        leader.wait_for_value("greeting", b"hello")
