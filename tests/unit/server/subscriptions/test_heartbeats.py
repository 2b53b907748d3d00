"""Heartbeats reach every stream on time, and cost a server little for each."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest

from discovery.base.errors import NoLeader
from discovery.model.rpc.requests import HeartbeatRequest, QueryMeta
from discovery.server.subscriptions.heartbeats import BATCH_STREAMS, Heartbeats
from discovery.server.subscriptions.publisher import Publisher
from discovery.transport.rpc.subscriptions import HEARTBEAT_SECONDS
from discovery.wire import go_msgpack
from tests.framework.virtual.event_loop import in_virtual_time


class Stream:
    def __init__(self, backlog=None) -> None:
        self.backlog = backlog or self
        self.times: list[float] = []

    def send(self, body: bytes) -> None:
        self.times.append(asyncio.get_running_loop().time())
        self.latest = go_msgpack.decode(body, QueryMeta)


class Server:
    """Stand-in for the publisher and the replica. `cut_off` has the values of `can_move` for which it is cut off."""

    require_contact = Publisher.require_contact

    def __init__(self) -> None:
        self.cut_off: set[bool] = set()
        self.status = QueryMeta(known_leader=True)
        self.questions = 0
        self.heartbeats = Heartbeats(self, self.read_status)
        self.tasks: dict[Stream, asyncio.Task[None]] = {}

    def is_cut_off(self, *, can_move: bool) -> bool:
        self.questions += 1
        return can_move in self.cut_off

    def read_status(self) -> QueryMeta:
        self.questions += 1
        return self.status

    async def open(self, *, can_move: bool = True, backlog=None) -> Stream:
        stream = Stream(backlog)
        self.tasks[stream] = asyncio.create_task(self.heartbeats.send(HeartbeatRequest(can_move=can_move), stream))
        await asyncio.sleep(0.003)
        return stream


@asynccontextmanager
async def run_server() -> AsyncIterator[Server]:
    server, before = Server(), asyncio.all_tasks()
    yield server
    for task in server.tasks.values():
        task.cancel()
    await asyncio.sleep(0.001)
    assert asyncio.all_tasks() == before


@in_virtual_time
async def test_work_grows_with_the_batches_and_not_with_the_streams() -> None:
    async with run_server() as server:
        streams = [await server.open() for _ in range(4 * BATCH_STREAMS)]
        for stream in streams[::2]:
            server.tasks[stream].cancel()
        streams = streams[1::2] + [await server.open() for _ in range(2 * BATCH_STREAMS)]
        server.questions, server.status = 0, QueryMeta(last_contact=7)
        await asyncio.sleep(10 * HEARTBEAT_SECONDS)
        assert server.questions <= 10 * 4 * 3
        for stream in streams:
            assert len(stream.times) >= 11
            assert max(later - earlier for earlier, later in pairwise(stream.times)) < HEARTBEAT_SECONDS + 0.01
            assert stream.latest == server.status
        assert set(Counter(stream.times[-1] for stream in streams).values()) == {BATCH_STREAMS}


@in_virtual_time
async def test_only_the_streams_that_must_use_another_server_end() -> None:
    async with run_server() as server:
        movable, fixed = await server.open(), await server.open(can_move=False)
        for can_move, stream in ((False, fixed), (True, movable)):
            assert not server.tasks[stream].done()
            server.cut_off.add(can_move)
            count = len(stream.times)
            await asyncio.sleep(HEARTBEAT_SECONDS)
            with pytest.raises(NoLeader):
                server.tasks[stream].result()
            assert len(stream.times) == count


@in_virtual_time
async def test_connection_keeps_only_its_newest_stream() -> None:
    async with run_server() as server:
        first = await server.open()
        second = await server.open(backlog=first.backlog)
        await asyncio.sleep(HEARTBEAT_SECONDS)
        assert server.tasks[first].result() is None
        assert (len(first.times), len(second.times)) == (1, 2)
