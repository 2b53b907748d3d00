"""Lookups of services with a panic threshold, over HTTP, DNS and prepared queries."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import Agent, background, run_agent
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
        node = {"Node": f"{name}{number}", "Address": f"10.0.0.{number}", "NodeMeta": {"state": state}}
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


def test_no_narrowing_turns_a_dead_release_into_a_panic(agent: Agent) -> None:
    register(agent, "pay", "0.3", "ppppppccc")
    agent.http("POST", "/v1/query", {"Name": "pay", "Service": {"Service": "pay", "NodeMeta": {"state": "c"}}})
    for narrowing in ("tag=c", "node-meta=state:c", "filter=Node.Node==pay9"):
        for option in ("", "&cached", "&stale", "&index=1"):
            assert look_up(agent, f"/v1/health/service/pay?passing&{narrowing}{option}") == (0, False)
        assert look_up(agent, f"/v1/health/services?passing&{narrowing}", "pay")[0] == 0
    assert look_up(agent, "/v1/query/pay/execute", "Nodes") == (0, False)
    assert not agent.dns("c.pay.service.consul").rr


def test_blocking_queries_follow_a_decision_that_other_instances_change(agent: Agent) -> None:
    # Identical queries share a result of this length.
    dead = "c" * 17
    register(agent, "shared", "0.1", "pp" + dead)
    path = "/v1/health/service/shared?passing&tag=c"
    for states, expected in (("pxc", (17, True)), ("ppc", (0, False))):
        index = agent.exchange("GET", path)[1]["X-Consul-Index"]
        with background() as pool:
            queries = [pool.submit(look_up, agent, f"{path}&index={index}{option}") for option in ("", "", "&stale")]
            register(agent, "shared", "0.1", states)
            assert [each.result() for each in queries] == [expected] * 3


def test_decision_counts_only_the_instances_that_the_token_may_read(tmp_path: Path) -> None:
    acl = 'acl { enabled = true default_policy = "deny" tokens { initial_management = "root" default = "root" } }'
    with run_agent(tmp_path, "acl", "-dev", "-hcl", acl) as agent:
        register(agent, "pay", "0.5", "ccppp")
        for nodes, expected in (((1, 2, 3), 2), ((1, 3, 4), 0)):
            rules = 'service "pay" { policy = "read" }' + "".join(f'node "pay{each}" {{ policy = "read" }}' for each in nodes)
            policy = agent.http("PUT", "/v1/acl/policy", {"Name": f"sees-{expected}", "Rules": rules})
            token = agent.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
            for narrowing in ("tag=c", "filter=Node.Meta.state==c"):
                assert look_up(agent, f"/v1/health/service/pay?passing&{narrowing}&token={token}")[0] == expected
