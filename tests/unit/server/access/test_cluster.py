"""Access control between servers, and for snapshots."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.acl.identity import PermissionDenied, TokenUnknown
from discovery.acl.permissions import KEY, Access
from discovery.base.errors import DiscoveryError
from discovery.features.ranges.schema.leader import MOVE_STEP
from discovery.features.ranges.schema.routing import PART_ENTRIES, RAISE_INDEX
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.replication.replica import Replica
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError, RpcPool
from tests.framework.samples.archives import MemorySink
from tests.framework.server_rig import TIMEOUT, start_cluster, unused_host
from tests.framework.waiting import wait_until

from .tokens import ROOT, start_protected_cluster


async def test_each_server_checks_what_it_executes(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3) as (cluster, tokens):
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        await tokens.grant("writer", "key:write:a")
        write = r.KVSRequest(op="set", dir_ent=DirEntry(key="a"), token="writer")
        assert await follower.call(methods.KVS_APPLY, write)
        await cluster.wait_for_replication()
        for allow_stale in (False, True):
            assert (await follower.call(methods.KVS_GET, r.KeyRequest(key="a", token="writer", allow_stale=allow_stale))).entries
            with pytest.raises(DiscoveryError, match="Permission denied") as refusal:
                await follower.call(methods.KVS_GET, r.KeyRequest(key="b", token="writer", allow_stale=allow_stale))
            assert refusal.value.status == 403
            with pytest.raises(DiscoveryError, match="ACL not found") as refusal:
                await follower.call(methods.KVS_GET, r.KeyRequest(key="a", token="none", allow_stale=allow_stale))
            assert refusal.value.status == 403
        # A forwarded request is rejected once, by the leader.
        assert sum(node.server.identities.log.counts.total() for node in cluster.nodes) == 2
        assert leader.server.identities.log.counts.total() == 1


@pytest.mark.parametrize("size", [1, 3])
async def test_restarted_server_replays_its_log_before_it_checks_tokens(tmp_path: Path, size: int) -> None:
    async with start_protected_cluster(tmp_path, size) as (cluster, tokens):
        node = (await cluster.followers() or cluster.nodes)[0]
        await tokens.grant("writer", "key:write:a")
        await cluster.wait_for_replication()
        with mock.patch.object(Replica, "_apply"):
            await node.restart()
            await wait_until(lambda: node.server.replica.known_leader, "a leader")
            resolution = asyncio.create_task(node.server.identities.resolve("writer"))
            await asyncio.sleep(0)
        assert (await resolution).authorizer.allows(KEY, Access.WRITE, "a")


async def test_server_with_old_tokens_leaves_a_request_over_several_groups_to_the_leader(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3, rpc_hold_time=TIMEOUT) as (cluster, tokens):
        follower = (await cluster.followers())[0]
        await tokens.grant("reader", "key:read:a")
        await cluster.wait_for_replication()
        run = mock.AsyncMock(return_value=r.IndexedDirEntries())
        check = partial(follower.server.dispatcher.check_access, run, methods.KVS_GET)
        with follower.isolated():
            await tokens.grant("new", "key:read:a")
            await wait_until(lambda: not follower.server.replica.known_leader, "the follower to miss its leader")
            await check(r.KeyRequest(key="a", token="reader"), needs_leader=False)
            await check(r.KeyRequest(key="a", token="reader", allow_stale=True), needs_leader=True)
            waiting = [asyncio.create_task(check(r.KeyRequest(key="a", token=each), True)) for each in ("reader", "new")]
            await asyncio.sleep(0)
        await asyncio.gather(*waiting)
        assert run.await_count == 2


async def test_server_leaves_without_a_token(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 2) as (cluster, _):
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        await follower.server.leave_raft()
        assert leader.voters() == {leader.id}


async def test_former_leader_leaves_before_it_knows_the_next_one(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3) as (cluster, _):
        former = await cluster.leader()
        with former.isolated():
            leader = await cluster.leader(other_than=former)
            await wait_until(lambda: not former.server.replica.known_leader, "the former leader to step down")
            leaving = asyncio.create_task(former.server.leave_raft())
            await asyncio.sleep(0)
        await leaving
        assert former.id not in leader.voters()


async def test_methods_between_servers_are_refused_to_other_hosts(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path) as (cluster, _):
        pool = RpcPool(Dialer(None, bind_address=unused_host()))
        server = cluster.nodes[0]
        try:
            with pytest.raises(RpcError, match="servers of this datacenter only"):
                await pool.call(server.address, methods.STATUS_BOOTSTRAP, r.BootstrapRequest(token=ROOT, datacenter="dc1"))
            with pytest.raises(RpcError, match="servers of this datacenter only"):
                await pool.call(server.address, methods.STATUS_LEAVE, r.RaftRemovePeerRequest(datacenter="dc1", id=server.id))
        finally:
            await pool.close()


async def test_no_server_forwards_a_method_for_servers_from_another_host(tmp_path: Path) -> None:
    internal: list[Method[Any, Any]] = [MOVE_STEP, PART_ENTRIES, RAISE_INDEX]
    async with start_cluster(tmp_path, 2) as cluster:
        pool = RpcPool(Dialer(None, bind_address=unused_host()))
        try:
            for node in cluster.nodes:
                for method in internal:
                    with pytest.raises(RpcError, match="servers of this datacenter only"):
                        await pool.call(node.address, method, method.request_type(datacenter="dc1"))
        finally:
            await pool.close()


async def test_snapshot_needs_permission_before_any_data_is_received(tmp_path: Path) -> None:
    received = 0

    async def archive() -> AsyncIterator[bytes]:
        nonlocal received
        received += 1
        yield b"archive"

    async with start_protected_cluster(tmp_path, 2) as (cluster, tokens):
        await tokens.grant("operator", "operator:write", "key:write")
        await cluster.wait_for_replication()
        for node in cluster.nodes:
            for token, error in (("operator", PermissionDenied), ("", PermissionDenied), ("unknown", TokenUnknown)):
                with pytest.raises(error):
                    await node.server.restore_snapshot(archive(), datacenter="dc1", token=token)
                with pytest.raises(DiscoveryError, match=r"Permission denied|ACL not found"):
                    await node.server.save_snapshot(MemorySink(), datacenter="dc1", token=token, stale=False)
        assert received == 0
        for node in cluster.nodes:
            sink = MemorySink()
            await asyncio.wait_for(node.server.save_snapshot(sink, datacenter="dc1", token=ROOT, stale=False), 10)
            assert sink.data
