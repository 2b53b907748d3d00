"""Expiry of sessions on the leader, and lock-delay after the end of a session."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from discovery.base.errors import DiscoveryError
from discovery.model import commands as c
from discovery.model.records import DirEntry, Session
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.server.leader.session_timers import SessionTimers
from discovery.tasks import get_scheduler, runtime
from tests.framework.server_rig import Node, node_id, start_cluster
from tests.framework.virtual.event_loop import in_virtual_time
from tests.framework.waiting import wait_until
from tests.unit.server.calls import count_timers, create_session, destroy_session, exists, renew

SHORT = "300ms"
OPTIONS: dict[str, Any] = {"session_ttl_min": 0.1}


async def lock(node: Node, session: str, key: str = "lock") -> bool:
    request = r.KVSRequest(op="lock", dir_ent=DirEntry(key=key, value=b"", session=session))
    return await node.call(methods.KVS_APPLY, request)


async def unlock(node: Node, session: str, key: str = "lock") -> bool:
    request = r.KVSRequest(op="unlock", dir_ent=DirEntry(key=key, value=b"", session=session))
    return await node.call(methods.KVS_APPLY, request)


async def test_session_expires_after_twice_its_ttl(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, **OPTIONS) as cluster:
        (only,) = cluster.nodes
        loop = asyncio.get_running_loop()
        await only.register("worker")
        started = loop.time()
        session = await create_session(only, ttl=SHORT)
        await wait_until(lambda: not exists(only, session), "the session to end")
        assert loop.time() - started >= 2 * 0.3


async def test_renewed_session_does_not_expire(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **OPTIONS) as cluster:
        follower = (await cluster.followers())[0]
        session = await create_session(follower, ttl="1s")
        for _ in range(15):
            assert [each.id for each in await renew(follower, session)] == [session]
            await asyncio.sleep(0.2)
        assert exists(await cluster.leader(), session)
        await wait_until(lambda: not exists(follower, session), "the session to expire without renewals")
        assert await renew(follower, session) == []


@pytest.mark.parametrize(
    ("overload_seconds", "renewal_at", "expected_end"),
    [(0, None, 30), (15, None, 30), (45, None, 55), (500, None, 90), (45, 50, 80), (500, 80, 170)],
)
@in_virtual_time
async def test_overloaded_leader_waits_for_renewals_but_not_forever(overload_seconds, renewal_at, expected_end) -> None:
    async def destroy(_ids) -> None:
        ended.set_result(runtime.monotonic() - started)

    started, loop = runtime.monotonic(), asyncio.get_running_loop()
    ended, session = loop.create_future(), Session(id="a", ttl="15s")
    timers = SessionTimers(Mock(), destroy, logging.getLogger(__name__))
    timers.renew(session)
    for seconds in range(1, overload_seconds + 1):
        loop.call_later(seconds, setattr, get_scheduler(), "overloaded_at", started + seconds)
    if renewal_at:
        loop.call_later(renewal_at, timers.renew, session)
    assert await ended == pytest.approx(expected_end, abs=0.3)


async def test_stale_renewal_is_executed_by_the_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **OPTIONS) as cluster:
        follower, leader = (await cluster.followers())[0], await cluster.leader()
        session = await create_session(follower, ttl="1h")
        await wait_until(lambda: count_timers(leader) == 1, "the timer")
        (before,) = [timer.when() for timer in leader.server.leader_tasks.sessions._timers.values()]
        # Deadlines are rounded.
        await asyncio.sleep(0.2)
        await renew(follower, session, allow_stale=True)
        (after,) = leader.server.leader_tasks.sessions._timers.values()
        assert after.when() > before
        assert count_timers(follower) == 0


async def test_renewal_is_not_acknowledged_while_the_expiry_is_in_the_log(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        session = await create_session(only, ttl="1h")
        only.server.leader_tasks.sessions._expire(session)
        assert await renew(only, session) == []


async def create_many(node: Node, count: int, ttl: Callable[[int], str]) -> None:
    await node.register("worker")
    sessions = [Session(id=node_id(n), node="worker", ttl=ttl(n)) for n in range(count)]
    await node.server.replica.propose_group([c.SessionChange(r.SessionRequest(op="create", session=each)) for each in sessions])


async def test_sessions_that_expire_together_share_log_entries(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        only = await cluster.wait_for_reconciliation()
        await create_many(only, 500, lambda n: f"{500 + n}ms")
        counts: set[int] = set()
        only.server.replica.reader.follow(lambda store: counts.add(len(store.sessions.table.rows)))
        await wait_until(lambda: 0 in counts, "the sessions to expire")
        assert len(counts) <= 25


async def test_change_of_one_session_does_not_read_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class CountingRows(dict[str, Session]):
        reads = 0

        def __getitem__(self, key: str) -> Session:
            self.reads += 1
            return super().__getitem__(key)

        def get(self, *arguments: Any) -> Any:
            self.reads += 1
            return super().get(*arguments)

    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        await create_many(only, 500, lambda _: "1h")
        await wait_until(lambda: count_timers(only) == 500, "the timers")
        table = only.server.store.sessions.table
        monkeypatch.setattr(table, "rows", rows := CountingRows(table.rows))
        await destroy_session(only, node_id(7))
        await wait_until(lambda: count_timers(only) == 499, "the timer to be cancelled")
        assert rows.reads < 20


async def test_session_without_ttl_has_no_timer(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1, **OPTIONS) as cluster:
        (only,) = cluster.nodes
        await create_session(only)
        assert count_timers(only) == 0


async def test_new_leader_restarts_session_timers(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **OPTIONS) as cluster:
        old = await cluster.leader()
        session = await create_session(old, ttl="60s")
        await wait_until(lambda: count_timers(old) == 1, "the timer")
        stopped = asyncio.get_running_loop().time()
        await old.stop()
        new = await cluster.leader()
        (timer,) = new.server.leader_tasks.sessions._timers.values()
        assert timer.when() >= stopped + 2 * 60
        assert exists(new, session)
        await old.start()
        assert count_timers(old) == 0


async def test_new_leader_expires_sessions_of_its_predecessor(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3, **OPTIONS) as cluster:
        old = await cluster.leader()
        session = await create_session(old, ttl=SHORT)
        await old.stop()
        new = await cluster.leader()
        await wait_until(lambda: not exists(new, session), "the session to end")


@pytest.mark.parametrize(("ttl", "limits"), [("1s", "[10s=24h0m0s]"), ("25h", "[10s=24h0m0s]")])
async def test_session_ttl_outside_limits_is_refused(tmp_path: Path, ttl: str, limits: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        with pytest.raises(DiscoveryError) as refused:
            await create_session(cluster.nodes[0], ttl=ttl)
        assert limits in str(refused.value)


# --- Lock-delay ---

DELAY = 400_000_000
"""Nanoseconds."""


async def test_lock_of_destroyed_session_cannot_be_acquired_during_delay(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        follower = (await cluster.followers())[0]
        first, second = await create_session(follower, lock_delay=DELAY), await create_session(follower)
        loop = asyncio.get_running_loop()
        assert await lock(follower, first)
        assert not await lock(follower, second)
        before = loop.time()
        await destroy_session(follower, first)
        lost = asked = loop.time()
        while not await lock(follower, second):
            assert asked - lost < 2, "the delay has not ended"
            await asyncio.sleep(0.02)
            asked = loop.time()
        assert loop.time() - before >= DELAY / 1e9


async def lock_in_transaction(node: Node, session: str) -> bool:
    ops = [r.TxnOp(kv=r.TxnKVOp("lock", DirEntry(key="lock", value=b"", session=session)))]
    return not (await node.call(methods.TXN_APPLY, r.TxnRequest(ops=ops))).errors


@pytest.mark.parametrize("acquire", [lock, lock_in_transaction])
@pytest.mark.parametrize("removes_node", [False, True])
async def test_lock_that_follows_the_end_of_its_holder_in_the_log_is_refused(
    tmp_path: Path, acquire: Callable[[Node, str], Awaitable[bool]], removes_node: bool
) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        first = await create_session(only, lock_delay=60 * 10**9)
        await only.register("other")
        second = await only.call(methods.SESSION_APPLY, r.SessionRequest(op="create", session=Session(node="other")))
        assert await lock(only, first)
        destroy = c.SessionChange(r.SessionRequest(op="destroy", session=Session(id=first)))
        ending = only.server.replica.propose(c.Deregister(r.DeregisterRequest(node="worker")) if removes_node else destroy)
        assert not await acquire(only, second)
        await ending
        assert not exists(only, first)


async def test_lock_delay_does_not_affect_plain_writes(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        first = await create_session(only, lock_delay=60 * 10**9)
        assert await lock(only, first)
        await destroy_session(only, first)
        assert await only.put("lock") is True


async def test_released_lock_has_no_delay(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        first, second = await create_session(only, lock_delay=60 * 10**9), await create_session(only)
        assert await lock(only, first)
        assert await unlock(only, first)
        assert await lock(only, second)


async def test_transaction_fails_during_lock_delay(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        first, second = await create_session(only, lock_delay=60 * 10**9), await create_session(only)
        await lock(only, first)
        await destroy_session(only, first)
        ops = [
            r.TxnOp(kv=r.TxnKVOp("set", DirEntry(key="other", value=b"x"))),
            r.TxnOp(kv=r.TxnKVOp("lock", DirEntry(key="lock", value=b"x", session=second))),
        ]
        reply = await only.call(methods.TXN_APPLY, r.TxnRequest(ops=ops))
        assert reply.errors == [r.TxnError(op_index=1, what='failed to lock key "lock" due to lock delay')]
        assert await only.get("other") is None


async def test_lock_delay_survives_change_of_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        first, second = await create_session(old, lock_delay=60 * 10**9), await create_session(old)
        await lock(old, first)
        await destroy_session(old, first)
        await cluster.wait_for_replication()
        await old.stop()
        new = await cluster.leader()
        assert not await lock(new, second)


@pytest.mark.parametrize("servers", [1, 3])
async def test_lock_delay_survives_restart_of_all_servers(tmp_path: Path, servers: int) -> None:
    async with start_cluster(tmp_path, servers) as cluster:
        old = await cluster.leader()
        first, second = await create_session(old, lock_delay=60 * 10**9), await create_session(old)
        await lock(old, first)
        await destroy_session(old, first)
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            await node.restart()
        new = await cluster.leader()
        assert not await lock(new, second)
        assert not await lock_in_transaction(new, second)


async def test_replayed_lock_delay_does_not_affect_a_later_holder(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (only,) = cluster.nodes
        first, second = await create_session(only, lock_delay=60 * 10**9), await create_session(only)
        await lock(only, first)
        await destroy_session(only, first)
        # The leader writes this entry once the delay has passed.
        await only.server.replica.propose(c.KV("lock", "lock", session=second))
        await only.restart()
        await cluster.leader()
        assert await lock(only, second)
