"""Work that the members of a large pool cause a node that they have lost."""

import asyncio
import socket
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.gossip.codec import encode
from discovery.gossip.events import MemberJoined, MemberStatus
from discovery.gossip.messages import Alive, Dead
from discovery.gossip.serf import VSN
from discovery.gossip.streams import PushPull
from discovery.gossip.swim import Swim
from discovery.gossip.timing import LOCAL
from discovery.membership.pool import JoinFailed
from discovery.tasks import runtime
from tests.framework.waiting import wait_until

from .pools import PoolFactory, RecordingPool

QUIET = replace(LOCAL, probe_interval=1e9, gossip_interval=1e9, push_pull_interval=1e9)
"""Timing with which members learn only from the streams that a test opens."""


def tell(pool: RecordingPool, message: Alive | Dead) -> None:
    pool.gossip._require_core().receive_packet(encode(message), ("127.0.0.1", 1), runtime.monotonic())


async def start_in_large_pool(pools: PoolFactory, name: str, others: int = 50) -> RecordingPool:
    pool = await pools.start(name, timing=QUIET)
    for number in range(others):
        tell(pool, Alive(1, f"other-{number}", bytes((127, 0, 0, 1)), 1 + number, b"", VSN))
    return pool


@pytest.fixture
def full_states(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return the list of the nodes that encode their member list."""
    names: list[str] = []
    encode_state = Swim._encode_state

    def record(swim: Swim, *arguments: Any, **keywords: Any) -> bytes:
        names.append(swim.local_node.name)
        return encode_state(swim, *arguments, **keywords)

    monkeypatch.setattr(Swim, "_encode_state", record)
    return names


async def test_member_finds_failed_server_without_a_member_list(pools: PoolFactory, full_states: list[str]) -> None:
    server, client = await pools.start("server", timing=QUIET), await start_in_large_pool(pools, "client")
    await client.gossip.join([server.address])
    tell(client, Dead(server.gossip._require_core().swim.local_node.incarnation, "server", "other-1"))
    assert client.statuses()["server"] is MemberStatus.FAILED
    full_states.clear()
    assert await client.gossip.join([server.address], is_rejoin=True) == 1
    assert client.statuses()["server"] is MemberStatus.ALIVE
    assert full_states == []


async def test_empty_server_fetches_a_pool_that_is_too_large_to_join_it(pools: PoolFactory) -> None:
    server, client = await pools.start("server", timing=QUIET), await start_in_large_pool(pools, "client", others=1100)
    await asyncio.gather(client.gossip.join([server.address], is_rejoin=True), return_exceptions=True)
    await client.wait_for_event_about(MemberJoined, "server")
    await wait_until(lambda: len(server.statuses()) == 1102, "the server to know all members")


async def test_unknown_members_wait_while_the_server_fetches_the_member_list(pools: PoolFactory, full_states: list[str]) -> None:
    server, client = await pools.start("server", timing=QUIET), await start_in_large_pool(pools, "client")
    swim = server.gossip._require_core().swim
    swim._return_join = swim.join(("127.0.0.1", 1))
    full_states.clear()
    with pytest.raises(JoinFailed, match="still fetching the member list"):
        await client.gossip.join([server.address], is_rejoin=True)
    assert full_states == []


async def test_member_joins_an_older_server_that_does_not_know_it(pools: PoolFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PushPull, "is_short", False)
    server, client = await pools.start("server", timing=QUIET), await start_in_large_pool(pools, "client")
    assert await client.gossip.join([server.address], is_rejoin=True) == 1
    assert server.statuses() == client.statuses()


async def test_restarted_member_of_a_large_pool_reconnects_to_one_member_at_a_time(pools: PoolFactory, tmp_path: Path) -> None:
    snapshot = tmp_path / "snapshot"
    snapshot.write_text("".join(f"alive: other-{number} 127.0.0.1:{1 + number}\n" for number in range(50)))
    pool = await pools.start("restarted", timing=QUIET, snapshot_path=snapshot, has_join_addresses=True)
    names: list[str] = []
    pool.gossip._require_core().reconnect = lambda name, address: names.append(name)
    await wait_until(lambda: names, "the first reconnect")
    assert len(names) < 16


async def test_stream_that_its_peer_has_closed_is_not_processed(pools: PoolFactory, full_states: list[str]) -> None:
    server, client = await pools.start("server", timing=QUIET), await pools.start("client", timing=QUIET)
    address = ("127.0.0.1", server.gossip.local_member().port)
    request = client.gossip._require_core().join(address).request
    # The event loop does not run meanwhile, like that of a server that is behind.
    for _ in range(10):
        with socket.create_connection(address) as connection:
            connection.sendall(request)
    await client.gossip.join([server.address])
    assert full_states.count("server") == 1
