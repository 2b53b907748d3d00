"""The way of a record from an agent to all servers, with restarts, lost disks and wrong clocks, in virtual time."""

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.features.callers import agent as reporting
from discovery.features.callers import record as r
from discovery.features.callers import store
from tests.cluster.agents import SEEDS, Agent, BackEnd, Cluster, running, time_of_day, until
from tests.cluster.virtual_agents import run_virtual_agents
from tests.cluster.virtual_time import VirtualClock

from .helpers import ENABLED, read_records, run_cluster, wait_for_reports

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


def test_counts_continue_after_a_restart_a_crash_and_a_lost_or_damaged_file(tmp_path: Path, back_end: BackEnd) -> None:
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
        for number, damage in enumerate((file.touch, file.unlink, lambda: file.write_bytes(file.read_bytes()[:-3])), 1):
            client.kill()
            damage()
            back_end.sleep(3)
            look_up(client.start().ready(), "web")
            wait_for_counts(servers, client, {"web": 2 + number, "db": 1}, 70)
        periods = read_records(servers[0])[client.name].periods
        assert [period.is_stopped for period in periods] == [True, False, False, False, False]
        assert client.log().count("cannot read the counted lookups") == 1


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
