"""Endpoints for the web UI, with ACLs, through a client agent and from another datacenter."""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from tests.framework import command_line
from tests.framework.agents import SHORT_TIMEOUTS, Agent, BackEnd, background
from tests.framework.operations.acls import MANAGEMENT, call
from tests.framework.waiting import until


class Agents(NamedTuple):
    server: Agent
    client: Agent
    remote: Agent


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    directory = tmp_path_factory.mktemp("ui_api")
    tokens = " ".join(f'{slot} = "{MANAGEMENT}"' for slot in ("master", "agent", "replication"))
    acl = f'-hcl=primary_datacenter = "dc1" acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}'
    flags = (acl, SHORT_TIMEOUTS, "-retry-interval=1s", "-retry-interval-wan=1s")
    server = Agent(directory, "s1", "-server", "-bootstrap", *flags)
    client = Agent(directory, "Client", f"-retry-join={server.address}", *flags)
    remote = Agent(directory, "s2", "-server", "-bootstrap", "-datacenter=dc2", f"-retry-join-wan={server.address}", *flags)
    with contextlib.ExitStack() as stack:
        for agent in (server, client, remote):
            stack.callback(agent.start().kill)
        client.ready()
        until(lambda: "serfHealth" in str(call(remote, "GET", "health/node/Client?dc=dc1")), "the datacenters to be joined")
        yield Agents(server, client, remote)


def succeed(agent: Agent, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> Any:
    status, reply = call(agent, method, path, body, token)
    assert status == 200, reply
    return reply


def create_token(agents: Agents, name: str, rules: str) -> str:
    succeed(agents.server, "PUT", "acl/policy", {"Name": name, "Rules": rules})
    return str(succeed(agents.server, "PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"])


def register(agents: Agents, node: str, service: str, status: str) -> None:
    check = {"CheckID": service, "ServiceID": service, "Status": status}
    body = {"Node": node, "Address": "127.0.0.9", "Service": {"Service": service}, "Check": check}
    succeed(agents.server, "PUT", "catalog/register", body)


def test_reads_show_only_permitted_objects_through_all_agents(agents: Agents) -> None:
    token = create_token(
        agents, "reader", " ".join(f'{kind} "open" {{ policy = "read" }}' for kind in ("node", "service", "key"))
    )
    register(agents, "open", "open", "warning")
    register(agents, "open", "hidden", "critical")
    register(agents, "hidden", "open", "critical")
    for key in ("open", "hidden"):
        succeed(agents.server, "PUT", f"kv/{key}", "Needle")
    paths = ("service-health?", "node-health?", "changes?limit=2&", "kv-search?q=needle&limit=1&")
    for agent in agents:
        assert all("hidden" in str(succeed(agent, "GET", f"internal/ui/{path}dc=dc1")) for path in paths)
        replies = [succeed(agent, "GET", f"internal/ui/{path}dc=dc1", token=token) for path in paths]
        assert "hidden" not in str(replies)
        assert "Critical" not in str(replies)
        services, nodes, changes, search = replies
        assert services["Services"][0]["Warning"] == nodes["Nodes"][0]["Warning"] == 1
        assert [change["Kind"] for change in changes["Changes"] if change["Time"]] == ["key", "check"]
        assert search == {"Matches": [{"Key": "open", "Size": 8, "Excerpt": '"Needle"'}], "Truncated": False}


def test_blocking_read_returns_only_changed_rows(agents: Agents, back_end: BackEnd) -> None:
    register(agents, "n1", "unchanged", "passing")
    index = succeed(agents.client, "GET", "internal/ui/service-health")["Index"]

    def read_names() -> list[str]:
        reply = succeed(agents.client, "GET", f"internal/ui/service-health?since={index}&index={index}")
        assert reply["Index"] > index, "the read has returned without a change"
        assert not reply["Complete"]
        return [row["Name"] for row in reply["Services"] if row["Name"] != "consul"]

    started = back_end.now()
    idle = succeed(agents.client, "GET", f"internal/ui/service-health?since={index}&index={index}&wait=200ms")
    assert idle["Index"] > index or back_end.now() - started >= 0.19, "the read has not waited"
    with background() as pool:
        waiting = pool.submit(until, read_names, "a changed row")
        register(agents, "n1", "changed", "critical")
        assert waiting.result() == ["changed"]


@pytest.mark.parametrize("path", ["health/service/timed", "health/node/n2"])
def test_status_times_are_returned_on_request(agents: Agents, path: str) -> None:
    register(agents, "n2", "timed", "critical")
    assert "StatusChangedAt" in str(succeed(agents.client, "GET", f"{path}?status-times"))
    assert "StatusChangedAt" not in str(succeed(agents.client, "GET", path))


@pytest.mark.parametrize("path", ["kv-search", "kv-search?q=a&limit=1001", "changes?kind=x", "node-health?since=-1"])
def test_invalid_parameters_are_refused(agents: Agents, path: str) -> None:
    assert call(agents.client, "GET", f"internal/ui/{path}")[0] == 400


def test_locks_are_listed(agents: Agents) -> None:
    session = succeed(agents.client, "PUT", "session/create", {})["ID"]
    succeed(agents.client, "PUT", f"kv/lock?acquire={session}")
    assert succeed(agents.client, "GET", "internal/ui/locks") == {"Locks": [{"Key": "lock", "Session": session}]}


def test_one_rule_is_enough_for_write_access(agents: Agents) -> None:
    hashes, hidden = set(), ["service", "node", "key", "session", "intention"]
    for access in ("read", "write"):
        token = create_token(agents, access, f'key "a" {{ policy = "{access}" }}')
        reply = succeed(agents.client, "GET", "internal/ui/permissions", token=token)
        hashes.add(reply.pop("RulesHash"))
        assert reply == {"CanWrite": access == "write", "ConnectsByDefault": False, "Hidden": hidden}
    assert len(hashes) == 2
    assert call(agents.client, "GET", "internal/ui/permissions", token="unknown")[0] == 403


# --- Commands through other agents ---


def add_service(agent: Agent, name: str) -> None:
    succeed(agent, "PUT", "agent/service/register", {"Name": name, "Check": {"TCP": f"{agent.address}:8500", "Interval": "1h"}})
    until(lambda: succeed(agent, "GET", f"health/checks/{name}"), "the service to be in the catalog")


def test_cli_reaches_an_agent_in_another_datacenter(agents: Agents) -> None:
    def run(command: str, *arguments: str) -> str:
        flags = (f"-http-addr={agents.remote.address}:8500", f"-token={MANAGEMENT}", "-datacenter=dc1", "-node=client")
        result = command_line.run(*command.split(), *flags, *arguments)
        assert result.code == 0, result.err
        return result.out

    add_service(agents.client, "cli")
    assert run("check run", "service:cli").startswith("service:cli: passing")
    run("maint", "-enable", "-reason=new disk")
    assert succeed(agents.client, "GET", "agent/checks")["_node_maintenance"]["Notes"] == "new disk"
    until(lambda: "new disk" in run("maint"), "the catalog to show the maintenance")
    run("maint", "-disable")
    assert "Deregistered service: cli" in run("services drain", "-wait=10ms", "cli")
    assert not {"_node_maintenance", "service:cli"} & set(succeed(agents.client, "GET", "agent/checks"))


def test_command_needs_the_permission_for_its_service(agents: Agents) -> None:
    token = create_token(agents, "writer", 'service "mine" { policy = "write" }')
    for name in ("mine", "other"):
        add_service(agents.server, name)

    def send(service_id: str) -> Any:
        return call(agents.client, "PUT", "agent-command/s1", {"Action": "enable-maintenance", "ServiceID": service_id}, token)[0]

    assert [send("mine"), send("other"), send("")] == [200, 403, 403]
    false_entry = {"Node": "s1", "SkipNodeUpdate": True, "Service": {"ID": "other", "Service": "mine"}}
    until(lambda: succeed(agents.server, "PUT", "catalog/register", false_entry) and send("other") == 409, "the agent to refuse")
    assert [each for each in succeed(agents.server, "GET", "agent/checks") if "maint" in each] == ["_service_maintenance:mine"]


@pytest.mark.parametrize(
    ("node", "body", "status", "text"),
    [
        ("s1", {"Action": "exec"}, 400, "must be one of"),
        ("s1", {"Action": "enable-maintenance", "Service": "web"}, 400, "unknown field"),
        ("s1", {"Action": "drain", "ServiceID": "a", "Wait": "-1s"}, 400, "negative"),
        ("s1", {"Action": "run-check", "CheckID": "none"}, 404, "Unknown check"),
        ("none", {"Action": "enable-maintenance"}, 404, "Unknown node"),
        ("external", {"Action": "enable-maintenance"}, 400, "has no agent"),
    ],
)
def test_failed_command_names_the_cause(agents: Agents, node: str, body: Any, status: int, text: str) -> None:
    register(agents, "external", "external", "passing")
    reply = call(agents.client, "PUT", f"agent-command/{node}", body)
    assert reply[0] == status
    assert text in reply[1]


def test_server_reports_need_operator_read_and_cross_datacenters(agents: Agents) -> None:
    assert call(agents.client, "GET", "internal/ui/servers", None, create_token(agents, "no-operator", 'acl = "read"'))[0] == 403
    token = create_token(agents, "operator", 'operator = "read"')
    for agent in (agents.client, agents.remote):
        (report,) = succeed(agent, "GET", "internal/ui/servers?dc=dc1", token=token)["Servers"]
        assert (report["Name"], report["HasReplied"]) == ("s1", True)
