"""Long lists are read in chunks. A write in the meantime is not in the list, but fires its watch."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.model import commands as c
from discovery.model.query_results import QueryResult
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.state import store as state_store
from discovery.state.containers.chunks import Chunks
from discovery.state.store import StateStore
from discovery.tasks import Pauses, join_in_steps, run_in_steps
from tests.framework.schema import SCHEMA
from tests.framework.server_rig import start_cluster


def filled(keys: int) -> StateStore:
    store = StateStore(SCHEMA)
    for number in range(keys):
        store.apply([c.KV("set", f"{'ab'[number % 2]}/{number:05d}", b"v")])
    return store


def delete(store: StateStore, key: str) -> None:
    store.apply([c.KV("delete", key)])


async def join(result: QueryResult[Chunks[Any]]) -> QueryResult[list[Any]]:
    return QueryResult(result.index, await join_in_steps(result.value), result.topics)


@pytest.fixture
def pause_after_each_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("discovery.tasks.scheduler.MAX_WORK_SECONDS", 0.0)


@pytest.mark.usefixtures("pause_after_each_chunk")
@pytest.mark.parametrize("prefix", ["", "a/", "b/0", "none/"])
async def test_list_contains_state_at_time_of_call(prefix: str) -> None:
    store = filled(3000)
    delete(store, "a/00100")
    expected, expected_keys = store.kv.list_under(prefix), store.kv.keys(prefix, "0")
    listing = asyncio.create_task(join(store.kv.list_in_chunks(prefix)))
    keys = asyncio.create_task(join(store.kv.keys_in_chunks(prefix, "0")))
    for number in range(0, 3000, 7):
        await asyncio.sleep(0)
        store.apply([c.KV("set", f"a/{number:05d}", b"new")])
        delete(store, f"b/{number:05d}")
    assert await listing == expected
    assert await keys == expected_keys


@pytest.mark.usefixtures("pause_after_each_chunk")
@pytest.mark.parametrize("command", [c.KV("set", "a/new", b""), c.KV("delete", "a/00100"), c.KV("delete-tree", "a/0000")])
async def test_index_is_right_after_a_write_during_its_computation(command: c.KV) -> None:
    store = filled(3000)
    computation = asyncio.create_task(run_in_steps(store.kv.compute_index("a/")))
    await asyncio.sleep(0)
    store.apply([command, c.KV("set", "b/new", b"")])
    await computation
    assert store.kv.list_in_chunks("a/").index == store.kv.list_under("a/").index == store.index - 1


async def test_write_during_long_list_fires_its_watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_store, "LONG_LIST", 1000)
    written = asyncio.Event()

    async def wait_for_write(_pauses: Pauses) -> None:
        await written.wait()

    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        # The servers share one event loop, which all writes at once would occupy for longer than the leader's lease.
        for start in range(0, 3000, 100):
            await asyncio.gather(*(leader.put(f"many/{number}") for number in range(start, start + 100)))
        assert leader.server.store.kv_is_large("many/")
        assert not leader.server.store.kv_is_large("few/")
        expected = leader.server.store.kv.list_under("many/")
        monkeypatch.setattr(Pauses, "pause_if_due", wait_for_write)
        listing = asyncio.create_task(leader.server.call_watched(methods.KVS_LIST, r.KeyRequest(key="many/")))
        await asyncio.sleep(0)
        await leader.put("many/new")
        assert not listing.done()
        written.set()
        watched = await listing
        assert (watched.reply.index, watched.reply.entries) == (expected.index, expected.value)
        fired = asyncio.Event()
        assert watched.watch is not None
        watched.watch.on_fire(fired.set)
        await asyncio.wait_for(fired.wait(), 10)
        follower = (await cluster.followers())[0]
        reply = await follower.call(methods.KVS_LIST, r.KeyRequest(key="many/"))
        assert reply.entries == leader.server.store.kv.list_under("many/").value
        assert DirEntry(key="many/new", value=b"v", create_index=reply.index, modify_index=reply.index) in reply.entries


async def test_blocking_query_for_a_long_list_returns_the_next_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_store, "LONG_LIST", 2)
    monkeypatch.setattr("discovery.state.catalog_state.LONG_LIST", 2)
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        await leader.register("n1", "web")
        await asyncio.gather(*(leader.put(f"many/{number}") for number in range(600)))
        cases: list[tuple[methods.Method[Any, Any], Any, Callable[[], Awaitable[Any]]]] = [
            (methods.KVS_LIST, r.KeyRequest(key="many/"), lambda: leader.put("many/new")),
            (methods.INTERNAL_SERVICE_DUMP, r.ServiceDumpRequest(), lambda: leader.register("n2", "web")),
            (methods.INTERNAL_SERVICE_SUMMARIES, r.QueryOptions(), lambda: leader.register("n3", "web")),
            (methods.INTERNAL_USAGE, r.QueryOptions(), lambda: leader.register("counted", "web")),
            (methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), lambda: leader.register("n4", "web")),
            (methods.CATALOG_SERVICE_NODES, r.ServiceSpecificRequest(service_name="web"), lambda: leader.register("n5", "web")),
        ]
        for method, request, change in cases:
            before = await leader.call(method, request)
            waiting = asyncio.create_task(leader.call(method, replace(request, min_query_index=before.index)))
            await asyncio.sleep(0.05)
            assert not waiting.done(), method
            await change()
            after = await asyncio.wait_for(waiting, 10)
            assert after.index > before.index
            assert after == await leader.call(method, request)
        assert after.service_nodes == leader.server.store.catalog_reads.service_nodes("web").value
