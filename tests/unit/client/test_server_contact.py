"""Which servers get a client's liveness reports."""

import asyncio
from collections.abc import Collection
from typing import Any, cast

import pytest

from discovery.base.identifiers import ServerId
from discovery.client.server_contact import ContactHooks, ServerContact
from discovery.model.rpc.requests import PingReply
from discovery.model.server_members import ALIVE, ServerMember
from discovery.transport.rpc.client import NoReply, RpcPool
from tests.unit.local.helpers import simulate


class Pool:
    """RPC pool that records which servers it was asked to call."""

    connect_seconds = 1.0

    def __init__(self, dead: Collection[str]) -> None:
        self.dead = dead
        self.called: set[str] = set()

    async def call(self, address: str, *_: Any) -> PingReply:
        name = address.partition(":")[0]
        self.called.add(name)
        if name in self.dead:
            raise NoReply(address, sent=True, reason="timed out")
        return PingReply(is_accepted=True)


@pytest.mark.parametrize(
    ("members", "suspected", "dead", "expected"),
    [
        (100, "", "", ""),
        (100, "a", "", "a"),
        (100, "ab", "ab", "ab"),
        (100, "ab", "b", "ab"),
        (100, "ab", "", "abcde"),
        (100, "abc", "c", "abcde"),
        (6, "", "", ""),
        (6, "a", "a", "a"),
        (6, "a", "", "abcde"),
    ],
)
def test_all_servers_get_reports_once_enough_lost_ones_answer(members: int, suspected: str, dead: str, expected: str) -> None:
    async def scenario() -> None:
        pool, suspects = Pool(dead), set(suspected)
        hooks = ContactHooks(is_suspect=suspects.__contains__, count_members=lambda: members)
        contact = ServerContact(cast(RpcPool, pool), hooks, lambda _: None, lambda _: None)
        for name in "abcde":
            server = ServerMember(name, ServerId(name), "dc1", name, 8300, 5, bootstrap=False, voter=True, build="", status=ALIVE)
            contact.update(server)
        contact.tasks.spawn(contact.run())
        for seconds in (1.1, 3):
            await asyncio.sleep(seconds)
            assert pool.called == set(expected)

        suspects.clear()
        await asyncio.sleep(35)
        pool.called.clear()
        await asyncio.sleep(3)
        assert pool.called == set()
        await contact.tasks.cancel_all()

    simulate(scenario())
