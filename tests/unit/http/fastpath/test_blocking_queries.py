"""Blocking queries on the fast path: many clients wait, and the server reads and encodes each new response only once."""

import asyncio
from typing import Any

import pytest

from discovery.base.errors import NoLeader
from discovery.http.endpoints import kv
from discovery.http.fastpath.cached_queries import BlockingQuery
from discovery.http.options import HttpOptions
from discovery.http.response.reply import to_json
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import LeaderContact
from discovery.model.rpc.requests import IndexedDirEntries
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import ApiHarness, Client, Response, encode_request
from tests.unit.http.fakes import META, FakeWatch

INDEX = 7
CLIENTS = 20


def _reply(index: int) -> IndexedDirEntries:
    return IndexedDirEntries(entries=[DirEntry(key="a", value=b"%d" % index)], **META | {"index": index})


def _change(api: ApiHarness, index: int) -> None:
    """Change the reply of the delegate, and fire the watch over the previous one."""
    api.delegate.replies[methods.KVS_GET] = _reply(index)
    _fire(api)


def _fire(api: ApiHarness) -> None:
    previous, api.delegate.watch = api.delegate.watch, FakeWatch()
    previous.fired = True


def _index(response: Response) -> int:
    return int(response.headers["X-Consul-Index"])


async def _start_query(api: ApiHarness, target: str = "/v1/kv/a?index=7", **headers: str) -> Client:
    """Read the current response with a new client, and let it wait for a change."""
    client = await api.connect()
    assert _index(await client.request("GET", target.replace("index=7", ""), **headers)) == INDEX
    previous = api.server.blocking_queries
    client.send(encode_request("GET", target, b"", headers))
    await wait_until(lambda: api.server.blocking_queries > previous, "the query to block", 60)
    return client


async def _start_queries(api: ApiHarness) -> list[Client]:
    return [await _start_query(api) for _ in range(CLIENTS)]


async def _receive_all(clients: list[Client]) -> list[Response]:
    return await asyncio.gather(*(client.receive() for client in clients))


@pytest.fixture(autouse=True)
def first_reply(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = _reply(INDEX)


async def test_change_is_read_and_encoded_once_for_all_clients(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    clients = await _start_queries(api)
    assert len(api.delegate.calls) == 1
    encoded = []

    def encode_and_record(items: Any, **options: Any) -> bytes:
        encoded.append(items)
        return to_json(items, **options)

    monkeypatch.setattr(kv, "to_json", encode_and_record)
    _change(api, 8)
    responses = await _receive_all(clients)
    assert {(_index(response), response.json()[0]["Value"]) for response in responses} == {(8, "OA==")}
    assert (len(api.delegate.calls), len(encoded), api.server.blocking_queries) == (2, 1, 0)
    assert api.metrics.api_http.of("GET", "v1_kv_").count == 2 * CLIENTS


async def test_blocking_queries_share_one_read_per_change(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    for index in range(8, 12):
        _change(api, index)
        assert {_index(response) for response in await _receive_all(clients)} == {index}
        for client in clients:
            client.send(encode_request("GET", f"/v1/kv/a?index={index}"))
        await wait_until(lambda: api.server.blocking_queries == CLIENTS, "all queries to block", 60)
    assert len(api.delegate.calls) == 5


async def test_older_index_returns_cached_response_immediately(api: ApiHarness) -> None:
    client = await api.connect()
    for target in ("/v1/kv/a", "/v1/kv/a?index=3", "/v1/kv/a?index=6&wait=1m"):
        assert _index(await client.request("GET", target)) == INDEX
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (1, 2)


async def test_newer_index_takes_normal_path(api: ApiHarness) -> None:
    client = await api.connect()
    await client.request("GET", "/v1/kv/a")
    await client.request("GET", "/v1/kv/a?index=9")
    assert api.delegate.last_request.min_query_index == 9


async def test_wait_timeout_returns_unchanged_response(api: ApiHarness) -> None:
    client = await api.connect()
    assert _index(await client.request("GET", "/v1/kv/a")) == INDEX
    started = asyncio.get_running_loop().time()
    assert _index(await client.request("GET", "/v1/kv/a?index=7&wait=50ms")) == INDEX
    assert asyncio.get_running_loop().time() - started > 0.03
    assert (len(api.delegate.calls), api.server.blocking_queries) == (1, 0)
    assert _index(await client.request("GET", "/v1/kv/a")) == INDEX


async def test_wait_timeout_without_lease_takes_normal_path(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start = BlockingQuery.__init__

    def start_and_lose_lease(*arguments: Any) -> None:
        start(*arguments)
        api.delegate.has_lease = False

    monkeypatch.setattr(BlockingQuery, "__init__", start_and_lose_lease)
    assert _index(await api.get("/v1/kv/a")) == INDEX
    assert _index(await api.get("/v1/kv/a?index=7&wait=50ms")) == INDEX
    assert len(api.delegate.calls) == 2
    assert api.delegate.last_request.min_query_index == 0


async def test_blocking_query_without_lease_takes_normal_path(api: ApiHarness) -> None:
    client = await api.connect()
    await client.request("GET", "/v1/kv/a")
    api.delegate.has_lease = False
    await client.request("GET", "/v1/kv/a?index=7")
    assert (api.delegate.last_request.min_query_index, api.server.blocking_queries) == (INDEX, 0)


@pytest.mark.parametrize("index", [2, INDEX])
async def test_change_to_lower_or_equal_index_is_returned(api: ApiHarness, index: int) -> None:
    """A restore can have this effect."""
    clients = await _start_queries(api)
    _change(api, index)
    assert {_index(response) for response in await _receive_all(clients)} == {index}
    assert api.delegate.last_request.min_query_index == 0
    assert len(api.delegate.calls) == 2


async def test_another_client_repeats_query_if_first_disconnects(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    calls: asyncio.Queue[int] = asyncio.Queue()
    release = asyncio.Event()

    async def slow() -> IndexedDirEntries:
        calls.put_nowait(1)
        await release.wait()
        return _reply(8)

    api.delegate.replies[methods.KVS_GET] = lambda _request: slow()
    _fire(api)
    await calls.get()
    clients[0].writer.close()
    await calls.get()
    release.set()
    assert {_index(response) for response in await _receive_all(clients[1:])} == {8}
    assert (len(api.delegate.calls), api.server.blocking_queries) == (3, 0)


async def test_each_client_repeats_query_if_shared_one_fails(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    api.delegate.replies[methods.KVS_GET] = NoLeader("2 of 3 servers failed")
    api.delegate.watch.fired = True
    responses = await _receive_all(clients)
    assert {(response.status, response.text) for response in responses} == {(500, "No cluster leader (2 of 3 servers failed)")}
    assert len(api.delegate.calls) == 1 + CLIENTS


async def test_response_outdated_during_read_still_reaches_waiting_clients(api: ApiHarness) -> None:
    """The response is newer than their index, and was read after the change. It is not cached for later requests."""
    clients = await _start_queries(api)
    api.delegate.replies[methods.KVS_GET] = _reply(8)
    api.delegate.watch.fired = True
    assert {_index(response) for response in await _receive_all(clients)} == {8}
    assert len(api.delegate.calls) == 2
    await clients[0].request("GET", "/v1/kv/a")
    assert len(api.delegate.calls) == 3


async def test_disconnected_clients_are_unsubscribed(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    watch = api.delegate.watch
    assert len(watch.callbacks) == 1
    for client in clients:
        client.writer.close()
    await wait_until(lambda: api.server.blocking_queries == 0, "the queries to finish", 60)
    assert watch.callbacks == []
    _change(api, 8)
    assert _index(await (await api.connect()).request("GET", "/v1/kv/a")) == 8


async def test_server_stop_answers_and_closes_waiting_connections(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    await api.server.stop()
    assert [_index(await client.receive()) for client in clients] == [INDEX] * len(clients)
    assert all([await client.is_closed() for client in clients])
    assert api.server.blocking_queries == 0


async def test_request_sent_while_waiting_is_processed_afterwards(api: ApiHarness) -> None:
    client = await _start_query(api)
    client.send(encode_request("GET", "/v1/status/leader"))
    other = await api.connect()
    await other.request("GET", "/v1/status/leader")
    _change(api, 8)
    assert _index(await client.receive()) == 8
    assert (await client.receive()).json() == "127.0.0.1:8300"


async def test_blocking_query_survives_eviction_of_cached_response() -> None:
    api = ApiHarness(HttpOptions(response_cache_entries=1))
    await api.start()
    api.delegate.replies[methods.KVS_GET] = _reply(INDEX)
    client = await _start_query(api)
    await (await api.connect()).request("GET", "/v1/kv/b")
    _change(api, 8)
    assert _index(await client.receive()) == 8
    await api.stop()


async def test_new_options_apply_to_waiting_queries(api: ApiHarness) -> None:
    clients = await _start_queries(api)
    api.server.reconfigure(HttpOptions(response_headers={"X-New": "1"}))
    _change(api, 8)
    assert {response.headers["X-New"] for response in await _receive_all(clients)} == {"1"}
    assert len(api.delegate.calls) == 2


@pytest.mark.parametrize("headers", [{"Content_Type": "text/plain"}, {"User_Agent": "other"}, {"Accept": "*/*"}])
async def test_irrelevant_headers_share_one_response(api: ApiHarness, headers: dict[str, str]) -> None:
    clients = [await _start_query(api), await _start_query(api, **headers)]
    _change(api, 8)
    assert {_index(response) for response in await _receive_all(clients)} == {8}
    assert len(api.delegate.calls) == 2


@pytest.mark.parametrize("headers", [{"Accept_Encoding": "gzip"}, {"Cache_Control": "no-cache"}])
async def test_relevant_headers_need_separate_responses(api: ApiHarness, headers: dict[str, str]) -> None:
    clients = [await _start_query(api), await _start_query(api, **headers)]
    _change(api, 8)
    assert {_index(response) for response in await _receive_all(clients)} == {8}
    assert len(api.delegate.calls) == 4


async def test_consistent_blocking_query_confirms_leadership(api: ApiHarness) -> None:
    client = await _start_query(api, "/v1/kv/a?consistent&index=7")
    assert api.delegate.confirmations == 0
    _change(api, 8)
    assert _index(await client.receive()) == 8
    assert api.delegate.last_request.require_consistent
    client.send(encode_request("GET", "/v1/kv/a?consistent&index=8&wait=20ms"))
    assert _index(await client.receive()) == 8
    assert (api.delegate.confirmations, len(api.delegate.calls)) == (1, 2)


async def test_stale_blocking_query_waits_without_lease(api: ApiHarness) -> None:
    api.delegate.has_lease = False
    clients = [await _start_query(api, "/v1/kv/a?stale&index=7") for _ in range(CLIENTS)]
    api.delegate.contact = LeaderContact(True, 42 * 10**6)
    _change(api, 8)
    responses = await _receive_all(clients)
    assert {_index(response) for response in responses} == {8}
    assert sorted(int(response.headers["X-Consul-Lastcontact"]) for response in responses) == [0] + [42] * (CLIENTS - 1)
    assert api.delegate.last_request.allow_stale
    assert len(api.delegate.calls) == 2


async def test_too_stale_blocking_query_takes_normal_path(api: ApiHarness) -> None:
    client = await api.connect()
    await client.request("GET", "/v1/kv/a?max_stale=1s")
    api.delegate.contact = LeaderContact(True, 2 * 10**9)
    await client.request("GET", "/v1/kv/a?max_stale=1s&index=7")
    assert (api.delegate.last_request.min_query_index, api.server.blocking_queries) == (INDEX, 0)


async def test_each_client_repeats_query_if_response_is_not_shareable(api: ApiHarness) -> None:
    clients = [await _start_query(api, "/v1/kv/a?stale&index=7") for _ in range(3)]
    api.delegate.contact = None
    _change(api, 8)
    assert {_index(response) for response in await _receive_all(clients)} == {8}
    assert len(api.delegate.calls) == 4
