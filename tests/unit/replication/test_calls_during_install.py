"""Calls that a follower must answer while it installs a snapshot, which can take minutes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

from discovery.features.login.schema import ACL_AUTH_METHOD_LIST, AuthMethodListRequest
from discovery.model import commands as c
from discovery.model.acl import TokenRow
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.replication.replica import Replica
from tests.framework.server_rig import TIMEOUT, Cluster, Node
from tests.framework.waiting import wait_until
from tests.unit.replication.disks import OFTEN
from tests.unit.server.access.tokens import ROOT, start_protected_cluster


@asynccontextmanager
async def stall_install(cluster: Cluster) -> AsyncIterator[Node]:
    """Yield a follower whose disk hangs at the end of a snapshot's installation."""
    await cluster.wait_for_replication()
    follower = (await cluster.followers())[0]
    with mock.patch.object(Replica, "restart_log_after") as restart_log:
        with follower.isolated():
            leader = await cluster.leader()
            for _ in range(2):
                for _ in range(100):
                    await leader.server.replica.propose(c.AclDelete())
                await leader.server.raft_node.snapshots.take()
            # The leader keeps the follower's entries for an election timeout, and a fast disk finishes these writes sooner.
            next_index = follower.server.replica._raft.last_index + 1
            await wait_until(lambda: leader.server.replica._raft.first_index > next_index, "the leader to compact its log")
        await wait_until(lambda: restart_log.called, "the installation of a snapshot")
        async with asyncio.timeout(TIMEOUT):
            yield follower


async def test_raft_stats_identify_the_cluster_during_an_install(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3, snapshots=OFTEN) as (cluster, _):
        expected = await (await cluster.leader()).call(methods.STATUS_RAFT_STATS, r.Empty())
        async with stall_install(cluster) as follower:
            assert (await follower.call(methods.STATUS_RAFT_STATS, r.Empty())).acl_hash == expected.acl_hash != ""


async def test_requests_reach_other_datacenters_during_an_install(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3, snapshots=OFTEN) as (cluster, _):
        await (await cluster.leader()).server.replica.propose(c.AclSet(tokens=[TokenRow("accessor", "local", local=True)]))
        async with stall_install(cluster) as follower:
            forward = follower.server.dispatcher._forward_to_datacenter = mock.AsyncMock()
            for secret in (ROOT, "local"):
                await follower.server.dispatcher.call(methods.KVS_GET, r.KeyRequest(key="a", datacenter="dc2", token=secret))
            assert [call.args[2].token for call in forward.call_args_list] == [ROOT, ""]


async def test_first_call_of_a_feature_is_forwarded_during_an_install(tmp_path: Path) -> None:
    async with start_protected_cluster(tmp_path, 3, snapshots=OFTEN) as (cluster, _), stall_install(cluster) as follower:
        assert not (await follower.call(ACL_AUTH_METHOD_LIST, AuthMethodListRequest(token=ROOT))).auth_methods
