"""What the cluster does with the nodes of consul-k8s and other nodes without an agent, and what commands say about them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework import command_line
from tests.framework.agents import HTTP_PORT, Agent, current_back_end, run_agent
from tests.framework.features.kubernetes.pod_registrations import VIRTUAL_NODE, build_pod


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Agent]:
    with run_agent(tmp_path, "s1", "-server", "-bootstrap", "-hcl=enable_external_checks = true") as agent:
        yield agent


def register(server: Agent, *bodies: dict[str, Any]) -> None:
    for body in bodies:
        server.http("PUT", "/v1/catalog/register", body)


def run(server: Agent, *arguments: str) -> str:
    result = command_line.run(*arguments, address=f"{server.address}:{HTTP_PORT}")
    return result.out + result.err


def test_status_names_the_writer_of_a_check(server: Agent) -> None:
    register(server, *build_pod("web"), *build_pod("api", is_ready=False))
    assert "Not checked: Whether consul-k8s is running." in run(server, "status", "web")
    assert "consul-k8s" not in run(server, "status", "consul")
    assert '(Pod "shop/api-0" is not ready): consul-k8s sets it from pod readiness' in run(server, "status", "api")

    network = {"Definition": {"TCP": "192.0.2.9:1", "Interval": "1h"}}
    cases: list[tuple[dict[str, str], dict[str, Any], str]] = [
        ({}, {"Type": "ttl"}, "no agent runs it"),
        ({}, network, "no agent runs it"),
        ({"external-node": "true"}, {}, "no agent runs it"),
        ({"external-node": "true"}, network, "needs an agent with enable_external_checks"),
        ({}, {"CheckID": "_service_maintenance:db4"}, "with /v1/catalog/deregister"),
    ]
    for number, (meta, fields, advice) in enumerate(cases):
        name = f"db{number}"
        check = {"CheckID": "c", "ServiceID": name, "Status": "critical", **fields}
        register(server, {"Node": name, "Address": "192.0.2.9", "NodeMeta": meta, "Service": {"Service": name}, "Check": check})
        assert advice in run(server, "status", name)


def test_commands_for_an_agent_refer_to_the_pod(server: Agent) -> None:
    synced = {"Node": "k8s-sync", "Address": "127.0.0.1", "NodeMeta": {"external-source": "kubernetes"}}
    register(server, *build_pod("web"), synced, {"Node": "db", "Address": "192.0.2.9"})
    assert "Stop the pod" in run(server, "services", "drain", f"-node={VIRTUAL_NODE}", "web-0")
    assert "Stop the pod" in run(server, "maint", "-enable", "-node=k8s-sync")
    assert "Change it in the catalog" in run(server, "maint", "-enable", "-node=db")


def test_leader_and_external_checks_leave_pods_alone(server: Agent) -> None:
    register(server, *build_pod("web"), *build_pod("api", is_ready=False))
    before = server.http("GET", f"/v1/health/node/{VIRTUAL_NODE}")
    # The leader reconciles the catalog once a minute.
    current_back_end().sleep(70)
    assert server.http("GET", f"/v1/health/node/{VIRTUAL_NODE}") == before
    assert len(before) == 4
