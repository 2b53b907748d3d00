"""Gossip is accepted only from the networks in `allowed_cidrs`: packets, streams, and members reported by others."""

import asyncio
import socket
from contextlib import suppress

import msgspec
import pytest

from discovery.gossip.events import MemberJoined, MemberStatus
from discovery.membership.allowed_networks import AllowedNetworks
from discovery.membership.pool import JoinFailed
from tests.framework.waiting import wait_until

from .pools import TIMEOUT_SECONDS, PoolFactory

INSIDE, OUTSIDE = ("127.0.0.0/30",), "127.0.0.9"


async def test_packets_from_other_networks_are_dropped(pools: PoolFactory, caplog: pytest.LogCaptureFixture) -> None:
    a, _ = await pools.start_joined("a", "b", allowed_cidrs=INSIDE)
    me = a.gossip.local_member()
    forged = b"\x05" + msgspec.msgpack.encode({"Incarnation": 5, "Node": "b", "From": "b"})
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind((OUTSIDE, 0))
        udp.sendto(forged, (me.address, me.port))
    await wait_until(lambda: "dropped gossip from outside the allowed CIDRs" in caplog.text, "the log line", TIMEOUT_SECONDS)
    assert caplog.records[-1].__dict__["fields"] == {"address": OUTSIDE}
    assert a.statuses() == {"a": MemberStatus.ALIVE, "b": MemberStatus.ALIVE}


async def test_streams_from_and_to_other_networks_are_refused(pools: PoolFactory) -> None:
    guarded = await pools.start("guarded", allowed_cidrs=INSIDE)
    outsider = await pools.start("outsider", bind_address=OUTSIDE)
    me = guarded.gossip.local_member()
    reader, writer = await asyncio.open_connection(me.address, me.port, local_addr=(OUTSIDE, 0))
    with suppress(ConnectionResetError):
        assert await reader.read() == b""
    writer.close()
    with pytest.raises(JoinFailed, match=f"{OUTSIDE} is not in the allowed CIDRs"):
        await guarded.gossip.join([outsider.address])
    assert list(guarded.statuses()) == ["guarded"]


async def test_members_in_other_networks_reported_by_others_are_refused(pools: PoolFactory) -> None:
    guarded = await pools.start("guarded", allowed_cidrs=INSIDE)
    friend, outsider = await pools.start("friend"), await pools.start("outsider", bind_address=OUTSIDE)
    assert await friend.gossip.join([outsider.address]) == 1
    assert await guarded.gossip.join([friend.address]) == 1
    await friend.wait_for_event_about(MemberJoined, "guarded")
    assert sorted(guarded.statuses()) == ["friend", "guarded"]


@pytest.mark.parametrize(
    ("host", "inside"), [("10.1.2.3", True), ("11.1.2.3", False), ("fe80::1%eth0", True), ("::1", False), ("unknown", False)]
)
def test_networks_of_both_families(host: str, inside: bool) -> None:
    assert AllowedNetworks(["10.0.0.0/8", "fe80::/10"]).contains(host) is inside
