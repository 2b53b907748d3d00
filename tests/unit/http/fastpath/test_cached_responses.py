"""Cached responses to repeated GETs: they are used only while a new read would return the same."""

import asyncio
import socket

import pytest

from discovery.http.fastpath.response_cache import CachedResponse, ResponseCache
from discovery.http.options import HttpOptions
from discovery.http.response.cache_policy import CachePolicy
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import LeaderContact
from discovery.model.rpc.requests import IndexedDirEntries, IndexedNodes
from discovery.tasks import get_scheduler
from tests.unit.http.conftest import ApiHarness, Client, encode_request
from tests.unit.http.fakes import META, FakeWatch

GET = encode_request("GET", "/v1/kv/a")


def _set_value(api: ApiHarness, value: bytes) -> None:
    """Change the reply of the delegate, and fire the watch over the previous one."""
    api.delegate.watch.fired = True
    api.delegate.watch = FakeWatch()
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[DirEntry(key="a", value=value)], **META)


async def _get(client: Client) -> str:
    client.send(GET)
    return (await client.receive()).json()[0]["Value"]


@pytest.fixture
async def client(api: ApiHarness) -> Client:
    _set_value(api, b"one")
    return await api.connect()


async def test_repeated_read_uses_cache(api: ApiHarness, client: Client) -> None:
    client.send(GET)
    first = await client.receive()
    client.send(GET)
    second = await client.receive()
    assert (first.body, first.headers.keys()) == (second.body, second.headers.keys())
    assert len(api.delegate.calls) == 1
    assert api.server.fastpath_hits == 1


async def test_full_cache_stores_only_repeated_reads() -> None:
    api = ApiHarness(HttpOptions(response_cache_entries=2))
    await api.start()
    _set_value(api, b"one")
    for key in ("a", "b", "c", "d", "a", "b", "c", "c"):
        await api.get(f"/v1/kv/{key}")
    assert [request.key for _, request in api.delegate.calls] == ["a", "b", "c", "d", "c"]
    await api.stop()


async def test_connections_share_cache(api: ApiHarness, client: Client) -> None:
    await _get(client)
    await _get(await api.connect())
    assert api.server.fastpath_hits == 1


async def test_first_request_of_connection_uses_cache(api: ApiHarness, client: Client) -> None:
    await _get(client)
    for _ in range(5):
        with socket.create_connection(api.server.addresses[0]) as early:
            early.sendall(GET)
            early.setblocking(False)
            loop = asyncio.get_running_loop()
            assert (await loop.sock_recv(early, 1000)).startswith(b"HTTP/1.1 200 OK")
            early.sendall(encode_request("GET", "/v1/status/leader"))
            assert b"127.0.0.1:8300" in await loop.sock_recv(early, 1000)
    assert api.server.fastpath_hits == 5


async def test_changed_data_invalidates_response(api: ApiHarness, client: Client) -> None:
    assert [await _get(client), await _get(client)] == ["b25l", "b25l"]
    _set_value(api, b"two")
    assert [await _get(client), await _get(client)] == ["dHdv", "dHdv"]
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 2)


async def test_response_changed_during_read_is_not_cached(api: ApiHarness, client: Client) -> None:
    api.delegate.watch.fired = True
    await _get(client)
    await _get(client)
    assert api.server.fastpath_hits == 0


async def test_default_read_requires_lease(api: ApiHarness, client: Client) -> None:
    await _get(client)
    api.delegate.has_lease = False
    await _get(client)
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 0)
    api.delegate.has_lease = True
    await _get(client)
    assert api.server.fastpath_hits == 1


async def test_older_index_uses_cache(api: ApiHarness, client: Client) -> None:
    for _ in range(3):
        assert (await client.request("GET", "/v1/kv/a?index=3")).status == 200
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (1, 2)


# --- Stale reads -----------------------------------------------------------------------------------------------------


async def _read_stale(
    api: ApiHarness, client: Client, seconds: float, query: str = "?stale", *, known: bool = True
) -> tuple[str, int]:
    """Return the headers about the leader, if the last contact to it was `seconds` ago."""
    api.delegate.contact = LeaderContact(known, int(seconds * 1e9))
    response = await client.request("GET", f"/v1/kv/a{query}")
    assert response.json()[0]["Key"] == "a"
    return response.headers["X-Consul-Knownleader"], int(response.headers["X-Consul-Lastcontact"])


@pytest.mark.parametrize("query", ["?stale", "?max_stale=1s"])
async def test_stale_read_without_lease_states_leader_contact(api: ApiHarness, client: Client, query: str) -> None:
    api.delegate.has_lease = False
    assert await _read_stale(api, client, 0.5, query) == ("true", 0), "as the delegate says"
    assert await _read_stale(api, client, 0.025, query) == ("true", 25)
    assert await _read_stale(api, client, 0.5, query, known=False) == ("false", 500)
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (1, 2)
    _set_value(api, b"two")
    await _read_stale(api, client, 0, query)
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 2)


async def test_stale_read_has_no_duplicate_headers(api: ApiHarness, client: Client) -> None:
    await _read_stale(api, client, 1)
    client.send(encode_request("GET", "/v1/kv/a?stale"))
    head = await client.reader.readuntil(b"\r\n\r\n")
    names = [line.partition(b":")[0].lower() for line in head.split(b"\r\n")[1:-2]]
    assert len(names) == len(set(names))
    assert {b"x-consul-index", b"x-consul-lastcontact", b"x-consul-knownleader"} <= set(names)


async def test_cached_response_is_not_used_if_too_stale(api: ApiHarness, client: Client) -> None:
    await _read_stale(api, client, 0, "?max_stale=1s")
    await _read_stale(api, client, 0.9, "?max_stale=1s")
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (1, 1)
    await _read_stale(api, client, 1.1, "?max_stale=1s")
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 1)


async def test_stale_read_requires_leader_contact(api: ApiHarness, client: Client) -> None:
    await _read_stale(api, client, 0)
    api.delegate.contact = None
    await client.request("GET", "/v1/kv/a?stale")
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 0)


async def test_too_stale_reply_is_read_again_from_leader(api: ApiHarness, client: Client) -> None:
    old = IndexedDirEntries(entries=[DirEntry(key="a", value=b"old")], **META | {"last_contact": 2 * 10**9})
    new = IndexedDirEntries(entries=[DirEntry(key="a", value=b"new")], **META)
    api.delegate.replies[methods.KVS_GET] = lambda request: old if request.allow_stale else new
    values = {}
    for query in ("?stale", "?max_stale=3s", "?max_stale=1s"):
        values[query] = (await client.request("GET", f"/v1/kv/a{query}&raw")).body
    assert values == {"?stale": b"old", "?max_stale=3s": b"old", "?max_stale=1s": b"new"}
    assert len(api.delegate.calls) == 4


# --- Caching ---------------------------------------------------------------------------------------------------------


async def test_response_sorted_by_distance_is_not_cached(api: ApiHarness, client: Client) -> None:
    api.delegate.replies[methods.CATALOG_LIST_NODES] = IndexedNodes(**META)
    for _ in range(3):
        assert (await client.request("GET", "/v1/catalog/nodes?near=_agent")).status == 200
    assert api.server.fastpath_hits == 0


async def test_missing_key_is_cached(api: ApiHarness, client: Client) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(**META)
    for _ in range(2):
        client.send(GET)
        assert (await client.receive()).status == 404
    assert api.server.fastpath_hits == 1


async def test_errors_are_not_cached(api: ApiHarness, client: Client) -> None:
    api.delegate.replies[methods.KVS_GET] = RuntimeError("x")
    for _ in range(2):
        client.send(GET)
        assert (await client.receive()).status == 500
    assert api.server.fastpath_hits == 0


async def test_requests_with_different_headers_are_cached_separately(api: ApiHarness, client: Client) -> None:
    await _get(client)
    await client.request("GET", "/v1/kv/a", Cache_Control="no-cache")
    assert api.server.fastpath_hits == 0


async def test_pipelined_requests_are_processed_in_order(api: ApiHarness, client: Client) -> None:
    await _get(client)
    client.send(encode_request("GET", "/v1/status/leader") + GET + encode_request("GET", "/v1/status/peers"))
    bodies = [(await client.receive()).json() for _ in range(3)]
    assert bodies[0] == "127.0.0.1:8300"
    assert bodies[1][0]["Key"] == "a"
    assert bodies[2] == ["127.0.0.1:8300"]


async def test_pipelined_requests_that_wait_for_their_turn_survive_a_half_close(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _get(client)
    monkeypatch.setattr(get_scheduler(), "has_time", lambda: False)
    client.send(GET * 20)
    client.writer.write_eof()
    assert (await client.reader.read()).count(b"HTTP/1.1 200") == 20


async def test_request_waits_for_previous_one_on_connection(api: ApiHarness, client: Client) -> None:
    await _get(client)
    entered, release = asyncio.Event(), asyncio.Event()

    async def slow() -> str:
        entered.set()
        await release.wait()
        return "late"

    api.delegate.replies[methods.STATUS_LEADER] = lambda _request: slow()
    client.send(encode_request("GET", "/v1/status/leader"))
    await asyncio.wait_for(entered.wait(), 30)
    client.send(GET)
    other = await api.connect()
    assert await _get(other) == "b25l"
    release.set()
    assert (await client.receive()).json() == "late"
    assert (await client.receive()).json()[0]["Key"] == "a"


@pytest.mark.parametrize("cut", [1, 10, len(GET) - 1])
async def test_split_request_uses_cache(api: ApiHarness, client: Client, cut: int) -> None:
    await _get(client)
    await _send_apart(api, client, GET[:cut], GET[cut:])
    assert (await client.receive()).json()[0]["Key"] == "a"
    assert await _get(client) == "b25l"
    assert api.server.fastpath_hits == 2


async def _send_apart(api: ApiHarness, client: Client, *parts: bytes) -> None:
    """Send each part as a separate packet: the server has read one before the next is sent."""
    marker = await api.connect()
    for part in parts:
        client.send(part)
        await client.writer.drain()
        await marker.request("GET", "/v1/nothing")


async def test_cached_request_inside_unfinished_head_is_data(api: ApiHarness, client: Client) -> None:
    """The bytes of a cached GET can be the end of the head of a different request."""
    await _get(client)
    await _send_apart(api, client, b"GET /v1/status/leader HTTP/1.1\r\nX-Note: ", GET)
    assert (await client.receive()).json() == "127.0.0.1:8300"
    assert await _get(client) == "b25l"


async def test_cached_request_inside_body_is_data(api: ApiHarness, client: Client) -> None:
    await _get(client)
    head = encode_request("PUT", "/v1/kv/b", b"", {"Content-Length": str(len(GET))})
    await _send_apart(api, client, head, GET)
    assert (await client.receive()).text == "true"
    assert api.delegate.last_request.dir_ent.value == GET


@pytest.mark.parametrize("apart", [True, False])
async def test_fast_path_continues_after_body(api: ApiHarness, client: Client, apart: bool) -> None:
    await _get(client)
    put = encode_request("PUT", "/v1/kv/b", b"value")
    await _send_apart(api, client, *([put[:-5], put[-5:]] if apart else [put]))
    assert (await client.receive()).text == "true"
    await _get(client)
    assert api.server.fastpath_hits == 1


async def test_start_of_next_request_after_body_is_kept(api: ApiHarness, client: Client) -> None:
    await _get(client)
    await _send_apart(api, client, encode_request("PUT", "/v1/kv/b", b"value") + GET[:5])
    assert (await client.receive()).text == "true"
    client.send(GET[5:])
    assert (await client.receive()).json()[0]["Key"] == "a"
    await _get(client)
    assert api.server.fastpath_hits == 2


async def test_request_that_closes_connection_is_not_cached(api: ApiHarness, client: Client) -> None:
    other = await api.connect()
    await other.request("GET", "/v1/kv/a", Connection="close")
    third = await api.connect()
    assert (await third.request("GET", "/v1/kv/a", Connection="close")).headers["Connection"] == "close"
    assert await third.is_closed()
    assert api.server.fastpath_hits == 0


async def test_new_options_apply_to_cached_responses(api: ApiHarness, client: Client) -> None:
    await _get(client)
    api.server.reconfigure(HttpOptions(response_headers={"X-New": "1"}))
    client.send(GET)
    assert (await client.receive()).headers["X-New"] == "1"


async def test_cache_can_be_disabled(api: ApiHarness, client: Client) -> None:
    api.server.reconfigure(HttpOptions(response_cache_entries=0))
    await _get(client)
    await _get(client)
    assert api.server.fastpath_hits == 0


def _cached(size: int) -> CachedResponse:
    return CachedResponse(b"", b"x" * size, CachePolicy(FakeWatch()))


def test_least_recently_used_response_is_evicted_first() -> None:
    cache = ResponseCache(max_entries=2, max_bytes=1000)
    cache.add(b"a", _cached(1))
    cache.add(b"b", _cached(1))
    assert cache.get(b"a") is not None
    cache.add(b"c", _cached(1))
    assert [cache.get(name) is not None for name in (b"a", b"b", b"c")] == [True, False, True]


def test_cache_size_is_limited() -> None:
    cache = ResponseCache(max_entries=1000, max_bytes=1000)
    for number in range(100):
        cache.add(b"%03d" % number, _cached(97))
    assert len(cache) == 10
    cache.add(b"big", _cached(500))
    assert cache.get(b"big") is None


# --- Consistent reads ------------------------------------------------------------------------------------------------

CONSISTENT_GET = encode_request("GET", "/v1/kv/a?consistent")


async def _read_consistently(client: Client) -> str:
    client.send(CONSISTENT_GET)
    return (await client.receive()).json()[0]["Value"]


async def test_consistent_read_uses_cache_after_quorum_confirmation(api: ApiHarness, client: Client) -> None:
    assert [await _read_consistently(client) for _ in range(3)] == ["b25l"] * 3
    assert (len(api.delegate.calls), api.delegate.confirmations, api.server.fastpath_hits) == (1, 2, 2)


async def test_consistent_read_requires_quorum_instead_of_lease(api: ApiHarness, client: Client) -> None:
    await _read_consistently(client)
    api.delegate.has_lease = False
    await _read_consistently(client)
    assert api.server.fastpath_hits == 1
    api.delegate.confirmed = False
    await _read_consistently(client)
    assert (len(api.delegate.calls), api.server.fastpath_hits) == (2, 1)


async def test_change_during_quorum_confirmation_invalidates_response(api: ApiHarness, client: Client) -> None:
    await _read_consistently(client)
    api.delegate.on_confirm = lambda: _set_value(api, b"two")
    assert await _read_consistently(client) == "dHdv"
    assert api.server.fastpath_hits == 0


async def test_requests_during_quorum_confirmation_are_processed_afterwards(api: ApiHarness, client: Client) -> None:
    await _read_consistently(client)
    api.delegate.on_confirm = lambda: None
    client.send(CONSISTENT_GET)
    await client.writer.drain()
    await asyncio.sleep(0)
    client.send(GET + GET)
    statuses = [(await client.receive()).status for _ in range(3)]
    assert statuses == [200, 200, 200]
