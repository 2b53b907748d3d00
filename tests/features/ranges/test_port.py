"""The port of a range process applies the rules of the server port. The process runs on the event loop of the test."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from discovery.acl.settings import AccessOptions
from discovery.base.identifiers import Address
from discovery.features.ranges import FEATURE
from discovery.features.ranges import schema as s
from discovery.features.ranges.process.__main__ import _install
from discovery.features.ranges.process.calls import PROBE, bind_method
from discovery.features.ranges.process.directories import Directories
from discovery.features.ranges.process.host import ReplicaHost
from discovery.features.ranges.process.messages import Assignment, Certificates, Settings
from discovery.features.ranges.schema.backups import OPEN_VIEW
from discovery.features.ranges.schema.leader import HAND_OVER
from discovery.features.ranges.state import State
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.model.rpc.methods import Method
from discovery.model.settings.sections import Limits, RequestLimits
from discovery.server.access.port import Restriction
from discovery.storage.disk import SpaceReserve
from discovery.storage.errors import StorageError
from discovery.storage.log import LogStore
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.batches import BATCH, BatchRequest
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.tls import PortableTls, TlsOptions
from discovery.wire import go_msgpack
from tests.framework.server_rig import NO_SNAPSHOTS, PORT, RAFT, TIMEOUT, unused_host
from tests.framework.waiting import wait_until

from .stores import MOVE, PREFIX, start_move

RANGE: Final = MOVE.target
REPLICA: Final = s.RangeReplica(id=3, server="own", started=True)
TABLE: Final = s.RangeTable(
    prefixes=(PREFIX,), ranges=(s.Range(id=RANGE, prefix="v/", span=MOVE.span, replicas=(REPLICA,), founder=REPLICA.id),)
)
CLUSTER_ID: Final = "secret"


class Process:
    """Range process without ACLs, whose only replica has the key `v/a`. `client` and `server` are pools of its callers."""

    def __init__(self, directory: Path) -> None:
        self.own_host = unused_host()
        self.address = Address(f"{self.own_host}:{PORT}")
        self.client = RpcPool(Dialer(bind_address=unused_host(), tls=None))
        self.server = RpcPool(Dialer(bind_address=self.own_host, choose_cluster_id=lambda _: CLUSTER_ID, tls=None))
        settings = Settings(
            datacenter="dc1", bind_address=self.own_host, directory=str(directory), raft=RAFT, snapshots=NO_SNAPSHOTS,
            space_reserve=SpaceReserve(), hold_time=TIMEOUT, default_query_time=300.0, max_query_time=600.0, limits=Limits(),
            access=AccessOptions(), certificates=Certificates(PortableTls(TlsOptions()), ""), cluster_id=CLUSTER_ID,
            restriction=None,
        )  # fmt: skip
        Directories(directory).create(RANGE, REPLICA.id)
        self.host = ReplicaHost(Mock(), settings, _install)

    async def start(self) -> None:
        await self.host._port._listener.start(self.own_host, PORT)
        self.host.receive(Assignment(TABLE, {REPLICA.server: self.address}, frozenset([REPLICA.id])))
        await wait_until(lambda: any(each.group.replica.leader_ready for each in self.host._replicas.values()), "a leader")
        self.group = self.host._replicas[RANGE].group
        chunk = start_move()[0].feature(State).read_chunk(MOVE.id, 1, s.Cursor())
        assert chunk is not None
        await self.group.propose(s.Load(MOVE, 1, chunk))
        await self.group.propose(s.Own(MOVE.id, 1, 0))

    async def call(self, pool: RpcPool, method: Method[Any, Any], request: object) -> Any:
        return await pool.call(self.address, bind_method(method, RANGE), request, TIMEOUT)

    async def list_errors(self, method: Method[Any, Any], *requests: object) -> list[str]:
        """Send a batch as a client, and return the error of each request."""
        batch = BatchRequest(str(bind_method(method, RANGE)), go_msgpack.encode_each(requests))
        return (await self.client.call(self.address, BATCH, batch, TIMEOUT)).errors


@pytest.fixture
async def process(tmp_path: Path) -> AsyncIterator[Process]:
    created = Process(tmp_path)
    async with AsyncExitStack() as stack:
        for close in (
            created.host._port._listener.close,
            created.host._tasks.cancel_all,
            created.client.close,
            created.server.close,
        ):
            stack.push_async_callback(close)
        await created.start()
        yield created


def write(key: str, datacenter: str = "dc1") -> r.KVSRequest:
    return r.KVSRequest(datacenter=datacenter, op="set", dir_ent=DirEntry(key=key, value=b"new"))


async def test_new_restriction_ends_blocking_queries_without_the_cluster_id(process: Process) -> None:
    query = r.KeyRequest(key="v/a", min_query_index=await process.group.reader.read(lambda store: store.index))
    refused, allowed = (
        asyncio.create_task(process.call(pool, methods.KVS_GET, query)) for pool in (process.client, process.server)
    )
    await wait_until(lambda: process.group.blocking_queries.waiting == 2, "both queries to wait")
    process.host.receive(replace(process.host.settings, restriction=Restriction(frozenset(), "the port is closed")))
    assert await process.call(process.server, methods.KVS_APPLY, write("v/a"))
    assert (await allowed).entries[0].value == b"new"
    with pytest.raises(NoReply):
        await refused
    with pytest.raises(RpcError, match="the port is closed"):
        await process.call(process.client, methods.KVS_GET, query)


async def test_batch_executes_no_request_for_another_datacenter(process: Process) -> None:
    datacenters = ("dc1", "dc2", "")
    for method, requests in (
        (methods.KVS_APPLY, [write(f"v/in-{each}", each) for each in datacenters]),
        (methods.KVS_GET, [r.KeyRequest(datacenter=each, key="v/a") for each in datacenters]),
    ):
        own, other, unnamed = await process.list_errors(method, *requests)
        assert (own, unnamed) == ("", "")
        assert "does not forward" in other
    assert set(await process.group.reader.read(lambda store: store.kv.keys("v/in-", "").value)) == {"v/in-dc1", "v/in-"}


async def test_methods_for_servers_refuse_clients_without_acls(process: Process) -> None:
    protected = [each for each in (*FEATURE.methods, HAND_OVER, OPEN_VIEW) if each.servers_only]
    assert HAND_OVER in protected
    for method in protected:
        with pytest.raises(RpcError, match="for servers of this datacenter only"):
            await process.call(process.client, method, {})


async def test_limits_count_calls_and_batches_but_no_probes(process: Process) -> None:
    limits = Limits(request_limits=RequestLimits(mode="enforcing", read_rate=0.001))
    process.host.receive(replace(process.host.settings, limits=limits))
    read = r.KeyRequest(key="v/a")
    assert list(map(bool, await process.list_errors(methods.KVS_GET, read, read))) == [False, True]
    with pytest.raises(RpcError, match="rate limit"):
        await process.call(process.client, methods.KVS_GET, read)
    assert await process.call(process.client, PROBE, r.QueryOptions())


async def test_failed_write_of_a_replica_announces_no_stop_of_the_server(
    process: Process, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(LogStore, "append", Mock(side_effect=StorageError("input/output error")))
    with pytest.raises(RpcError):
        await process.call(process.client, methods.KVS_APPLY, write("v/a"))
    assert "failed to write the Raft log, this replica is stopping" in caplog.text
