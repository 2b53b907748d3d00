"""The router of a client agent, with the range processes of `test_group_client` and a server that records its calls."""

import asyncio
from collections.abc import Iterable
from itertools import count
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.client.features import ClientContext
from discovery.features.ranges import client
from discovery.features.ranges.process import addresses
from discovery.features.ranges.process.group_client import GroupClient
from discovery.features.ranges.routing import key_router
from discovery.features.ranges.schema import Range, RangedPrefix, RangeTable
from discovery.features.ranges.schema.routing import ROUTES, RoutesReply
from discovery.features.ranges.schema.spans import Span
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest
from discovery.model.server_members import Member
from discovery.syntax.duration import Nanoseconds
from discovery.tasks import BackgroundTasks
from discovery.transport.dialer import Dialer
from tests.features.ranges.rig import RANGE, WRITE, Rig, rig
from tests.framework.waiting import wait_until

__all__ = ["rig"]

TABLE = RangeTable(prefixes=(RangedPrefix(prefix="a"),), ranges=(Range(id=RANGE, prefix="a", span=Span("a", "b")),))


class Agent:
    """Implementation of `ClientContext`."""

    def __init__(self) -> None:
        self.options = SimpleNamespace(datacenter="dc1", node_name="c", performance=SimpleNamespace(rpc_hold_timeout=0))
        self.access = SimpleNamespace(tokens=SimpleNamespace(node_token=""))
        self.dialer = Dialer(None)
        self.key_router: Any = None
        self.forwarded: list[object] = []

    def members(self) -> Iterable[Member]:
        return ()

    async def call_unmetered(self, method: Method[Any, Any], request: Any) -> object:
        if method is ROUTES:
            return await asyncio.Future() if request.min_query_index else RoutesReply(index=1, table=TABLE)
        self.forwarded.append(request)
        if not method.write and request.min_query_index:
            return IndexedDirEntries(index=request.min_query_index)
        # It holds a read, as a server does while a range has no leader.
        return True if method.write else await asyncio.Future()

    async def wait_for_direct_route(self) -> None:
        await wait_until(lambda: self.key_router and self.key_router.takes(methods.KVS_APPLY, WRITE), "the route to the range")


async def test_requests_pass_through_a_server_while_the_leader_is_unreachable(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "list_claimed_addresses", lambda row, _claims: rig.addresses if row else [])
    agent, tasks, leader = Agent(), BackgroundTasks(), rig.elect(0)
    take_over = rig.running.pop(0)
    tasks.spawn(client.run(cast(ClientContext, agent)))
    try:
        await agent.wait_for_direct_route()
        assert await agent.key_router.call(methods.KVS_APPLY, WRITE)
        assert (agent.forwarded, leader.executed) == ([WRITE], [])
        assert not agent.key_router.takes(methods.KVS_APPLY, WRITE)

        rig.running[0] = take_over
        await agent.wait_for_direct_route()
        # A write that may have been executed must not be repeated at a server.
        leader.before_reply = leader.listener.close
        with pytest.raises(OutcomeUnknown):
            await agent.key_router.call(methods.KVS_APPLY, WRITE)
        assert (agent.forwarded, leader.executed) == ([WRITE], [WRITE])
    finally:
        await tasks.cancel_all()


@pytest.mark.parametrize("has_leader", [False, True])
@pytest.mark.parametrize("is_write", [False, True])
async def test_request_gets_a_reply_whenever_the_feature_stops(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, is_write: bool, has_leader: bool
) -> None:
    """The feature stops after the last ranged prefix is deleted. Try that at each event loop iteration of a request."""
    monkeypatch.setattr(addresses, "list_claimed_addresses", lambda row, _claims: rig.addresses if row else [])
    monkeypatch.setattr(key_router, "_RANGE_HOLD_SECONDS", 0)
    leader = rig.elect(0)
    leader.is_leader = has_leader
    method: Method[Any, Any] = methods.KVS_APPLY if is_write else methods.KVS_GET
    for iterations in count():
        # A write with an unknown outcome may be executed during a later attempt, so each attempt has its own key.
        key = f"a{iterations}"
        request = replace(WRITE, dir_ent=replace(WRITE.dir_ent, key=key)) if is_write else KeyRequest(key=key, min_query_index=1)
        agent, tasks = Agent(), BackgroundTasks()
        tasks.spawn(client.run(cast(ClientContext, agent)))
        await agent.wait_for_direct_route()
        call = asyncio.create_task(agent.key_router.call(method, request))
        for _ in range(iterations):
            await asyncio.sleep(0)
        has_finished = call.done()
        await tasks.cancel_all()
        outcome: object = (await asyncio.gather(call, return_exceptions=True))[0]
        if is_write and isinstance(outcome, OutcomeUnknown):
            assert has_leader
            assert not agent.forwarded
        else:
            assert isinstance(outcome, bool if is_write else IndexedDirEntries), f"after {iterations} iterations"
            assert not is_write or [*leader.executed, *agent.forwarded].count(request) == 1
        if has_finished:
            break


@pytest.mark.parametrize("kind", ["single", "batched", "blocking"])
async def test_read_does_not_wait_twice_for_a_range(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail_late(*_arguments: object) -> None:
        await asyncio.sleep(0.05)
        raise NoLeader("range 7 has no leader")

    monkeypatch.setattr(GroupClient, "call", fail_late)
    monkeypatch.setattr(key_router, "_MIN_REPEAT_SECONDS", 0.01)
    agent, tasks, request = Agent(), BackgroundTasks(), KeyRequest(key="a")
    tasks.spawn(client.run(cast(ClientContext, agent)))
    try:
        await agent.wait_for_direct_route()
        async with asyncio.timeout(50):
            if kind == "single":
                with pytest.raises(NoLeader, match="range 7"):
                    await agent.key_router.call(methods.KVS_GET, request)
            elif kind == "batched":
                assert "range 7" in str(*await agent.key_router.call_many(methods.KVS_GET, [request]))
            else:
                assert await agent.key_router.call(
                    methods.KVS_GET, KeyRequest(key="a", min_query_index=1, max_query_time=Nanoseconds(10**9))
                )
                assert 1 < cast(KeyRequest, agent.forwarded[-1]).max_query_time < 10**9
    finally:
        await tasks.cancel_all()
