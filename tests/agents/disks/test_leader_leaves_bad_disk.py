"""Leadership of the main group and of ranges leaves a nearly full or slow disk, and does not move back and forth."""

import random
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.features.ranges.secure_cluster import SecureCluster
from tests.framework.agents import SEEDS, Agent, BackEnd, Cluster, current_back_end, running
from tests.framework.features.ranges import RangeCluster, elect, gather_leaders, run_ranges
from tests.framework.plugins.tiers import split_cases
from tests.framework.virtual.agents import current_links, disk_of, run_virtual_agents
from tests.framework.virtual.disks import VirtualDisk
from tests.framework.waiting import until

DEPARTURE = "transferring leadership, the disk is"
FAULTS: dict[str, Callable[[VirtualDisk], None]] = {
    "nearly full": VirtualDisk.fill_nearly,
    "much slower": lambda disk: disk.slow(0.5),
}


@pytest.fixture(params=SEEDS, ids="seed{}".format, autouse=True)
def back_end(request: pytest.FixtureRequest) -> Iterator[BackEnd]:
    """Replace the usual fixture, because `test_leader_leaves_bad_real_disk.py` has the variants with real processes."""
    with run_virtual_agents(request.param) as virtual:
        yield virtual


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3)) as started:
        yield started


def write_for(seconds: float, agent: Agent, *keys: str) -> float:
    """Write the keys about once a second, without a failure. Return the duration of the last round."""
    clock = current_back_end()
    end, duration = clock.now() + seconds, 0.0
    while (started := clock.now()) < end:
        assert all(agent.put(key, b"1") for key in keys or ("key",))
        duration = clock.now() - started
        clock.sleep(max(0.0, 1 - duration))
    return duration


def count_elections(cluster: Cluster) -> int:
    return sum(server.log().count("cluster leadership acquired") for server in cluster.servers)


# The next test has a slow disk with ranges, and a later one with the main group.
@pytest.mark.parametrize("fault", split_cases(short=["nearly full"], long=["much slower"]))
def test_leadership_of_both_groups_leaves_the_bad_disk(tmp_path: Path, fault: str) -> None:
    with run_ranges(SecureCluster(tmp_path), "r/") as cluster:
        bad = gather_leaders(cluster)
        write_for(2, cluster.clients[0], "key", "r/key")
        assert cluster.leader() is bad
        elections = count_elections(cluster)
        FAULTS[fault](disk_of(bad))
        assert write_for(30, cluster.clients[0], "key", "r/key") < 0.1
        assert bad not in (cluster.leader(), cluster.find_range_leader("r/"))
        assert bad.log().count(f"{DEPARTURE} {fault}") == count_elections(cluster) - elections == 2


@pytest.mark.parametrize("fault", split_cases(short=["much slower"], long=["nearly full"]))
def test_balancing_returns_leadership_only_to_a_healed_disk(tmp_path: Path, fault: str) -> None:
    prefixes = ("a/", "b/", "c/")
    with run_ranges(RangeCluster(tmp_path), *prefixes) as cluster:

        def list_leaders() -> set[str]:
            return {each["Leader"] for each in cluster.list_ranges()["Ranges"]} - {""}

        until(lambda: len(list_leaders()) == 3, "each server to lead a range")
        (bad, good), keys = cluster.followers(), [prefix + "key" for prefix in prefixes]
        elections = count_elections(cluster)
        FAULTS[fault](disk_of(bad))
        write_for(90, good, *keys)
        assert (bad.name in list_leaders(), count_elections(cluster) - elections) == (False, 1)
        disk_of(bad).heal()
        write_for(20, good, *keys)
        assert len(list_leaders()) == 3


def test_leadership_stays_if_no_disk_is_clearly_better(cluster: Cluster) -> None:
    leader, followers, elections, rng = cluster.leader(), cluster.followers(), count_elections(cluster), random.Random(0)
    for server in cluster.servers:
        disk_of(server).slow(0.5 if server is leader else 0.2)
    write_for(20, leader)
    for server in cluster.servers:
        disk_of(server).slow(lambda: rng.choice((0.001, 0.001, 0.02, 0.8)))
    write_for(60, leader)
    for server in cluster.servers:
        disk_of(server).heal()
    disk_of(leader).slow(0.15)
    current_links().delay(leader, followers, 0.15)
    write_for(20, leader)
    for server in followers:
        disk_of(server).fill(60 << 20)
    write_for(3, leader)
    disk_of(leader).fill_nearly()
    until(lambda: b"no space for new data" in followers[0].status_of("PUT", "/v1/kv/key", b"1")[2], "the rejection")
    current_back_end().sleep(10)
    assert count_elections(cluster) == elections

    disk_of(followers[1]).heal()
    until(lambda: leader.put("key", b"1"), "a write")
    assert (cluster.leader(), count_elections(cluster)) == (followers[1], elections + 1)


def test_slow_leader_stays_if_the_others_would_soon_refuse_writes(cluster: Cluster) -> None:
    """The followers have twice the reserve of 1 MiB, but they keep 2 MiB of their space for a snapshot."""
    leader, elections = cluster.leader(), count_elections(cluster)
    for number in range(16):
        assert leader.put(f"large/{number}", bytes(256 << 10))
    write_for(2, leader)
    for server in cluster.followers():
        disk_of(server).set_capacity(20 << 20)
        disk_of(server).fill(3900 << 10)
    disk_of(leader).slow(0.5)
    write_for(15, leader)
    assert not any("disk space is low" in server.log() for server in cluster.servers)
    assert count_elections(cluster) == elections


def test_fault_that_follows_the_leader_moves_it_ever_less_often(cluster: Cluster) -> None:
    elections = count_elections(cluster)
    end = current_back_end().now() + 170
    while current_back_end().now() < end:
        leader = cluster.leader()
        for server in cluster.servers:
            disk_of(server).slow(0.3 if server is leader else 0.001)
        write_for(2, cluster.servers[0])
    assert 3 <= count_elections(cluster) - elections <= 5


def test_follower_with_hanging_disk_is_passed_over(cluster: Cluster) -> None:
    leader, (hanging, slow) = cluster.leader(), cluster.followers()
    disk_of(slow).slow(0.02)
    write_for(5, leader)
    disk_of(hanging).hang()
    write_for(3, leader)
    disk_of(leader).fill_nearly()
    write_for(3, leader)
    assert leader.leader() == slow.address
    assert "failed to transfer leadership" not in leader.log()


def test_follower_with_hanging_disk_stops_answering_from_its_old_state(cluster: Cluster) -> None:
    leader, hanging = cluster.leader(), cluster.followers()[0]
    write_for(2, leader)
    assert hanging.http("GET", "/v1/kv/?keys&stale") == ["key"]
    disk_of(hanging).hang()
    write_for(11, leader, "new")
    assert hanging.http("GET", "/v1/kv/?keys&stale") == ["key", "new"]
    assert "a write of the Raft log hangs" in hanging.log()
    disk_of(hanging).heal()
    write_for(2, leader, "third")
    leader.kill()
    assert hanging.http("GET", "/v1/kv/?keys&stale") == ["key", "new", "third"]


def test_blocking_query_at_follower_with_hanging_disk_waits(cluster: Cluster) -> None:
    leader, hanging = cluster.leader(), cluster.followers()[0]
    write_for(2, leader)
    disk_of(hanging).hang()
    write_for(7, leader)
    index = leader.http("GET", "/v1/kv/key")[0]["ModifyIndex"]
    started = current_back_end().now()
    hanging.http("GET", f"/v1/kv/key?index={index}&wait=5s")
    assert current_back_end().now() - started >= 4.9
    disk_of(hanging).heal()


def test_server_whose_disk_hangs_during_its_rebuild_does_not_hold_requests(tmp_path: Path) -> None:
    with running(Cluster(tmp_path, 3, flags=["-hcl=acl { enabled = true }"])) as cluster:
        leader, server = cluster.leader(), cluster.followers()[0]
        write_for(2, leader)
        server.kill()
        shutil.rmtree(server.data_dir / "raft")
        disk_of(server).slow(1)
        server.start()
        until(server.leader, "contact with the leader")
        disk_of(server).hang()
        write_for(8, leader)
        status, _, body = server.status_of("PUT", "/v1/agent/reload")
        assert (status, b"use another server" in body) == (500, True)


def test_server_whose_disk_hangs_while_it_installs_a_snapshot_does_not_hold_requests(tmp_path: Path) -> None:
    settings = 'acl { enabled = true } raft_snapshot_threshold = 1 raft_snapshot_interval = "5s" raft_trailing_logs = 1'
    with running(Cluster(tmp_path, 3, flags=[f"-hcl={settings}"])) as cluster:
        leader, server = cluster.leader(), cluster.followers()[0]
        server.kill()
        write_for(20, leader)
        disk_of(server).slow(1)
        server.start()
        until(lambda: "loading snapshot" in server.log(), "the installation")
        disk_of(server).hang()
        status, _, body = server.status_of("PUT", "/v1/agent/reload")
        assert (status, b"use another server" in body) == (500, True)
        disk_of(server).heal()
        until(lambda: "snapshot installed" in server.log(), "the end of the installation")
        assert server.get("key") == b"1"


def test_former_leader_that_is_elected_again_leaves_again(cluster: Cluster) -> None:
    bad = cluster.leader()
    disk_of(bad).fill_nearly()
    write_for(4, bad)
    bad.kill()
    bad.start().ready()
    elect(bad)
    write_for(4, bad)
    assert cluster.leader() is not bad
    assert bad.log().count(DEPARTURE) == 2
