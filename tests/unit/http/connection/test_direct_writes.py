"""Writes that a handler processes without aiohttp: order, errors and responses."""

import asyncio
import gzip

import pytest

from discovery.base.errors import NoLeader, OutcomeUnknown
from discovery.http.options import HttpOptions
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.settings.sections import Limits
from tests.unit.http.conftest import ApiHarness, encode_request


async def test_write_is_applied_and_counted(api: ApiHarness) -> None:
    response = await api.put("/v1/kv/a/b", b"value")
    assert (response.status, response.text, response.headers["Content-Type"]) == (200, "true", "application/json")
    assert api.delegate.last_request.dir_ent == DirEntry(key="a/b", value=b"value")
    assert api.delegate.last_request.op == "set"
    assert api.metrics.api_http.of("PUT", "v1_kv_").count == 1


async def test_complete_and_chunked_body_give_same_response(api: ApiHarness) -> None:
    complete = await api.put("/v1/kv/a", b"value")
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/a", b"", {"Transfer-Encoding": "chunked"}) + b"5\r\nvalue\r\n0\r\n\r\n")
    chunked = await client.receive()
    assert api.delegate.last_request.dir_ent == DirEntry(key="a", value=b"value")
    chunked.headers["Date"] = complete.headers["Date"]
    assert complete == chunked
    compressed = await api.put("/v1/kv/a", b"value", Accept_Encoding="gzip, deflate")
    assert compressed.headers["Content-Encoding"] == "gzip"
    assert gzip.decompress(compressed.body) == b"true"


@pytest.mark.parametrize(
    ("error", "status", "text"),
    [
        (NoLeader("2 of 3 servers failed"), 500, "No cluster leader (2 of 3 servers failed)"),
        (OutcomeUnknown(), 500, "leadership lost while committing log"),
    ],
)
async def test_write_error_is_returned(api: ApiHarness, error: Exception, status: int, text: str) -> None:
    api.delegate.replies[methods.KVS_APPLY] = error
    response = await api.put("/v1/kv/a", b"value")
    assert (response.status, response.text) == (status, text)


@pytest.mark.parametrize(
    "request_data",
    [
        encode_request("PUT", "/v1/kv/a", b"value"),
        encode_request("PUT", "/v1/kv/a", b"", {"Transfer-Encoding": "chunked"}) + b"5\r\nvalue\r\n0\r\n\r\n",
    ],
)
async def test_oversized_value_returns_413_and_closes_connection(request_data: bytes) -> None:
    api = ApiHarness(HttpOptions(limits=Limits(kv_max_value_size=4)))
    await api.start()
    client = await api.connect()
    client.send(request_data)
    response = await client.receive()
    assert (response.status, response.headers["Connection"]) == (413, "close")
    assert await client.is_closed()
    await api.stop()


def _block_writes(api: ApiHarness) -> tuple[asyncio.Event, asyncio.Event]:
    """Let writes block. Return an event that the first write sets, and an event that lets all writes continue."""
    started, release = asyncio.Event(), asyncio.Event()

    async def write(request: object) -> bool:
        started.set()
        await release.wait()
        return True

    api.delegate.replies[methods.KVS_APPLY] = write
    return started, release


async def test_requests_during_write_are_processed_in_order(api: ApiHarness) -> None:
    started, release = _block_writes(api)
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/first", b"1"))
    await started.wait()
    client.send(encode_request("GET", "/v1/status/leader") + encode_request("PUT", "/v1/kv/second", b"2"))
    await client.writer.drain()
    release.set()
    assert [(await client.receive()).text for _ in range(3)] == ["true", '"127.0.0.1:8300"', "true"]
    assert [request.dir_ent.key for method, request in api.delegate.calls if method == methods.KVS_APPLY] == ["first", "second"]


async def test_reading_pauses_while_buffer_is_full(api: ApiHarness) -> None:
    started, release = _block_writes(api)
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/first", b"1"))
    await started.wait()
    count = 400
    for _ in range(count):
        client.send(encode_request("PUT", "/v1/kv/next", b"x" * 50_000))
    await asyncio.sleep(0.2)
    unsent = client.writer.transport.get_write_buffer_size()
    assert unsent > count * 50_000 // 3, "the server must not read ahead"
    release.set()
    assert [(await client.receive()).text for _ in range(count + 1)] == ["true"] * (count + 1)


async def test_client_may_disconnect_during_write(api: ApiHarness) -> None:
    started, release = _block_writes(api)
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/first", b"1"))
    await started.wait()
    client.writer.close()
    await client.writer.wait_closed()
    release.set()
    assert (await (await api.connect()).request("PUT", "/v1/kv/second", b"2")).text == "true"
