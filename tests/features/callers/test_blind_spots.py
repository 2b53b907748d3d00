"""Histories in which a lookup is in no record. The answer must then not be complete."""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.base.errors import RequestFailed
from discovery.features.callers import agent as reporting
from discovery.features.callers import answer, store
from discovery.features.callers import record as r
from discovery.features.callers.schema import ReportReply
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.waiting import until

from .helpers import ENABLED, ask, list_missing, list_uses, register, run_cluster, wait_for_reports


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


def stop(agent: Agent) -> None:
    agent.signal(signal.SIGTERM)
    agent.wait()


@pytest.mark.long
@pytest.mark.parametrize("has_lost_file", [False, True])
def test_period_begins_when_the_servers_began_to_keep_records(tmp_path: Path, back_end: BackEnd, has_lost_file: bool) -> None:
    """Before that, no server has noted the agents that did not count, or has kept the records of those that are gone."""
    cluster = Cluster(tmp_path, 1, clients=1)
    (server,), (client,) = cluster.servers, cluster.clients
    client.flags += (ENABLED,)
    server.flags += (ENABLED,) * has_lost_file
    with running(cluster):
        back_end.sleep(answer.MIN_PERIOD_SECONDS)
        stop(server)
        for file in server.data_dir.glob(f"{store.FILE_NAME}*"):
            file.unlink()
        server.flags += (ENABLED,)
        server.start().ready()
        client.dns("web.service.consul")
        until(lambda: list_uses(server) == [("web", "c1")], "the report", r.IDLE_SECONDS)
        assert not ask(server, "service=db&since=5m")["Complete"]


@pytest.mark.parametrize("has_reported", [False, pytest.param(True, marks=pytest.mark.long)])
def test_agent_whose_reports_failed_is_still_missing_when_it_is_gone(
    tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch, has_reported: bool
) -> None:
    call, refused = reporting.Reporter._call, set() if has_reported else {"c1"}

    async def refuse(reporter: reporting.Reporter, data: bytes) -> ReportReply:
        if reporter._node in refused:
            raise RequestFailed("Permission denied")
        return await call(reporter, data)

    monkeypatch.setattr(reporting.Reporter, "_call", refuse)
    monkeypatch.setattr(answer, "GONE_SECONDS", 0)
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        if has_reported:
            wait_for_reports(cluster)
            refused.add("c1")
            back_end.sleep(r.SILENT_SECONDS + answer.MIN_PERIOD_SECONDS)
        client.dns("db.service.consul")
        stop(client)
        back_end.sleep(40)
        server.http("PUT", "/v1/agent/force-leave/c1?prune")
        until(lambda: list_missing(server, "service=db&since=5m") == [("c1", "gap")], "the gap")


def test_flood_does_not_hide_a_lookup_that_has_found_no_instance(tmp_path: Path, back_end: BackEnd) -> None:
    """The agent cannot tell such a lookup from that of an invented name until it has read the list of services."""
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        wait_for_reports(cluster)
        register(server, "db")
        assert client.http("GET", "/v1/health/service/db?tag=none") == []
        names = "&".join(f"service=a{number}" for number in range(2 * r.MAX_OTHER_ENTRIES))
        client.http("GET", f"/v1/discovery/prometheus?{names}")
        until(lambda: ask(server, "missing")["Callers"], "the flood")
        assert list_missing(server, "service=db") == list_missing(server, "unused") == [("c1", "dropped")]
