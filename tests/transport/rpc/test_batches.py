"""Writes in batches, between our client and our server over TCP."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from discovery.model.errors import RequestFailed
from discovery.model.methods import KVS_APPLY, KVS_LIST, Method
from discovery.model.records import DirEntry
from discovery.model.requests import KVSRequest
from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.transport.listener import Listener
from discovery.transport.rpc.batches import BATCH, MAX_BYTES, MAX_WRITES, BatchClient, BatchRequest, BatchServer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.server import RpcServer
from tests.schema import METHODS

from .helpers import open_pool, start_listener


class Peers:
    """Client and server. The value of a write selects its outcome. `calls` has the number of writes in each call."""

    address: str

    def __init__(self, pool: RpcPool) -> None:
        self.pool = pool
        self.calls: list[int] = []
        self.values: list[bytes | None] = []
        self.client = BatchClient(pool, 10)
        self._server = BatchServer(METHODS, self._execute, self._execute_many)

    async def dispatch(self, method: Method[Any, Any], request: Any) -> object:
        self.calls.append(len(request.bodies) if method is BATCH else 1)
        return await self._server.dispatch(method, request)

    async def _execute_many(self, method: str, requests: Sequence[KVSRequest]) -> Sequence[object]:
        return await asyncio.gather(*(self._execute(method, request) for request in requests), return_exceptions=True)

    async def _execute(self, _method: str, request: KVSRequest) -> bool:
        value = request.dir_ent.value
        self.values.append(value)
        if value == b"fail":
            raise RequestFailed("refused")
        if value == b"disconnect":
            self.pool.disconnect(self.address)
        return value != b"false"

    async def write(self, *values: bytes) -> list[Any]:
        calls = (self.client.call(self.address, KVS_APPLY, KVSRequest(dir_ent=DirEntry(value=value))) for value in values)
        return await asyncio.gather(*calls, return_exceptions=True)


@asynccontextmanager
async def connect(*, knows_batches: bool = True) -> AsyncIterator[Peers]:
    async with open_pool() as pool:
        peers = Peers(pool)
        server = RpcServer(peers.dispatch, {**METHODS, BATCH: BATCH} if knows_batches else METHODS)
        async with start_listener(Listener({RPC_MULTIPLEXED: server.accept_multiplexed}, None)) as peers.address:
            yield peers


@pytest.mark.parametrize(("knows_batches", "calls"), [(True, [3]), (False, [1, 1, 1])])
async def test_each_write_has_its_own_outcome(knows_batches: bool, calls: list[int]) -> None:
    async with connect(knows_batches=knows_batches) as peers:
        for _ in range(2):
            assert list(map(str, await peers.write(b"true", b"fail", b"false"))) == ["True", "refused", "False"]
        assert peers.calls == calls * 2


@pytest.mark.parametrize(
    ("values", "calls"),
    [
        ([b"v"], [1]),
        ([b"v"] * (MAX_WRITES + 2), [2, MAX_WRITES]),
        ([b"\x90" * (MAX_BYTES // 3)] * 4, [2, 2]),
        ([b"v", b"v", bytes(MAX_BYTES), b"v"], [1, 1, 2]),
    ],
    ids=["alone", "count", "bytes", "large write"],
)
async def test_batches_are_limited(values: list[bytes], calls: list[int]) -> None:
    async with connect() as peers:
        assert await peers.write(*values) == [True] * len(values)
        assert sorted(peers.calls) == calls


async def test_writes_of_a_lost_batch_are_not_repeated() -> None:
    async with connect() as peers:
        outcomes = await peers.write(b"v", b"disconnect")
        assert all(isinstance(outcome, NoReply) and outcome.sent for outcome in outcomes)
        assert peers.values == [b"v", b"disconnect"]


@pytest.mark.parametrize(
    ("method", "count", "size"),
    [(KVS_LIST, 1, 1), (BATCH, 1, 1), (KVS_APPLY, 0, 1), (KVS_APPLY, MAX_WRITES + 1, 1), (KVS_APPLY, 2, MAX_BYTES)],
)
async def test_invalid_batch_executes_nothing(method: str, count: int, size: int) -> None:
    async with connect() as peers:
        with pytest.raises(RpcError, match="batch"):
            await peers.pool.call(peers.address, BATCH, BatchRequest(method, [b"\x80" * size] * count))
        assert peers.values == []


async def test_malformed_write_fails_alone() -> None:
    async with connect() as peers:
        malformed, valid = await peers.client.call_many(peers.address, KVS_APPLY, [{"Op": 1}, KVSRequest()])
        assert str(malformed).startswith("codec.decoder")
        assert valid is True
        assert peers.values == [None]


async def test_callers_that_share_batches_get_their_own_outcomes() -> None:
    groups = [[number % step == 0 for number in range(100)] for step in (2, 3, 5)]
    requests = [[KVSRequest(dir_ent=DirEntry(value=b"v" if succeeds else b"false")) for succeeds in group] for group in groups]
    async with connect() as peers:
        assert await asyncio.gather(*(peers.client.call_many(peers.address, KVS_APPLY, each) for each in requests)) == groups
