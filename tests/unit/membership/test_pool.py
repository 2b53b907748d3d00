"""Gossip pools of our own members on real sockets."""

import asyncio
import base64
import random
import socket
import struct
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
import uvloop
from msgspec.structs import replace

from discovery.gossip.codec import encode
from discovery.gossip.events import (
    Member,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberReaped,
    MemberStatus,
    MemberUpdated,
    NameConflict,
    UserEvent,
)
from discovery.gossip.messages import Compressed, NodeRecord, Ping
from discovery.gossip.serf import RefusedMerge, SerfOptions, UnknownMember, UserEventTooLarge
from discovery.gossip.streams import PushPull, encode_push_pull
from discovery.gossip.timing import LOCAL
from discovery.membership.pool import JoinFailed, PoolOptions
from discovery.telemetry import Metrics
from tests.framework.ports import free_port
from tests.framework.waiting import wait_until

from .pools import TIMEOUT_SECONDS, PoolFactory, RecordingPool, member_of


async def test_joined_members_see_each_other_with_tags(pools: PoolFactory) -> None:
    a, b = await pools.start("a", tags={"role": "consul", "dc": "east"}), await pools.start("b", tags={"role": "node"})
    assert await b.gossip.join([a.address]) == 1
    assert (await b.wait_for_event_about(MemberJoined, "a")).tags == {"role": "consul", "dc": "east"}
    member = await a.wait_for_event_about(MemberJoined, "b")
    assert member.tags == {"role": "node"}
    assert member == b.gossip.local_member()
    versions = (member.protocol_min, member.protocol_max, member.protocol_cur)
    assert versions == (1, 5, 2)
    assert (member.delegate_min, member.delegate_max, member.delegate_cur) == (2, 5, 4)


async def test_stopped_member_fails_and_leaving_member_has_left(pools: PoolFactory) -> None:
    a, b, c = await pools.start_joined("a", "b", "c")
    await c.gossip.leave()
    await c.gossip.stop()
    await asyncio.gather(a.wait_for_event_about(MemberLeft, "c"), b.wait_for_event_about(MemberLeft, "c"))
    await b.gossip.stop()
    await a.wait_for_event_about(MemberFailed, "b")
    assert a.statuses() == {"a": MemberStatus.ALIVE, "b": MemberStatus.FAILED, "c": MemberStatus.LEFT}


async def test_leave_of_only_member_returns_immediately(pools: PoolFactory) -> None:
    alone = await pools.start("alone", leave_propagate_delay=60.0)
    async with asyncio.timeout(30):
        await alone.gossip.leave()
    assert alone.statuses() == {"alone": MemberStatus.LEFT}


async def test_force_leave_and_prune_failed_member(pools: PoolFactory) -> None:
    a, b, c = await pools.start_joined("a", "b", "c")
    await c.gossip.stop()
    await asyncio.gather(a.wait_for_event_about(MemberFailed, "c"), b.wait_for_event_about(MemberFailed, "c"))
    a.gossip.force_leave("c")
    await asyncio.gather(a.wait_for_event_about(MemberLeft, "c"), b.wait_for_event_about(MemberLeft, "c"))
    b.gossip.force_leave("c", prune=True)
    await asyncio.gather(a.wait_for_event_about(MemberReaped, "c"), b.wait_for_event_about(MemberReaped, "c"))
    assert "c" not in a.statuses()
    with pytest.raises(UnknownMember):
        a.gossip.force_leave("unknown")


async def test_user_events_and_tag_updates_reach_all_members(pools: PoolFactory) -> None:
    a, b, c = await pools.start_joined("a", "b", "c")
    a.gossip.send_user_event("deploy", b"\xff\x00 payload", True)
    b.gossip.update_tags({"version": "2"})
    for pool in (a, b, c):
        event = await pool.wait_for(lambda event: isinstance(event, UserEvent))
        assert event == UserEvent("deploy", b"\xff\x00 payload", 1, True)
        assert (await pool.wait_for_event_about(MemberUpdated, "b")).tags == {"version": "2"}
    with pytest.raises(UserEventTooLarge, match="exceeds configured limit of 512 bytes before encoding"):
        a.gossip.send_user_event("big", bytes(510), False)


async def test_failed_join_reports_error_for_each_address(pools: PoolFactory) -> None:
    a = await pools.start("a")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(JoinFailed) as failed:
            await a.gossip.join([address])
    refused = f"dial tcp {address}: connect: connection refused"
    assert failed.value.text == f"1 error occurred:\n\t* Failed to join 127.0.0.1: {refused}\n\n"
    assert await a.gossip.join([a.address, address]) == 1
    with pytest.raises(JoinFailed) as failed:
        await a.gossip.join(["name.invalid:7"])
    assert failed.value.text.startswith("1 error occurred:\n\t* Failed to resolve name.invalid:7: lookup name.invalid: ")


async def test_merge_check_prevents_join(pools: PoolFactory) -> None:
    def check(members: Sequence[Member]) -> None:
        for member in members:
            if member.tags.get("dc") != "dc1":
                raise RefusedMerge(f"Member '{member.name}' part of wrong datacenter '{member.tags.get('dc')}'")

    a = await pools.start("a", tags={"dc": "dc1"}, merge_check=check)
    b = await pools.start("b", tags={"dc": "dc2"})
    with pytest.raises(JoinFailed, match="Member 'b' part of wrong datacenter 'dc2'"):
        await a.gossip.join([b.address])
    await b.gossip.join([a.address])
    await b.wait_for_event_about(MemberJoined, "a")
    b.gossip.send_user_event("seen", b"", False)
    await a.wait_for(lambda event: isinstance(event, UserEvent))
    assert set(a.statuses()) == {"a"}


async def test_duplicate_node_name_is_reported_as_conflict(pools: PoolFactory) -> None:
    a, b = await pools.start_joined("a", "b")
    other = await pools.start("b")
    with pytest.raises(JoinFailed, match=f"node name 'b' is already in use by the live member at {b.address}"):
        await other.gossip.join([a.address])
    event = await a.wait_for(lambda event: isinstance(event, NameConflict))
    assert event == NameConflict(b.gossip.local_member(), ("127.0.0.1", other.gossip.local_member().port))
    assert a.gossip.members()[-1].port == b.gossip.local_member().port


async def test_new_node_can_reclaim_name_of_dead_member(pools: PoolFactory) -> None:
    timing = replace(LOCAL, dead_node_reclaim_time=1.0)
    a, b = await pools.start_joined("a", "b", timing=timing)
    await b.gossip.stop()
    rebuilt = await pools.start("b", timing=timing, tags={"life": "second"})
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            with suppress(JoinFailed):
                await rebuilt.gossip.join([a.address])
                break
            await asyncio.sleep(0.05)
    event = await a.wait_for(lambda event: isinstance(event, MemberJoined) and event.member.tags == {"life": "second"})
    assert member_of(event).port == rebuilt.gossip.local_member().port


def test_pool_works_on_uvloop() -> None:
    """uvloop runs timers before it reads sockets, and its transports have a different type."""

    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            a, b, c = await PoolFactory(stack).start_joined("a", "b", "c")
            a.gossip.send_user_event("deploy", b"", False)
            await c.wait_for(lambda event: isinstance(event, UserEvent))
            time.sleep(1.0)  # noqa: ASYNC251  simulates the stall
            await c.gossip.leave()
            await asyncio.gather(a.wait_for_event_about(MemberLeft, "c"), b.wait_for_event_about(MemberLeft, "c"))
            for pool in (a, b, c):
                assert not [event for event in pool.events if isinstance(event, MemberFailed)]

    uvloop.run(scenario())


async def test_pool_works_on_ipv6(pools: PoolFactory) -> None:
    try:
        a, b = await pools.start_joined("a", "b", bind_address="::1")
    except OSError as error:
        pytest.skip(f"no IPv6 loopback here: {error}")
    assert a.gossip.members() != []
    b.gossip.send_user_event("six", b"", False)
    await a.wait_for(lambda event: isinstance(event, UserEvent))


@pytest.mark.parametrize(("advertised", "other"), [("127.0.24.61", "127.0.24.62"), ("::1", "::1")], ids=["IPv4", "IPv6"])
async def test_pool_on_wildcard_address_accepts_ipv4_and_ipv6(pools: PoolFactory, advertised: str, other: str) -> None:
    try:
        everywhere = await pools.start("everywhere", bind_address="::", advertise_address=advertised)
        near = await pools.start("near", bind_address=other)
    except OSError as error:
        pytest.skip(f"no IPv6 loopback here: {error}")
    assert await near.gossip.join([everywhere.address]) == 1
    near.gossip.send_user_event("near", b"", False)
    await everywhere.wait_for(lambda event: isinstance(event, UserEvent) and event.name == "near")
    await wait_until(lambda: everywhere.gossip.coordinate_of("near") is not None, "a coordinate", TIMEOUT_SECONDS)
    await wait_until(lambda: near.gossip.coordinate_of("everywhere") is not None, "a coordinate", TIMEOUT_SECONDS)
    with socket.socket(socket.AF_INET6 if ":" in other else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind((other, 0))
        udp.sendto(b"nonsense", (advertised, everywhere.gossip.local_member().port))
    await wait_until(lambda: set(everywhere.gossip.rejected_peers()) == {other}, "the rejected peer", TIMEOUT_SECONDS)


async def test_restarted_member_rejoins_without_old_events(pools: PoolFactory, tmp_path: Path) -> None:
    snapshot = tmp_path / "serf" / "local.snapshot"
    port = free_port()
    a, b = await pools.start("a"), await pools.start("b", snapshot_path=snapshot, port=port)
    await b.gossip.join([a.address])
    b.gossip.send_user_event("before", b"", False)
    await a.wait_for(lambda event: isinstance(event, UserEvent))
    await b.gossip.stop()
    await a.wait_for_event_about(MemberFailed, "b")
    a.events.clear()
    again = await pools.start("b", snapshot_path=snapshot, port=port)
    await again.wait_for_event_about(MemberJoined, "a")
    await a.wait_for_event_about(MemberJoined, "b")
    assert not [event for event in again.events if isinstance(event, UserEvent)]


async def test_member_rejoins_after_leave_only_if_configured(pools: PoolFactory, tmp_path: Path) -> None:
    rejoining, default = tmp_path / "rejoining", tmp_path / "default"
    a = await pools.start("a")
    for name, path, keep in (("b", rejoining, True), ("c", default, False)):
        pool = await pools.start(name, snapshot_path=path, rejoin_after_leave=keep)
        await pool.gossip.join([a.address])
        await pool.gossip.leave()
        await pool.gossip.stop()
    assert "alive: a " in rejoining.read_text()
    again = await pools.start("c", snapshot_path=default)
    assert set(again.statuses()) == {"c"}
    again = await pools.start("b", snapshot_path=rejoining, rejoin_after_leave=True)
    await again.wait_for_event_about(MemberJoined, "a")


async def test_encrypted_pool_rotates_keys(pools: PoolFactory) -> None:
    first, second = bytes(range(16)), bytes(range(32))
    a, b = await pools.start_joined("a", "b", keyring=[first], compress=True)
    for change in (a.gossip.install_key, a.gossip.use_key):
        result = await change(second)
        assert (result.nodes, result.responses, result.errors, result.messages) == (2, 2, 0, {})
    assert (await a.gossip.remove_key(second)).messages == dict.fromkeys(["a", "b"], "removing the primary key is not allowed")
    assert (await a.gossip.remove_key(first)).errors == 0
    listed = await b.gossip.list_keys()
    text = base64.b64encode(second).decode()
    assert (listed.keys, listed.primary_keys) == ({text: 2}, {text: 2})
    assert a.gossip.stats()["encrypted"] == "true"


async def test_node_without_key_cannot_join(pools: PoolFactory) -> None:
    a = await pools.start("a", keyring=[bytes(16)])
    for name, keyring in (("plain", None), ("other", [bytes(range(16))])):
        outsider = await pools.start(name, keyring=keyring)
        with pytest.raises(JoinFailed):
            await outsider.gossip.join([a.address])
    assert set(a.statuses()) == {"a"}


async def test_random_packets_and_streams_are_counted_and_rarely_logged(
    pools: PoolFactory, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = await pools.start_joined("a", "b")
    rng = random.Random(7)
    me = a.gossip.local_member()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for size in range(1, 500):
            udp.sendto(rng.randbytes(size), (me.address, me.port))
    for first in range(14):
        _, writer = await asyncio.open_connection(me.address, me.port)
        writer.write(bytes((first,)) + rng.randbytes(200) + struct.pack(">I", 0xFFFFFFFF) * 50)
        writer.close()
    b.gossip.send_user_event("still here", b"", False)
    await a.wait_for(lambda event: isinstance(event, UserEvent) and event.name == "still here")
    await wait_until(lambda: a.gossip.counters()["bad streams"] >= 14, "the count of bad streams", TIMEOUT_SECONDS)
    assert not [record for record in caplog.records if record.exc_info]
    assert len([record for record in caplog.records if "bad packet" in record.getMessage()]) <= 2
    assert len([record for record in caplog.records if "bad stream" in record.getMessage()]) <= 2
    assert a.gossip.counters()["bad packets"] > 300
    assert set(a.gossip.rejected_peers()) == {"127.0.0.1"}


async def test_idle_stream_is_closed_after_timeout(pools: PoolFactory) -> None:
    a = await pools.start("a", timing=replace(LOCAL, tcp_timeout=0.3))
    me = a.gossip.local_member()
    reader, writer = await asyncio.open_connection(me.address, me.port)
    async with asyncio.timeout(TIMEOUT_SECONDS):
        with suppress(ConnectionResetError):
            assert await reader.read() == b""
    writer.close()


async def test_stalled_event_loop_causes_no_failures() -> None:
    """The fixture `pools` would hide the stall with its steady clock."""
    async with AsyncExitStack() as stack:
        a, b, c = await PoolFactory(stack).start_joined("a", "b", "c")
        time.sleep(2.5)  # noqa: ASYNC251  simulates the stall
        a.gossip.send_user_event("awake", b"", False)
        for pool in (b, c):
            await pool.wait_for(lambda event: isinstance(event, UserEvent))
        for pool in (a, b, c):
            assert not [event for event in pool.events if isinstance(event, MemberFailed)]


async def test_coordinates_are_learned_from_acks(pools: PoolFactory) -> None:
    a, b = await pools.start_joined("a", "b")
    await wait_until(lambda: a.gossip.coordinate_of("b") is not None, "a coordinate", TIMEOUT_SECONDS)
    assert a.gossip.coordinate().error < 1.5
    assert a.gossip.coordinate_of("unknown") is None
    assert len(a.gossip.coordinate().vec) == 8
    assert b.gossip.coordinate_of("b") == b.gossip.coordinate()


@pytest.mark.usefixtures("steady_clock")
async def test_pool_updates_agent_metrics(pools: PoolFactory) -> None:
    metrics = Metrics()
    # The first periodic push/pull comes at a random moment, and would count beside that of the join.
    timing = replace(LOCAL, push_pull_interval=1e9)
    a, b = await pools.start("a", metrics=metrics, timing=timing), await pools.start("b", timing=timing)
    await a.gossip.join([b.address])
    me = a.gossip.local_member()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.sendto(b"nonsense", (me.address, me.port))
    await wait_until(lambda: metrics.memberlist_msg_bad.count == 1, "the count of bad messages", TIMEOUT_SECONDS)
    await wait_until(lambda: metrics.memberlist_probe_node.count > 2, "three probes", TIMEOUT_SECONDS)
    assert metrics.memberlist_udp_sent.total > metrics.memberlist_udp_sent.count > 0
    assert metrics.memberlist_udp_received.total > 0
    assert metrics.memberlist_tcp_sent.total > 0
    assert metrics.memberlist_msg_alive.count > 0
    assert metrics.memberlist_push_pull_node.count == 1
    assert metrics.memberlist_health_score.value == 0


async def test_stats_have_keys_of_consul_info(pools: PoolFactory) -> None:
    a = await pools.start("a")
    assert list(a.gossip.stats()) == [
        "coordinate_resets", "encrypted", "event_queue", "event_time", "failed", "health_score", "intent_queue", "left",
        "member_time", "members", "query_queue", "query_time",
    ]  # fmt: skip


def test_pool_options_have_defaults_of_serf_options() -> None:
    ours, core = (
        PoolOptions(name="", bind_address="", port=0, merge_check=lambda _: None),
        SerfOptions(name="", address=("", 0), merge_check=lambda _: None),
    )
    for name in ("timing", "reconnect_timeout", "tombstone_timeout", "leave_propagate_delay"):
        assert getattr(ours, name) == getattr(core, name)


LZW_ZEROS = sum((256 if position == 0 else 65 + position) << 9 * position for position in range(8)).to_bytes(9, "little")
"""Eight codes of nine bits. The first one clears the table, so that the text can be repeated."""


async def exchange(pool: RecordingPool, data: bytes) -> bytes:
    """Send a stream to a member, and return its response."""
    member = pool.gossip.local_member()
    reader, writer = await asyncio.open_connection(member.address, member.port)
    writer.write(data)
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def test_large_compressed_stream_does_not_delay_packets(pools: PoolFactory) -> None:
    pool = await pools.start("a")
    member = pool.gossip.local_member()
    bomb = encode(Compressed(0, LZW_ZEROS * 25_000))
    first = asyncio.create_task(exchange(pool, bomb))
    await wait_until(lambda: bool(pool.gossip._stream_worker._hosts), "a pending stream", TIMEOUT_SECONDS)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.setblocking(False)
        udp.connect((member.address, member.port))
        udp.send(encode(Ping(7, "a")))
        assert await asyncio.get_running_loop().sock_recv(udp, 2000)
    assert await exchange(pool, bomb) == b"", "a second large stream of the same address must be rejected"
    assert not first.done()
    assert b"invalid compressed data" in await first


async def test_expensive_packets_do_not_delay_other_tasks(pools: PoolFactory) -> None:
    pool = await pools.start("a")
    member = pool.gossip.local_member()
    packets, iterations = 40, 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for _ in range(packets):
            udp.sendto(encode(Compressed(0, LZW_ZEROS * 900)), (member.address, member.port))
    while pool.gossip.counters().get("bad packets", 0) < packets:
        await asyncio.sleep(0)
        iterations += 1
    assert iterations > 5


async def test_streams_larger_than_the_pool_needs_are_refused(pools: PoolFactory) -> None:
    pool = await pools.start("a")
    # Without the nodes: the member closes the connection after the header, which would discard its response.
    push_pull = encode_push_pull(PushPull(True, [NodeRecord()] * 5000, b""))[:60]
    assert b"compressed bytes, the limit is" in await exchange(pool, encode(Compressed(0, LZW_ZEROS * 40_000)))
    assert b"push/pull has 5000 nodes, the limit is 1024" in await exchange(pool, push_pull)
    assert pool.statuses() == {"a": MemberStatus.ALIVE}


async def test_open_streams_per_address_are_limited(pools: PoolFactory) -> None:
    pool = await pools.start("a")
    member = pool.gossip.local_member()
    async with AsyncExitStack() as stack:
        for _ in range(32):
            _, writer = await asyncio.open_connection(member.address, member.port)
            stack.callback(writer.close)
        await wait_until(lambda: len(pool.gossip._connections) == 32, "32 connections", TIMEOUT_SECONDS)
        assert await exchange(pool, encode(Ping(7, "a"))) == b""
    await wait_until(lambda: not pool.gossip._connections, "the connections to close", TIMEOUT_SECONDS)
    assert await exchange(pool, encode(Ping(7, "a")))
