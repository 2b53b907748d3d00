"""Cached responses and shared blocking queries: only requests whose tokens have the same permissions share them."""

import asyncio
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from discovery.base.errors import RemoteError
from discovery.http.options import HttpOptions
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, IndexedNodes
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import ApiHarness, Client, encode_request
from tests.unit.http.fakes import META, FakeWatch
from tests.unit.http.identities import FakeIdentities

READ = 'key "a" { policy = "read" }'


@pytest.fixture
async def api() -> AsyncIterator[ApiHarness]:
    api = ApiHarness(HttpOptions(), identities=FakeIdentities(one=READ, two=READ, other='key_prefix "" { policy = "read" }'))
    api.delegate.replies[methods.KVS_GET] = lambda request: IndexedDirEntries(
        **META | {"index": 7 + len(api.delegate.calls)}, entries=[DirEntry(key="a", value=request.token.encode())]
    )
    await api.start()
    yield api
    await api.stop()


def rules(api: ApiHarness) -> dict[str, str]:
    identities = api.server.api.identities
    assert isinstance(identities, FakeIdentities)
    return identities.rules


async def read(api: ApiHarness, token: str) -> int:
    """Send a request twice, because the second one is found by its bytes. Return the number of hits."""
    before = api.server.fastpath_hits
    for _ in range(2):
        await api.get("/v1/kv/a", X_Consul_Token=token)
    return api.server.fastpath_hits - before


async def test_tokens_with_same_permissions_share_a_response(api: ApiHarness) -> None:
    assert [await read(api, token) for token in ("one", "two", "one", "other", "two")] == [1, 2, 2, 1, 2]
    assert [request.token for _, request in api.delegate.calls] == ["one", "other"]


async def test_token_in_query_string_shares_a_response(api: ApiHarness) -> None:
    await read(api, "one")
    await api.get("/v1/kv/a?token=two")
    assert len(api.delegate.calls) == 1
    await api.get("/v1/kv/a?token=other", X_Consul_Token="one")
    assert api.delegate.last_request.token == "other"


@pytest.mark.parametrize("change", [None, ""])
async def test_cached_response_is_not_sent_after_permissions_have_changed(api: ApiHarness, change: str | None) -> None:
    await read(api, "one")
    await read(api, "one")
    if change is None:
        del rules(api)["one"]
    else:
        rules(api)["one"] = change
    assert await read(api, "one") == (0 if change is None else 1)
    assert len(api.delegate.calls) == (3 if change is None else 2)


async def test_default_token_applies_to_cached_responses(api: ApiHarness) -> None:
    await api.get("/v1/kv/a")
    api.access.tokens.default = "one"
    await api.get("/v1/kv/a")
    assert [request.token for _, request in api.delegate.calls] == ["", "one"]


async def start_query(api: ApiHarness, token: str) -> Client:
    client = await api.connect()
    index = (await client.request("GET", "/v1/kv/a", X_Consul_Token=token)).headers["X-Consul-Index"]
    client.send(encode_request("GET", f"/v1/kv/a?index={index}", headers={"X-Consul-Token": token}))
    return client


def change_data(api: ApiHarness) -> None:
    watch, api.delegate.watch = api.delegate.watch, FakeWatch()
    watch.fired = True


async def test_waiting_query_gets_no_shared_response_after_revocation(api: ApiHarness) -> None:
    clients = [await start_query(api, token) for token in ("one", "two", "two")]
    await wait_until(lambda: api.server.blocking_queries >= len(clients), "all queries to block", pause_seconds=0)
    del rules(api)["two"]
    change_data(api)
    await asyncio.gather(*(client.receive() for client in clients))
    assert [request.token for _, request in api.delegate.calls] == ["one", "one", "two", "two"]


async def test_agent_cache_is_shared_by_permissions_and_dropped_after_a_refusal(api: ApiHarness) -> None:
    refreshed = asyncio.Event()

    async def list_nodes(request: object) -> IndexedNodes:
        if getattr(request, "min_query_index", 0):
            await refreshed.wait()
            raise RemoteError("Permission denied")
        return IndexedNodes(nodes=[], **META)

    api.delegate.replies[methods.CATALOG_LIST_NODES] = list_nodes
    target = "/v1/health/service/web?cached"
    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = list_nodes

    async def is_hit(token: str) -> bool:
        return (await api.get(target, X_Consul_Token=token)).headers.get("X-Cache") == "HIT"

    assert [await is_hit(token) for token in ("one", "two", "other")] == [False, True, False]
    assert (await api.get(target, X_Consul_Token="unknown")).status == 403
    refreshed.set()
    await wait_until(lambda: not api.server.api.cache._records._records, "an empty cache", pause_seconds=0)
    assert not await is_hit("two")


async def test_direct_write_uses_the_token_of_its_request(api: ApiHarness) -> None:
    api.access.tokens.default = "one"
    await api.put("/v1/kv/a", b"x", X_Consul_Token="two")
    await api.put("/v1/kv/a", b"x")
    assert [request.token for _, request in api.delegate.calls] == ["two", "one"]


async def test_request_without_token_shares_no_response_with_a_token(api: ApiHarness) -> None:
    """Only a token learns whether results were filtered."""
    rules(api)[""] = READ
    assert [await read(api, token) for token in ("", "one", "")] == [1, 1, 2]


@pytest.mark.parametrize("query", ["token=other", "stale&token=other&index=1", "token=", "token=&stale"])
async def test_response_is_cached_for_the_token_that_the_handler_uses(api: ApiHarness, query: str) -> None:
    await api.get(f"/v1/kv/a?{query}", X_Consul_Token="one")
    reader = api.delegate.last_request.token
    await api.get("/v1/kv/a?stale" if "stale" in query else "/v1/kv/a", X_Consul_Token=reader)
    assert (reader, len(api.delegate.calls)) == ("other" if "other" in query else "one", 1)


@pytest.mark.parametrize("token", ["one", ""])
async def test_changed_permissions_end_the_wait_at_once(api: ApiHarness, token: str) -> None:
    api.access.tokens.default = "two"
    with mock.patch.object(api.server.api.identities, "on_change") as on_change:
        client = await start_query(api, token)
        await wait_until(lambda: api.server.blocking_queries, "the query to wait")
    secret, callback = on_change.call_args.args
    rules(api)[secret] = ""
    callback()
    await client.receive()
    assert (secret, len(api.delegate.calls), api.server.blocking_queries) == (token or "two", 2, 0)
    on_change.return_value.assert_called_once_with()
