"""An error keeps its kind through two servers, in single calls and in batches, whatever its text says."""

from typing import Any

import pytest

from discovery.base.error_kinds import ErrorKind
from discovery.base.errors import DiscoveryError, RequestFailed
from discovery.model.rpc import methods
from discovery.model.rpc.methods import Method
from discovery.model.rpc.requests import DCSpecificRequest, KVSRequest
from discovery.transport.dialer import Dialer
from discovery.transport.rpc.batches import BATCH, BatchClient, BatchServer
from discovery.transport.rpc.client import RpcError, RpcPool
from discovery.transport.rpc.forwarder import convert_error
from discovery.wire import go_msgpack

from .helpers import open_pool, start_rpc_server


class DirectPool(RpcPool):
    """Pool whose calls reach a batch server that fails each request with `error`."""

    def __init__(self, error: DiscoveryError) -> None:
        super().__init__(Dialer(None))

        async def execute(method: Method[Any, Any], request: Any) -> object:
            raise AssertionError("the request must arrive in a batch")

        async def execute_many(method: Method[Any, Any], requests: Any) -> list[object]:
            return [error] * len(requests)

        self._server = BatchServer({methods.KVS_APPLY: methods.KVS_APPLY}, execute, execute_many)

    async def call(self, address: str, method: Method[Any, Any], request: Any, timeout: float | None = None) -> Any:
        return go_msgpack.decode(go_msgpack.encode(await self._server.dispatch(method, request)), BATCH.reply_type)


async def fail_in_batch(error: DiscoveryError) -> RpcError:
    outcomes = await BatchClient(DirectPool(error), 1).call_many("server", methods.KVS_APPLY, [KVSRequest(), KVSRequest()])
    assert isinstance(outcomes[1], RpcError)
    return outcomes[1]


async def fail_in_call(error: DiscoveryError) -> RpcError:
    async def execute(method: str, request: object) -> object:
        raise error

    async with start_rpc_server(execute) as address, open_pool() as pool:
        with pytest.raises(RpcError) as caught:
            await pool.call(address, methods.STATUS_LEADER, DCSpecificRequest())
    return caught.value


@pytest.mark.parametrize("fail", [fail_in_call, fail_in_batch])
async def test_kind_survives_two_servers_whatever_the_text(fail: Any) -> None:
    for kind in ErrorKind:
        error: DiscoveryError = RequestFailed("No cluster leader", kind=kind)
        for _ in range(2):
            error = convert_error(await fail(error))
            assert error.kind is kind
