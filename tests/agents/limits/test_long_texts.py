"""Requests with a long duration or a large template are rejected, because servers would parse them at each use."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.framework.agents import Agent, run_agent

LONG: Final = "0s" * 2000 + "1h"
CHECK: Final = {"Node": "n", "CheckID": "c", "Definition": {"Interval": LONG}}
TEMPLATE: Final = {"Name": "t", "Template": {"Type": "name_prefix_match"}}
ROUTE: Final = {"Destination": {"RequestTimeout": LONG}}
REQUESTS: Final[tuple[tuple[str, str, Any, str], ...]] = (
    ("GET", f"kv/a?index=1&wait={LONG}", None, "wait"),
    ("GET", f"catalog/nodes?max_stale={LONG}", None, "max_stale"),
    ("PUT", "session/create", {"TTL": LONG}, "TTL"),
    ("PUT", "session/create", {"LockDelay": LONG}, "LockDelay"),
    ("POST", "query", {"Name": "q", "Service": {"Service": "web"}, "DNS": {"TTL": LONG}}, "DNS TTL"),
    ("PUT", "agent/check/register", {"Name": "c", "TTL": LONG}, "TTL"),
    ("PUT", "agent/service/register", {"Name": "web", "Check": {"TCP": "localhost:1", "Interval": LONG}}, "Interval"),
    ("PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1", "Check": CHECK}, "Interval"),
    ("PUT", "txn", [{"Check": {"Verb": "set", "Check": CHECK}}], "Interval"),
    ("PUT", "config", {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": LONG}, "ConnectTimeout"),
    ("PUT", "config", {"Kind": "service-router", "Name": "web", "Routes": [ROUTE]}, "RequestTimeout"),
    ("PUT", "connect/ca/configuration", {"Provider": "consul", "Config": {"LeafCertTTL": LONG}}, "LeafCertTTL"),
    ("PUT", "operator/autopilot/configuration", {"LastContactThreshold": LONG}, "LastContactThreshold"),
    ("PUT", "acl/token", {"ExpirationTTL": LONG}, "ExpirationTTL"),
    ("PUT", "acl/auth-method", {"Name": "m", "Type": "jwt", "MaxTokenTTL": LONG}, "MaxTokenTTL"),
    ("PUT", "acl/auth-method", {"Name": "m", "Type": "jwt", "Config": {"ClockSkewLeeway": LONG}}, "ClockSkewLeeway"),
)
ACL: Final = '-hcl=acl { enabled = true default_policy = "deny" tokens { master = "root" default = "root" } }'


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    directory: Path = tmp_path_factory.mktemp("agent")
    with run_agent(directory, "server", "-server", "-bootstrap", ACL) as agent:
        yield agent


def test_long_duration_is_refused_with_its_field_and_the_limit(agent: Agent) -> None:
    wrong = []
    for method, path, body, field in REQUESTS:
        status, _, text = agent.status_of(method, f"/v1/{path}", body)
        if status != 400 or field.encode() not in text or b"the limit is 64" not in text or len(text) > 400:
            wrong.append(f"{path:.30} {field}: {status} {text!r:.200}")
    assert wrong == []


def test_entry_has_its_durations_in_the_shortest_form(agent: Agent) -> None:
    """Servers parse them while they apply the log, so the limit would change the result of a long one."""
    agent.http("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "short", "ConnectTimeout": "0s" * 31 + "1s"})
    assert agent.http("GET", "/v1/config/service-resolver/short")["ConnectTimeout"] == "1s"


@pytest.mark.parametrize(
    ("service", "error"),
    [
        ({"Service": "${name.full}" * 257}, "257 variables, and the limit is 256"),
        ({"Service": "web", "Tags": ["tag"] * 4000}, "the limit for a template is 16384"),
        ({"Service": "web", "NodeMeta": dict.fromkeys("abcde", "x" * 4000)}, "the limit for a template is 16384"),
    ],
)
def test_large_template_is_refused(agent: Agent, service: Any, error: str) -> None:
    status, _, text = agent.status_of("POST", "/v1/query", {**TEMPLATE, "Service": service})
    assert status == 400
    assert error in text.decode()


@pytest.mark.parametrize(("count", "length", "limit"), [(1, 2049, 2048), (33, 2048, 65_536)])
def test_long_filters_of_subsets_are_refused(agent: Agent, count: int, length: int, limit: int) -> None:
    subsets = {f"s{number}": {"Filter": "Service.ID == a".ljust(length, "a")} for number in range(count)}
    status, _, text = agent.status_of("PUT", "/v1/config", {"Kind": "service-resolver", "Name": "web", "Subsets": subsets})
    assert status == 400
    assert f"the limit is {limit}" in text.decode()


def test_template_is_not_rendered_for_a_long_name(agent: Agent) -> None:
    service = {"Service": "${name.full}" * 255}
    agent.http("POST", "/v1/query", {**TEMPLATE, "Name": "x", "Service": service})
    status, _, text = agent.status_of("GET", f"/v1/query/{'x' * 512}/execute")
    assert status == 200
    assert json.loads(text)["Service"] == "x" * 512 * 255
    status, _, text = agent.status_of("GET", f"/v1/query/{'x' * 513}/execute")
    assert status == 400
    assert b"the limit for a template is 512" in text
