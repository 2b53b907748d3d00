"""Backups of clusters with ranges, with real processes."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from discovery.cli.bulk_keys import KeyChange, write_changes
from discovery.cli.client import Client
from discovery.cli.endpoint import Endpoint
from discovery.cli.errors import CommandError
from discovery.features.migration.from_consul.takeover import refuse_ranges
from discovery.model.snapshot_rows import ScopeRow
from discovery.state.snapshot import Snapshot
from discovery.wire.archive import VERSION, ArchiveMeta
from tests.archives import pack
from tests.cluster.agents import HTTP_PORT, Agent, until
from tests.schema import SCHEMA

from .cluster import (
    SETTLE_SECONDS,
    STABLE_LEADERS,
    RangeCluster,
    list_range_processes,
    list_replica_directories,
    run_command,
    run_ranges,
)


def connect(agent: Agent) -> Client:
    return Client(Endpoint(agent.address, HTTP_PORT, authority=agent.address))


def fill(agent: Agent) -> str:
    """Write keys inside and outside the ranges, of which one needs several chunks. Return the session of a lock."""
    changes = [KeyChange(f"a/{number}", number, bytes(2000)) for number in range(300)]
    changes += [KeyChange(key, 0, b"saved") for key in ("b/key", "b0", "main")]
    list(write_changes(connect(agent), changes))
    agent.http("PUT", "/v1/catalog/register", {"Node": "external", "Address": "10.0.0.1"})
    session: str = agent.http("PUT", "/v1/session/create", {"Node": "external", "NodeChecks": [], "Behavior": "delete"})["ID"]
    assert agent.http("PUT", f"/v1/kv/b/lock?acquire={session}") is True
    return session


def save(agent: Agent) -> bytes:
    return agent.exchange("GET", "/v1/snapshot", timeout=SETTLE_SECONDS)[2]


def read_layout(cluster: RangeCluster) -> Any:
    """Return the settings of the prefixes, without their reported sizes, and the spans of the ranges."""
    listed = cluster.list_ranges()
    return [each | {"Size": 0} for each in listed["Prefixes"]], [(each["Start"], each["End"]) for each in listed["Ranges"]]


def read_all(agent: Agent) -> Any:
    return agent.http("GET", "/v1/kv/?recurse&consistent")


def write_and_read_index(agent: Agent, key: str) -> int:
    assert agent.put(key, b"later")
    return int(agent.http("GET", f"/v1/kv/{key}")[0]["ModifyIndex"])


def check_that_migration_is_refused(agent: Agent) -> None:
    with pytest.raises(CommandError, match="the new servers have ranges"):
        refuse_ranges(connect(agent))
    difference = Snapshot(SCHEMA, 1, {"scope": lambda: [ScopeRow(["a/key"], [])]})
    meta = ArchiveMeta(VERSION, "1-1-1", 1, 1, None, {}, 1, 0)
    _, _, text = agent.status_of("PUT", "/v1/snapshot", pack(meta, b"".join(difference.chunks())))
    assert b"cannot migrate from Consul into a cluster with ranges" in text


def test_restore_gives_an_empty_cluster_the_same_keys_and_prefixes(tmp_path: Path) -> None:
    archive, scheduled = tmp_path / "saved.snap", tmp_path / "scheduled"
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    old = RangeCluster(tmp_path / "old", clients=1, flags=STABLE_LEADERS)
    old.servers[0].flags += (f'-hcl=backup {{ directory = "{scheduled}" interval = "2s" retain = 0 }}',)
    with run_ranges(old):
        old.create("a/", Depth=1)
        old.create("b/", MaxSize=1 << 20)
        (client,) = old.clients
        session = fill(client)
        run_command(client, "range", "split", "a/200")
        last_index = write_and_read_index(client, "a/deleted")
        client.http("DELETE", "/v1/kv/a/deleted")
        keys, prefixes = read_all(client), read_layout(old)
        run_command(client, "snapshot", "save", str(archive))
        # The first new file may have been begun before the last write.
        earlier = len(list(scheduled.glob("*.snap")))
        until(lambda: len(list(scheduled.glob("*.snap"))) >= earlier + 2, "a scheduled backup")
        for path in (archive, max(scheduled.glob("*.snap"))):
            details = run_command(client, "snapshot", "inspect", "-kvdetails", "-kvdepth=1", str(path))
            assert {("a", "300"), ("b", "2"), ("main", "1")} <= {tuple(line.split()[:2]) for line in details.splitlines()}

    with run_ranges(RangeCluster(tmp_path / "new", flags=STABLE_LEADERS)) as new:
        server = new.followers()[0]
        until(new.list_ranges, "the servers to offer ranges")
        run_command(server, "snapshot", "restore", str(archive))

        assert read_all(server) == keys
        assert read_layout(new) == prefixes
        assert write_and_read_index(server, "a/new") > last_index + 1
        server.http("PUT", f"/v1/session/destroy/{session}")
        until(lambda: server.status_of("GET", "/v1/kv/b/lock")[0] == 404, "the release of the restored lock")


def test_restore_replaces_ranges_and_raises_their_indexes(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path, flags=STABLE_LEADERS)) as cluster:
        server = cluster.followers()[0]
        assert server.put("a/key", b"plain")
        plain, plain_keys = save(server), read_all(server)
        first = cluster.create("a/")
        assert server.put("a/key", b"ranged")
        ranged, ranged_keys = save(server), read_all(server)

        check_that_migration_is_refused(server)

        for archive, keys, prefixes in ((ranged, ranged_keys, ["a/"]), (plain, plain_keys, [])):
            # The range's state index gets ahead of that of the main group.
            assert all(server.put(f"a/{number}", b"") for number in range(40))
            earlier = write_and_read_index(server, "a/key")
            server.http("PUT", "/v1/snapshot", archive, timeout=SETTLE_SECONDS)
            assert read_all(server) == keys
            assert write_and_read_index(server, "a/new") > earlier
            listed = cluster.list_ranges()["Ranges"]
            assert [each["Prefix"] for each in listed if each["ID"] != first["ID"]] == prefixes
            assert len(listed) == len(prefixes)
        until(lambda: not any(map(list_replica_directories, cluster.servers)), "the removal of the old replicas")


def test_next_leader_finishes_the_restore_of_a_lost_range(tmp_path: Path) -> None:
    with run_ranges(RangeCluster(tmp_path, flags=STABLE_LEADERS), "a/") as cluster, ThreadPoolExecutor(1) as thread:
        survivor = cluster.followers()[0]
        assert survivor.put("a/key", b"saved")
        assert survivor.put("main", b"saved")
        archive, keys = save(survivor), read_all(survivor)
        assert survivor.put("main", b"later")
        earlier = write_and_read_index(survivor, "a/key")
        for server in cluster.servers:
            (process,), (directory,) = list_range_processes(server), list_replica_directories(server)
            process.suspend()
            shutil.rmtree(directory)
            process.kill()

        with pytest.raises(AssertionError, match=r'cannot save range \d+ \("a/"\)'):
            run_command(survivor, "snapshot", "save", str(tmp_path / "incomplete.snap"))

        leader = cluster.leader()
        # The request waits for the lost range after it has replaced the main state.
        thread.submit(leader.http, "PUT", "/v1/snapshot", archive, timeout=SETTLE_SECONDS)
        until(lambda: leader.get("main") == b"saved", "the replacement of the main state", SETTLE_SECONDS)
        leader.kill()

        server = cluster.leader()
        assert until(lambda: read_all(server), "the restored range", SETTLE_SECONDS) == keys
        assert write_and_read_index(server, "a/key") > earlier
