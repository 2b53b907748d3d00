"""Lookups of a service with `prefer_zone`, at client agents in three zones."""

import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.command_line import run_in_process
from tests.framework.waiting import until

SERVICE = {"Name": "web", "Port": 80, "Meta": {"prefer_zone": "true"}, "Check": {"TTL": "100h", "Status": "passing"}}


def set_zone(agent: Agent, zone: str) -> Path:
    path = agent.log_file.with_suffix(".hcl")
    path.write_text(f'node_meta {{ zone = "{zone}" }}')
    return path


def look_up(agent: Agent) -> set[str]:
    return {str(record.rdata) for record in agent.dns("web.service.consul").rr}


def expect(agent: Agent, *instances: Agent) -> None:
    names = [each.name for each in instances]
    until(lambda: look_up(agent) == {each.address for each in instances}, f"{agent.name} to return {names}")


def read_status(agent: Agent) -> str:
    result = run_in_process("status", "web", address=f"{agent.address}:8500")
    assert result.code == 0, result
    return result.out


def knows_all_instances(agent: Agent) -> bool:
    return "1 of 3" in read_status(agent)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Run a server in the zone `a`, and a client with an instance of `web` in each of the zones `a`, `b` and `c`."""
    cluster = Cluster(tmp_path, 1, clients=3, flags=['-hcl=leave_on_terminate = false dns_config { serve_stale_for = "72h" }'])
    for agent, zone in zip(cluster.agents, "aabc", strict=True):
        agent.flags += (f"-config-file={set_zone(agent, zone)}",)
    with running(cluster):
        for client in cluster.clients:
            client.http("PUT", "/v1/agent/service/register", SERVICE)
        expect(cluster.servers[0], *cluster.clients)
        for client in cluster.clients:
            until(partial(knows_all_instances, client), "all instances")
            expect(client, client)
        yield cluster


def test_lookups_spill_over_and_come_back(cluster: Cluster) -> None:
    server, a, b, c = cluster.agents
    assert "web on c2 is in the zone b, and the service prefers this agent's zone" in read_status(a)
    assert "Zones: DNS returns only the instances in this agent's zone." in read_status(a)
    assert "Zones: DNS returns all zones, because only a client agent" in read_status(server)
    a.http("PUT", "/v1/agent/check/fail/service:web")
    expect(a, b, c)
    expect(b, b)
    assert "Zones: DNS returns all zones, because this agent's zone has less than half" in read_status(a)
    a.http("PUT", "/v1/agent/check/pass/service:web")
    expect(a, a)


@pytest.mark.parametrize("restarts", [False, True])
def test_preference_holds_during_an_outage(cluster: Cluster, restarts: bool) -> None:
    server, a, b, c = cluster.agents
    server.kill()
    if restarts:
        a.signal(signal.SIGTERM)
        a.wait()
        a.start()
        until(lambda: a.status_of("GET", "/"), "the listeners")
    until(lambda: "Not checked" in read_status(a), "stale answers")
    assert look_up(a) == {a.address}
    assert "Zones: DNS returns only the instances in this agent's zone." in read_status(a)
    a.http("PUT", "/v1/agent/check/fail/service:web")
    expect(a, b, c)
    a.http("PUT", "/v1/agent/check/pass/service:web")
    expect(a, a)


def test_reload_moves_an_agent_and_its_instances_to_another_zone(cluster: Cluster) -> None:
    _, a, b, c = cluster.agents

    def read(agent: Agent) -> set[str]:
        return {each["Node"]["Node"] for each in agent.http("GET", "/v1/health/service/web?prefer-zone&cached")}

    assert read(a) == {a.name}
    set_zone(a, "b")
    a.http("PUT", "/v1/agent/reload")
    expect(a, a, b)
    expect(b, a, b)
    until(lambda: read(a) == {a.name, b.name}, "the new zone over HTTP")
    set_zone(a, "")
    a.http("PUT", "/v1/agent/reload")
    expect(c, a, b, c)
    assert "Zones: DNS returns all zones, because a healthy instance has no zone." in read_status(c)


def test_lookups_in_another_datacenter_return_all_zones(cluster: Cluster, tmp_path: Path) -> None:
    server, a, _, _ = cluster.agents
    flags = ("-server", "-bootstrap-expect=1", "-datacenter=dc2", f"-retry-join-wan={server.address}")
    with run_agent(tmp_path, "remote", *flags) as remote:
        for number, zone in enumerate("ab"):
            node = {"Node": zone, "Address": f"10.0.0.{number}", "NodeMeta": {"zone": zone}}
            remote.http("PUT", "/v1/catalog/register", {**node, "Service": {"Service": "web", "Meta": SERVICE["Meta"]}})
        assert len(until(lambda: a.dns("web.service.dc2.consul").rr, "a path to dc2")) == 2
        assert len(a.http("GET", "/v1/health/service/web?prefer-zone&dc=dc2")) == 2
