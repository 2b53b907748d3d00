"""Batches of reads at real servers, from the forwarder of a client agent."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from discovery.base.errors import RequestLimitExceeded
from discovery.model.records import DirEntry
from discovery.model.rpc.methods import KVS_APPLY, KVS_GET
from discovery.model.rpc.requests import KeyRequest, KVSRequest
from discovery.model.settings import sections
from discovery.transport.rpc.forwarder import Forwarder
from discovery.transport.rpc.server_selection import ServerList
from tests.framework.server_rig import TIMEOUT, Node, start_cluster
from tests.unit.transport.rpc.helpers import open_pool


@asynccontextmanager
async def connect(*nodes: Node) -> AsyncIterator[Forwarder]:
    """Yield a client that tries the first node first."""
    servers = ServerList(random.Random(1))
    for known in (nodes[:1], nodes):
        servers.update([node.address for node in known])
    async with open_pool() as pool:
        yield Forwarder(pool, servers, random.Random(1), datacenter="dc1", hold_time=TIMEOUT)


async def read(client: Forwarder, keys: str, **options: Any) -> list[object]:
    """Read the keys of one letter each. Return the value, None for a missing key, or the type of the error."""
    replies = await client.call_many(KVS_GET, [KeyRequest(datacenter="dc1", key=key, **options) for key in keys])
    return [type(each) if isinstance(each, Exception) else each.entries[0].value if each.entries else None for each in replies]


async def test_all_servers_answer_and_a_failed_one_is_replaced(tmp_path: Path) -> None:
    long = bytes(500_000)
    async with start_cluster(tmp_path, 3) as cluster:
        leader = await cluster.leader()
        await leader.put("a", b"1")
        await leader.put("l", long)
        await cluster.wait_for_replication()
        follower = (await cluster.followers())[0]
        for node in (leader, follower):
            async with connect(node) as client:
                for options in ({}, {"allow_stale": True}, {"require_consistent": True}):
                    assert await read(client, "lalxll", **options) == [long, b"1", long, None, long, long]
        async with connect(follower, leader) as client:
            await follower.stop()
            assert await read(client, "ax") == [b"1", None]


async def test_deposed_leader_returns_no_old_value(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        await old.put("a", b"old")
        async with connect(old) as client:
            with old.isolated():
                await (await cluster.leader(other_than=old)).put("a", b"new")
                reads = asyncio.gather(read(client, "aa"), read(client, "aa", require_consistent=True))
                assert await read(client, "aa", allow_stale=True) == [b"old"] * 2
            assert list(await reads) == [[b"new"] * 2] * 2


async def test_each_read_counts_for_the_limit(tmp_path: Path) -> None:
    limits = sections.Limits(request_limits=sections.RequestLimits(mode="enforcing", read_rate=0.001))
    async with start_cluster(tmp_path, 1, limits=limits) as cluster:
        leader = await cluster.leader()
        await leader.put("a", b"1")
        async with connect(leader) as client:
            assert await read(client, "aaa") == [b"1", RequestLimitExceeded, RequestLimitExceeded]


async def test_each_write_counts_for_the_limit(tmp_path: Path) -> None:
    limits = sections.Limits(request_limits=sections.RequestLimits(mode="enforcing", write_rate=0.001))
    async with start_cluster(tmp_path, 1, limits=limits) as cluster, connect(await cluster.leader()) as client:
        writes = [KVSRequest(datacenter="dc1", op="set", dir_ent=DirEntry(key=key, value=b"1")) for key in "abc"]
        outcomes = await client.call_many(KVS_APPLY, writes)
        assert [isinstance(each, RequestLimitExceeded) for each in outcomes] == [False, True, True]
        assert await read(client, "abc") == [b"1", None, None]
