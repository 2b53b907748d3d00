"""Cached replies are shared only between requests for which every datacenter that contributes would decide the same."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from discovery.acl.identity import PermissionDenied
from discovery.http.options import HttpOptions
from discovery.http.request.read_cache import ReadCache
from discovery.model import methods
from discovery.model import requests as r
from discovery.model.errors import NoLeader
from discovery.model.records import CheckServiceNode, Node, NodeService
from tests.http.conftest import ApiHarness
from tests.http.fakes import META, FakeDelegate
from tests.http.identities import FakeIdentities
from tests.server.rig import wait_until

TOKENS = ("", "a", "b", "c")
RULES = ("", 'service_prefix "" { policy = "read" }')


def list_instances(name: str) -> list[CheckServiceNode]:
    return [CheckServiceNode(node=Node(node=name), service=NodeService(id="web", service="web"), checks=[])]


@given(
    st.fixed_dictionaries(
        {name: st.fixed_dictionaries(dict.fromkeys(TOKENS, st.sampled_from(RULES))) for name in ("dc1", "dc2")}
    ),
    st.lists(st.tuples(st.sampled_from(TOKENS), st.sampled_from(["", "dc1", "dc2"]), st.booleans()), min_size=2),
)
def test_cached_reply_equals_a_direct_one(rules: dict[str, dict[str, str]], reads: list[tuple[str, str, bool]]) -> None:
    async def read_instances(request: Any) -> r.IndexedCheckServiceNodes:
        if request.min_query_index:
            await asyncio.Event().wait()
        return r.IndexedCheckServiceNodes(nodes=list_instances(rules[request.datacenter or "dc1"][request.token]), **META)

    async def run() -> None:
        api = ApiHarness(HttpOptions(), identities=FakeIdentities(**rules["dc1"]))
        api.delegate.replies[methods.HEALTH_SERVICE_NODES] = read_instances
        api.delegate.replies[methods.PREPARED_QUERY_EXECUTE] = lambda request: r.PreparedQueryExecuteResponse(
            nodes=list_instances(rules["dc2"][request.token]), datacenter="dc2", failovers=1
        )
        cache = api.server.api.cache
        for token, datacenter, fails_over in reads:
            if fails_over:
                query = r.PreparedQueryExecuteRequest(datacenter=datacenter, token=token)
                cached = await cache.get_simple(methods.PREPARED_QUERY_EXECUTE, query)
            else:
                request = r.ServiceSpecificRequest(datacenter=datacenter, token=token)
                cached = await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, request)
            assert cached.reply.nodes == list_instances(rules["dc2" if fails_over else datacenter or "dc1"][token])
        cache.close()

    asyncio.run(run())


@pytest.fixture
async def api() -> AsyncIterator[ApiHarness]:
    api = ApiHarness(HttpOptions(), identities=FakeIdentities(a="", b=""))
    await api.start()
    yield api
    await api.stop()


@pytest.mark.parametrize("mode", ["cached", "stale"])
@pytest.mark.parametrize(("datacenter", "readers"), [("dc1", ["a", "a"]), ("dc2", ["a", "b"])])
async def test_equal_tokens_share_only_local_replies(api: ApiHarness, mode: str, datacenter: str, readers: list[str]) -> None:
    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = lambda request: r.IndexedCheckServiceNodes(
        nodes=list_instances(request.token), **META
    )
    replies = [await api.get(f"/v1/health/service/web?dc={datacenter}&{mode}", X_Consul_Token=token) for token in "ab"]
    assert [reply.json()[0]["Node"]["Node"] for reply in replies] == readers


async def test_permissions_lost_in_another_datacenter_change_the_cached_reply() -> None:
    async def read_instances(request: Any) -> r.IndexedCheckServiceNodes:
        if len(delegate.calls) > 2:
            await asyncio.Event().wait()
        return r.IndexedCheckServiceNodes(nodes=[] if request.min_query_index else list_instances("secret"), **META)

    delegate, request = FakeDelegate(), r.ServiceSpecificRequest(datacenter="dc2", token="a")
    delegate.replies[methods.HEALTH_SERVICE_NODES] = read_instances
    cache = ReadCache(delegate, FakeIdentities(a=""))
    assert (await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, request)).reply.nodes
    await wait_until(lambda: len(delegate.calls) > 1, "the refresh")
    assert (await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, request)).reply.nodes == []
    cache.close()


async def test_refusal_removes_the_cached_result_of_a_prepared_query() -> None:
    delegate, method = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE
    cache = ReadCache(delegate, FakeIdentities(a=""))
    delegate.replies[method] = r.PreparedQueryExecuteResponse(nodes=list_instances("secret"))
    await cache.get_simple(method, r.PreparedQueryExecuteRequest(datacenter="dc2", token="a"))
    delegate.replies[method] = PermissionDenied("Permission denied")
    for must_revalidate in (True, False):
        with pytest.raises(PermissionDenied):
            await cache.get_simple(
                method, r.PreparedQueryExecuteRequest(datacenter="dc2", token="a", must_revalidate=must_revalidate)
            )


@pytest.mark.parametrize(
    ("datacenter", "failovers", "is_confirmed"), [("", 0, False), ("dc1", 0, False), ("dc1", 1, True), ("dc2", 0, True)]
)
async def test_prepared_query_follows_the_permissions_in_another_datacenter(
    datacenter: str, failovers: int, is_confirmed: bool
) -> None:
    delegate, method, now = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE, [0.0]
    cache = ReadCache(delegate, FakeIdentities(a=""), lambda: now[0], datacenter="dc1")

    async def is_visible(seconds: float, reply: object) -> bool:
        now[0], delegate.replies[method] = seconds, reply
        request = r.PreparedQueryExecuteRequest(datacenter=datacenter, token="a")
        return bool((await cache.get_simple(method, request)).reply.nodes)

    hidden = r.PreparedQueryExecuteResponse(failovers=failovers)
    assert await is_visible(0, r.PreparedQueryExecuteResponse(nodes=list_instances("secret"), failovers=failovers))
    assert await is_visible(30, hidden)
    assert await is_visible(31, NoLeader())
    assert await is_visible(32, hidden) != is_confirmed
