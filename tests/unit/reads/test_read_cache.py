"""Cached replies are shared only between requests for which every datacenter that contributes would decide the same."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.acl.identity import PermissionDenied
from discovery.base.errors import NoLeader
from discovery.http.options import HttpOptions
from discovery.model.records import CheckServiceNode, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.reads.records import MAX_CACHED
from discovery.reads.view import ViewReply
from tests.framework.waiting import wait_until
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META, FakeDelegate
from tests.unit.http.identities import FakeIdentities
from tests.unit.local.helpers import run_ready_tasks, simulate
from tests.unit.reads.helpers import create_cache

TOKENS = ("", "a", "b", "c")
RULES = ("", 'service_prefix "" { policy = "read" }')
RAISED = "for new permissions, with their index"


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
    cache = create_cache(delegate, FakeIdentities(a=""))
    assert (await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, request)).reply.nodes
    await wait_until(lambda: len(delegate.calls) > 1, "the refresh")
    assert (await cache.get_refreshed(methods.HEALTH_SERVICE_NODES, request)).reply.nodes == []
    cache.close()


async def test_refusal_removes_the_cached_result_of_a_prepared_query() -> None:
    delegate, method = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE
    cache = create_cache(delegate, FakeIdentities(a=""))
    delegate.replies[method] = r.PreparedQueryExecuteResponse(nodes=list_instances("secret"))
    await cache.get_simple(method, r.PreparedQueryExecuteRequest(datacenter="dc2", token="a"))
    delegate.replies[method] = PermissionDenied("Permission denied")
    for must_revalidate in (True, False):
        with pytest.raises(PermissionDenied):
            await cache.get_simple(
                method, r.PreparedQueryExecuteRequest(datacenter="dc2", token="a", must_revalidate=must_revalidate)
            )


@pytest.mark.parametrize(("datacenter", "failovers"), [("", 0), ("dc1", 0), ("dc1", 1), ("dc2", 0)])
async def test_prepared_query_follows_the_permissions_of_its_token_and_in_another_datacenter(
    datacenter: str, failovers: int, manual_clock
) -> None:
    delegate, method = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE
    cache = create_cache(delegate, FakeIdentities(a=""))

    async def is_visible(seconds: float, reply: object) -> bool:
        manual_clock.seconds, delegate.replies[method] = seconds, reply
        request = r.PreparedQueryExecuteRequest(datacenter=datacenter, token="a")
        return bool((await cache.get_simple(method, request)).reply.nodes)

    hidden = r.PreparedQueryExecuteResponse(failovers=failovers)
    assert await is_visible(0, r.PreparedQueryExecuteResponse(nodes=list_instances("secret"), failovers=failovers))
    assert await is_visible(30, hidden)
    assert await is_visible(31, NoLeader())
    assert not await is_visible(32, hidden)


SECOND = 10**9


class Source:
    """Cache for the equal tokens `a` and `b`, in virtual time. Each refresh waits for the next item of `replies`."""

    def __init__(self) -> None:
        self.delegate, self.identities = FakeDelegate(), FakeIdentities(a="", b="")
        self.delegate.replies[methods.HEALTH_SERVICE_NODES] = self._reply
        self.replies: asyncio.Queue[Any] = asyncio.Queue()
        self.first: tuple[int, str] | None = None
        """Index and node for queries that do not wait. By default, the node has the name of their token."""
        self.reply_type = r.IndexedCheckServiceNodes
        self.cache = create_cache(self.delegate, self.identities)

    async def _reply(self, request: Any) -> r.IndexedCheckServiceNodes:
        waits = request.min_query_index and request.max_query_time != 1
        index, name = await self.replies.get() if waits else self.first or (7, f"first for {request.token}")
        if isinstance(name, Exception):
            raise name
        return self.reply_type(index=index, nodes=list_instances(name), data_index=7 if name == RAISED else 0)

    async def read(self, token: str = "a", **fields: Any) -> str:
        cached = await self.cache.get_refreshed(methods.HEALTH_SERVICE_NODES, r.ServiceSpecificRequest(token=token, **fields))
        return cached.reply.nodes[0].node.node

    async def send(self, index: int, name: str | Exception) -> None:
        self.replies.put_nowait((index, name))
        await asyncio.sleep(10)


def run_with_source(scenario: Callable[[Source], Awaitable[None]]) -> None:
    async def run() -> None:
        source = Source()
        await asyncio.sleep(1000)
        await asyncio.wait_for(scenario(source), 1000)
        source.cache.close()

    simulate(run())


@pytest.mark.parametrize(
    ("index", "reply", "rules", "expected"),
    [
        (8, "second", "", "second"),
        (3, "restored", "", "restored"),
        (7, "first for a", "", None),
        (8, RAISED, "", None),
        (8, NoLeader(), "", None),
        (8, PermissionDenied("Permission denied"), "", "first for b"),
        (8, "for new permissions", RULES[1], "first for b"),
        (8, "for a deleted token", None, "first for b"),
    ],
)
def test_waiting_query_gets_only_replies_for_its_permissions(
    index: int, reply: Any, rules: str | None, expected: str | None
) -> None:
    """The token `a` refreshes the reply, and then has `rules`. If the query of `b` starts again, it reads its own reply."""

    async def scenario(source: Source) -> None:
        await source.read("a")
        waiting = asyncio.create_task(source.read("b", min_query_index=7, max_query_time=20 * SECOND))
        await run_ready_tasks()
        source.identities.rules = {"b": ""} if rules is None else {"b": "", "a": rules}
        await source.send(index, reply)
        assert waiting.done() is (expected is not None)
        assert any(request.token == "b" for _, request in source.delegate.calls) is (expected == "first for b")
        await asyncio.sleep(11)
        assert waiting.result() == (expected or "first for a")

    run_with_source(scenario)


def test_other_data_at_the_same_index_is_read_again_with_the_own_token() -> None:
    """It is for other permissions of `a`, which this agent does not know yet, or from a cluster that was rebuilt."""

    async def scenario(source: Source) -> None:
        await source.read("a")
        waiting = asyncio.create_task(source.read("b", min_query_index=7))
        await run_ready_tasks()
        await source.send(7, "other data")
        assert waiting.done()
        assert waiting.result() == "first for b"

    run_with_source(scenario)


def test_same_data_from_another_backend_stays_cached_for_an_outage() -> None:
    async def scenario(source: Source) -> None:
        await source.read("a")
        source.reply_type = ViewReply
        await source.send(7, "first for a")
        source.delegate.replies[methods.HEALTH_SERVICE_NODES] = NoLeader()
        assert await source.read("a") == "first for a"

    run_with_source(scenario)


@pytest.mark.parametrize(("index", "node"), [(7, "first for a"), (7, "rebuilt"), (3, "rebuilt"), (9, "later")])
def test_query_that_starts_again_waits_only_if_its_result_is_the_same(index: int, node: str) -> None:
    async def scenario(source: Source) -> None:
        await source.read("a")
        waiting = asyncio.create_task(source.read("b", min_query_index=7, max_query_time=20 * SECOND))
        await run_ready_tasks()
        source.first = index, node
        await source.send(8, PermissionDenied("Permission denied"))
        assert waiting.done() is (node != "first for a")
        assert await waiting == node

    run_with_source(scenario)


def test_query_whose_token_changes_during_its_wait_starts_again() -> None:
    async def scenario(source: Source) -> None:
        await source.read("a")
        waiting = asyncio.create_task(source.read("b", min_query_index=7))
        await run_ready_tasks()
        source.identities.rules["b"] = RULES[1]
        await source.send(8, "second for a")
        assert await waiting == "first for b"

    run_with_source(scenario)


def test_reply_is_dropped_when_its_reader_has_other_permissions() -> None:
    async def scenario(source: Source) -> None:
        await source.read("a")
        await run_ready_tasks()
        source.identities.rules["a"] = RULES[1]
        assert await source.read("b") == "first for b"
        await source.send(8, "second")
        assert await source.read("b") == "second", "the former refresh must have ended"

    run_with_source(scenario)


@pytest.mark.parametrize(
    "fields",
    [
        *({name: True} for name in ("allow_stale", "use_cache", "must_revalidate")),
        *({name: 1} for name in ("min_query_index", "max_query_time", "max_stale_duration", "max_age", "stale_if_error")),
        {"node_meta_filters": {"b": "", "a": ""}},
    ],
)
def test_options_of_the_caller_share_one_stale_read(fields: Any) -> None:
    async def scenario(source: Source) -> None:
        same: Any = {"node_meta_filters": {"a": "", "b": ""}, "with_times": True}
        assert [await source.read("a", **same | fields), await source.read("b", **same)] == ["first for a"] * 2
        assert source.delegate.calls[0][1] == r.ServiceSpecificRequest(token="a", allow_stale=True, **same)

    run_with_source(scenario)


@pytest.mark.parametrize(
    ("fields", "reply", "expected"),
    [
        ({"max_age": 10 * SECOND}, "new", "old"),
        ({"max_age": 9 * SECOND}, "new", "new"),
        ({"max_age": SECOND, "stale_if_error": 10 * SECOND}, NoLeader(), "old"),
        ({"max_age": SECOND, "stale_if_error": 9 * SECOND}, NoLeader(), None),
        ({"stale_if_error": 10 * SECOND, "query_id_or_name": "other"}, NoLeader(), None),
    ],
)
async def test_reply_of_ten_seconds_is_used_only_if_the_request_allows(
    fields: Any, reply: Any, expected: str | None, manual_clock
) -> None:
    delegate, method = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE
    cache, request = create_cache(delegate), r.PreparedQueryExecuteRequest()
    delegate.replies[method] = "old"
    await cache.get_simple(method, request)
    manual_clock.seconds += 10
    delegate.replies[method] = reply
    with pytest.raises(NoLeader) if expected is None else nullcontext():
        assert (await cache.get_simple(method, replace(request, **fields))).reply == expected


async def test_oldest_reply_leaves_a_full_cache() -> None:
    delegate, method = FakeDelegate(), methods.PREPARED_QUERY_EXECUTE
    cache, delegate.replies[method] = create_cache(delegate), "reply"
    for number in (*range(MAX_CACHED + 1), 1, 0):
        await cache.get_simple(method, r.PreparedQueryExecuteRequest(query_id_or_name=str(number)))
    assert [request.query_id_or_name for _, request in delegate.calls[-2:]] == [str(MAX_CACHED), "0"]


def test_query_that_is_ahead_of_the_cache_keeps_waiting_while_no_server_replies() -> None:
    async def scenario(source: Source) -> None:
        await source.read()
        await run_ready_tasks()
        source.delegate.replies[methods.HEALTH_SERVICE_NODES] = NoLeader()
        started = asyncio.get_running_loop().time()
        assert await source.read(min_query_index=9, max_query_time=20 * SECOND) == "first for a"
        assert asyncio.get_running_loop().time() - started == pytest.approx(20)

    run_with_source(scenario)
