"""Calls of a follower to its leader."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from discovery.etcd_store import operations as o
from discovery.model import methods
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.client import RpcError, RpcPool
from tests.server import rig
from tests.server.rig import start_cluster, unused_host


@pytest.mark.parametrize(("datacenter", "error"), [("dc1", "only servers may forward"), ("dc2", "is not forwarded")])
async def test_etcd_calls_of_other_hosts_are_refused(tmp_path: Path, datacenter: str, error: str) -> None:
    async with start_cluster(tmp_path, 1) as cluster:
        pool = RpcPool(Dialer(None, bind_address=unused_host()))
        try:
            for method in (methods.METHODS["Etcd.Write"], methods.METHODS["Etcd.Leases"]):
                with pytest.raises(RpcError, match=error):
                    await pool.call(cluster.nodes[0].address, method, method.request_type(datacenter=datacenter))
        finally:
            await pool.close()


@pytest.mark.parametrize(("count", "size"), [(1, 32 << 20), (80, 1 << 20)])
async def test_follower_forwards_large_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, size: int) -> None:
    # The servers share one event loop, which these writes occupy for longer than the usual timeouts.
    monkeypatch.setattr(rig, "RAFT", msgspec.structs.replace(rig.RAFT, raft_multiplier=10))
    async with start_cluster(tmp_path, 2, rpc_hold_time=60.0) as cluster:
        (await cluster.leader()).server._rpc.buffers._max_total = 70 << 20
        backend = await (await cluster.followers())[0].server.load_etcd()
        request = o.encode(o.Request(o.Put(b"a", bytes(size))))
        results = await asyncio.gather(*(backend.write([request]) for _ in range(count)))
        assert {type(result) for [result] in results} == {o.PutResult}
