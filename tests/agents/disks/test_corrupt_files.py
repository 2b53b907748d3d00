"""Servers whose log or snapshots are corrupt while they are stopped."""

import json
import random
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.agents import SHORT_TIMEOUTS, Cluster, running
from tests.framework.command_line import run
from tests.framework.waiting import until
from tests.framework.workloads.stored_keys import read_all, stop, value_of, wait_until_healthy, write
from tests.unit.storage.rig import corrupt_file, flip_in, list_raft_files

SNAPSHOTS = '-hcl=raft_snapshot_threshold = 8 raft_snapshot_interval = "1s"'
KEYS = 12


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with running(Cluster(tmp_path, 3, flags=[SHORT_TIMEOUTS])) as cluster:
        until(lambda: cluster.leader().put("marker", b""), "a write")
        write(cluster.leader(), range(KEYS))
        wait_until_healthy(cluster)
        yield cluster


def test_server_repairs_any_corruption_and_votes_again(tmp_path: Path) -> None:
    rng = random.Random(0)
    with running(Cluster(tmp_path, 3, flags=[SNAPSHOTS, "-hcl=raft_trailing_logs = 2"])) as cluster:
        write(cluster.leader(), range(KEYS))
        until(lambda: all(list(each.data_dir.glob("raft/snapshots/*.snapshot")) for each in cluster.servers), "snapshots")
        for _ in range(6):
            victim = rng.choice(cluster.followers())
            stop(victim, number=rng.choice([signal.SIGTERM, signal.SIGKILL]))
            for path in rng.sample(list_raft_files(victim.data_dir / "raft"), 2):
                corrupt_file(path, rng.choice(["flip", "cut"]), rng.random())
            victim.start().ready()
            wait_until_healthy(cluster)
            assert read_all(victim, "stale") == list(map(value_of, range(KEYS)))
        assert any("corrupt Raft files were set aside" in each.log() for each in cluster.servers)
        other = next(each for each in cluster.servers if each is not victim)
        other.kill()
        until(lambda: victim.put("after", b"1"), "a write that needs the repaired server")


def test_corrupt_server_keeps_its_files_and_elects_no_leader_that_is_missing_writes(cluster: Cluster) -> None:
    behind, corrupt = cluster.followers()
    complete = cluster.leader()
    behind.kill()
    write(complete, range(KEYS, KEYS + 1))
    stop(corrupt, complete)
    flip_in(corrupt.data_dir / "raft", value_of(KEYS))
    before = (corrupt.data_dir / "raft/raft.db").read_bytes()
    corrupt.start()
    behind.start()
    until(lambda: f"no vote because the log was lost: {corrupt.name}" in behind.log(), "the refused vote")
    assert behind.leader() == ""
    assert corrupt.status_of("GET", "/v1/kv/k00?stale")[0] != 404
    complete.start()
    wait_until_healthy(cluster)
    assert read_all(corrupt, "stale") == list(map(value_of, range(KEYS + 1)))
    assert (corrupt.data_dir / "raft/damaged-1/raft.db").read_bytes() == before


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_only_server_needs_no_entry_that_a_snapshot_covers(tmp_path: Path, number: signal.Signals) -> None:
    with running(Cluster(tmp_path, 1, flags=[SNAPSHOTS])) as cluster:
        (only,) = cluster.servers
        write(only, range(KEYS))
        until(lambda: "snapshot taken" in only.log(), "a snapshot")
        write(only, range(KEYS, KEYS + 1))
        stop(only, number=number)
        flip_in(only.data_dir / "raft", value_of(0))
        only.start().ready()
        assert read_all(only) == list(map(value_of, range(KEYS + 1)))
        assert "no data is lost" in only.log()


@pytest.mark.parametrize("has_started", [pytest.param(False, marks=pytest.mark.long), True], ids=["stopped", "set aside"])
def test_recovery_combines_the_intact_entries_of_all_servers(cluster: Cluster, tmp_path: Path, has_started: bool) -> None:
    stop(*cluster.servers)
    for number, server in enumerate(cluster.servers):
        flip_in(server.data_dir / "raft", value_of(number))
    if has_started:
        for server in cluster.servers:
            server.start()
        until(lambda: all(b"operator recover" in each.status_of("GET", "/v1/kv/k00")[2] for each in cluster.servers), "advice")
        stop(*cluster.servers)
    first, *others = cluster.servers
    copies = [shutil.copytree(each.data_dir, tmp_path / f"copy-of-{each.name}") for each in others]
    result = run("operator", "recover", "-yes", str(first.data_dir), *map(str, copies))
    assert "no writes are known to be lost" in result.out, result
    for server in cluster.servers:
        server.start()
    wait_until_healthy(cluster)
    for server in cluster.servers:
        assert read_all(server, "stale") == list(map(value_of, range(KEYS)))


@pytest.mark.parametrize("survivors", [1, 3])
def test_recovery_names_the_entries_without_an_intact_copy(cluster: Cluster, survivors: int) -> None:
    stop(*cluster.servers)
    for server in cluster.servers:
        flip_in(server.data_dir / "raft", value_of(7))
    directories = [str(each.data_dir) for each in cluster.servers[:survivors]]
    corruption = json.loads(run("operator", "recover", "-dry-run", "-format=json", *directories).out)["Damage"]
    assert corruption["LostEntries"] >= KEYS - 7
    assert corruption["MayLoseLaterWrites"] == (survivors == 1)
    last = corruption["LastIntactIndex"]
    assert (
        f"Entries {last + 1} to {last + corruption['LostEntries']} are LOST"
        in run("operator", "recover", "-yes", *directories).out
    )
    assert list(cluster.servers[0].data_dir.glob("raft/before-recovery-*/raft.db"))
    for server in cluster.servers:
        server.start()
    wait_until_healthy(cluster)
    for server in cluster.servers:
        assert read_all(server, "stale") == list(map(value_of, range(7)))
