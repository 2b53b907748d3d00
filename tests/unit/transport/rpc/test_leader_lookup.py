"""A busy client agent sends its writes and default reads to the leader, and falls back to its usual server."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.model.rpc.methods import KVS_APPLY, KVS_GET, STATUS_LEADER
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest, KVSRequest
from discovery.tasks import LARGE_GROUP
from discovery.transport.rpc import server_selection
from discovery.transport.rpc.forwarder import Forwarder
from discovery.transport.rpc.server_selection import BUSY_REQUESTS

from .fake_servers import WRITE, Cluster, Handler, Server, never_reply, raise_error, return_entry, stop_on_request

ALL_WRITTEN = [True] * LARGE_GROUP


class Servers:
    """Follower, leader, and a client that uses the follower. Both servers name `announced` as their leader."""

    follower: Server
    leader: Server
    client: Forwarder
    announced: str

    def __init__(self) -> None:
        self.write_at_leader: Handler = return_entry

    async def handle(self, server: Server, request: Any) -> Any:
        if isinstance(request, KeyRequest):
            return IndexedDirEntries()
        if not isinstance(request, KVSRequest):
            return self.announced
        return await (self.write_at_leader if server is self.leader else return_entry)(server, request)

    async def write(self, count: int = LARGE_GROUP) -> tuple[list[Any], list[int]]:
        """Return the outcomes, and how many writes the follower and the leader received. Wait for the end of a lookup."""
        self.follower.requests.clear()
        self.leader.requests.clear()
        outcomes = await self.client.call_many(KVS_APPLY, [WRITE] * count)
        await self.client._leader._tasks.wait(60)
        return outcomes, [count_calls(server, KVS_APPLY) for server in (self.follower, self.leader)]

    async def become_busy(self) -> None:
        for _ in range(BUSY_REQUESTS):
            assert await self.client.call(KVS_APPLY, WRITE)
        await self.client._leader._tasks.wait(60)


def count_calls(server: Server, method: str) -> int:
    return sum(name == method for name, _ in server.requests)


@pytest.fixture
async def servers(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Servers]:
    monkeypatch.setattr(server_selection, "REFRESH_SECONDS", 600.0)
    monkeypatch.setattr(server_selection, "VALID_SECONDS", 1200.0)
    async with AsyncExitStack() as stack:
        cluster, servers = Cluster(stack), Servers()
        servers.follower, servers.leader = await cluster.server(servers.handle), await cluster.server(servers.handle)
        servers.announced = servers.leader.address
        servers.client = cluster.client(servers.follower, servers.leader)
        yield servers


async def test_only_many_writes_go_to_the_leader(servers: Servers) -> None:
    assert await servers.write(LARGE_GROUP - 1) == (ALL_WRITTEN[1:], [LARGE_GROUP - 1, 0])
    assert count_calls(servers.follower, STATUS_LEADER) == 0
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, 0])
    assert await servers.write() == (ALL_WRITTEN, [0, LARGE_GROUP])
    assert count_calls(servers.follower, STATUS_LEADER) == 0
    assert await servers.write(1) == ([True], [1, 0])


async def test_writes_do_not_wait_for_the_lookup(servers: Servers) -> None:
    servers.leader._handler = never_reply
    assert await servers.client.call_many(KVS_APPLY, [WRITE] * LARGE_GROUP) == ALL_WRITTEN
    assert await servers.leader.arrivals.get() == STATUS_LEADER
    assert await servers.client.call_many(KVS_APPLY, [WRITE] * LARGE_GROUP) == ALL_WRITTEN
    assert count_calls(servers.leader, KVS_APPLY) == 0


async def test_unreachable_leader_is_not_used(servers: Servers) -> None:
    await servers.leader.stop()
    await servers.write()
    assert servers.client._leader.select(servers.follower.address, LARGE_GROUP) == servers.follower.address


async def test_address_that_is_no_known_server_is_not_contacted(servers: Servers) -> None:
    servers.client._servers.update([servers.follower.address])
    await servers.write()
    assert servers.leader.requests == []
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, 0])


async def test_address_expires(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_selection, "VALID_SECONDS", 0.0)
    await servers.write()
    assert count_calls(servers.leader, STATUS_LEADER) == 1
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, 0])


async def test_writes_that_a_former_leader_refuses_go_to_the_usual_server(servers: Servers) -> None:
    await servers.write()
    servers.write_at_leader = raise_error(NoLeader())
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, LARGE_GROUP])
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, 0])


async def test_writes_that_a_failed_leader_may_have_executed_are_not_repeated(servers: Servers) -> None:
    await servers.write()
    await servers.write()
    servers.write_at_leader = stop_on_request
    outcomes, (at_follower, _) = await servers.write()
    assert {type(outcome) for outcome in outcomes} == {OutcomeUnknown}
    assert at_follower == 0
    assert await servers.write() == (ALL_WRITTEN, [LARGE_GROUP, 0])


async def test_agent_with_few_requests_does_not_contact_the_leader(servers: Servers) -> None:
    for _ in range(BUSY_REQUESTS - 1):
        await servers.client.call(KVS_APPLY, WRITE)
    await servers.client._leader._tasks.wait(60)
    assert (count_calls(servers.follower, STATUS_LEADER), servers.leader.requests) == (0, [])


async def test_agent_is_busy_only_while_it_sends_many_requests(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    await servers.become_busy()
    lookup, start = servers.client._leader, server_selection.runtime.monotonic()
    assert lookup.select(servers.follower.address, 1) == servers.leader.address
    with monkeypatch.context() as patch:
        for number in range(2, 2 * BUSY_REQUESTS):
            patch.setattr(server_selection.runtime, "monotonic", lambda number=number: start + 1200 * number)
            assert lookup.select(servers.follower.address, 1) == servers.follower.address
            assert not lookup._tasks


@pytest.mark.parametrize(
    ("options", "at_leader"),
    [
        ({}, 1),
        ({"allow_stale": True}, 0),
        ({"require_consistent": True}, 0),
        ({"min_query_index": 5}, 0),
        ({"datacenter": "other"}, 0),
    ],
)
async def test_busy_agent_sends_the_leader_what_a_follower_would_pass_on(servers: Servers, options, at_leader: int) -> None:
    await servers.become_busy()
    await servers.client.call(KVS_GET, KeyRequest(key="a", **options))
    assert [count_calls(server, KVS_GET) for server in (servers.follower, servers.leader)] == [1 - at_leader, at_leader]


async def test_busy_agent_works_through_a_follower_when_the_leader_fails(servers: Servers) -> None:
    await servers.become_busy()
    servers.write_at_leader = raise_error(NoLeader())
    for _ in range(2):
        assert await servers.client.call(KVS_APPLY, WRITE)
    assert count_calls(servers.leader, KVS_APPLY) == 1
