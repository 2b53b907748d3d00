"""Checkpoints of the remaining time of leases."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.config.options import Etcd
from discovery.features.etcd.rpc import install
from discovery.features.etcd.rpc import leader as leader_module
from discovery.features.etcd.state import operations as o
from discovery.features.etcd.state.leases import Lease
from discovery.tasks import running_time
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import Cluster, start_cluster
from tests.framework.virtual.event_loop import ManualClock, in_virtual_time
from tests.framework.waiting import wait_until

HOUR = 3600
TTL, CHECKPOINT = 20, 10
"""Seconds of a lease, and from its start to its first checkpoint."""


def set_checkpoints(cluster: Cluster, *, enabled: bool) -> None:
    etcd = Etcd(enable_lease_checkpoint=enabled, lease_checkpoint_interval=CHECKPOINT)
    cluster.agent_options = replace(cluster.agent_options, etcd=etcd)


async def find_leader(cluster: Cluster) -> Any:
    """Return the backend of the leader when its timers run."""
    backend = await (await cluster.leader()).server.context.load_feature(install)
    # The first write creates the store, and the timers then start again.
    await write(backend, o.Put(b"a"))
    await backend.time_to_live(1)
    return backend


@asynccontextmanager
async def start_with_checkpoint(directory: Path, size: int) -> AsyncIterator[Cluster]:
    """Start a cluster with the leases 1 and 2 and their first checkpoints."""
    async with start_cluster(directory) as cluster:
        set_checkpoints(cluster, enabled=True)
        await cluster.bootstrap(size)
        backend = await find_leader(cluster)
        await write(backend, o.LeaseGrant(1, TTL), o.LeaseGrant(2, TTL))
        await wait_until(lambda: backend.store.leases[2].remaining, "a checkpoint")
        yield cluster


@in_virtual_time
async def test_next_leader_knows_checkpoints_and_the_last_keep_alive(tmp_path: Path) -> None:
    async with start_with_checkpoint(tmp_path, 3) as cluster:
        first, backend = await cluster.leader(), await find_leader(cluster)
        assert await backend.keep_alive([2]) == [TTL]
        with first.isolated():
            await first.stop()
        backend = await find_leader(cluster)
        assert [await backend.time_to_live(each) for each in (1, 2)] == pytest.approx([TTL - CHECKPOINT, TTL], abs=1)

        await wait_until(lambda: 1 not in backend.store.leases, "the expiry", TTL - CHECKPOINT + 3)
        assert await backend.keep_alive([1, 2]) == [0, TTL]


@in_virtual_time
async def test_checkpoint_survives_a_restart_and_ends_with_a_keep_alive(tmp_path: Path) -> None:
    async with start_with_checkpoint(tmp_path, 1) as cluster:
        # A keep-alive must remove a checkpoint even if the leader writes none.
        set_checkpoints(cluster, enabled=False)
        await cluster.nodes[0].restart()
        backend = await find_leader(cluster)
        assert await backend.time_to_live(1) == pytest.approx(TTL - CHECKPOINT, abs=1)
        await backend.keep_alive([1])
        await asyncio.sleep(4)
        await cluster.nodes[0].restart()
        backend = await find_leader(cluster)
        assert [await backend.time_to_live(each) for each in (1, 2)] == pytest.approx([TTL, TTL - CHECKPOINT], abs=1)


@in_virtual_time
async def test_pause_of_the_leader_extends_leases_by_its_duration(tmp_path: Path) -> None:
    async with start_with_checkpoint(tmp_path, 1) as cluster:
        backend = await find_leader(cluster)
        running_time.get_clock().expect_wake_up(0)
        await asyncio.sleep(2 * TTL)
        running_time.get_clock().expect_wake_up(math.inf)
        assert await backend.time_to_live(1) == pytest.approx(TTL - CHECKPOINT, abs=1)
        await wait_until(lambda: 1 not in backend.store.leases, "the expiry", TTL - CHECKPOINT + 1)


async def test_keep_alive_removes_a_checkpoint_that_is_still_proposed(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await find_leader(cluster)
        await write(backend, o.LeaseGrant(1, HOUR))
        checkpoint = backend.leader._propose_checkpoints([(backend.store.leases[1], 5)])
        await asyncio.gather(checkpoint, backend.keep_alive([1]))
        assert backend.store.leases[1].remaining == 0


def test_only_leases_with_an_outdated_time_get_a_checkpoint() -> None:
    clock, ttls = ManualClock(), {1: HOUR, 2: HOUR, 3: 10}
    leases = {each: Lease(each, ttl, 1) for each, ttl in ttls.items()}
    timers = leader_module.LeaseTimers(leases, clock.monotonic)
    for each in leases:
        timers.restart(each)
    clock.seconds += 20
    timers.restart(2)
    clock.seconds += 20.5
    assert timers.find_checkpoints([1, 2, 3, 4], 30) == [(leases[1], HOUR - 40)]
