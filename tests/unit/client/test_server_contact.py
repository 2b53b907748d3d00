"""Which servers get a client's liveness reports."""

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.base.identifiers import ServerId
from discovery.client.server_contact import ContactHooks, ServerContact
from discovery.model.rpc.methods import STATUS_PEERS
from discovery.model.rpc.requests import PingReply
from discovery.model.server_members import ALIVE, FAILED, ServerMember
from discovery.transport.rpc.client import NoReply, RpcPool
from tests.unit.local.helpers import now, simulate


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


EXTRA_SECONDS = 6.8
"""Extra suspicion time in a pool of 5,000 members."""


@pytest.mark.parametrize(
    ("suspect_seconds", "reply", "fewest", "most"),
    [
        (2, PingReply(is_accepted=True, pause_seconds=EXTRA_SECONDS / 2), 0, 0),
        (30, PingReply(is_accepted=True, pause_seconds=EXTRA_SECONDS / 2), 6, 16),
        (30, None, 3, 10),
        # A 0.6.0 server asks for no pause, and keeps a report for only three seconds.
        (30, PingReply(is_accepted=True), 50, 60),
    ],
)
def test_reports_are_late_and_rare_in_a_large_pool(suspect_seconds: int, reply: PingReply | None, fewest: int, most: int) -> None:
    times: list[float] = []

    class SlowPool(Pool):
        async def call(self, address: str, *_: Any) -> PingReply:
            times.append(asyncio.get_running_loop().time())
            if reply is None:
                raise NoReply(address, sent=True, reason="timed out")
            return reply

    async def scenario() -> None:
        suspects, started = {"a"}, asyncio.get_running_loop().time()
        contact = start_in_large_pool(SlowPool(""), suspects, failed="")
        await asyncio.sleep(suspect_seconds)
        suspects.clear()
        await asyncio.sleep(90)
        await contact.tasks.cancel_all()
        assert fewest <= len(times) <= most
        assert all(first - started <= EXTRA_SECONDS + 2 for first in times[:1])

    simulate(scenario())


def start_in_large_pool(pool: Pool, suspects: set[str], failed: str) -> ServerContact:
    hooks = ContactHooks(suspects.__contains__, count_members=lambda: 5000, extra_suspicion_seconds=lambda: EXTRA_SECONDS)
    return start(pool, hooks, failed)


def start(pool: Pool, hooks: ContactHooks, failed: str = "") -> ServerContact:
    contact = ServerContact(cast(RpcPool, pool), hooks, lambda _: None, lambda _: None)
    for name in "abc":
        status = FAILED if name in failed else ALIVE
        contact.update(ServerMember(name, ServerId(name), "dc1", name, 8300, 5, False, True, build="", status=status))
    contact.tasks.spawn(contact.run())
    return contact


def test_first_server_that_returns_to_a_large_pool_is_rarely_asked_for_its_peers() -> None:
    calls: Counter[str] = Counter()

    class CountingPool(Pool):
        async def call(self, address: str, *_: Any) -> PingReply:
            calls[address] += 1
            raise NoReply(address, sent=True, reason="timed out")

    async def scenario() -> None:
        contact = start_in_large_pool(CountingPool(""), set(), failed="bc")
        await asyncio.sleep(20)
        assert calls["a:8300"] == 0
        await asyncio.sleep(60)
        assert 1 <= calls["a:8300"] <= 2
        await contact.tasks.cancel_all()

    simulate(scenario())


@pytest.mark.parametrize(
    ("hooks", "called", "trusted"),
    [
        (ContactHooks(is_suspect=lambda name: name == "c"), "c", "ab"),
        (ContactHooks(is_missing_udp=lambda name: name == "c"), "c", "abc"),
        (ContactHooks(has_gossip=lambda: False), "abc", ""),
    ],
)
def test_each_gossip_fault_decides_the_reports_and_the_trust(hooks: ContactHooks, called: str, trusted: str) -> None:
    async def scenario() -> None:
        pool = Pool("")
        contact = start(pool, hooks._replace(count_members=lambda: 100))
        await asyncio.sleep(3)
        await contact.tasks.cancel_all()
        assert pool.called == set(called)
        assert {name for name in "abc" if contact.is_trusted(f"{name}:8300")} == set(trusted)

    simulate(scenario())


class RecordingPool(Pool):
    """RPC pool that records the time of each call, and replies after `seconds`."""

    def __init__(self, reply: PingReply, seconds: float = 0) -> None:
        self.reply = reply
        self.seconds = seconds
        self.times: list[float] = []

    async def call(self, address: str, *_: Any) -> PingReply:
        self.times.append(now())
        await asyncio.sleep(self.seconds)
        return self.reply


def test_slow_server_gets_one_report_at_a_time() -> None:
    async def scenario() -> None:
        pool = RecordingPool(PingReply(), seconds=60)
        contact = start(pool, ContactHooks(is_suspect=lambda name: name == "a"))
        await asyncio.sleep(10)
        await contact.tasks.cancel_all()
        assert len(pool.times) == 1

    simulate(scenario())


def test_clients_of_a_large_pool_spread_their_first_reports() -> None:
    async def scenario() -> None:
        pools = [RecordingPool(PingReply(), seconds=60) for _ in range(50)]
        contacts = [start_in_large_pool(pool, {"a"}, failed="") for pool in pools]
        await asyncio.sleep(10)
        for contact in contacts:
            await contact.tasks.cancel_all()
        times = [pool.times[0] for pool in pools]
        assert max(times) - min(times) > 1.5

    simulate(scenario())


@pytest.mark.parametrize("needs_reports", [False, True])
def test_reports_continue_after_one_suspicion_only_on_request(needs_reports: bool) -> None:
    async def scenario() -> None:
        pool = RecordingPool(PingReply(is_accepted=True, needs_reports=needs_reports), seconds=0.1)
        suspects = {"a"}
        contact = start(pool, ContactHooks(suspects.__contains__, count_members=lambda: 100))
        while not contact.list_reachable():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        suspects.clear()
        await asyncio.sleep(10)
        await contact.tasks.cancel_all()
        assert (len(pool.times) > 5) == needs_reports

    simulate(scenario())


@pytest.mark.parametrize(("failed", "questions"), [("c", 0), ("bc", 3)])
def test_peers_are_requested_every_ten_seconds_if_two_servers_failed(failed: str, questions: int) -> None:
    async def scenario() -> None:
        pool = Mock(connect_seconds=1.0, call=AsyncMock(side_effect=NoReply("a", sent=True, reason="timed out")))
        contact = start(pool, ContactHooks(), failed)
        await asyncio.sleep(28)
        await contact.tasks.cancel_all()
        assert [each.args[1] for each in pool.call.call_args_list].count(STATUS_PEERS) == questions

    simulate(scenario())


@pytest.mark.parametrize("has_answers", [False, True])
def test_agent_that_finds_no_server_is_cut_off_if_it_has_answers(has_answers: bool) -> None:
    async def scenario() -> None:
        states: list[bool] = []
        hooks = ContactHooks(has_loaded_answers=lambda: has_answers)
        contact = ServerContact(cast(RpcPool, Pool("")), hooks, lambda _: None, states.append)
        contact.tasks.spawn(contact.run())
        await asyncio.sleep(2.5)
        assert states == []
        await asyncio.sleep(3)
        await contact.tasks.cancel_all()
        assert set(states) == {has_answers}

    simulate(scenario())
