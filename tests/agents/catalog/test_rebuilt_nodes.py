"""A machine that is rebuilt with the same name and services, but a new node ID, keeps its services in the catalog."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, SERVER_PORT, Agent, BackEnd, run_agent
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

OLD_ID, NEW_ID = "11111111-1111-4111-8111-111111111111", "22222222-2222-4222-8222-222222222222"


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need slow links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def list_node_ids(server: Agent) -> list[str]:
    return [each["Node"]["ID"] for each in server.http("GET", "/v1/health/service/web?passing")]


def test_service_that_was_read_from_the_old_node_is_registered_again(tmp_path: Path, back_end: BackEnd) -> None:
    """The leader removes the old node between the new agent's first read and its first write."""
    (tmp_path / "rebuilt").mkdir()
    with run_agent(tmp_path, "s1", "-server", "-bootstrap-expect=1") as server:
        flags = [f"-retry-join={server.address}", '-hcl=service { name = "web" }']
        with run_agent(tmp_path, "c1", f"-node-id={OLD_ID}", *flags) as original:
            until(lambda: list_node_ids(server) == [OLD_ID], "the service")
            original.kill()
        current_links().delay(original, server, 0.2, port=SERVER_PORT)
        rebuilt = Agent(tmp_path / "rebuilt", "c1", f"-node-id={NEW_ID}", *flags, address=original.address).start()
        try:
            back_end.sleep(0.9)
            # This outlasts the full syncs that follow a refutation in gossip, which would hide the loss.
            current_links().silence(rebuilt, server, port=SERVER_PORT)
            back_end.sleep(6)
            current_links().heal_all()
            until(lambda: list_node_ids(server) == [NEW_ID], "the service on the new node", 10)
        finally:
            rebuilt.kill()
