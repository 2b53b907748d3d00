"""The way of a record from an agent to all servers, with restarts, lost disks and wrong clocks, in virtual time."""

import shutil
import signal
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from discovery.features.callers import agent as reporting
from discovery.features.callers import counter, store
from discovery.features.callers import record as r
from discovery.features.callers.schema import Report, ReportReply
from discovery.model.feature import Schema
from discovery.model.rpc.methods import Method
from discovery.model.server_members import GROUPED_CAPABILITIES
from discovery.tasks import runtime
from discovery.transport.rpc.client import RpcPool
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, running, time_of_day
from tests.framework.virtual.agents import run_virtual_agents
from tests.framework.virtual.event_loop import VirtualClock
from tests.framework.waiting import until

from .helpers import ENABLED, list_uses, read_records, run_cluster, wait_for_reports

DAY = 86400


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because these tests have no variant with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual
    VirtualClock.calendar_shift = 0


def register(agent: Agent, name: str) -> None:
    agent.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.1", "Service": {"Service": name}})


def look_up(agent: Agent, name: str, times: int = 1) -> None:
    for _ in range(times):
        agent.dns(f"{name}.service.consul")


def read_counts(server: Agent, node: Agent) -> dict[str, int]:
    return {entry.service: entry.count for entry in read_records(server).get(node.name, r.Record()).entries}


def wait_for_counts(servers: list[Agent], node: Agent, counts: dict[str, int], timeout: float = 10) -> None:
    until(lambda: all(read_counts(server, node) == counts for server in servers), f"the counts {counts}", timeout)


def stop(agent: Agent) -> None:
    agent.signal(signal.SIGTERM)
    agent.wait()


def test_counts_continue_after_a_restart_a_crash_and_a_lost_or_corrupt_file(tmp_path: Path, back_end: BackEnd) -> None:
    with run_cluster(tmp_path) as cluster:
        servers, (client,) = cluster.servers, cluster.clients
        wait_for_reports(cluster)
        register(client, "web")
        look_up(client, "web", 2)
        stop(client)
        assert read_counts(servers[0], client) == {"web": 2}
        look_up(client.start().ready(), "db")
        wait_for_counts(servers, client, {"web": 2, "db": 1})
        file = client.data_dir / reporting.FILE_NAME
        corruptions: list[Callable[[], object]] = [file.touch, file.unlink, lambda: file.write_bytes(file.read_bytes()[:-3])]
        for number, corruption in enumerate(corruptions, 1):
            client.kill()
            corruption()
            back_end.sleep(3)
            look_up(client.start().ready(), "web")
            wait_for_counts(servers, client, {"web": 2 + number, "db": 1}, 70)
        periods = read_records(servers[0])[client.name].periods
        assert [period.is_stopped for period in periods] == [True, False, False, False, False]
        assert client.log().count("cannot read the counted lookups") == 1


def test_each_disk_failure_is_logged_once_and_saving_resumes(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (client,) = cluster.clients
        wait_for_reports(cluster)
        file = client.data_dir / reporting.FILE_NAME
        counts: dict[str, int] = {}

        def report_new_lookup() -> None:
            name = f"web{len(counts)}"
            counts[name] = 1
            look_up(client, name)
            wait_for_counts(cluster.servers, client, counts)

        for failures in (1, 2):
            file.unlink()
            file.mkdir()
            report_new_lookup()
            report_new_lookup()
            assert client.log().count("cannot save the counted lookups") == failures
            file.rmdir()
            report_new_lookup()
            assert file.is_file()


def test_server_does_not_answer_while_it_cannot_store_reports(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        wait_for_reports(cluster)
        # The file remains readable, so an answer would claim that the service has no callers.
        with mock.patch.object(store.RecordStore, "_put_report", side_effect=sqlite3.OperationalError("disk is full")):
            look_up(client, "web")
            until(lambda: "disk is full" in server.log(), "the failed write")
            assert server.status_of("GET", "/v1/callers?service=web")[0] == 503
        until(lambda: list_uses(server, "service=web") == [("web", client.name)], "the repeated report")


def test_record_of_a_dead_agent_outlives_the_files_of_all_servers(tmp_path: Path) -> None:
    with run_cluster(tmp_path, 3) as cluster:
        servers, (client,) = cluster.servers, cluster.clients
        look_up(client, "web")
        wait_for_counts(servers, client, {"web": 1})
        client.kill()
        for number, server in enumerate(servers):
            stop(server)
            if number == 0:
                shutil.rmtree(server.data_dir)
            else:
                (server.data_dir / store.FILE_NAME).write_bytes(b"damaged" * 1000)
            server.start().ready()
            wait_for_counts([server], client, {"web": 1})


@pytest.mark.long
def test_server_without_the_feature_passes_reports_on(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, clients=3)
    for agent in (cluster.servers[0], *cluster.clients):
        agent.flags += (ENABLED,)
    with running(cluster):
        for client in cluster.clients:
            look_up(client, "web")
        for client in cluster.clients:
            wait_for_counts(cluster.servers[:1], client, {"web": 1})
        assert not any((server.data_dir / store.FILE_NAME).exists() for server in cluster.servers[1:])


def test_entries_last_for_more_than_thirty_days(tmp_path: Path) -> None:
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        look_up(client, "old")
        wait_for_counts([server], client, {"old": 1})
        VirtualClock.calendar_shift = 31 * DAY
        look_up(client, "new")
        wait_for_counts([server], client, {"old": 1, "new": 1})
        ages = [round((time_of_day() - entry.last) / DAY) for entry in read_records(server)[client.name].entries]
        assert ages == [0, 31]
        VirtualClock.calendar_shift = 36 * DAY
        look_up(client, "newest")
        wait_for_counts([server], client, {"new": 1, "newest": 1})


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list to which each call of the feature between two agents adds its method."""
    calls: list[str] = []
    call = RpcPool.call_encoded

    def note(pool: RpcPool, address: str, method: Method[Any, Any], *arguments: Any, **options: Any) -> Any:
        if method.startswith("Callers."):
            calls.append(str(method))
        return call(pool, address, method, *arguments, **options)

    monkeypatch.setattr(RpcPool, "call_encoded", note)
    return calls


@pytest.mark.long
def test_idle_agents_send_every_few_minutes_and_stay_current(tmp_path: Path, back_end: BackEnd, calls: list[str]) -> None:
    with run_cluster(tmp_path, 3) as cluster:
        look_up(cluster.clients[0], "web")
        wait_for_counts(cluster.servers, cluster.clients[0], {"web": 1})
        back_end.sleep(30)
        calls.clear()
        for _ in range(10):
            back_end.sleep(54)
            ends = [record.periods[-1].end for server in cluster.servers for record in read_records(server).values()]
            assert len(ends) == 12
            assert time_of_day() - min(ends) < r.SILENT_SECONDS
        assert 3 <= calls.count("Callers.Report") <= 4
        assert 17 * 6 <= calls.count("Callers.Changes") <= 18 * 6


@pytest.mark.long
def test_endless_news_causes_few_reports_and_no_log_entry(tmp_path: Path, back_end: BackEnd, calls: list[str]) -> None:
    with run_cluster(tmp_path, flags=["-hcl=disable_coordinates = true"]) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        wait_for_reports(cluster)
        back_end.sleep(5)
        index = server.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"]
        calls.clear()
        for number in range(100):
            look_up(client, f"name-{number}")
            back_end.sleep(2)
        assert 15 <= len(calls) <= 26
        wait_for_counts([server], client, {f"name-{number}": 1 for number in range(100)}, 25)
        assert server.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"] == index


@pytest.mark.parametrize("is_old", [False, True])
def test_client_does_not_call_servers_that_cannot_take_reports(
    tmp_path: Path, back_end: BackEnd, calls: list[str], monkeypatch: pytest.MonkeyPatch, is_old: bool
) -> None:
    """Consul's servers and those of earlier releases do not announce the capability."""
    cluster = Cluster(tmp_path, 1, clients=1)
    for agent in cluster.agents if is_old else cluster.clients:
        agent.flags += (ENABLED,)
    if is_old:
        announce = Schema.encode_capabilities
        monkeypatch.setattr(Schema, "encode_capabilities", lambda schema: announce(schema).replace("callers ", ""))
        monkeypatch.setitem(GROUPED_CAPABILITIES, "v5", tuple(set(GROUPED_CAPABILITIES["v5"]) - {"callers"}))
    with running(cluster):
        (client,) = cluster.clients
        look_up(client, "web")
        back_end.sleep(60)
        assert (calls, client.log().count("cannot report the counted lookups")) == ([], 1)
        assert (client.data_dir / reporting.FILE_NAME).exists()


@pytest.mark.parametrize("victim", ["c1", *(pytest.param(name, marks=pytest.mark.long) for name in ("C1", "s1", "no-member"))])
def test_agent_cannot_report_in_the_name_of_another(
    tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch, victim: str
) -> None:
    create = reporting.Reporter._create_report

    def forge(reporter: reporting.Reporter, data: bytes) -> Report:
        report = create(reporter, data)
        return replace(report, node=victim) if report.node == "c2" else report

    monkeypatch.setattr(reporting.Reporter, "_create_report", forge)
    with run_cluster(tmp_path, clients=2) as cluster:
        forger = cluster.clients[1]
        look_up(forger, "web")
        until(lambda: "does not match the gossip tag" in forger.log(), "the rejection")
        assert {node: record.entries for node, record in read_records(cluster.servers[0]).items()} == {"s1": (), "c1": ()}


@pytest.mark.long
@pytest.mark.parametrize("error", [-400 * DAY, 400 * DAY])
def test_times_are_those_of_the_servers(tmp_path: Path, back_end: BackEnd, monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    monkeypatch.setattr(counter, "runtime", SimpleNamespace(time=lambda: runtime.time() + error, monotonic=runtime.monotonic))
    with run_cluster(tmp_path) as cluster:
        (server,), (client,) = cluster.servers, cluster.clients
        started = time_of_day()
        look_up(client, "db")
        wait_for_counts([server], client, {"db": 1})
        stop(client)
        stopped = time_of_day()
        back_end.sleep(30)
        look_up(client.start().ready(), "web")
        restarted = time_of_day()
        wait_for_counts([server], client, {"db": 1, "web": 1})
        record = read_records(server)[client.name]
        times = [*(entry.last for entry in record.entries), record.periods[0].end, record.periods[1].start]
        assert times == pytest.approx([started, restarted, stopped, restarted], abs=5, rel=0)


@pytest.mark.long
def test_files_that_cannot_be_written_harm_no_agent(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3, clients=1, flags=[ENABLED])
    broken, *others = cluster.servers
    (client,) = cluster.clients
    (broken.data_dir / store.FILE_NAME).mkdir(parents=True)
    (client.data_dir / reporting.FILE_NAME).mkdir(parents=True)
    with running(cluster):
        for agent in (broken, client):
            look_up(agent, "web")
            wait_for_counts(others, agent, {"web": 1}, 30)
        assert broken.log().count("cannot use the file of the callers") == 1
        assert client.log().count("cannot save the counted lookups") == 1


def test_last_lookups_of_a_stopped_server_reach_the_others(tmp_path: Path) -> None:
    with run_cluster(tmp_path, 2, clients=0, flags=["-hcl=ports { grpc = 8502 }"]) as cluster:
        wait_for_reports(cluster)
        first, second = cluster.servers
        look_up(first, "web")
        stop(first)
        assert read_counts(second, first) == {"web": 1}


def test_server_limits_the_rate_of_each_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, calls: list[str]) -> None:
    call = reporting.Reporter._call

    async def repeat(reporter: reporting.Reporter, data: bytes) -> ReportReply:
        for _ in range(100 if data and reporter._node == "c1" else 0):
            await call(reporter, data)
        return await call(reporter, data)

    monkeypatch.setattr(reporting.Reporter, "_call", repeat)
    with run_cluster(tmp_path, clients=2) as cluster:
        flooding, other = cluster.clients
        until(lambda: "reports its lookups too often" in flooding.log(), "the rejection")
        look_up(other, "web")
        wait_for_counts(cluster.servers, other, {"web": 1})
        assert len(calls) < 100
