"""After data is deleted, its disk space returns and writes are accepted again, without a restart."""

import asyncio
import math
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.base.errors import RequestFailed
from discovery.model import commands as c
from discovery.model.records import PreparedQuery, QueryService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.snapshots import SnapshotPolicy
from discovery.storage.disk import SpaceReserve
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import MIB, VALUE, fill_disk, measure, start_on_small_disks, wait_for_space
from tests.unit.storage.rig import cut


async def write(node: Node, prefix: str, count: int) -> None:
    for number in range(count):
        await node.put(f"{prefix}{number}", VALUE)


async def delete(cluster: Cluster, prefix: str) -> None:
    await (await cluster.leader()).server.replica.propose(c.KV("delete-tree", prefix))


@pytest.mark.parametrize(("servers", "writers"), [(1, 1), (1, 30), (3, 1)])
async def test_deletion_ends_the_refusal(tmp_path: Path, servers: int, writers: int) -> None:
    """The writers are faster than the periodic check of the space, so the disk must not become completely full either."""
    async with start_on_small_disks(tmp_path, servers, "64m") as cluster:
        leader = await cluster.leader()
        await leader.put("kept", b"1")
        writing = (write(leader, f"large/{number}/", 200) for number in range(writers))
        for error in await asyncio.gather(*writing, return_exceptions=True):
            assert isinstance(error, RequestFailed)
            assert "only deletions are accepted" in str(error)
        await delete(cluster, "large/")
        await wait_for_space(cluster)
        await leader.put("new", VALUE)
        await cluster.nodes[0].restart()
        await cluster.leader()
        assert (await leader.get("kept"), await leader.get("new")) == (b"1", VALUE)


@pytest.mark.parametrize("share", [0.5, 0.75])
async def test_deletion_of_half_of_the_data_or_more_ends_the_refusal(tmp_path: Path, share: float) -> None:
    async with start_on_small_disks(tmp_path, 1, "64m") as cluster:
        (only,) = cluster.nodes
        snapshots = only.server.raft_node.snapshots
        snapshots._retry_at = math.inf
        with pytest.raises(RequestFailed, match="only deletions are accepted"):
            await write(only, "large/", 200)
        keys, replica = list(only.server.store.kv.rows), only.server.replica
        count = int(len(keys) * share) + 1
        await replica.propose_group([c.KV("delete", key) for key in keys[:count]])
        snapshots._retry_at = 0
        await wait_for_space(cluster, (len(keys) - count) * len(VALUE) + 2 * MIB)
        await only.put("new", VALUE)
        assert await only.get(keys[-1]) == VALUE


async def test_space_of_large_values_among_small_ones_returns_on_a_large_disk(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        await asyncio.gather(*(leader.put(f"small/{number}") for number in range(500)))
        await write(leader, "large/", 25)
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            await node.server.raft_node.snapshots.take()
        await delete(cluster, "large/")
        await wait_for_space(cluster)
        assert await leader.get("small/499") == b"v"


async def test_deletion_ends_the_pause_after_a_failed_snapshot(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 1, "32m") as cluster:
        (only,) = cluster.nodes
        snapshots = only.server.raft_node.snapshots
        with pytest.raises(RequestFailed, match="only deletions are accepted"):
            await write(only, "large/", 200)
        await snapshots.take()
        assert snapshots._retry_at
        snapshots._retry_at = math.inf
        await delete(cluster, "large/")
        await wait_for_space(cluster)


async def test_space_returns_on_an_almost_completely_full_disk(tmp_path: Path) -> None:
    async with start_on_small_disks(tmp_path, 1, "64m") as cluster:
        (only,) = cluster.nodes
        await write(only, "large/", 15)
        await only.restart()
        await cluster.wait_for_reconciliation()
        ballast = fill_disk(only.directory.parent)
        cut(ballast, ballast.stat().st_size - 100_000)
        await delete(cluster, "large/")
        await wait_until(lambda: shutil.disk_usage(only.directory).free > 5 * MIB, "the space to return")
        await wait_for_space(cluster)
        await only.put("new", VALUE)


async def test_space_of_data_that_the_estimate_misses_returns_on_a_low_disk(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        snapshots, query = (
            only.server.raft_node.snapshots,
            PreparedQuery(service=QueryService(service="s", tags=["t" * 4000] * 25)),
        )
        requests = (r.PreparedQueryRequest(op="create", query=replace(query, name=f"q{number}")) for number in range(40))
        ids = [await only.call(methods.PREPARED_QUERY_APPLY, request) for request in requests]
        await snapshots.take()
        for each in ids:
            await only.call(methods.PREPARED_QUERY_APPLY, r.PreparedQueryRequest(op="delete", query=PreparedQuery(id=each)))
        snapshots._refresh_at = 0
        only.server.replica.space._reserve = SpaceReserve(bytes=1 << 60, fraction=1.0)
        await wait_until(lambda: measure(only) < 2 * MIB, "the space to return")


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_space_of_data_deleted_before_the_start_returns(tmp_path: Path, is_compacted: bool) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await only.server.raft_node.snapshots.stop()
        await write(only, "large/", 25)
        await delete(cluster, "large/")
        if is_compacted:
            only.server.raft_node.snapshots.policy = SnapshotPolicy(trailing=0)
            await only.server.raft_node.snapshots.take()
            await wait_until(lambda: only.server.raft_node.log_store.base_index > 25, "the compaction")
        await only.restart()
        await wait_for_space(cluster)
