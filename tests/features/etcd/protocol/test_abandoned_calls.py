"""Release of the memory, connections and lock keys of calls that do not complete. The servers run in the test's process."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from discovery.base.errors import OutcomeUnknown
from discovery.features.etcd.api.gateway import connection
from discovery.features.etcd.api.monitoring.raft import RaftMeasurements
from discovery.features.etcd.api.options import EtcdOptions
from discovery.features.etcd.api.server import EtcdServer
from discovery.features.etcd.api.services import watch
from discovery.features.etcd.rpc import install
from discovery.features.etcd.rpc.backend import ServerBackend
from discovery.features.etcd.state import operations as o
from discovery.replication.memory import MemoryMonitor
from discovery.server.server import Server
from discovery.tasks.request_budget import get_request_budget
from discovery.telemetry import Metrics
from discovery.transport.listeners.tls_listener import _PLAIN_BYTES
from tests.framework.features.etcd.helpers import write
from tests.framework.server_rig import TIMEOUT, start_cluster
from tests.framework.waiting import wait_until


def post(path: str, body: bytes, missing_bytes: int = 0) -> bytes:
    return b"POST /v3/%b HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (path.encode(), len(body) + missing_bytes, body)


LOCK = post("lock/lock", b'{"name":"YQ==","lease":1}')
LOCK_KEY = b"a/1"
WATCH = post("watch", b'{"create_request":{"key":"YQ==","start_revision":1}}')


class Api:
    """The API of one server, with clients that read only when a test says so."""

    def __init__(self, backend: ServerBackend, node: Server) -> None:
        self.node = node
        self.backend = backend
        metrics = Metrics()
        metrics.raft_observer = RaftMeasurements(0.1)
        self.server = EtcdServer(backend, EtcdOptions(requires_identity=False, election_timeout=0.05), metrics)
        self.connections = self.server._clients
        self.writers: list[asyncio.StreamWriter] = []

    async def send(self, data: bytes) -> asyncio.StreamReader:
        near, far = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=near)
        await asyncio.get_running_loop().connect_accepted_socket(self.connections.accept, far)
        writer.write(data)
        self.writers.append(writer)
        return reader

    async def call(self, request: bytes) -> Any:
        reader = await self.send(request.replace(b"HTTP/1.1", b"HTTP/1.0"))
        return json.loads((await asyncio.wait_for(reader.read(), TIMEOUT)).partition(b"\r\n\r\n")[2])

    def disconnect(self) -> None:
        while self.writers:
            self.writers.pop().transport.abort()


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with start_cluster(tmp_path, 1) as cluster:
        started = Api(await cluster.nodes[0].server.context.load_feature(install), cluster.nodes[0].server)
        await write(started.backend, o.LeaseGrant(1, 600))
        yield started
        started.disconnect()
        await started.server.stop()


@pytest.mark.parametrize("name", ["unfinished put", "unfinished watch", "unread range", "unread watch"])
async def test_gateway_client_that_uses_most_memory_is_disconnected(api: Api, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(MemoryMonitor, "_limit_requests", lambda _: 0)
    requests = {
        "unfinished put": post("kv/put", b" " * 2**20, missing_bytes=1),
        "unfinished watch": post("watch", b" " * 2**20, missing_bytes=1),
        "unread range": post("kv/range", b'{"key":"YQ=="}'),
        "unread watch": WATCH,
    }
    budget = get_request_budget()
    await write(api.backend, o.Put(b"a", bytes(2**20)))
    await api.send(requests[name])
    await wait_until(lambda: budget.used_bytes >= 2**20, "the buffers to be counted")
    budget.max_bytes = 2**19
    assert "header" in await api.call(post("kv/put", b" " * 400_000 + b'{"key":"Yg=="}'))
    await wait_until(lambda: not api.connections._open, "the first client to be disconnected")
    assert budget.used_bytes == 0


async def test_gateway_counts_no_memory_for_delivered_responses(api: Api) -> None:
    await write(api.backend, o.Put(b"a", bytes(30_000)))
    for request in (WATCH, post("kv/range", b'{"key":"YQ=="}')):
        await asyncio.wait_for((await api.send(request)).readuntil(b"}]"), TIMEOUT)
    watcher_bytes = watch._STREAM_BYTES + 1024 + 2 * len(b"a")
    await wait_until(lambda: get_request_budget().used_bytes == 2 * _PLAIN_BYTES + watcher_bytes, "the buffers to be released")


@pytest.mark.parametrize("waiting", [WATCH, LOCK], ids=["watch", "lock"])
async def test_disconnection_is_noticed_behind_pipelined_requests(
    api: Api, monkeypatch: pytest.MonkeyPatch, waiting: bytes
) -> None:
    monkeypatch.setattr(connection, "PIPELINE_TIMEOUT_SECONDS", 0.05)
    await write(api.backend, o.Put(b"a/holder"))
    await api.send(waiting + post("kv/put", b" " * (3 << 20)))
    api.writers.pop().close()
    await wait_until(lambda: not api.connections._open, "the connection to be closed")


async def test_half_closed_client_gets_its_response_unless_the_call_waits(api: Api) -> None:
    await write(api.backend, o.Put(b"a/holder"))
    for request, responses in ((post("kv/put", b'{"key":"Yg=="}') * 2, 2), (LOCK, 0)):
        reader = await api.send(request)
        api.writers[-1].write_eof()
        assert (await asyncio.wait_for(reader.read(), 5)).count(b" 200 OK") == responses


async def lock_with_unknown_outcome(api: Api) -> tuple[Any, ...]:
    """Make a Lock call fail before its write is proposed. Return the arguments with which the leader can still execute it."""
    delayed = []

    async def fail(*arguments: Any) -> None:
        delayed.append(arguments)
        raise OutcomeUnknown

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(api.backend.leader, "write", fail)
        assert "request timed out" in (await api.call(LOCK))["message"]
    return delayed[0]


async def test_lock_key_is_deleted_if_its_write_succeeds_after_a_timeout(api: Api) -> None:
    [result] = await api.backend.leader.write(*await lock_with_unknown_outcome(api))
    assert isinstance(result, o.TxnResult)
    await wait_until(lambda: api.backend.store.get(LOCK_KEY) is None, "the key to be deleted")


async def test_lock_that_timed_out_spares_the_key_of_a_repeated_call(api: Api) -> None:
    delayed = await lock_with_unknown_outcome(api)
    assert "key" in await api.call(LOCK)
    await api.backend.leader.write(*delayed)
    await wait_until(lambda: not api.backend._tracked_results, "the cleanup to end")
    assert api.backend.store.get(LOCK_KEY) is not None


async def test_lock_key_is_deleted_if_its_call_ends_while_a_snapshot_is_loaded(api: Api) -> None:
    await write(api.backend, o.Put(b"a/holder"))
    await api.send(LOCK)
    await wait_until(lambda: api.backend.store.get(LOCK_KEY), "the call to wait for the lock")
    state = api.node.store
    chunks, keyspace = list(state.capture().chunks()), api.backend.store.keyspace
    with mock.patch.object(keyspace, "check_retained", wraps=keyspace.check_retained) as check:
        steps = state.install_snapshot(chunks)
        while not keyspace._is_released:
            next(steps)
        api.disconnect()
        await wait_until(lambda: check.called, "the first attempt to delete the key")
    list(steps)
    api.backend._on_applied(state)
    await wait_until(lambda: api.backend.store.get(LOCK_KEY) is None, "the key to be deleted")
