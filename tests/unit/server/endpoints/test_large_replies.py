"""Large lists need memory in the limit of each agent through which they pass."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest
from discovery.server.execution import store_reads
from discovery.state import store as state_store
from discovery.tasks import response_memory, runtime
from discovery.tasks.response_memory import SHARE_BYTES, Share, get_response_memory, response_share
from discovery.transport import connection_types
from discovery.transport.listener import Listener
from discovery.transport.rpc import long_messages
from discovery.transport.rpc.backlog import Backlog
from discovery.transport.rpc.client import RpcPool
from discovery.transport.rpc.server import RpcServer
from discovery.wire import go_msgpack, msgpack_rpc, yamux
from tests.framework.server_rig import reserve_all, start_cluster
from tests.framework.waiting import wait_until
from tests.unit.local.helpers import now, simulate
from tests.unit.transport.rpc.helpers import RawConnection, open_pool, start_listener

ROWS = [DirEntry(key="k", value=bytes(1000))] * 1000
LARGE, SMALL = KeyRequest(key="large"), KeyRequest(key="small")


@pytest.fixture(autouse=True)
def _long_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_memory, "STALL_SECONDS", 3600.0)


async def call_for_app[T](call: Awaitable[T]) -> T:
    """Await `call` as for an HTTP request of the client `app`."""
    with closing(Share("app")) as share:
        response_share.set(share)
        return await call


@asynccontextmanager
async def serve(requests: list[KeyRequest], rows: list[DirEntry] = ROWS) -> AsyncIterator[tuple[str, RpcPool]]:
    async def dispatch(_method: str, request: Any) -> IndexedDirEntries:
        requests.append(request)
        return IndexedDirEntries(index=1, entries=list(rows) if request.key == LARGE.key else ROWS[:100])

    server = RpcServer(dispatch, {methods.KVS_LIST: methods.KVS_LIST}, admit=None)
    listener = Listener({connection_types.RPC_MULTIPLEXED: server.accept_multiplexed}, tls=None, check_type=lambda _: None)
    async with start_listener(listener) as address, open_pool() as pool:
        yield address, pool


async def test_server_sends_small_replies_while_large_ones_wait() -> None:
    memory = get_response_memory()
    async with serve([]) as (address, pool):
        with reserve_all("127.0.0.1"):
            calls = [asyncio.create_task(pool.call(address, methods.KVS_LIST, LARGE)) for _ in range(10)]
            await wait_until(lambda: memory.waiting_count == 10, "the limit")
            assert (await pool.call(address, methods.KVS_LIST, SMALL)).entries == ROWS[:100]
            calls.pop().cancel()
            await wait_until(lambda: memory.waiting_count == 9, "the cancellation")
        assert [reply.entries == ROWS for reply in await asyncio.gather(*calls)] == [True] * 9
        assert not memory.used_bytes


@pytest.mark.parametrize("index", [0, 1])
async def test_agent_without_memory_repeats_a_query_with_a_large_reply(index: int) -> None:
    memory, requests = get_response_memory(), list[KeyRequest]()
    request = replace(LARGE, min_query_index=index)
    async with serve(requests) as (address, pool):
        with reserve_all("app"):
            calls = []
            for _ in range(2):
                calls.append(asyncio.create_task(call_for_app(pool.call(address, methods.KVS_LIST, request))))
                await wait_until(lambda: memory.waiting_count == len(calls), "the limit")
            assert (await call_for_app(pool.call(address, methods.KVS_LIST, SMALL))).entries == ROWS[:100]
        assert [reply.entries == ROWS for reply in await asyncio.gather(*calls)] == [True] * 2
    repeated = replace(request, max_query_time=1) if index else request
    assert requests == [request] * (2 if index else 1) + [SMALL, repeated, repeated]
    assert not memory.used_bytes


async def test_equal_queries_are_cancelled_with_the_first_that_has_no_memory() -> None:
    memory, started, release = get_response_memory(), list[KeyRequest](), asyncio.Event()

    async def dispatch(_method: str, request: Any) -> IndexedDirEntries:
        started.append(request)
        if len(started) != 3:
            await release.wait()
        return IndexedDirEntries(index=1, entries=list(ROWS))

    server = RpcServer(dispatch, {methods.KVS_LIST: methods.KVS_LIST}, admit=None)
    listener = Listener({connection_types.RPC_MULTIPLEXED: server.accept_multiplexed}, tls=None, check_type=lambda _: None)
    async with start_listener(listener) as address, open_pool() as pool:
        with reserve_all("app"):
            calls = asyncio.gather(*(call_for_app(pool.call(address, methods.KVS_LIST, LARGE)) for _ in range(3)))
            await wait_until(lambda: memory.waiting_count == 3, "the limit")
        release.set()
        assert [reply.entries == ROWS for reply in await calls] == [True] * 3


async def test_caller_that_does_not_read_is_disconnected_if_others_wait(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(response_memory, "STALL_SECONDS", 0.2)
    session, memory = yamux.Session(client=True), get_response_memory()
    session.send(session.open_stream(), msgpack_rpc.encode_request(1, methods.KVS_LIST, go_msgpack.encode(LARGE)))
    start = bytes([connection_types.RPC_MULTIPLEXED]) + session.data_to_send()
    async with serve([], ROWS * 8) as (address, pool), RawConnection.open(address, start), RawConnection.open(address, start):
        await wait_until(lambda: memory.used_bytes == 2 * SHARE_BYTES, "the replies")
        assert (await pool.call(address, methods.KVS_LIST, LARGE)).entries == ROWS * 8
        assert "does not read its RPC replies" in caplog.text
    await wait_until(lambda: not memory.used_bytes, "the end of the calls")


async def test_long_list_is_read_when_memory_is_free(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_store, "LONG_LIST", 1)
    monkeypatch.setattr(store_reads, "_LARGE_ROWS", 20)
    memory = get_response_memory()
    async with start_cluster(tmp_path, 1) as cluster:
        leader = await cluster.leader()
        await asyncio.gather(*(leader.put(f"large/{number}") for number in range(30)))
        with reserve_all("app"):
            listing = asyncio.create_task(call_for_app(leader.server.call(methods.KVS_LIST, LARGE)))
            await wait_until(lambda: memory.waiting_count == 1, "the limit")
            assert (await call_for_app(leader.server.call(methods.KVS_LIST, KeyRequest(key="large/1")))).entries
            await leader.put("large/new")
        reply = await listing
        assert len(reply.entries or ()) == 31

        async def read_and_watch() -> IndexedDirEntries:
            await leader.server.call(methods.KVS_LIST, LARGE)
            assert memory.used_bytes == SHARE_BYTES
            return await leader.server.call(methods.KVS_LIST, replace(LARGE, min_query_index=reply.index))

        watching = asyncio.create_task(call_for_app(read_and_watch()))
        await wait_until(lambda: leader.server.blocking_queries.waiting == 1, "the blocking query")
        assert not memory.used_bytes
        await leader.put("large/last")
        assert len((await watching).entries or ()) == 32


@pytest.mark.parametrize(("bytes_per_second", "is_closed"), [(1 << 20, False), (1000, True)])
def test_caller_that_reads_a_part_of_many_megabytes_stays_connected(
    monkeypatch: pytest.MonkeyPatch, bytes_per_second: int, is_closed: bool
) -> None:
    """A part has at least 64 rows, and each may be a value of 512 KiB."""
    monkeypatch.setattr(response_memory, "STALL_SECONDS", 5.0)
    monkeypatch.setattr(runtime, "monotonic", now)

    async def scenario() -> None:
        connection, unsent = Mock(closing=False), 32 << 20
        backlog = Backlog(connection, lambda: unsent)
        backlog.on_progress()
        waiting = asyncio.create_task(backlog._wait_for_space())
        for _ in range(6):
            await asyncio.sleep(1)
            unsent -= bytes_per_second
            backlog.on_progress()
        backlog._on_stall()
        waiting.cancel()
        assert connection.transport.abort.called == is_closed

    simulate(scenario())


async def test_reply_without_memory_holds_no_large_part_during_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    pause = AsyncMock()
    monkeypatch.setattr(long_messages, "Pauses", lambda: Mock(pause_if_due=pause))
    reply = IndexedDirEntries(entries=[DirEntry(key="k", value=bytes(response_memory.LARGE_BYTES))])
    async with aclosing(long_messages.encode_in_parts(reply)) as parts:
        assert b"".join(await anext(parts)) == go_msgpack.encode(reply)
    pause.assert_not_called()
