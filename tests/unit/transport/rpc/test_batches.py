"""Writes and reads in batches, between our client and our server over TCP."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import pytest

from discovery.base.errors import RequestFailed
from discovery.model.records import DirEntry
from discovery.model.rpc.methods import KVS_APPLY, KVS_GET, KVS_LIST, Method
from discovery.model.rpc.requests import IndexedDirEntries, KeyRequest, KVSRequest
from discovery.transport.connection_types import RPC_MULTIPLEXED
from discovery.transport.listener import Listener
from discovery.transport.rpc.batches import BATCH, MAX_BYTES, MAX_VALUE_BYTES, MAX_WRITES, BatchClient, BatchRequest, BatchServer
from discovery.transport.rpc.client import NoReply, RpcError, RpcPool
from discovery.transport.rpc.server import RpcServer
from tests.framework.schema import METHODS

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

    async def _execute(self, _method: str, request: KVSRequest | KeyRequest) -> object:
        if isinstance(request, KeyRequest):
            if request.key == "fail":
                raise RequestFailed("refused")
            return IndexedDirEntries(entries=[DirEntry(value=bytes(int(request.key)))])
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

    async def read(self, *requests: KeyRequest) -> list[object]:
        """Return the size of each value, which is its key, or the text of the error."""
        calls = (self.client.call(self.address, KVS_GET, request) for request in requests)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        return [str(each) if isinstance(each, BaseException) else len(each.entries[0].value or b"") for each in outcomes]


@asynccontextmanager
async def connect(*, knows_batches: bool = True) -> AsyncIterator[Peers]:
    async with open_pool() as pool:
        peers = Peers(pool)
        server = RpcServer(peers.dispatch, {**METHODS, BATCH: BATCH} if knows_batches else METHODS, admit=None)
        async with start_listener(
            Listener({RPC_MULTIPLEXED: server.accept_multiplexed}, None, check_type=lambda _: None)
        ) as peers.address:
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


@pytest.mark.parametrize(("knows_batches", "calls"), [(True, [1, 3]), (False, [1, 1, 1, 1])])
async def test_first_read_does_not_wait_and_each_has_its_own_outcome(knows_batches: bool, calls: list[int]) -> None:
    async with connect(knows_batches=knows_batches) as peers:
        assert await peers.read(*(KeyRequest(key=key) for key in ("1", "2", "fail", "3"))) == [1, 2, "refused", 3]
        assert sorted(peers.calls) == calls


async def test_reads_share_a_batch_only_with_the_same_consistency() -> None:
    kinds = [KeyRequest(key="1"), KeyRequest(key="2", allow_stale=True), KeyRequest(key="3", require_consistent=True)]
    async with connect() as peers:
        assert await peers.read(kinds[0], *kinds * 2) == [1, 1, 2, 3, 1, 2, 3]
        assert sorted(peers.calls) == [1, 2, 2, 2]


async def test_longest_values_travel_alone() -> None:
    sizes = [1, MAX_VALUE_BYTES, 2, MAX_VALUE_BYTES // 2, MAX_VALUE_BYTES - 1, 3]
    async with connect() as peers:
        assert await peers.read(*(KeyRequest(key=str(size)) for size in sizes)) == sizes
        assert sorted(peers.calls) == [1, 1, 1, 5]


async def test_batch_with_a_blocking_query_is_refused() -> None:
    async with connect() as peers:
        outcomes = await peers.client.call_many(peers.address, KVS_GET, [KeyRequest(key="1", min_query_index=1)] * 2)
        assert all("blocking query" in str(outcome) for outcome in outcomes)
