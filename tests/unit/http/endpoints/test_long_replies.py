"""Long replies of servers are released in steps after the response, because to free a million objects at once takes long."""

import asyncio

from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import TxnResponse, TxnResult
from tests.unit.http.conftest import ApiHarness


async def test_results_of_a_transaction_are_released_after_the_response(api: ApiHarness) -> None:
    reply = TxnResponse(results=[TxnResult(kv=DirEntry(key=f"k{number}")) for number in range(5000)])
    api.delegate.replies[methods.TXN_APPLY] = reply
    response = await api.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "x", "Value": ""}}])
    assert len(response.json()["Results"]) == 5000
    for _ in range(1000):
        await asyncio.sleep(0)
    assert reply.results == []
