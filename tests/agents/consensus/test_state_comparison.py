"""Comparison of the states of the servers, and the repair of one that differs."""

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.features.diagnostics.doctor.cluster import check_raft
from discovery.server.endpoints.state_comparison import FIRST_SECONDS
from discovery.storage.files import LOG_FILE, SNAPSHOTS
from tests.compatibility.upgrade import sample_data
from tests.compatibility.upgrade.releases import FREQUENT_SNAPSHOTS
from tests.features.ranges.secure_cluster import SecureCluster
from tests.framework.agents import HTTP_PORT, BackEnd, Cluster, running
from tests.framework.faults.nemesis import KEEP_FAILED_SERVERS
from tests.framework.operations.doctor import doctor
from tests.framework.operations.leadership import make_leader
from tests.framework.operations.state_comparison import (
    PATH,
    call,
    change_log,
    compare,
    read_gauge,
    wait_for_difference,
    write_key,
)
from tests.framework.waiting import until

ROOT = "5a1d2f6e-7b3c-4d58-9e21-0c4b8f7a6d13"
FLAGS = [KEEP_FAILED_SERVERS, "-hcl=disable_coordinates = true"]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, clients=1, flags=FLAGS)) as started:
        write_key(started)
        yield started


def test_comparison_of_an_idle_cluster_writes_nothing(cluster: Cluster) -> None:
    leader, client = cluster.leader(), cluster.clients[0]
    until(lambda: len(client.http("GET", "/v1/health/state/passing")) == 4, "all nodes in the catalog")

    def compare_twice_without_a_write() -> list[Any]:
        results = [client.http("PUT", PATH), client.http("PUT", PATH)]
        last_index = int(leader.http("GET", "/v1/agent/self")["Stats"]["raft"]["last_log_index"])
        return results if {each["RaftIndex"] for each in results} == {last_index} else []

    # The agents write by themselves from time to time, such as their coordinates.
    first, second = until(compare_twice_without_a_write, "two comparisons at the last index")
    assert first["HasMajority"]
    assert first["Servers"] == second["Servers"] == client.http("GET", PATH)["Servers"]
    assert len({each["Digest"] for each in first["Servers"]}) == 1
    assert call(client, "operator", "state", "compare").code == 0


def test_sound_servers_agree_after_snapshots_and_a_restore(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, clients=1, flags=[KEEP_FAILED_SERVERS, FREQUENT_SNAPSHOTS, *sample_data.FLAGS])) as cluster:
        leader, client, (restarted, emptied) = cluster.leader(), cluster.clients[0], cluster.followers()

        def restart_followers() -> None:
            until(lambda: any((restarted.data_dir / "raft" / SNAPSHOTS).iterdir()), "a snapshot")
            restarted.kill()
            restarted.start().ready()
            wait_for_difference(cluster)
            installations = emptied.log().count("snapshot installed")
            emptied.kill()
            shutil.rmtree(emptied.data_dir / "raft")
            emptied.start().ready()
            wait_for_difference(cluster)
            assert emptied.log().count("snapshot installed") > installations

        sample_data.write(client, "saved")
        backup = leader.exchange("GET", "/v1/snapshot")[2]
        restart_followers()
        sample_data.write(client, "dropped")
        wait_for_difference(cluster)
        leader.http("PUT", "/v1/snapshot", backup)
        wait_for_difference(cluster)
        restart_followers()
        sample_data.write(client, "later")
        wait_for_difference(cluster)
        assert not [server.name for server in cluster.servers if "state of a server differs" in server.log()]


def test_leader_reports_a_difference_by_itself_and_one_command_repairs_it(cluster: Cluster, back_end: BackEnd) -> None:
    leader, client, (corrupt, _) = cluster.leader(), cluster.clients[0], cluster.followers()
    change_log(corrupt)

    def has_difference() -> bool:
        back_end.sleep(2)
        return bool(read_gauge(leader) == 1)

    until(has_difference, "the regular comparison", FIRST_SECONDS + 30)
    assert f"server={corrupt.name} index=" in leader.log()
    (report,) = (each for each in client.http("GET", "/v1/internal/ui/servers")["Servers"] if "Comparison" in each)
    assert [(each["Node"], each["Tables"]) for each in report["Comparison"]["Servers"] if each["Tables"]] == [
        (corrupt.name, ["kv"])
    ]
    target: Any = SimpleNamespace(is_responding=True, client=Client(Endpoint(host=client.address, port=HTTP_PORT)))
    (error,) = (each for each in check_raft(target) if each.level == "error")
    assert error.text.startswith(f"The data on {corrupt.name} differed")
    compared = call(client, "operator", "state", "compare")
    assert compared.code == 2
    assert f'"discovery operator state repair {corrupt.name}"' in compared.err

    repaired = call(client, "operator", "state", "repair", corrupt.name)
    assert (repaired.code, repaired.out) == (0, f"Server {corrupt.name} matches the majority\n")
    assert corrupt.get("key", "&stale") == b"right"
    assert read_gauge(leader) == 0
    assert b"wrong" in (corrupt.data_dir / "raft/differing-1" / LOG_FILE).read_bytes()
    assert "internal error" not in corrupt.log()
    # It votes again.
    leader.kill()
    until(lambda: corrupt.put("key", b"later"), "a write without the former leader", 60)
    corrupt.signal(signal.SIGTERM)
    corrupt.wait()


def test_leader_that_differs_is_repaired_through_its_own_agent(cluster: Cluster) -> None:
    corrupt = cluster.followers()[0]
    change_log(corrupt)
    make_leader(cluster, corrupt)
    wait_for_difference(cluster, corrupt)
    assert call(corrupt, "operator", "state", "repair", corrupt.name).code == 0
    assert [server.get("key", "&stale") for server in cluster.servers] == [b"right"] * 3


def test_leader_that_differs_does_not_pass_its_state_to_a_repaired_server(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 5, flags=FLAGS)) as cluster:
        write_key(cluster)
        leader, corrupt, *_ = cluster.followers()
        change_log(leader)
        change_log(corrupt)
        make_leader(cluster, leader)
        wait_for_difference(cluster, leader, corrupt)
        assert call(leader, "operator", "state", "repair", "-timeout=25s", corrupt.name).code == 0
        assert corrupt.get("key", "&stale") == b"right"
        wait_for_difference(cluster, leader)


def test_repair_needs_a_majority_and_a_server_that_differs(cluster: Cluster) -> None:
    leader, (corrupt, other) = cluster.leader(), cluster.followers()

    def refuse(name: str) -> str:
        status, _, body = cluster.clients[0].status_of("PUT", f"/v1/operator/state/repair?node={name}")
        assert status == 400
        return body.decode()

    change_log(corrupt)
    wait_for_difference(cluster, corrupt)
    assert "does not differ" in refuse(other.name)
    assert "was not found" in refuse("c1")
    assert "Missing ?node" in refuse("")
    other.kill()
    assert compare(leader) == {leader.name: "differs", corrupt.name: "differs", other.name: "unknown"}
    assert "no majority" in refuse(corrupt.name)
    assert "it does not reply" in refuse(other.name)
    other.start().ready()
    change_log(other, b"third")
    wait_for_difference(cluster, *cluster.servers)
    assert "no majority" in refuse(corrupt.name)
    assert not [directory for server in cluster.servers for directory in server.data_dir.glob("raft/differing*")]
    leader.http("PUT", "/v1/snapshot", leader.exchange("GET", "/v1/snapshot?stale")[2])
    wait_for_difference(cluster)


def test_repaired_agent_keeps_its_tokens_and_needs_usable_certificates(tmp_path: Path) -> None:
    cluster = SecureCluster(tmp_path)
    with running(cluster):
        write_key(cluster)
        client, (corrupt, _) = cluster.clients[0], cluster.followers()
        change_log(corrupt)
        wait_for_difference(cluster, corrupt)
        token = client.http("PUT", "/v1/acl/token", {})["SecretID"]
        corrupt.http("PUT", "/v1/agent/token/default", {"Token": token})
        assert "Permission denied" in call(client, "operator", "state", "repair", f"-token={token}", corrupt.name).err

        key_file = Path(cluster.server_pair[1])
        key = key_file.read_bytes()
        key_file.write_text("not a key")
        refused = call(client, "operator", "state", "repair", "-timeout=10s", corrupt.name)
        assert (refused.code, "could not start again" in refused.err) == (1, True), refused
        assert not list(corrupt.data_dir.glob("raft/differing*"))

        key_file.write_bytes(key)
        assert call(client, "operator", "state", "repair", corrupt.name).code == 0
        assert corrupt.http("GET", "/v1/acl/token/self")["SecretID"] == token


@pytest.mark.long
@pytest.mark.processes("child processes")
def test_repaired_agent_continues_with_all_its_parts(tmp_path: Path) -> None:
    settings = f"""-hcl=acl {{ enabled = true default_policy = "deny"
    tokens {{ initial_management = "{ROOT}" default = "{ROOT}" }} }}
    history {{ retention = "1h" }} connect {{ enabled = true }} ports {{ sql = 5432 }} service {{ name = "web" }}"""
    with running(Cluster(tmp_path, 3, flags=[*FLAGS, "-ui", settings])) as cluster:
        write_key(cluster)
        leader, (corrupt, _) = cluster.leader(), cluster.followers()

        def is_range_healthy() -> bool:
            return [each["State"] for each in leader.http("GET", "/v1/operator/range/list")["Ranges"]] == ["healthy"]

        leader.http("POST", "/v1/operator/range/prefix/big/", {})
        until(is_range_healthy, "the range", 120)
        change_log(corrupt)
        wait_for_difference(cluster, corrupt)
        assert f"state repair {corrupt.name}" in doctor(f"-http-addr={leader.address}:{HTTP_PORT}")["error raft"]

        assert call(leader, "operator", "state", "repair", corrupt.name).code == 0
        assert corrupt.get("key", "&stale") == b"right"
        until(is_range_healthy, "the range", 120)
        assert corrupt.put("big/key", b"1")
        assert "web" in call(corrupt, "sql", "SELECT name FROM services").out
        until(lambda: len(corrupt.dns("web.service.consul").rr) == 3, "all instances in DNS")
        assert "internal error" not in corrupt.log()
        corrupt.signal(signal.SIGTERM)
        corrupt.wait()
