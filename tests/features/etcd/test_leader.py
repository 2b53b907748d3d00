"""Rules of the leader for low disk space and memory, revocations in progress, and compaction by revision."""

import asyncio
import logging
from pathlib import Path
from unittest import mock

from discovery.features.etcd.rpc import install
from discovery.features.etcd.rpc.compaction import Compactor
from discovery.features.etcd.state import errors
from discovery.features.etcd.state import operations as o
from discovery.replication.memory import MemoryMonitor
from discovery.storage.disk import SpaceReserve
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import start_cluster
from tests.framework.waiting import wait_until


async def test_low_disk_space_refuses_only_new_data(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = cluster.nodes[0].server
        backend = await server.context.load_feature(install)
        await write(backend, o.Put(b"a"), o.LeaseGrant(1, 600))
        server.replica.space._reserve = SpaceReserve(bytes=1 << 60, fraction=1.0)
        await wait_until(lambda: server.replica.space.is_low, "the low space to be noticed")
        put, *others = await write(backend, o.Put(b"b"), o.DeleteRange(b"a"), o.LeaseRevoke(1), o.Compact(backend.store.revision))
        assert put == errors.NO_SPACE
        assert list(map(type, others)) == [o.DeleteResult, o.Done, o.Done]


async def test_low_memory_rejects_keys_before_leases_and_never_deletions(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        server = cluster.nodes[0].server
        backend = await server.context.load_feature(install)
        await write(backend, o.Put(b"a"), o.LeaseGrant(1, 600))
        for percent, rejected in ((75, [True, False, False, False]), (85, [True, True, True, True])):
            with mock.patch.object(MemoryMonitor, "percent", percent):
                server.replica.admission.update()
                role = o.RoleAdd(f"role-{percent}")
                results = await write(backend, o.Put(b"b"), o.Put(b"lock", lease=1), o.LeaseGrant(percent, 600), role)
                assert [each == errors.LOW_MEMORY for each in results] == rejected
                others = await write(backend, o.DeleteRange(b"a"), o.Compact(backend.store.revision))
                assert list(map(type, others)) == [o.DeleteResult, o.Done]


async def test_low_disk_space_leaves_new_data_to_the_next_leader(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 3) as cluster:
        old = await cluster.leader()
        replica, backend = old.server.replica, await old.server.context.load_feature(install)
        await write(backend, o.Put(b"a"))
        replica.space._reserve = SpaceReserve(bytes=1 << 60, fraction=1.0)
        await wait_until(lambda: bool(replica.handover.find_successor()) or not replica.is_leader, "a successor")
        assert list(map(type, await write(backend, o.Put(b"b")))) == [o.PutResult]


async def test_keep_alive_waits_for_a_proposed_revocation(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await cluster.nodes[0].server.context.load_feature(install)
        await write(backend, o.LeaseGrant(1, 600), o.LeaseGrant(2, 600))
        assert await backend.keep_alive([1, 2]) == [600, 600]
        _, ttls = await asyncio.gather(write(backend, o.LeaseRevoke(1)), backend.keep_alive([1, 2]))
        assert ttls == [0, 600]


async def test_compaction_keeps_the_configured_number_of_revisions(tmp_path: Path) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        backend = await cluster.nodes[0].server.context.load_feature(install)
        results = await write(backend, *(o.Put(b"a"), o.DeleteRange(b"missing")) * 4)
        compactor = Compactor(backend, logging.getLogger(__name__))
        await compactor._check(o.PublishMember(0, retention_revisions=4))
        assert backend.store.compact_revision == -1
        await compactor._check(o.PublishMember(0, retention_revisions=2))
        assert o.PutResult(backend.store.compact_revision) == results[2]
