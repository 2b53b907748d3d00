"""Lookups of services with a panic threshold, over HTTP, DNS and prepared queries."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.framework.agents import Agent
from tests.framework.waiting import until

CONFIG = """
telemetry { prometheus_retention_time = "1m" }
service { name = "file" panic_threshold = 0.3 check { ttl = "1h" } }
"""
HEADER = "X-Discovery-Panic"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    agent = Agent(tmp_path_factory.mktemp("agent"), "dev", "-dev", "-hcl", CONFIG).start()
    try:
        yield agent.ready()
    finally:
        agent.kill()


def register(agent: Agent, name: str, threshold: str, states: str) -> None:
    """Register one instance for each letter of `states`: passing, critical or maintenance."""
    for number, state in enumerate(states, 1):
        check = {"Name": "_node_maintenance" if state == "m" else "up", "Status": "passing" if state == "p" else "critical"}
        service = {"Service": name, "Tags": [state], "Meta": {"panic_threshold": threshold}}
        node = {"Node": f"{name}{number}", "Address": f"10.0.0.{number}"}
        agent.http("PUT", "/v1/catalog/register", {**node, "Service": service, "Check": check})


def look_up(agent: Agent, path: str, field: str = "") -> tuple[int, bool]:
    """Return the number of instances, and whether the response is marked."""
    _, headers, data = agent.exchange("GET", path)
    body = json.loads(data)
    return len(body.get(field, ()) if field else body), HEADER in headers


def count_panics(agent: Agent, name: str) -> int:
    text = agent.http("GET", "/v1/agent/metrics?format=prometheus").decode()
    return sum(map(int, re.findall(rf'health_service_panic\w*{{service="{name}"}} (\d+)', text)))


@pytest.mark.parametrize(
    ("name", "threshold", "states", "count", "is_panic"),
    [
        ("below", "0.5", "pcc", 3, True),
        ("equal", "0.5", "pc", 1, False),
        ("none", "0.1", "cc", 2, True),
        ("off", "0", "cc", 0, False),
        ("text", "high", "pcc", 1, False),
        ("percent", "50", "pcc", 1, False),
        ("uncounted", "0.5", "pcmm", 1, False),
        ("excluded", "0.5", "ccm", 2, True),
        ("drained", "1", "mm", 0, False),
    ],
)
def test_all_lookups_apply_threshold(agent: Agent, name: str, threshold: str, states: str, count: int, is_panic: bool) -> None:
    register(agent, name, threshold, states)
    agent.http("POST", "/v1/query", {"Name": name, "Service": {"Service": name}})
    for option in ("", "&cached", "&stale"):
        assert look_up(agent, f"/v1/health/service/{name}?passing{option}") == (count, is_panic)
        assert look_up(agent, f"/v1/query/{name}/execute?{option}", "Nodes") == (count, is_panic)
    assert look_up(agent, "/v1/health/services?passing", name)[0] == count
    assert look_up(agent, f"/v1/health/service/{name}") == (len(states), False)
    assert len(agent.dns(f"{name}.service.consul").rr) == len(agent.dns(f"{name}.query.consul").rr) == count
    assert bool(count_panics(agent, name)) == is_panic


def test_cached_responses_are_counted_and_end_with_recovery(agent: Agent) -> None:
    register(agent, "web", "0.5", "pcc")
    assert [look_up(agent, "/v1/health/service/web?passing") for _ in range(4)] == [(3, True)] * 4
    assert look_up(agent, "/v1/health/service/web?passing&tag=p") == (1, False)
    assert count_panics(agent, "web") == 4
    until(lambda: agent.dns("web.service.consul").rr and count_panics(agent, "web") >= 7, "repeated DNS lookups to count")
    register(agent, "web", "0.5", "ppc")
    assert look_up(agent, "/v1/health/service/web?passing") == (2, False)
    assert len(agent.dns("web.service.consul").rr) == 2


@pytest.mark.effect_of("service/PanicThreshold")
def test_definitions_accept_only_valid_threshold(agent: Agent) -> None:
    until(lambda: look_up(agent, "/v1/health/service/file?passing") == (1, True), "the service of the file")
    agent.http("PUT", "/v1/agent/service/register", {"Name": "api", "PanicThreshold": 0.25})
    status, _, text = agent.status_of("PUT", "/v1/agent/service/register", {"Name": "api", "panic_threshold": 30})
    assert status == 400
    assert b"from 0 to 1" in text
    assert agent.http("GET", "/v1/agent/service/api")["Meta"] == {"panic_threshold": "0.25"}
