"""The leader's gauges of the health of services, and what the metrics tell a token about services."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.framework.agents import Agent, Cluster, run_agent, running
from tests.framework.operations.acls import MANAGEMENT, call
from tests.framework.operations.metrics import scrape
from tests.framework.waiting import until

PROMETHEUS = '-hcl=telemetry { prometheus_retention_time = "1m" }'
ACL = f"""-hcl=primary_datacenter = "dc1" acl {{
  enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" agent = "{MANAGEMENT}" }}
}}"""
LIMIT = 2000


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with running(Cluster(tmp_path, 1, flags=[PROMETHEUS, ACL])) as cluster:
        yield cluster.leader()


def read(agent: Agent, name: str, token: str = MANAGEMENT) -> dict[str, float]:
    """Return the values of a gauge by its service and status, joined with a space."""
    lines = [line for line in scrape(agent, token).split("\n") if f"consul_health_{name}" in line]
    families = list(text_string_to_metric_families("\n".join(lines)))
    assert len(families) <= 1
    samples = [sample for family in families for sample in family.samples]
    return {" ".join(each.labels[key] for key in ("service", "status") if key in each.labels): each.value for each in samples}


def count_instances(agent: Agent, token: str = MANAGEMENT) -> dict[str, float]:
    return {labels: count for labels, count in read(agent, "service_instances", token).items() if count}


def instance(node: str, name: str, *statuses: str) -> dict[str, object]:
    checks = [{"Name": f"{name}{number}", "ServiceID": name, "Status": status} for number, status in enumerate(statuses)]
    return {"Node": node, "Address": "192.0.2.1", "Service": {"Service": name}, "Checks": checks}


def register(server: Agent, *instances: dict[str, object]) -> None:
    for start in range(0, len(instances), 500):
        assert call(server, "PUT", "catalog/register/bulk", instances[start : start + 500])[0] == 200


def create_token(server: Agent, name: str, rules: str) -> str:
    assert call(server, "PUT", "acl/policy", {"Name": name, "Rules": f'agent_prefix "" {{ policy = "read" }} {rules}'})[0] == 200
    return str(call(server, "PUT", "acl/token", {"Policies": [{"Name": name}]})[1]["SecretID"])


def test_instance_counts_once_with_its_worst_check(server: Agent) -> None:
    odd = 'a"b\\c\nd'
    register(
        server,
        instance("n1", "web"),
        instance("n2", "WEB", "passing", "critical", "critical"),
        instance("n1", "slow", "passing", "warning"),
        instance("n1", odd, "warning", "critical"),
    )
    expected = {"consul passing": 1, "web passing": 1, "web critical": 1, "slow warning": 1, f"{odd} critical": 1}
    assert count_instances(server) == expected
    assert read(server, "service_down") == {"consul": 0, "web": 0, "slow": 0, odd: 1}


def test_gauges_follow_maintenance_failed_nodes_and_the_leader(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[PROMETHEUS])) as cluster:
        leader, (client,) = cluster.leader(), cluster.clients
        for name in ("web", "db", "removed"):
            client.http("PUT", "/v1/agent/service/register", {"Name": name})
        until(lambda: count_instances(leader).get("removed passing"), "the services")
        assert [agent for agent in cluster.agents if "consul_health_service_down" in scrape(agent)] == [leader]

        client.http("PUT", "/v1/agent/maintenance?enable=true")
        until(lambda: count_instances(leader).get("web maintenance"), "the maintenance of the node")
        assert not any(read(leader, "service_down").values())
        client.http("PUT", "/v1/agent/maintenance?enable=false")
        client.http("PUT", "/v1/agent/service/maintenance/db?enable=true")
        client.http("PUT", "/v1/agent/service/deregister/removed")
        until(lambda: count_instances(leader) == {"consul passing": 3, "web passing": 1, "db maintenance": 1}, "the changes")

        client.kill()
        expected = {"consul": 0, "web": 1, "db": 0}
        until(lambda: read(leader, "service_down") == expected, "the failure of the node")
        followers = cluster.followers()
        leader.kill()
        until(lambda: any(read(each, "service_down") == expected for each in followers), "the gauges of the next leader")


def test_token_sees_only_its_services_and_nodes(server: Agent) -> None:
    register(server, instance("n1", "web", "critical"), instance("n2", "web"), instance("n1", "payroll", "critical"))
    for path in ("health/service/payroll", "catalog/service/payroll", "health/service/payroll?tag=none", "health/service/web"):
        assert call(server, "GET", path)[0] == 200
    team = create_token(server, "team", 'service "web" { policy = "read" } node "n1" { policy = "read" }')
    assert "payroll" in scrape(server)
    assert "payroll" not in scrape(server, team)
    assert count_instances(server, team) == {"web critical": 1}
    assert read(server, "services_omitted", team) == {"": 0}
    assert 'service="' not in scrape(server, create_token(server, "agents", ""))

    def read_window_of_lookups() -> str:
        for name in ("payroll", "web"):
            call(server, "GET", f"health/service/{name}")
        text = str(call(server, "GET", "agent/metrics", token=team)[1])
        assert "payroll" not in text
        return text

    until(lambda: "'service': 'web'" in read_window_of_lookups(), "a window with lookups")


def test_flood_of_services_hides_no_outage(server: Agent) -> None:
    register(server, instance("n1", "old", "critical"), instance("n1", "x" * 257))
    register(server, *(instance(f"f{number % 50}", f"flood{number}") for number in range(LIMIT)))
    register(server, instance("n1", "new", "critical"))
    down = read(server, "service_down")
    assert len(down) == LIMIT
    assert {name for name, value in down.items() if value} == {"old", "new"}
    assert read(server, "services_omitted") == {"": 4}

    failure: dict[str, object] = {"Address": "192.0.2.1", "Check": {"Name": "off", "Status": "critical"}}
    register(server, *(failure | {"Node": f"f{number}"} for number in range(50)))
    assert read(server, "service_down")["old"] == 1


def test_prefix_and_filter_apply(tmp_path: Path) -> None:
    settings = '-hcl=telemetry { metrics_prefix = "shop" prefix_filter = ["-shop.health.service.instances"] }'
    with run_agent(tmp_path, "s1", "-dev", PROMETHEUS, settings) as agent:
        until(lambda: 'shop_health_service_down{datacenter="dc1",service="consul"} 0' in scrape(agent), "the gauge")
        assert "health_service_instances" not in scrape(agent)
