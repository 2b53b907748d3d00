"""Agents correct a restored catalog long before their periodic sync, which begins after a minute at the earliest."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.local.anti_entropy import Syncer
from tests.framework.agents import SEEDS, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests limit durations."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def test_services_and_health_return_soon_after_a_restore(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 1, clients=2)) as cluster:
        server, steady, returned = cluster.agents

        def list_healthy() -> set[str]:
            return {entry["Node"]["Node"] for entry in server.http("GET", "/v1/health/service/web?passing")}

        web = {"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}}
        returned.http("PUT", "/v1/agent/service/register", web)
        until(lambda: list_healthy() == {"c2"}, "the first instance")
        returned.kill()
        until(lambda: not list_healthy(), "the failure", 60)
        backup = server.exchange("GET", "/v1/snapshot")[2]
        returned.start().ready()
        returned.http("PUT", "/v1/agent/check/pass/service:web")
        for agent in (server, steady):
            agent.http("PUT", "/v1/agent/service/register", web)
        # The second time, all agents have just synced.
        for _ in range(2):
            until(lambda: list_healthy() == {"s1", "c1", "c2"}, "all instances", 60)
            server.http("PUT", "/v1/snapshot", backup)
            until(lambda: list_healthy() == {"s1", "c1", "c2"}, "the syncs", 10)
        assert steady.http("GET", "/v1/event/list") == []


def test_repeated_announcements_cause_few_syncs(tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch) -> None:
    requests: list[Syncer] = []
    monkeypatch.setattr(Syncer, "request_full_sync", lambda syncer, stagger=True: requests.append(syncer))
    with running(Cluster(tmp_path, 1)) as cluster:
        backup = cluster.leader().exchange("GET", "/v1/snapshot")[2]
        requests.clear()
        for _ in range(8):
            cluster.leader().http("PUT", "/v1/snapshot", backup)
            back_end.sleep(1)
        assert len(requests) == 3
