"""Backups of clusters with ranges. `test_backup_state.py` has the cases that need no agents."""

import json
import os
import shutil
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from discovery.api_client.client import Client
from discovery.api_client.endpoint import Endpoint
from discovery.cli.errors import CommandError
from discovery.features.migration.from_consul.takeover import refuse_ranges
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.snapshot import Snapshot, read_rows, split_snapshots
from discovery.wire.archive import VERSION, ArchiveMeta, read_state
from tests.framework.agents import HTTP_PORT, Agent, background
from tests.framework.features.ranges import (
    SETTLE_SECONDS,
    RangeCluster,
    list_range_processes,
    list_replica_directories,
    run_command,
    run_ranges,
)
from tests.framework.samples.archives import pack
from tests.framework.schema import SCHEMA
from tests.framework.waiting import until

pytestmark = pytest.mark.usefixtures("both_back_ends")

LARGE_KEYS = [f"a/large/{number:02}" for number in range(16)]
"""Keys whose values together exceed the buffers of a connection."""


class Saved(NamedTuple):
    """Archives of a cluster that has stopped, and what it contained. Only `paused` has the `LARGE_KEYS`."""

    by_command: Path
    scheduled: Path
    paused: Path
    keys: Any
    layout: Any
    session: str
    last_index: int


def read_layout(cluster: RangeCluster) -> Any:
    """Return the settings of the prefixes, without their reported sizes, and the spans of the ranges."""
    listed = cluster.list_ranges()
    return [each | {"Size": 0} for each in listed["Prefixes"]], [(each["Start"], each["End"]) for each in listed["Ranges"]]


def read_all(agent: Agent) -> Any:
    return until(lambda: agent.http("GET", "/v1/kv/?recurse&consistent"), "all keys", SETTLE_SECONDS)


def write_and_read_index(agent: Agent, key: str) -> int:
    assert agent.put(key, b"later")
    return int(agent.http("GET", f"/v1/kv/{key}")[0]["ModifyIndex"])


def fill(agent: Agent) -> str:
    """Write keys inside and outside the ranges, of which one needs several chunks. Return the session of a lock."""
    assert all(agent.put(f"a/{number}?flags={number}", bytes(100_000)) for number in range(6))
    assert all(agent.put(key, b"saved") for key in ("a0", "main"))
    agent.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.1"})
    session: str = agent.http("PUT", "/v1/session/create", {"Node": "external", "NodeChecks": [], "Behavior": "delete"})["ID"]
    assert agent.http("PUT", f"/v1/kv/a/lock?acquire={session}") is True
    return session


def download_while_ranges_are_deleted(cluster: RangeCluster) -> bytes:
    leader = cluster.leader()
    assert all(leader.put(key, os.urandom(500_000)) for key in LARGE_KEYS)
    with urllib.request.urlopen(f"http://{leader.address}:{HTTP_PORT}/v1/snapshot", timeout=SETTLE_SECONDS) as download:
        leader.http("DELETE", "/v1/kv/a/large/?recurse")
        cluster.delete("a/")
        until(lambda: not any(map(list_replica_directories, cluster.servers)), "the removal of the replicas")
        archive: bytes = download.read()
    until(lambda: not any(map(list_range_processes, cluster.servers)), "the end of the range processes")
    return archive


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    root = tmp_path_factory.mktemp("saved")
    by_command, paused, directory = root / "command.snap", root / "paused.snap", root / "scheduled"
    cluster = RangeCluster(root)
    cluster.servers[0].flags += (f'-hcl=backup {{ directory = "{directory}" interval = "2s" retain = 0 }}',)
    with run_ranges(cluster):
        cluster.create("a/", Depth=1, MaxSize=1 << 30)
        server = cluster.followers()[0]
        session = fill(server)
        last_index = write_and_read_index(server, "a/deleted")
        server.http("DELETE", "/v1/kv/a/deleted")
        earlier = len(list(directory.glob("*.snap")))
        server.http("PUT", "/v1/operator/range/split/a/4")
        until(lambda: read_layout(cluster)[1] == [("a/", "a/4"), ("a/4", "")], "the split", SETTLE_SECONDS)
        keys, layout = read_all(server), read_layout(cluster)
        run_command(server, "snapshot", "save", str(by_command))
        # The first new file may have been begun before the last write.
        until(lambda: len(list(directory.glob("*.snap"))) >= earlier + 2, "a scheduled backup", SETTLE_SECONDS)
        scheduled = max(directory.glob("*.snap"))
        paused.write_bytes(download_while_ranges_are_deleted(cluster))
    return Saved(by_command, scheduled, paused, keys, layout, session, last_index)


def test_every_archive_has_each_key_once(saved: Saved) -> None:
    for path, added in ((saved.by_command, []), (saved.scheduled, []), (saved.paused, LARGE_KEYS)):
        with path.open("rb") as file:
            found = [row.key for section, rows in read_rows(SCHEMA, read_state(file)) if section == "kv" for row in rows]
        assert sorted(found) == sorted([each["Key"] for each in saved.keys] + added), path.name


def check_that_bad_archives_are_refused(agent: Agent, archive: Path) -> None:
    with archive.open("rb") as file:
        snapshots = [b"".join(each) for each in split_snapshots(read_state(file))]
    difference = Snapshot(SCHEMA, 1, {"scope": lambda: [ScopeRow(["a/key"], [])]})
    for state, text in (
        (b"".join(snapshots)[:-1], b"ends within a frame"),
        (b"".join(snapshots[:-1]), b"it does not have the range"),
        (b"".join(difference.chunks()), b"cannot migrate from Consul into a cluster with ranges"),
    ):
        with pytest.raises(urllib.error.HTTPError) as refusal:
            agent.http(
                "PUT", "/v1/snapshot", pack(ArchiveMeta(VERSION, "1", 1, 1, None, {}, 1, 0), state), timeout=SETTLE_SECONDS
            )
        assert text in refusal.value.read()
    with pytest.raises(CommandError, match="the new servers have ranges"):
        refuse_ranges(Client(Endpoint(agent.address, HTTP_PORT, authority=agent.address)))


def lose_range(cluster: RangeCluster, start: str) -> None:
    (range_id,) = (each["ID"] for each in cluster.list_ranges()["Ranges"] if each["Start"] == start)
    processes = [process for server in cluster.servers for process in list_range_processes(server)]
    for process in processes:
        process.suspend()
    for server in cluster.servers:
        shutil.rmtree(next(server.data_dir.glob(f"ranges/range-{range_id}-*")))
    for process in processes:
        process.kill()


def count_keys(agent: Agent) -> Any:
    return next(each["Value"] for each in agent.http("GET", "/v1/agent/metrics")["Gauges"] if "state.kv_entries" in each["Name"])


def test_restores_replace_keys_and_ranges_and_raise_indexes(saved: Saved, tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path)) as cluster, background(1) as thread:
        server, leader = cluster.followers()[0], cluster.leader()
        assert server.put("a/key", b"plain")
        plain, plain_keys = server.exchange("GET", "/v1/snapshot")[2], read_all(server)
        until(cluster.list_ranges, "the servers to offer ranges")

        # Into a cluster that has never had ranges.
        run_command(server, "snapshot", "restore", str(saved.by_command))
        assert read_layout(cluster) == saved.layout
        until(lambda: count_keys(leader) == len(saved.keys), "the gauge to count the keys of all groups")
        check_that_bad_archives_are_refused(server, saved.by_command)
        until(lambda: read_layout(cluster) == saved.layout, "the removal of the ranges of a refused restore", SETTLE_SECONDS)
        assert read_all(server) == saved.keys
        assert len(json.loads(run_command(server, "kv", "export"))) == len(saved.keys)
        exported = json.loads(run_command(server, "kv", "export", f"-snapshot={saved.by_command}"))
        assert sorted(exported, key=lambda entry: entry["key"]) == json.loads(run_command(server, "kv", "export"))
        details = run_command(server, "snapshot", "inspect", "-kvdetails", "-kvdepth=1", str(saved.by_command))
        assert {("a", "7"), ("main", "1")} <= {tuple(line.split()[:2]) for line in details.splitlines()}
        server.http("PUT", f"/v1/session/destroy/{saved.session}")
        until(lambda: server.status_of("GET", "/v1/kv/a/lock")[0] == 404, "the release of the restored lock")
        assert (earlier := write_and_read_index(server, "a/key")) > saved.last_index

        # In place of ranges of which one is lost, and with the loss of the leader.
        assert server.put("main", b"later")
        lose_range(cluster, "a/4")
        # The request waits for the lost range after it has replaced the main state.
        thread.submit(leader.http, "PUT", "/v1/snapshot", saved.by_command.read_bytes(), timeout=SETTLE_SECONDS)
        until(lambda: leader.get("main") == b"saved", "the replacement of the main state", SETTLE_SECONDS)
        leader.kill()
        until(lambda: read_all(server) == saved.keys, "the next leader to finish the restore", SETTLE_SECONDS)
        assert (latest := write_and_read_index(server, "a/key")) > earlier

        # Without ranges.
        server.http("PUT", "/v1/snapshot", plain, timeout=SETTLE_SECONDS)
        assert read_all(server) == plain_keys
        assert write_and_read_index(server, "a/key") > latest
        until(lambda: not list_replica_directories(server), "the removal of the old replicas")
