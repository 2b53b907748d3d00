"""`Expose.Checks` on a whole agent. Nothing listens at the targets, so the output of a check shows where it has connected."""

import json
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import Agent, run_agent
from tests.framework.waiting import until

WEB: dict[str, Any] = {"Name": "web", "Port": 1}
HTTP: dict[str, Any] = {"Name": "up", "ServiceID": "web", "HTTP": "http://127.0.0.1:1/up?full", "Interval": "1h"}
DIRECT = "http://127.0.0.1:1/up"
"""Target as the output shows it, which is without the query."""


def create_proxy(name: str = "web", **fields: object) -> dict[str, Any]:
    proxy = {"DestinationServiceName": name, "DestinationServiceID": "web", "Expose": {"Checks": True}, **fields}
    return {"Name": "proxy", "Kind": "connect-proxy", "Address": "127.0.0.9", "Port": 2, "Proxy": proxy}


def register(agent: Agent, *definitions: dict[str, Any]) -> None:
    for each in definitions:
        agent.http("PUT", f"/v1/agent/{'check' if 'ServiceID' in each else 'service'}/register", each)


def read_ports(agent: Agent) -> dict[str, int]:
    return {key: check["ExposedPort"] for key, check in agent.http("GET", "/v1/agent/checks").items()}


def find_target(agent: Agent, check_id: str = "up") -> str:
    return agent.http("PUT", f"/v1/agent/check/run/{check_id}")["Output"].split('"')[1]


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    (tmp_path / "conf").mkdir()
    ports = "-hcl=ports { expose_min_port = 23000 expose_max_port = 23001 }"
    with run_agent(tmp_path, "node", "-server", "-bootstrap-expect=1", ports, f"-config-dir={tmp_path / 'conf'}") as agent:
        yield agent


@pytest.mark.effect_of("ports.expose_min_port")
def test_check_runs_through_the_proxy_in_any_order_until_that_is_removed(agent: Agent) -> None:
    for order in permutations([WEB, HTTP, create_proxy()]):
        if order.index(WEB) < order.index(HTTP):
            register(agent, *order)
            assert find_target(agent) == "http://127.0.0.9:23000/up"
            until(lambda: agent.http("GET", "/v1/health/checks/web")[0]["ExposedPort"] == 23000, "the port in the catalog")
            agent.http("PUT", "/v1/agent/service/deregister/proxy")
            assert read_ports(agent) == {"up": 0}
            assert find_target(agent) == DIRECT
            agent.http("PUT", "/v1/agent/service/deregister/web")


@pytest.mark.effect_of("proxy-defaults/Expose.Checks", "service-defaults/Expose.Checks")
def test_defaults_expose_the_checks(agent: Agent) -> None:
    register(agent, WEB, HTTP, create_proxy(Expose={}))
    for kind, name in (("proxy-defaults", "global"), ("service-defaults", "web")):
        agent.http("PUT", "/v1/config", {"Kind": kind, "Name": name, "Expose": {"Checks": True}})
        until(lambda: read_ports(agent) == {"up": 23000}, "the port")
        assert find_target(agent) == "http://127.0.0.9:23000/up"
        agent.http("DELETE", f"/v1/config/{kind}/{name}")
        until(lambda: find_target(agent) == DIRECT, "the direct route")


@pytest.mark.effect_of("ports.expose_max_port")
def test_check_without_a_port_runs_directly_until_one_is_free(agent: Agent) -> None:
    register(agent, WEB, create_proxy(), HTTP | {"Name": "a"}, HTTP | {"Name": "b"}, HTTP)
    assert read_ports(agent) == {"a": 23000, "b": 23001, "up": 0}
    assert find_target(agent) == DIRECT
    assert "raise ports.expose_max_port" in agent.log()
    agent.http("PUT", "/v1/agent/check/deregister/a")
    assert read_ports(agent) == {"b": 23001, "up": 23000}


def test_one_service_can_take_all_ports(agent: Agent) -> None:
    register(agent, WEB, create_proxy(), HTTP | {"Name": "a"}, HTTP | {"Name": "b"})
    proxy = create_proxy("db", DestinationServiceID="db") | {"Name": "db-proxy"}
    register(agent, {"Name": "db"}, proxy, HTTP | {"ServiceID": "db"})
    assert read_ports(agent) == {"a": 23000, "b": 23001, "up": 0}
    agent.http("PUT", "/v1/agent/service/deregister/web")
    assert read_ports(agent)["up"]


def test_ports_stay_after_a_reload_and_a_restart(agent: Agent, tmp_path: Path) -> None:
    register(agent, WEB, create_proxy(), HTTP)
    # At a start, this check is registered first.
    service = {"name": "web", "port": 1, "check": {"id": "file", "grpc": "127.0.0.1:1/web", "interval": "1h"}}
    (tmp_path / "conf/web.json").write_text(json.dumps({"service": service}))
    for _ in range(2):
        agent.http("PUT", "/v1/agent/reload")
        assert read_ports(agent) == {"up": 23000, "file": 23001}
    agent.kill()
    agent.start().ready()
    assert read_ports(agent) == {"up": 23000, "file": 23001}
    assert find_target(agent) == "http://127.0.0.9:23000/up"
    assert "127.0.0.9:23001" in agent.http("PUT", "/v1/agent/check/run/file")["Output"]


def test_proxy_of_another_service_cannot_attract_the_checks(agent: Agent) -> None:
    """Its token needs no permission for `web` while that ID is not in use."""
    register(agent, create_proxy("evil"), WEB, HTTP)
    assert find_target(agent) == DIRECT
    register(agent, create_proxy() | {"Name": "second"})
    assert read_ports(agent) == {"up": 23000}
    register(agent, WEB | {"ID": "web", "Name": "renamed"})
    assert find_target(agent) == DIRECT


def test_token_cannot_attract_the_secrets_of_a_check_in_a_file(tmp_path: Path) -> None:
    secrets: dict[str, dict[str, Any]] = {
        "header": {"header": {"Key": ["a"]}},
        "body": {"body": "a"},
        "password": {"http": "http://a:b@127.0.0.1:1"},
    }
    checks = [{"id": key, "http": DIRECT, "interval": "1h", **fields} for key, fields in (secrets | {"plain": {}}).items()]
    sidecar = {"sidecar_service": {"proxy": {"expose": {"checks": True}}}}
    acl = {"enabled": True, "tokens": {"initial_management": "root", "default": "root"}}
    file = tmp_path / "web.json"
    file.write_text(json.dumps({"acl": acl, "service": {"name": "web", "port": 1, "checks": checks, "connect": sidecar}}))
    with run_agent(tmp_path, "node", "-server", "-bootstrap-expect=1", f"-config-file={file}") as agent:
        assert all(read_ports(agent)[key] for key in secrets)
        register(agent, create_proxy())
        assert [key for key, port in read_ports(agent).items() if port] == ["plain"]
        assert find_target(agent, "header") == DIRECT


def test_only_checks_that_the_listener_can_serve_get_a_port(agent: Agent) -> None:
    paths = [{"Path": "/metrics", "ListenerPort": 23000, "LocalPathPort": 1}]
    register(agent, WEB, create_proxy(), HTTP, create_proxy(Expose={"Checks": True, "Paths": paths}))
    assert read_ports(agent) == {"up": 23001}
    for target in ({"HTTP": "https://127.0.0.1:1"}, {"HTTP": "::"}, {"GRPC": ":1", "GRPCUseTLS": True}, {"TCP": ":1"}):
        register(agent, HTTP | {"HTTP": ""} | target)
        assert read_ports(agent) == {"up": 0}
