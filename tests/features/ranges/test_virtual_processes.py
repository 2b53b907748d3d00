"""Range processes in virtual time, with faults of a process, of its server alone, and of the links of their machine."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.framework.agents import SEEDS, Agent, BackEnd
from tests.framework.features.ranges import RangeCluster, run_ranges
from tests.framework.instruments import count_descriptors
from tests.framework.virtual.agents import current_links, list_children, run_virtual_agents
from tests.framework.waiting import until

from .secure_cluster import PREFIX, SecureCluster


@pytest.fixture(scope="module", params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because `test_processes.py` has the variants with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture(scope="module")
def shared(back_end: BackEnd, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RangeCluster]:
    with run_ranges(SecureCluster(tmp_path_factory.mktemp("ranges")), PREFIX) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: RangeCluster) -> RangeCluster:
    shared.wait_until_healthy(PREFIX)
    assert shared.clients[0].put(PREFIX + "key", b"before")
    return shared


def find_other_leader(cluster: RangeCluster, former: Agent) -> str:
    other = next(each for each in cluster.servers if each is not former)
    leader = other.http("GET", "/v1/operator/range/list")["Ranges"][0]["Leader"]
    return "" if leader == former.name else str(leader)


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_range_leaves_a_paused_server_and_refuses_a_deleted_token(cluster: RangeCluster, back_end: BackEnd) -> None:
    (client,), paused = cluster.clients, cluster.find_range_leader(PREFIX)
    healthy = next(each for each in cluster.servers if each is not paused)
    policy = client.http("PUT", "/v1/acl/policy", {"Name": "keys", "Rules": 'key_prefix "" { policy = "write" }'})
    old = client.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})

    def put(token: Any) -> int:
        return client.status_of("PUT", f"/v1/kv/{PREFIX}key?token={token['SecretID']}", b"")[0]

    until(lambda: put(old) == 200, "a write with the token")
    paused.signal(signal.SIGSTOP)
    try:
        until(lambda: healthy.status_of("DELETE", f"/v1/acl/token/{old['AccessorID']}")[0] < 500, "the deletion")
        new = healthy.http("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
        back_end.sleep(6)
        assert (put(old), put(new)) == (403, 200)
        until(lambda: find_other_leader(cluster, paused), "another leader")
        assert "server does not confirm tokens" not in paused.log()
    finally:
        paused.signal(signal.SIGCONT)
    # The process has written this line while its server was paused.
    until(lambda: "server does not confirm tokens" in paused.log(), "the log of the process")


def test_replica_on_a_machine_that_cannot_connect_stops_serving(cluster: RangeCluster) -> None:
    server = next(each for each in cluster.followers() if each is not cluster.find_range_leader(PREFIX))
    warnings = server.log().count("server does not confirm tokens")
    current_links().cut(server, cluster.agents, both_ways=False)
    try:
        until(lambda: server.log().count("server does not confirm tokens") > warnings, "the replica to stop serving")
    finally:
        current_links().heal_all()


def test_stale_reads_leave_a_replica_that_reaches_only_its_callers(cluster: RangeCluster, back_end: BackEnd) -> None:
    """Such a replica cannot tell that the others run. Each server has its turn, so one of them has the client's replica."""
    (client,), path = cluster.clients, f"/v1/kv/{PREFIX}key?stale&raw"

    def cut_off(server: Agent) -> None:
        cluster.wait_until_healthy(PREFIX)
        others = [each for each in cluster.servers if each is not server]
        old = client.http("PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        until(lambda: client.status_of("GET", f"{path}&token={old['SecretID']}")[0] == 200, "a read with the token")
        current_links().cut(server, others)
        try:
            until(lambda: others[0].status_of("DELETE", f"/v1/acl/token/{old['AccessorID']}")[0] < 500, "the deletion")
            assert others[0].put(PREFIX + "key", server.name.encode())
            back_end.sleep(6)
            assert client.exchange("GET", path)[2] == server.name.encode()
            assert client.status_of("GET", f"{path}&token={old['SecretID']}")[0] == 403
        finally:
            current_links().heal_all()

    for each in cluster.servers:
        cut_off(each)


def test_killed_process_changes_no_file_and_is_restarted(cluster: RangeCluster) -> None:
    server = cluster.find_range_leader(PREFIX)
    (process,), files = list_children(server), read_files(server.data_dir)
    process.kill()
    assert read_files(server.data_dir) == files
    assert cluster.clients[0].get(PREFIX + "key") == b"before"
    assert "signal 9" in server.log()
    until(lambda: list_children(server), "the next process")


def test_server_continues_beside_a_paused_process(cluster: RangeCluster) -> None:
    server = cluster.find_range_leader(PREFIX)
    (process,) = list_children(server)
    process.suspend()
    try:
        assert server.put("main", b"1")
        until(lambda: find_other_leader(cluster, server), "another leader")
        # The next request may still go to the paused process. The server repeats a read, but the outcome of a write is unknown.
        assert server.http("GET", f"/v1/kv/{PREFIX}key")
        assert server.put(PREFIX + "key", b"after")
    finally:
        process.resume()


def test_process_has_the_links_of_its_machine_in_both_directions(cluster: RangeCluster, back_end: BackEnd) -> None:
    (client,) = cluster.clients
    until(lambda: client.put(PREFIX + "key", b"direct"), "a write")
    # The client has opened its connection, and the server has passed it to the process, which sends the reply.
    current_links().delay(cluster.servers, client, 0.2, both_ways=False)
    try:
        started = back_end.now()
        assert client.put(PREFIX + "key", b"late")
        assert back_end.now() - started == pytest.approx(0.2, abs=0.05)
    finally:
        current_links().delay(cluster.servers, client, 0)
    server = cluster.find_range_leader(PREFIX)
    current_links().silence(server, cluster.agents)
    try:
        until(lambda: find_other_leader(cluster, server), "another leader")
    finally:
        current_links().heal_all()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_process_ends_with_its_server(cluster: RangeCluster, number: signal.Signals) -> None:
    server = cluster.find_range_leader(PREFIX)
    (process,) = list_children(server)
    server.signal(number)
    server.wait()
    assert process.returncode == (0 if number == signal.SIGTERM else -signal.SIGKILL)
    assert server.start().ready().get(PREFIX + "key") == b"before"


def test_stopped_cluster_leaves_no_descriptor_open(tmp_path: Path) -> None:
    descriptors = count_descriptors()
    with run_virtual_agents(0), run_ranges(RangeCluster(tmp_path), PREFIX):
        pass
    assert count_descriptors() <= descriptors
