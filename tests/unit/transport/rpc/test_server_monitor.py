"""Search for another server while the usual one is silent or has no leader."""

import asyncio
import random
from contextlib import closing, nullcontext
from unittest import mock

import pytest

from discovery.model.rpc.requests import QueryMeta
from discovery.transport.rpc.server_monitor import ServerMonitor
from discovery.transport.rpc.subscriptions import Heartbeat
from tests.framework.virtual.event_loop import VirtualTimeLoop


@pytest.mark.parametrize("fault", ["silent", "no leader"])
def test_search_ends_as_soon_as_the_server_recovers(fault: str) -> None:
    async def check() -> None:
        replies, is_searching = asyncio.Queue(), asyncio.Event()
        connection = mock.Mock(received_at=loop.time() if fault == "silent" else float("inf"), on_data=None)
        connection.open_call.return_value.receive = replies.get
        replies.put_nowait(QueryMeta(known_leader=fault == "silent"))
        heartbeat = Heartbeat(connection)

        async def read_contact(_address: str) -> None:
            is_searching.set()
            await asyncio.Event().wait()

        pool, servers = mock.Mock(), mock.Mock(in_order=lambda: ["a", "b"])
        subscriptions = mock.Mock(use_heartbeat=lambda _: nullcontext(heartbeat), read_contact=read_contact)
        monitor = ServerMonitor(pool, subscriptions, servers, random.Random(0))
        monitor.on_replaced("a", on_replaced := mock.Mock())
        await is_searching.wait()
        await asyncio.sleep(0.03)
        pool.cancel_unused_dials.assert_not_called()
        if fault == "silent":
            connection.received_at = loop.time()
            connection.on_data()
        else:
            replies.put_nowait(QueryMeta(known_leader=True))
        await asyncio.sleep(0.001)
        pool.cancel_unused_dials.assert_called_once()
        on_replaced.assert_not_called()
        assert connection.on_data is None
        heartbeat.task.cancel()
        await monitor.tasks.cancel_all()

    with closing(VirtualTimeLoop(0)) as loop:
        loop.run(check())
