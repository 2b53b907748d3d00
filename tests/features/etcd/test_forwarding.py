"""Calls of a follower to its leader."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from discovery.features.etcd.rpc import install
from discovery.features.etcd.state import costs, errors
from discovery.features.etcd.state import operations as o
from discovery.replication.memory import MemoryMonitor
from discovery.tasks.request_budget import get_request_budget
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError, RpcPool
from discovery.transport.rpc.server import _WRITE_FACTOR
from tests.framework import server_rig
from tests.framework.features.etcd.helpers import write
from tests.framework.schema import METHODS
from tests.framework.server_rig import start_cluster, unused_host


@pytest.mark.parametrize(("datacenter", "error"), [("dc1", "only servers may forward"), ("dc2", "is not forwarded")])
async def test_etcd_calls_of_other_hosts_are_refused(tmp_path: Path, datacenter: str, error: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        pool = RpcPool(Dialer(None, bind_address=unused_host()))
        try:
            for method in (METHODS["Etcd.Write"], METHODS["Etcd.Leases"], METHODS["Etcd.Member"]):
                with pytest.raises(RpcError, match=error):
                    await pool.call(cluster.nodes[0].address, method, method.request_type(datacenter=datacenter))
        finally:
            await pool.close()


@pytest.mark.parametrize(("count", "size"), [(1, 32 << 20), (80, 1 << 20)])
async def test_follower_forwards_large_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, size: int) -> None:
    # The servers share one event loop, which these writes occupy for longer than the usual timeouts.
    monkeypatch.setattr(server_rig, "RAFT", msgspec.structs.replace(server_rig.RAFT, raft_multiplier=10, lease_timeout=0.3))
    monkeypatch.setattr(MemoryMonitor, "_limit_requests", lambda _: 0)
    get_request_budget().max_bytes = _WRITE_FACTOR * 70 << 20
    async with start_cluster(tmp_path, 2, rpc_hold_time=60.0) as cluster:
        await cluster.leader()
        backend = await (await cluster.followers())[0].server.context.load_feature(install)
        request = o.encode(o.Request(o.Put(b"a", bytes(size))))
        results = await asyncio.gather(*(backend.write([request]) for _ in range(count)))
        assert {type(result) for [result] in results} == {o.PutResult}
        assert not get_request_budget().rejections


async def test_forwarded_writes_return_pairs_without_copying_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(costs, "MAX_REPEATED_BYTES", 1 << 30)
    async with start_cluster(tmp_path, 2) as cluster:
        backend = await (await cluster.followers())[0].server.context.load_feature(install)
        await write(backend, o.Put(b"a", bytes(1 << 20)))
        pair = backend.store.get(b"a")
        assert pair is not None
        # These results are larger than any reply between servers may be.
        reads = o.Txn(success=[o.Put(b"b"), *[o.Range(b"a")] * 300])
        txn, refused, put, deletion = await write(
            backend, reads, o.Put(b"a", lease=1), o.Put(b"a", prev_kv=True), o.DeleteRange(b"a", b"c", prev_kv=True)
        )
        assert isinstance(txn, o.TxnResult)
        assert [each.kvs[0] is pair.encoded for each in txn.responses if isinstance(each, o.RangeResult)] == [True] * 300
        assert refused == errors.LEASE_NOT_FOUND
        assert isinstance(put, o.PutResult)
        assert put.prev_kv is pair.encoded
        assert isinstance(deletion, o.DeleteResult)
        assert len(deletion.prev_kvs) == 2
