"""Blocking queries: which changes end them, and how long they wait."""

import asyncio
import random
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from discovery.model import commands as c
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.store_reader import StoreReader
from discovery.server.execution.blocking_queries import BlockingQueries
from discovery.state.store import StateStore
from discovery.syntax.duration import Nanoseconds
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import Cluster, Node, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.server.readers import Progress


def put(store: StateStore, *keys: str) -> None:
    store.apply([c.KV("set", key, b"%d" % store.index) for key in keys])


@pytest.fixture
def store() -> StateStore:
    store = StateStore(SCHEMA)
    put(store, "a", "b")
    return store


def queries(store: StateStore, progress: Progress | None = None, seed: int = 3) -> BlockingQueries:
    reader = StoreReader(store, progress or Progress())
    return BlockingQueries(reader, random.Random(seed), catch_up=AsyncMock(return_value=True), is_frozen=lambda: False)


async def start_waiting(query: Awaitable[Any]) -> asyncio.Task[Any]:
    """Start a query that must wait, and return its task."""
    task = asyncio.ensure_future(query)
    for _ in range(5):
        await asyncio.sleep(0)
    assert not task.done()
    return task


async def test_older_index_returns_at_once(store: StateStore) -> None:
    blocking_queries = queries(store)
    for index in (0, store.index - 1):
        assert (await asyncio.wait_for(blocking_queries.run(lambda store: store.kv.get("b"), index, 60), 30)).index == 2


async def test_only_changes_of_the_result_repeat_the_query(store: StateStore) -> None:
    blocking_queries, runs = queries(store), []

    def query(store: StateStore) -> QueryResult[DirEntry | None]:
        runs.append(1)
        return store.kv.get("a")

    task = await start_waiting(blocking_queries.run(query, 1, 60))
    assert (len(runs), blocking_queries.waiting) == (1, 1)
    put(store, "b", "c", "aa")
    await asyncio.sleep(0)
    assert len(runs) == 1
    put(store, "a")
    read = await asyncio.wait_for(task, 30)
    assert read.value is not None
    assert read.index == store.index
    assert (len(runs), blocking_queries.waiting) == (2, 0)


async def test_deletion_and_creation_end_the_query(store: StateStore) -> None:
    blocking_queries = queries(store)
    task = await start_waiting(blocking_queries.run(lambda store: store.kv.get("a"), store.kv.get("a").index, 60))
    store.apply([c.KV("delete", "a")])
    read = await asyncio.wait_for(task, 30)
    assert read.value is None
    task = await start_waiting(blocking_queries.run(lambda store: store.kv.get("a"), read.index, 60))
    put(store, "a")
    assert (await asyncio.wait_for(task, 30)).value is not None


async def test_block_with_several_changes_repeats_the_query_once(store: StateStore) -> None:
    blocking_queries, runs = queries(store), []

    def query(store: StateStore) -> QueryResult[list[DirEntry]]:
        runs.append(1)
        return store.kv.list_under("")

    task = await start_waiting(blocking_queries.run(query, store.kv.list_under("").index, 60))
    put(store, "x", "y", "z")
    read = await asyncio.wait_for(task, 30)
    assert read.index == store.index
    assert len(runs) == 2


async def test_unchanged_result_is_returned_after_the_wait(store: StateStore) -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    read = await queries(store).run(lambda store: store.kv.get("b"), 2, 0.2)
    assert read.index == 2
    assert loop.time() - started >= 0.2


async def test_restore_ends_all_queries(store: StateStore) -> None:
    """Indexes may be lower after a restore. A query with a higher index would miss the next changes."""
    snapshot = list(store.capture().chunks())
    put(store, *"cdefgh")
    tasks = [
        await start_waiting(queries(store).run(partial(lambda key, store: store.kv.get(key), key), index, 60))
        for key, index in (("a", 8), ("z", 1), ("b", 99))
    ]
    store.restore(snapshot)
    assert [(await asyncio.wait_for(task, 30)).index for task in tasks] == [1, 1, 2]


async def test_wait_is_limited_and_has_jitter() -> None:
    """The wait is 5 minutes by default and at most 10. Up to a sixteenth is added at random."""
    deadlines = []

    store = StateStore(SCHEMA)
    put(store, "a")
    for wait, low, high in ((0.0, 300, 318.75), (60.0, 60, 63.75), (3600.0, 600, 637.5)):
        for seed in range(50):
            blocking_queries = queries(store, seed=seed)
            deadline = blocking_queries.deadline(0.0, wait)
            deadlines.append(deadline)
            assert low <= deadline <= high
    assert len(set(deadlines)) == 150


async def test_cancelled_query_is_not_repeated(store: StateStore) -> None:
    blocking_queries, runs = queries(store), []

    def query(store: StateStore) -> QueryResult[DirEntry | None]:
        runs.append(1)
        return store.kv.get("a")

    task = await start_waiting(blocking_queries.run(query, 5, 60))
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    put(store, "a")
    await asyncio.sleep(0)
    assert (len(runs), blocking_queries.waiting) == (1, 0)


async def test_leadership_is_confirmed_before_each_repetition(store: StateStore) -> None:
    order: list[str] = []

    async def confirm() -> None:
        order.append("confirm")

    def query(store: StateStore) -> QueryResult[DirEntry | None]:
        order.append("query")
        return store.kv.get("a")

    task = await start_waiting(queries(store).run(query, 1, 60, confirm))
    put(store, "a")
    await asyncio.wait_for(task, 30)
    assert order == ["query", "confirm", "query"]


# --- On servers ---


async def start_blocking_read(node: Node, index: int, **options: Any) -> asyncio.Task[r.IndexedDirEntries]:
    request = r.KeyRequest(key="a", min_query_index=index, max_query_time=Nanoseconds(60 * 10**9), **options)
    before = sum(each.server.blocking_queries.waiting for each in node.cluster.running())
    task = asyncio.create_task(node.call(methods.KVS_GET, request))
    await wait_until(
        lambda: sum(each.server.blocking_queries.waiting for each in node.cluster.running()) > before, "the query to wait"
    )
    return task


async def get_index(node: Node) -> int:
    return int((await node.call(methods.KVS_GET, r.KeyRequest(key="a"))).index)


async def check_write_ends_query(cluster: Cluster, node: Node, **options: Any) -> None:
    index = await get_index(node)
    task = await start_blocking_read(node, index, **options)
    await node.put("a", str(index).encode())
    reply = await asyncio.wait_for(task, 30)
    assert reply.index > index
    assert reply.entries is not None
    assert reply.entries[0].value == str(index).encode()


@pytest.mark.parametrize("options", [{}, {"allow_stale": True}, {"require_consistent": True}])
async def test_write_ends_blocking_query_on_any_server(tmp_path: Path, options: dict[str, bool]) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        await cluster.nodes[0].put("a")
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            await check_write_ends_query(cluster, node, **options)


async def test_consistent_blocking_query_moves_to_new_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        await old.put("a")
        task = await start_blocking_read(old, await get_index(old), require_consistent=True)
        with old.isolated():
            new = await cluster.leader(other_than=old)
            await new.put("a", b"by the new leader")
        reply = await asyncio.wait_for(task, 10)
        assert reply.entries is not None
        assert reply.entries[0].value == b"by the new leader"


async def test_unrelated_write_does_not_end_blocking_query(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        follower = (await cluster.followers())[0]
        await follower.put("a")
        await cluster.wait_for_replication()
        task = await start_blocking_read(follower, await get_index(follower), allow_stale=True)
        for number in range(10):
            await follower.put(f"other/{number}")
        await cluster.wait_for_replication()
        assert not task.done()
        task.cancel()


async def test_query_that_a_long_entry_wakes_asks_the_scheduler_after_it(
    store: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    progress = Progress()
    applied = progress.applied
    turn = asyncio.Event()
    # The event loop has time while all queries wait for the entry, and none when they could run.
    scheduler = SimpleNamespace(has_time=lambda: not applied.is_set(), wait=turn.wait)
    monkeypatch.setattr("discovery.server.execution.blocking_queries.get_scheduler", lambda: scheduler)
    applied.set()
    task = await start_waiting(queries(store, progress).run(lambda store: store.kv.get("a"), 1, 60))
    applied.clear()
    put(store, "a")
    await start_waiting(task)
    applied.set()
    await start_waiting(task)
    turn.set()
    assert (await task).index == store.index
