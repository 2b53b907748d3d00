"""`discovery status` through a client agent, in a cluster without the web UI."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.features.status.commands import _read_cluster
from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, Cluster, run_agent, running
from tests.framework.waiting import until

_ROOT = "root-secret"
_KEEP_SERVERS = "-hcl=autopilot { cleanup_dead_servers = false }"


def register(agent: Agent, node: str, service: str, status: str = "passing", output: str = "", token: str = "") -> None:
    """Register an instance with a check, or without `service` a check of the node."""
    check = {"CheckID": service or "disk", "ServiceID": service, "Status": status, "Output": output}
    body = {"Node": node, "Address": "127.0.0.9", "Service": {"Service": service} if service else None, "Check": check}
    agent.http("PUT", f"/v1/catalog/register?token={token}", body)


def status(agent: Agent, *flags: str) -> command_line.Result:
    return command_line.run("status", *flags, address=f"{agent.address}:{HTTP_PORT}")


def read_report(agent: Agent) -> dict[str, Any]:
    return dict(json.loads(status(agent, "-format=json").out))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, clients=1, flags=[_KEEP_SERVERS])) as started:
        until(lambda: (read_report(started.clients[0])["Cluster"] or {}).get("FailureTolerance"), "three healthy voters")
        yield started


def test_status_orders_by_impact_and_names_each_cause_once(cluster: Cluster) -> None:
    (client,) = cluster.clients
    for node in ("n1", "n2", "n3"):
        for service in ("api", "cart", "payments"):
            register(client, node, service)
    register(client, "n1", "mail", "warning", "queue is long")
    result = status(client)
    assert (result.code, result.out.splitlines()[0]) == (0, "No service is down or degraded (5 registered).")
    assert "Healthy servers: 3 of 3. Failure tolerance: 1." in result.out

    register(client, "n2", "", "critical", "98% used\nsecond line")
    register(client, "n3", "cart", "critical")
    assert status(client).code == 3
    for node in ("n1", "n3"):
        register(client, node, "payments", "critical", "refused\x1b[2J")
    result = status(client)
    assert result.code == 2
    lines = [re.sub(r"\d+ (s|min|h|d) ", "AGE ", " ".join(line.split())) for line in result.out.splitlines()]
    assert [lines[0], *lines[3:]] == [
        "payments is down. 2 services are degraded. 1 node has a critical check.",
        "Service Status Healthy Since Reason",
        r"payments down 0 of 3 AGE payments on n1: refused\x1b[2J",
        'cart degraded 1 of 3 AGE cart on n3: check "cart"',
        "api degraded 2 of 3 AGE node n2: 98% used",
        "mail warning 1 of 1 AGE mail on n1: queue is long",
        "",
        "Node Since Affects Reason",
        "n2 AGE payments, cart and api 98% used",
    ]


def test_status_is_never_well_after_servers_have_failed(cluster: Cluster) -> None:
    (client,), (first, second) = cluster.clients, cluster.followers()
    first.kill()
    until(lambda: f"Healthy servers: 2 of 3 (not {first.name})" in status(client).out, "the unhealthy server")
    assert status(client).code == 3
    until(lambda: read_report(client)["FailedNodes"], "the failed node")
    assert "1 node has failed." in status(client).out
    leader = cluster.leader()
    second.kill()
    assert [status(agent).code for agent in (leader, client)] == [1, 1]
    until(lambda: "no leader" in status(leader).out, "the leader to step down")
    report = read_report(leader)
    assert (report["Status"], report["Services"][0]["Name"]) == ("unknown", "consul")
    client.kill()
    assert read_report(client)["Status"] == "unknown"


def test_status_is_unknown_if_acls_could_hide_a_failure(tmp_path: Path) -> None:
    acl = f'-hcl=acl {{ enabled = true  default_policy = "deny"  tokens {{ initial_management = "{_ROOT}" }} }}'
    services, nodes = 'service_prefix "" { policy = "read" }', 'node_prefix "" { policy = "read" }'
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", acl) as server:

        def run_with(name: str, rules: str) -> command_line.Result:
            server.http("PUT", f"/v1/acl/policy?token={_ROOT}", {"Name": name, "Rules": rules})
            token = server.http("PUT", f"/v1/acl/token?token={_ROOT}", {"Policies": [{"Name": name}]})
            return status(server, f"-token={token['SecretID']}")

        register(server, "n1", "payments", "critical", token=_ROOT)
        denied = f'{services} {nodes} service "payments" {{ policy = "deny" }}'
        for result in (status(server), run_with("services", services), run_with("denied", denied)):
            assert result.code == 1
            assert result.out.startswith("The status is unknown.\nThe token cannot read all services and nodes.")
        assert status(server, "-token=wrong").code == 1
        result = run_with("reader", f"{services} {nodes}")
        assert result.code == 2
        assert "requires operator:read" in result.out


def test_status_watch_prints_each_change_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap") as server:
        until(lambda: (read_report(server)["Cluster"] or {}).get("Servers") and status(server).code == 0, "a healthy server")
        steps = [lambda: None, lambda: register(server, "n1", "web", "critical"), server.kill]

        def run_step(_seconds: float) -> None:
            if not steps:
                raise KeyboardInterrupt
            steps.pop(0)()

        monkeypatch.setattr("discovery.features.status.commands.time", SimpleNamespace(sleep=run_step))
        result = command_line.run_in_process("status", "-watch", "-format=json", address=f"{server.address}:{HTTP_PORT}")
    assert [json.loads(line)["Status"] for line in result.out.splitlines()] == ["well", "down", "unknown"]


def test_server_that_gossip_does_not_know_is_named_by_its_address() -> None:
    server = {"Name": "", "Address": "10.0.0.2:8300", "Leader": False, "Healthy": False, "Problem": "p", "ProblemSince": "t"}
    response = SimpleNamespace(status=429, json=lambda: {"Servers": [server], "FailureTolerance": 0})
    report = _read_cluster(SimpleNamespace(get=lambda *_, **__: response), "leader")
    assert (report["UnhealthyServers"], report["Problems"][0].split()[1]) == (["10.0.0.2:8300"], "10.0.0.2:8300")
