"""A node that was declared failed during a partition is healthy again soon after gossip has found it.

The servers keep such a node critical until its agent has synced, for 30 s at most. So the agent must learn what has happened.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, run_virtual_agents
from tests.framework.waiting import until

ALIVE = 1
MAX_DELAY_SECONDS = 6


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests need faults of links."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def is_alive(observer: Agent, agent: Agent) -> bool:
    return any((each["Name"], each["Status"]) == (agent.name, ALIVE) for each in observer.http("GET", "/v1/agent/members"))


@pytest.mark.parametrize("seconds", split_cases(short=[20], long=[1, *range(2, 20, 3), *range(23, 45, 3), 45, 100]))
@pytest.mark.parametrize("role", ["client", "server"])
def test_services_are_healthy_soon_after_a_partition(tmp_path: Path, back_end: BackEnd, role: str, seconds: int) -> None:
    """The partition lasts for `seconds` after the failure. After 30 s, gossip forgets a dead node, and no longer tells it."""
    with running(Cluster(tmp_path, 3, clients=1)) as cluster:
        leader = cluster.leader()
        agent = cluster.clients[0] if role == "client" else cluster.followers()[0]
        agent.http("PUT", "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
        path = "/v1/health/service/web?passing"
        until(lambda: leader.http("GET", path), "the registration")
        # Let the syncs of the start pass.
        back_end.sleep(10)
        current_links().silence(agent, [each for each in cluster.agents if each is not agent])
        until(lambda: not leader.http("GET", path), "the failure of the node")
        back_end.sleep(seconds)
        current_links().heal_all()
        until(lambda: is_alive(leader, agent), "gossip to find the node", timeout=120)
        found_at = back_end.now()
        until(lambda: leader.http("GET", path), "the service to be healthy", timeout=60)
        assert back_end.now() - found_at < MAX_DELAY_SECONDS
