"""Tombstones of deleted keys do not accumulate on any server."""

import asyncio
from pathlib import Path

import pytest

from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import KVSRequest
from discovery.server.leader import leader_tasks
from discovery.state.growth import Watermark
from tests.framework.server_rig import Node, start_cluster
from tests.framework.virtual.event_loop import in_virtual_time
from tests.framework.waiting import wait_until


@pytest.fixture(autouse=True)
def frequent_reaping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_tasks, "TOMBSTONE_GRANULARITY", 0.02)


async def write_and_delete(leader: Node, key: str) -> None:
    await leader.put(key)
    await leader.call(methods.KVS_APPLY, KVSRequest(datacenter="dc1", op="delete", dir_ent=DirEntry(key=key)))


@in_virtual_time
async def test_new_leader_reaps_tombstones_of_earlier_terms(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each term is shorter than the lifetime of a tombstone."""
    monkeypatch.setattr(leader_tasks, "TOMBSTONE_TTL", 6.0)
    async with start_cluster(tmp_path, 3) as cluster:
        first = await cluster.leader()
        await write_and_delete(first, "key")
        deleted = first.server.store.index
        histories = [node.server.leader_tasks._index_history for node in cluster.running()]
        await wait_until(lambda: all(history[-1][1] >= deleted for history in histories), "all servers to record the index")
        await asyncio.sleep(leader_tasks.TOMBSTONE_TTL / 2)
        await first.stop()
        store = (await cluster.leader(other_than=first)).server.store
        assert store.has_tombstones(deleted)
        await asyncio.sleep(leader_tasks.TOMBSTONE_TTL / 2)
        assert not store.has_tombstones(deleted)


@in_virtual_time
async def test_tombstones_are_reaped_early_only_to_free_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_tasks, "TOMBSTONE_GRANULARITY", 30.0)
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        await write_and_delete(leader, "key")
        store = leader.server.store
        await asyncio.sleep(70)
        assert store.has_tombstones(store.index)
        monkeypatch.setattr(leader.server.replica.admission, "allows", lambda watermark: watermark > Watermark.FIRST)
        await asyncio.sleep(70)
        assert store.has_tombstones(store.index)
        monkeypatch.setattr(leader_tasks, "_LARGE_TOMBSTONES_FRACTION", 200 / leader.server.memory.limit_bytes)
        await wait_until(lambda: not store.has_tombstones(store.index), "the removal of the tombstone", 10, pause_seconds=0.5)


async def test_followers_forget_deletions_of_keys_that_exist_again(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        for _ in range(10):
            await write_and_delete(leader, "lock")
        await leader.put("lock")
        await cluster.wait_for_replication()
        queues = [node.server.store._database.kv.graveyard.keys._oldest_first for node in cluster.running()]
        await wait_until(lambda: not any(queues), "all servers to drop their records")
