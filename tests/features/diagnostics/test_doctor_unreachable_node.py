"""`doctor` on an agent that the servers cannot reach."""

from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from discovery.features.diagnostics.commands import doctor
from discovery.features.diagnostics.doctor import findings
from discovery.features.diagnostics.doctor.findings import Finding, Level
from discovery.features.diagnostics.doctor.node import check_node
from discovery.features.diagnostics.doctor.target import Target
from tests.framework.agents import HTTP_PORT, SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.command_line import run_in_process
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.virtual.doctor import on_machine_of
from tests.framework.waiting import until


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because real processes have no faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def examine_node(agent: Agent) -> Finding:
    """Return what `doctor` finds about the node."""
    found: list[Finding] = []

    def examine(target: Target) -> list[object]:
        found.extend(check_node(target))
        return []

    with mock.patch.object(doctor, "examine", examine), on_machine_of(agent), mock.patch.object(findings, "time"):
        run_in_process("doctor", address=f"{agent.address}:{HTTP_PORT}", variables={})
    return found[0]


@pytest.mark.parametrize(
    ("clients", "status", "text"), [(4, "critical", "The servers list c1 as failed"), (1, "passing", "No UDP replies")]
)
def test_closed_gossip_port_is_named_also_while_the_node_counts_as_alive(
    tmp_path: Path, back_end: BackEnd, clients: int, status: str, text: str
) -> None:
    """A single client stays alive through its liveness reports, because the fault could be the server's."""
    with running(Cluster(tmp_path, 1, clients=clients)) as cluster:
        (server,), (client, *others) = cluster.servers, cluster.clients
        assert examine_node(client).level is Level.OK
        current_links().cut([server, *others], [client], both_ways=False)
        back_end.sleep(30)
        until(lambda: server.http("GET", "/v1/health/node/c1")[0]["Status"] == status, f"the status {status}", 120)
        finding = examine_node(client)
        assert finding.level is Level.ERROR
        assert finding.text.startswith(text)
        assert "Open port 8301" in finding.action
        current_links().heal_all()
        back_end.sleep(60)
        assert examine_node(client).level is Level.OK
