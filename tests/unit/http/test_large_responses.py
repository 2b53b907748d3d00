"""Large responses to clients that do not read need limited memory, and do not stop other responses."""

import asyncio
import socket
from contextlib import closing

import pytest
from msgspec.structs import replace

from discovery.http.response.reply import to_json
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.requests import IndexedDirEntries
from discovery.server.execution.shared_results import SharedResults, _SharedResult
from discovery.tasks import response_memory
from discovery.tasks.response_memory import MAX_BYTES, get_response_memory
from tests.framework.server_rig import reserve_all
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import ApiHarness, Client, encode_request
from tests.unit.http.fakes import META, FakeWatch

LIST = "/v1/kv/?recurse"


@pytest.fixture(autouse=True)
def _long_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(response_memory, "STALL_SECONDS", 3600.0)


def set_list(api: ApiHarness, rows: int, size: int) -> bytes:
    """Let the list have values of `size` bytes in total, and return its JSON."""
    entries = [DirEntry(key="k", value=bytes(size // rows))] * rows
    api.delegate.replies[methods.KVS_LIST] = IndexedDirEntries(entries=entries, **META)
    return to_json(entries)


async def request_without_reading(api: ApiHarness, count: int) -> list[Client]:
    clients = [await api.connect() for _ in range(count)]
    assert api.server._connections is not None
    connections = api.server._connections.connections
    await wait_until(lambda: len(connections) >= count, "the connections")
    for connection in connections:
        # The kernel would accept several megabytes.
        connection._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 64 << 10)
    for client in clients:
        client.send(encode_request("GET", LIST))
    return clients


@pytest.mark.parametrize("rows", [8, 500])
async def test_large_responses_wait_for_memory_and_others_do_not(api: ApiHarness, rows: int) -> None:
    expected, memory = set_list(api, rows, 4 << 20), get_response_memory()
    clients = await request_without_reading(api, 6)
    await wait_until(lambda: memory.waiting_count == 4, "the limit")
    assert memory.used_bytes <= MAX_BYTES // 2
    other_host = Client(*await asyncio.open_connection(*api.server.addresses[0], local_addr=("127.0.0.2", 0)))
    assert (await other_host.request("GET", LIST)).body == expected
    other_host.writer.close()
    small = set_list(api, rows, 10_000)
    assert (await (await api.connect()).request("GET", LIST)).body == small
    assert memory.waiting_count == 4
    assert [response.body == expected for response in await asyncio.gather(*(each.receive() for each in clients))] == [True] * 6
    await wait_until(lambda: not memory.used_bytes, "the end of the responses")


async def test_clients_that_leave_free_their_memory(api: ApiHarness) -> None:
    set_list(api, 500, 4 << 20)
    clients, memory = await request_without_reading(api, 4), get_response_memory()
    await wait_until(lambda: memory.waiting_count == 2, "the limit")
    for client in clients:
        client.writer.transport.abort()
    await wait_until(lambda: not memory.used_bytes and not memory.waiting_count, "the end of the requests")


async def test_client_that_does_not_read_gets_an_error_if_another_one_waits(
    api: ApiHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(response_memory, "STALL_SECONDS", 0.1)
    expected = set_list(api, 500, 4 << 20)
    clients = await request_without_reading(api, 3)
    await wait_until(lambda: "closing HTTP connection" in caplog.text, "the end of a connection")
    outcomes = await asyncio.gather(*(client.receive() for client in clients), return_exceptions=True)
    errors = [each for each in outcomes if isinstance(each, asyncio.IncompleteReadError | ConnectionResetError)]
    assert errors
    assert [each.body == expected for each in outcomes if not isinstance(each, BaseException)] == [True] * (3 - len(errors))


async def test_cached_response_counts_once_and_keeps_the_order(api: ApiHarness) -> None:
    api.delegate.watch, api.delegate.has_lease = FakeWatch(), True
    expected, memory = set_list(api, 500, 2 << 20), get_response_memory()
    for _ in range(2):
        assert (await api.get(LIST)).body == expected
    clients = await request_without_reading(api, 10)
    assert api.server._connections is not None
    connections = api.server._connections.connections
    await wait_until(lambda: sum(not each.is_writable for each in connections) == 10, "the responses")
    assert len(expected) < memory.used_bytes < 2 * len(expected)
    assert max(each._transport.get_write_buffer_size() for each in connections) < len(expected) / 4
    clients[0].send(encode_request("GET", "/"))
    assert [(await client.receive()).body == expected for client in clients] == [True] * 10
    assert (await clients[0].receive()).text == "Consul Agent"
    assert api.server.fastpath_hits == 11


async def test_large_response_has_one_entry_in_the_cache(api: ApiHarness) -> None:
    api.delegate.watch, api.delegate.has_lease = FakeWatch(), True
    set_list(api, 500, 2 << 20)
    for _ in range(4):
        await api.get(LIST)
    assert api.server._connections is not None
    assert (api.server.fastpath_hits, len(api.server._connections.fast_path.cache)) == (3, 1)


async def connect_other_host(api: ApiHarness) -> Client:
    return Client(*await asyncio.open_connection(*api.server.addresses[0], local_addr=("127.0.0.2", 0)))


async def wait_for_watchers(api: ApiHarness, count: int) -> None:
    await wait_until(lambda: api.server.blocking_queries == count, "the blocking queries")


@pytest.mark.parametrize("size", [1 << 20, 8 << 20], ids=["cached", "too large for the cache"])
async def test_watcher_without_memory_that_does_not_read_delays_no_other_watcher(api: ApiHarness, size: int) -> None:
    set_list(api, 500, 10_000)
    for _ in range(2):
        await api.get(LIST)
    first, other_host = await api.connect(), await connect_other_host(api)
    for count, client in enumerate((first, other_host), 1):
        client.send(encode_request("GET", f"{LIST}&index={META['index']}"))
        await wait_for_watchers(api, count)
    expected = set_list(api, 500, size)
    api.delegate.replies[methods.KVS_LIST] = replace(api.delegate.replies[methods.KVS_LIST], index=META["index"] + 1)
    with reserve_all("127.0.0.1"), closing(other_host.writer):
        watch, api.delegate.watch = api.delegate.watch, FakeWatch()
        watch.fired = True
        async with asyncio.timeout(10):
            assert (await other_host.receive()).body == expected


async def test_shared_encoding_does_not_wait_for_the_memory_of_the_first_query(
    api: ApiHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected, shared = set_list(api, 500, 1 << 20), _SharedResult(SharedResults().cache, "entries")

    async def call_watched(method: str, request: object) -> WatchedReply[object]:
        return WatchedReply(await api.delegate.call(method, request), FakeWatch(), shared)

    monkeypatch.setattr(api.delegate, "call_watched", call_watched)
    first, other_host = await api.connect(), await connect_other_host(api)
    with reserve_all("127.0.0.1"), closing(other_host.writer):
        first.send(encode_request("GET", f"{LIST}&index=1"))
        await wait_until(lambda: get_response_memory().waiting_count == 1, "the limit")
        async with asyncio.timeout(10):
            assert (await other_host.request("GET", f"{LIST}&index=1")).body == expected
    assert (await first.receive()).body == expected
