"""`callers`, `status NAME`, `maint` and `services drain` with real agents and access control."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, run_agent
from tests.framework.waiting import until

ROOT = "root-secret"
ACL = f"""-hcl=acl {{
  enabled = true  default_policy = "deny"  tokens {{ initial_management = "{ROOT}"  agent = "{ROOT}"  dns = "{ROOT}" }}
}}"""
ENABLED = "-hcl=callers { enabled = true }"


def run(agent: Agent, command: str, token: str = ROOT) -> command_line.Result:
    return command_line.run(*command.split(), address=f"{agent.address}:{HTTP_PORT}", variables={"CONSUL_HTTP_TOKEN": token})


def put(agent: Agent, path: str, body: object) -> Any:
    return agent.http("PUT", f"/v1/{path}?token={ROOT}", body)


def register(agent: Agent, name: str, status: str = "passing", number: int = 1) -> None:
    put(agent, "agent/service/register", {"ID": f"{name}{number}", "Name": name, "Check": {"TTL": "1h", "Status": status}})


def list_callers(agent: Agent) -> list[tuple[str, int]]:
    return sorted((each["Service"], each["Count"]) for each in agent.http("GET", f"/v1/callers?token={ROOT}")["Callers"])


def list_warned(result: command_line.Result) -> list[str]:
    assert result.code == 0, result
    return [line.split()[1] for line in result.err.splitlines()]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Agent, Agent]]:
    """Yield a server and a client agent. All services but `idle` were looked up once, and only `shared` is on both nodes."""
    directory = tmp_path_factory.mktemp("callers")
    with (
        run_agent(directory, "s1", "-server", "-bootstrap", ACL, ENABLED) as server,
        run_agent(directory, "c1", f"-retry-join={server.address}", ACL, ENABLED) as client,
    ):
        for name in ("only", "idle", "pair", "shared", "lonely"):
            register(client, name)
        register(client, "pair", "warning", number=2)
        register(client, "broken", "critical")
        register(server, "shared")
        register(server, "lonely", "critical")
        used = ["broken", "lonely", "only", "pair", "shared"]
        for name in used:
            client.dns(f"{name}.service.consul")
        until(lambda: list_callers(client) == [(name, 1) for name in used], "the report")
        yield server, client


@pytest.mark.parametrize("is_remote", [False, True])
def test_maint_warns_only_for_the_last_healthy_instance_in_use(agents: tuple[Agent, Agent], is_remote: bool) -> None:
    server, client = agents
    agent, maint = (server, "maint -node=c1") if is_remote else (client, "maint")
    warned = []
    for service_id in ("only1", "idle1", "pair1", "shared1", "lonely1", "broken1"):
        result = run(agent, f"{maint} -enable -service={service_id}")
        assert result.out == f'Service maintenance is now enabled for "{service_id}"\n'
        warned += list_warned(result)
        assert list_warned(run(agent, f"{maint} -disable -service={service_id}")) == []
    assert warned == ["only", "lonely"]
    result = run(agent, f"{maint} -enable -format=json")
    assert run(agent, f"{maint} -disable").code == 0
    assert (list_warned(result), json.loads(result.out)["Maintenance"]) == (["lonely", "only", "pair"], True)
    assert "only has no healthy instance left, but it is in use by c1; the last lookup was " in result.err


@pytest.mark.parametrize("flags", ["", "-node=c1"])
def test_drain_warns_once_for_all_instances(agents: tuple[Agent, Agent], flags: str) -> None:
    _, client = agents
    assert list_warned(run(client, f"services drain -detach {flags} pair1")) == []
    result = run(client, f"services drain -wait=1s {flags} pair")
    register(client, "pair")
    register(client, "pair", "warning", number=2)
    assert (list_warned(result), result.out.splitlines()[-1]) == (["pair"], "Deregistered service: pair2")


def test_warning_says_that_the_token_may_not_read_all_instances(agents: tuple[Agent, Agent]) -> None:
    _, client = agents
    policy = put(client, "acl/policy", {"Name": "p", "Rules": 'service "shared" { policy="write" } node "c1" { policy="read" }'})
    token = put(client, "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]
    result = run(client, "maint -enable -service=shared1", token)
    assert run(client, "maint -disable -service=shared1").code == 0
    assert "shared has no healthy instance left that your token may read, but" in result.err


def test_status_has_a_line_about_callers(agents: tuple[Agent, Agent]) -> None:
    _, client = agents
    for name, code in (("only", 0), ("ONLY.service.dc1.consul", 0), ("v9.only.service.consul", 2)):
        result = run(client, f"status {name}")
        assert (result.code, result.out.splitlines()[-1].startswith("Callers: c1; the last lookup was ")) == (code, True)
    assert run(client, "status idle").out.splitlines()[-1].startswith("Callers: none seen. This report covers ")
    assert json.loads(run(client, "status -format=json only").out)["Callers"]["Callers"][0]["Node"] == "c1"
    assert "Callers" not in run(client, "status c1.node.consul").out


def test_mistyped_name_is_an_error(agents: tuple[Agent, Agent]) -> None:
    _, client = agents
    for question, subject in (("onyl", "service onyl"), ("-format=json onyl", "service onyl"), ("-node=c2", "node c2")):
        result = run(client, f"callers {question}")
        assert (result.code, result.out) == (1, "")
        assert f"the catalog has no {subject} that your token can read" in result.err
    for question in ("idle", "-node=s1"):
        result = run(client, f"callers {question}")
        assert (result.code, result.err) == (0, "")


def test_commands_are_no_callers(agents: tuple[Agent, Agent]) -> None:
    _, client = agents
    for command in ("status idle", "maint -enable -service=idle1", "maint -disable -service=idle1", "callers idle"):
        assert run(client, command).code == 0
    client.dns("typo.service.consul")
    until(lambda: "typo" in run(client, "callers -missing").out, "the next report")
    assert run(client, "callers -unused").out.startswith(
        "No lookups were recorded for these services:\n  idle\n\nThis report covers "
    )
    assert {count for _, count in list_callers(client)} == {1}


def test_tag_that_loses_its_last_instance_is_reported(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", "-dev", ENABLED) as agent:
        for tag in ("Primary", "replica"):
            put(agent, "agent/service/register", {"ID": tag, "Name": "redis", "Tags": [tag, "v1"]})
        for name in ("primary.redis.service", "v1.redis.service", "replica.redis.service.west.peer"):
            agent.dns(f"{name}.consul")
        until(lambda: len(list_callers(agent)) == 3, "the report")
        assert run(agent, "maint -enable -service=replica").err == ""
        assert run(agent, "maint -disable -service=replica").code == 0
        assert "redis" not in run(agent, "callers -missing").out
        for command in ("maint -enable -service=Primary", "services drain -wait=1s Primary"):
            assert "redis has no healthy instance left with the tag primary, but" in run(agent, command).err
        until(lambda: [row["Tag"] for row in agent.http("GET", "/v1/callers?missing")["Callers"]] == ["primary"], "the tag")


def test_callers_accepts_dns_names_of_services_only(agents: tuple[Agent, Agent]) -> None:
    _, client = agents
    assert " c1 " in run(client, "callers ONLY.service.consul.").out
    assert run(client, "callers idle.service.consul").err == ""
    assert "the catalog has no service" in run(client, "callers onyl.service.consul").err
    assert run(client, "callers c1.node.consul").code == 1


def test_only_callers_mentions_the_feature_while_it_is_off(tmp_path: Path) -> None:
    with run_agent(tmp_path, "n1", "-dev") as agent:
        register(agent, "db")
        assert "allers" not in run(agent, "status db").out + run(agent, "status -format=json db").out
        assert "X-Discovery-Counts-Lookups" not in agent.exchange("PUT", "/v1/agent/maintenance?enable=true")[1]
        result = run(agent, "callers db")
        assert (result.code, "callers { enabled = true }" in result.err) == (1, True)
