"""Identical blocking queries of a client agent share one call."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.base.errors import NoServers
from discovery.client.shared_queries import SharedQueries
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest
from discovery.syntax.duration import Nanoseconds
from tests.unit.local.helpers import now, simulate

REPLY_SECONDS = 0.1


class Server:
    """Server whose replies are on their way for `REPLY_SECONDS`."""

    def __init__(self) -> None:
        self.index = 5
        self.changed = asyncio.Event()
        self.error: Exception | None = None
        self.calls = self.open_calls = 0
        self.shared = SharedQueries(self.send, default_query_time=300, max_query_time=600)

    async def send(self, _method: object, request: Any) -> Any:
        self.calls += 1
        self.open_calls += 1
        try:
            if request.min_query_index >= self.index:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.changed.wait(), min(request.max_query_time / 1e9 or 300, 600))
            reply = IndexedDirEntries(index=self.index, entries=[DirEntry(key=request.key)])
            await asyncio.sleep(REPLY_SECONDS)
        finally:
            self.open_calls -= 1
        if self.error is not None:
            raise self.error
        return reply

    def change(self) -> None:
        self.index += 1
        self.changed.set()
        self.changed = asyncio.Event()

    async def watch(self, wait: float = 0, **fields: Any) -> asyncio.Task[IndexedDirEntries]:
        request = replace(KeyRequest(key="a/", min_query_index=5, max_query_time=Nanoseconds(int(wait * 1e9))), **fields)
        task = asyncio.create_task(self.shared.call(methods.KVS_LIST, request))
        await asyncio.sleep(0.001)
        return task


def run(scenario: Callable[[Server], Awaitable[None]]) -> None:
    async def start() -> None:
        server = Server()
        await scenario(server)
        await asyncio.sleep(0.001)
        assert server.open_calls == 0

    simulate(start())


def test_callers_share_a_call_and_own_their_lists() -> None:
    async def scenario(server: Server) -> None:
        watchers = [await server.watch(wait) for wait in (0, 10, 20)]
        server.change()
        for watcher in watchers:
            reply = await watcher
            assert reply.entries is not None
            assert (reply.index, len(reply.entries)) == (6, 1)
            reply.entries.clear()
        assert server.calls == 1

    run(scenario)


@pytest.mark.parametrize("other", [{"token": "t"}, {"key": "b/"}, {"allow_stale": True}, {"min_query_index": 4}])
def test_different_queries_share_nothing(other: dict[str, Any]) -> None:
    async def scenario(server: Server) -> None:
        await asyncio.gather(await server.watch(), await server.watch(**other))
        assert server.calls == 2

    run(scenario)


@pytest.mark.parametrize("waits", [(10, 100, 30), (100, 10, 30), (0, 10, 9000), (10, 10, 10)])
def test_each_caller_waits_for_its_own_time(waits: tuple[int, ...]) -> None:
    async def scenario(server: Server) -> None:
        started = now()
        watchers = [(min(wait or 300, 600), await server.watch(wait)) for wait in waits]
        for seconds, watcher in sorted(watchers, key=lambda pair: pair[0]):
            assert (await watcher).index == 5
            assert seconds <= now() - started <= seconds * 17 / 16 + 2 * REPLY_SECONDS
        assert server.calls == len(set(waits))

    run(scenario)


def test_call_ends_with_its_last_caller() -> None:
    async def scenario(server: Server) -> None:
        first, second = await server.watch(), await server.watch()
        first.cancel()
        await asyncio.sleep(1)
        server.change()
        assert ((await second).index, server.calls) == (6, 1)
        (await server.watch(min_query_index=6)).cancel()

    run(scenario)


def test_all_callers_get_the_error() -> None:
    async def scenario(server: Server) -> None:
        server.error = NoServers()
        outcomes = await asyncio.gather(await server.watch(1), await server.watch(), return_exceptions=True)
        assert list(map(type, outcomes)) == [NoServers, NoServers]

    run(scenario)


@pytest.mark.parametrize("consistent", [False, True])
def test_reply_on_its_way_does_not_hide_a_write(consistent: bool) -> None:
    async def scenario(server: Server) -> None:
        server.change()
        early = await server.watch(require_consistent=consistent)
        server.change()
        if not consistent:
            server.shared.on_write()
        late = await server.watch(require_consistent=consistent)
        assert ((await early).index, (await late).index) == (6, 7)

    run(scenario)
