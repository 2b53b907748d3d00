"""Installation of features that the configuration of a server does not enable."""

from pathlib import Path

import pytest

from discovery.features.etcd.rpc import install
from discovery.features.etcd.state import State as EtcdState
from discovery.features.etcd.state import operations as o
from discovery.features.login.schema import ACL_LOGOUT, LogoutRequest
from discovery.server.endpoints.acl_base import AclDisabled
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until


async def test_first_call_installs_the_feature_of_its_method(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        assert ACL_LOGOUT not in node.server.dispatcher.endpoints
        with pytest.raises(AclDisabled):
            await node.call(ACL_LOGOUT, LogoutRequest())


async def test_leader_starts_the_tasks_of_a_feature_when_its_state_first_uses_it(tmp_path: Path) -> None:
    """No server has enabled etcd's API, and the one that leads in the end has received none of its calls."""
    async with start_cluster(tmp_path, 3) as cluster:
        first = await cluster.wait_for_reconciliation()
        await write(await first.server.context.load_feature(install), o.LeaseGrant(1, 2), o.Put(b"a"))
        await first.stop()
        store = (await cluster.leader()).server.store.feature(EtcdState).store
        assert store is not None
        await wait_until(lambda: not store.leases, "the lease to expire")
