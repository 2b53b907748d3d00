"""Tests of request forwarding: by client agents, by followers, and to other datacenters."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from discovery.base.errors import NoLeader, NoPathToDatacenter, NoServers, NotFound, OutcomeUnknown, RemoteError, RequestFailed
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.syntax.duration import Nanoseconds
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.leader_forwarder import LeaderForwarder
from discovery.transport.rpc.server_selection import ServerList
from discovery.transport.tls import Tls, TlsOptions
from discovery.wire import yamux
from tests.framework.certificates import Ca
from tests.framework.samples.archives import MemorySink
from tests.framework.virtual.event_loop import in_virtual_time
from tests.unit.transport.rpc.fake_servers import (
    REPLY,
    WRITE,
    Cluster,
    Server,
    never_reply,
    raise_error,
    return_entry,
    stop_on_request,
)

pytestmark = pytest.mark.usefixtures("steady_clock")

READ = r.KeyRequest(key="a")


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as stack:
        yield Cluster(stack)


# --- Client agents ---------------------------------------------------------------------------------------------------


async def test_client_uses_one_server_and_sets_datacenter(cluster: Cluster) -> None:
    first, second = await cluster.server(), await cluster.server()
    client = cluster.client(first, second)
    assert await client.call(methods.KVS_GET, READ) == REPLY
    assert await client.call(methods.KVS_GET, READ) == REPLY
    assert [request.datacenter for _, request in first.requests] == ["dc1", "dc1"]
    assert second.requests == []


async def test_client_without_servers_raises_no_servers(cluster: Cluster) -> None:
    with pytest.raises(NoServers):
        await cluster.client().call(methods.KVS_GET, READ)


async def test_client_tries_next_server_without_delay(cluster: Cluster) -> None:
    stopped, running = await cluster.server(), await cluster.server()
    await stopped.stop()
    client = cluster.client(stopped, running, hold_time=3600.0)
    async with asyncio.timeout(10):
        assert await client.call(methods.KVS_APPLY, WRITE) is True
        assert await client.call(methods.KVS_GET, READ) == REPLY
    assert len(running.requests) == 2


async def test_interrupted_read_is_retried_on_another_server(cluster: Cluster) -> None:
    failing, running = await cluster.server(stop_on_request), await cluster.server()
    client = cluster.client(failing, running, hold_time=3600.0)
    async with asyncio.timeout(10):
        assert await client.call(methods.KVS_GET, READ) == REPLY


async def test_interrupted_write_is_not_retried(cluster: Cluster) -> None:
    failing, running = await cluster.server(stop_on_request), await cluster.server()
    with pytest.raises(OutcomeUnknown, match="rpc error making call"):
        await cluster.client(failing, running).call(methods.KVS_APPLY, WRITE)
    assert running.requests == []


async def test_write_after_a_lost_connection_uses_the_next_server(cluster: Cluster) -> None:
    hanging = await cluster.server(never_reply)
    client = cluster.client(hanging, await cluster.server())
    writing = asyncio.ensure_future(client.call(methods.KVS_APPLY, WRITE))
    async with asyncio.timeout(10):
        await hanging.arrivals.get()
        client._pool.disconnect(hanging.address)
        with pytest.raises(OutcomeUnknown):
            await writing
        assert await client.call(methods.KVS_APPLY, WRITE) is True


async def test_blocking_query_continues_on_another_server_with_remaining_wait(cluster: Cluster) -> None:
    hanging, running = await cluster.server(never_reply), await cluster.server()
    client = cluster.client(hanging, running, hold_time=0.0)
    call = asyncio.ensure_future(
        client.call(methods.KVS_GET, r.KeyRequest(key="a", min_query_index=5, max_query_time=Nanoseconds(20 * 10**9)))
    )
    await hanging.arrivals.get()
    client.on_server_failed(hanging.address)
    assert await call == REPLY
    ((_, request),) = running.requests
    assert request.min_query_index == 5
    assert 10 * 10**9 < request.max_query_time < 20 * 10**9


async def test_server_failure_reported_by_gossip_interrupts_calls(cluster: Cluster) -> None:
    hanging, running = await cluster.server(never_reply), await cluster.server()
    client = cluster.client(hanging, running)
    reading = asyncio.ensure_future(client.call(methods.KVS_GET, READ))
    writing = asyncio.ensure_future(client.call(methods.KVS_APPLY, WRITE))
    async with asyncio.timeout(10):
        await hanging.arrivals.get()
        await hanging.arrivals.get()
        client.on_server_failed(hanging.address)
        assert await reading == REPLY
        with pytest.raises(OutcomeUnknown):
            await writing


async def test_client_tries_other_servers_without_leader(cluster: Cluster) -> None:
    leaderless, healthy = await cluster.server(raise_error(NoLeader())), await cluster.server()
    client = cluster.client(leaderless, healthy)
    assert await client.call(methods.KVS_APPLY, WRITE) is True


async def test_missing_leader_is_reported_after_hold_time(cluster: Cluster) -> None:
    first, second = await cluster.server(raise_error(NoLeader())), await cluster.server(raise_error(NoLeader()))
    with pytest.raises(RemoteError, match="rpc error making call: No cluster leader"):
        await cluster.client(first, second, hold_time=0.3).call(methods.KVS_APPLY, WRITE)
    assert first.requests
    assert second.requests


async def test_unreachable_servers_are_reported_after_hold_time(cluster: Cluster) -> None:
    servers = [await cluster.server(), await cluster.server()]
    for server in servers:
        await server.stop()
    with pytest.raises(RequestFailed, match="rpc error getting client: 127"):
        await cluster.client(*servers, hold_time=0.2).call(methods.KVS_GET, READ)


async def test_error_of_server_is_returned_without_retry(cluster: Cluster) -> None:
    rejecting_server = await cluster.server(raise_error(RequestFailed("Must provide key")))
    with pytest.raises(RemoteError, match=r"^rpc error making call: Must provide key$"):
        await cluster.client(rejecting_server).call(methods.KVS_GET, READ)
    assert len(rejecting_server.requests) == 1
    not_found_server = await cluster.server(raise_error(RemoteError("Query not found")))
    with pytest.raises(NotFound, match=r"^Query not found$"):
        await cluster.client(not_found_server).call(methods.PREPARED_QUERY_GET, r.PreparedQuerySpecificRequest(query_id="x"))


# --- Lookups ---------------------------------------------------------------------------------------------------------


async def test_lookup_does_not_wait_for_hold_time(cluster: Cluster, tmp_path: Path) -> None:
    stopped = await cluster.server()
    await stopped.stop()
    ca = Ca(tmp_path)
    cert, key = ca.issue("server", "server.dc1.consul")
    requires_tls = await cluster.server(tls=Tls(TlsOptions(ca_file=ca.file, cert_file=cert, key_file=key, verify_incoming=True)))
    leaderless = await cluster.server(raise_error(NoLeader()))
    async with asyncio.timeout(10):
        for servers in ([stopped], [requires_tls], [leaderless], [stopped, requires_tls, leaderless]):
            with pytest.raises(RequestFailed):
                await cluster.client(*servers, hold_time=3600.0).look_up(methods.KVS_GET, READ)
        with pytest.raises(NoServers):
            await cluster.client(hold_time=3600.0).look_up(methods.KVS_GET, READ)


async def test_lookup_uses_next_server_if_one_does_not_reply(cluster: Cluster) -> None:
    silent, stopped, running = await cluster.server(never_reply), await cluster.server(), await cluster.server()
    await stopped.stop()
    client = cluster.client(silent, stopped, running, hold_time=3600.0)
    async with asyncio.timeout(10):
        assert await client.look_up(methods.KVS_GET, READ) == REPLY
        assert await client.look_up(methods.KVS_GET, READ) == REPLY
    assert [name for name, _ in silent.requests].count("KVS.Get") == 1, "the server is used again although it did not reply"
    assert running.requests[0][1].datacenter == "dc1"


@pytest.mark.parametrize(
    ("leader", "allow_stale", "is_repeated"), [("a:1", True, False), ("a:1", False, False), ("", True, False), ("", False, True)]
)
@in_virtual_time
async def test_lookup_is_repeated_only_if_a_slow_server_has_no_leader_for_it(
    leader: str, allow_stale: bool, is_repeated: bool
) -> None:
    async def reply_slowly(server: Server, request: object) -> object:
        if isinstance(request, r.DCSpecificRequest):
            return leader
        await asyncio.sleep(3)
        return REPLY

    async with AsyncExitStack() as stack:
        cluster = Cluster(stack)
        slow, other = await cluster.server(reply_slowly), await cluster.server()
        reply = await cluster.client(slow, other).look_up(methods.KVS_GET, r.KeyRequest(key="a", allow_stale=allow_stale))
        assert reply.entries == REPLY.entries
        assert bool(other.requests) is is_repeated


@pytest.mark.parametrize(("extra_seconds", "is_repeated"), [(0, True), (6, False)])
@in_virtual_time
async def test_lookup_waits_longer_for_a_busy_server_in_a_large_pool(extra_seconds: float, is_repeated: bool) -> None:
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack)
        busy, other = await cluster.server(partial(_reply_after, 2)), await cluster.server()
        client = cluster.client(busy, other)
        client.get_extra_seconds = lambda: extra_seconds
        assert (await client.look_up(methods.KVS_GET, READ)).entries == REPLY.entries
        assert bool(other.requests) is is_repeated


@in_virtual_time
async def test_write_that_waits_for_a_busy_server_causes_no_calls_and_few_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    pings = Mock(wraps=yamux.Session.ping)
    monkeypatch.setattr(yamux.Session, "ping", lambda session: pings(session))
    async with AsyncExitStack() as stack:
        cluster = Cluster(stack)
        busy, other = await cluster.server(partial(_reply_after, 25)), await cluster.server()
        assert await cluster.client(busy, other).call(methods.KVS_APPLY, WRITE)
        assert ([name for name, _ in busy.requests], other.requests) == (["KVS.Apply"], [])
        assert 0 < pings.call_count <= 10


async def _reply_after(seconds: float, server: Server, request: object) -> object:
    await asyncio.sleep(seconds)
    return "a:1" if isinstance(request, r.DCSpecificRequest) else await return_entry(server, request)


async def test_lookup_returns_error_of_server_without_retry(cluster: Cluster) -> None:
    rejecting, running = await cluster.server(raise_error(RequestFailed("no"))), await cluster.server()
    with pytest.raises(RemoteError, match="no"):
        await cluster.client(rejecting, running).look_up(methods.KVS_GET, READ)
    assert running.requests == []


def test_agents_that_learn_of_servers_in_one_order_spread_evenly() -> None:
    selected = []
    for seed in range(300):
        servers = ServerList(random.Random(seed))
        assert servers.first() is None
        for known in (["a"], ["a", "b"], ["a", "b", "c"]):
            servers.update(known)
        selected.append(servers.first())
    assert all(70 < selected.count(address) < 130 for address in "abc")


def test_server_list_keeps_first_server_when_others_change() -> None:
    servers = ServerList(random.Random(3))
    servers.update(["a", "b", "c"])
    first = servers.first()
    assert first is not None
    for change in (["a", "b", "c", "d"], [first, "d"], [first, "x", "y", "z"]):
        servers.update(change)
        assert servers.first() == first
    servers.demote(first)
    assert servers.first() != first
    servers.demote(first)
    assert servers.first() != first
    servers.update([])
    assert servers.first() is None


# --- Followers -------------------------------------------------------------------------------------------------------


async def test_follower_distinguishes_unreachable_leader_from_unknown_outcome(cluster: Cluster) -> None:
    stopped, failing = await cluster.server(), await cluster.server(stop_on_request)
    await stopped.stop()
    forwarder = LeaderForwarder(cluster.pool(), datacenter="dc1")
    with pytest.raises(NoLeader):
        await forwarder.call(stopped.address, methods.KVS_APPLY, WRITE)
    with pytest.raises(OutcomeUnknown):
        await forwarder.call(failing.address, methods.KVS_APPLY, WRITE)
    other_failing = await cluster.server(stop_on_request)
    with pytest.raises(NoLeader):
        await forwarder.call(other_failing.address, methods.KVS_GET, READ)


# --- Other datacenters -----------------------------------------------------------------------------------------------


async def test_request_is_sent_to_its_datacenter(cluster: Cluster) -> None:
    east, west = await cluster.server(), await cluster.server()
    forwarder = cluster.datacenter_forwarder(east=[east], west=[west])
    assert forwarder.list_reachable() == ["east", "west"]
    assert await forwarder.call("west", methods.KVS_GET, r.KeyRequest(datacenter="west", key="a")) == REPLY
    assert [request.datacenter for _, request in west.requests] == ["west"]
    assert east.requests == []


async def test_datacenter_without_servers_has_no_path(cluster: Cluster) -> None:
    east = await cluster.server()
    forwarder = cluster.datacenter_forwarder(east=[east])
    with pytest.raises(NoPathToDatacenter, match=r"^No path to datacenter$"):
        await forwarder.call("nowhere", methods.KVS_GET, READ)
    assert await forwarder.call("east", methods.KVS_GET, READ) == REPLY
    forwarder.update({})
    assert forwarder.list_reachable() == []
    with pytest.raises(NoPathToDatacenter):
        await forwarder.call("east", methods.KVS_GET, READ)
    with pytest.raises(NoPathToDatacenter):
        await forwarder.save_snapshot(MemorySink(), "east", token="", stale=False)


async def test_each_server_of_remote_datacenter_is_tried_once(cluster: Cluster) -> None:
    stopped, running = await cluster.server(), await cluster.server()
    await stopped.stop()
    forwarder = cluster.datacenter_forwarder(east=[stopped, running])
    for _ in range(4):
        assert await forwarder.call("east", methods.KVS_APPLY, WRITE) is True
        forwarder.rebalance()
    forwarder.update({"east": [stopped.address]})
    with pytest.raises(RequestFailed, match="rpc error getting client"):
        await forwarder.call("east", methods.KVS_GET, READ)


async def test_interrupted_write_to_remote_datacenter_is_not_retried(cluster: Cluster) -> None:
    servers = [await cluster.server(stop_on_request), await cluster.server(stop_on_request)]
    forwarder = cluster.datacenter_forwarder(east=servers)
    with pytest.raises(OutcomeUnknown):
        await forwarder.call("east", methods.KVS_APPLY, WRITE)
    assert sum(len(server.requests) for server in servers) == 1


async def test_call_to_removed_remote_server_is_retried_at_once(cluster: Cluster) -> None:
    hanging, running = await cluster.server(never_reply), await cluster.server()
    forwarder = cluster.datacenter_forwarder(east=[hanging])
    call = asyncio.ensure_future(forwarder.call("east", methods.KVS_GET, READ))
    await hanging.arrivals.get()
    forwarder.update({"east": [running.address]})
    assert await call == REPLY


async def test_missing_leader_of_remote_datacenter_is_a_remote_error(cluster: Cluster) -> None:
    forwarder = cluster.datacenter_forwarder(east=[await cluster.server(raise_error(NoLeader()))])
    with pytest.raises(RemoteError, match="rpc error making call: No cluster leader"):
        await forwarder.call("east", methods.KVS_APPLY, WRITE)


async def test_certificates_of_remote_servers_must_name_their_datacenter(cluster: Cluster, tmp_path: Path) -> None:
    ca = Ca(tmp_path)

    def tls(datacenter: str) -> Tls:
        cert, key = ca.issue(datacenter, f"server.{datacenter}.consul")
        return Tls(
            TlsOptions(
                ca_file=ca.file, cert_file=cert, key_file=key, datacenter=datacenter,
                verify_incoming=True, verify_outgoing=True, verify_server_hostname=True,
            )
        )  # fmt: skip

    west = await cluster.server(tls=tls("west"))
    forwarder = cluster.datacenter_forwarder(Dialer(tls("east")), west=[west], north=[west])
    assert await forwarder.call("west", methods.KVS_GET, READ) == REPLY
    with pytest.raises(RequestFailed, match=r"does not contain the name server\.north\.consul"):
        await forwarder.call("north", methods.KVS_GET, READ)
