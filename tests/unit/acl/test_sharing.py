"""Every mechanism that shares results between tokens does so exactly for the same pairs of identities."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import combinations
from typing import Any, cast
from unittest.mock import Mock

import pytest

from discovery.acl.authorizer_cache import AuthorizerCache
from discovery.acl.decision_log import DecisionLog, ReportingAuthorizer
from discovery.acl.identity import ANONYMOUS_ACCESSOR, Identity
from discovery.http.options import HttpOptions
from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc import requests as r
from discovery.reads.subscriptions import Source
from discovery.server.access.call import Call
from discovery.server.access.guard import _filter_once
from discovery.server.execution.shared_results import _Cache, _SharedResult
from discovery.syntax.duration import Nanoseconds
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META, FakeDelegate
from tests.unit.http.identities import FakeIdentities
from tests.unit.reads.helpers import create_cache, create_views

compile_rules = AuthorizerCache(allow_by_default=False).get
READER, OPERATOR = compile_rules(['key "a" { policy = "read" }']), compile_rules(['acl = "write"'])
LOG = DecisionLog(lambda: 0.0)
IDENTITIES = {
    "": Identity(READER, ANONYMOUS_ACCESSOR),
    "anonymous": Identity(READER, ANONYMOUS_ACCESSOR),
    "reader": Identity(READER, "1"),
    "second-reader": Identity(READER, "2", "other description"),
    "operator": Identity(OPERATOR, "3"),
    # Report mode records the needs of each token, and still enforces the rules for ACLs.
    "reported": Identity(ReportingAuthorizer(OPERATOR, "4", LOG), "4"),
    "reported-after-a-change": Identity(ReportingAuthorizer(READER, "4", LOG), "4"),
    "second-reported": Identity(ReportingAuthorizer(OPERATOR, "5", LOG), "5"),
}
"""Identities by their secrets."""
SHARING_PAIRS = [("", "anonymous"), ("reader", "second-reader")]


class Identities(FakeIdentities):
    def find(self, secret: str) -> Identity:
        return IDENTITIES[secret]


async def count_reads_of_response_cache(*tokens: str) -> int:
    api = ApiHarness(HttpOptions(), identities=Identities())
    api.delegate.replies[methods.KVS_GET] = lambda _: r.IndexedDirEntries(**META, entries=[DirEntry(key="a")])
    await api.start()
    try:
        for token in tokens:
            await api.get(f"/v1/kv/a?token={token}")
    finally:
        await api.stop()
    return len(api.delegate.calls)


async def count_reads_of_read_cache(*tokens: str) -> int:
    delegate = FakeDelegate()
    delegate.replies[methods.KVS_GET] = lambda _: r.IndexedDirEntries(**META)
    cache = create_cache(delegate, Identities())
    for token in tokens:
        await cache.get_simple(methods.KVS_GET, r.KeyRequest(key="a", token=token))
    return len(delegate.calls)


async def count_views(*tokens: str) -> int:
    async def subscribe(_request: r.ServiceSpecificRequest, _cursor: str) -> AsyncGenerator[r.ServiceUpdate]:
        yield r.ServiceUpdate(index=5, is_snapshot=True, known_leader=True)
        await asyncio.Future()

    async def forward(_request: r.ServiceSpecificRequest) -> r.IndexedCheckServiceNodes:
        return r.IndexedCheckServiceNodes(**META)

    admit = Mock(return_value=True)
    views, subscriptions = create_views(Source(subscribe, bool, lambda: None), Identities(), admit)
    for token in tokens:
        await views.read(
            r.ServiceSpecificRequest(service_name="web", token=token, min_query_index=1, max_query_time=Nanoseconds(1)), forward
        )
    await subscriptions.close()
    return admit.call_count


async def count_filtered_lists(*tokens: str) -> int:
    filtered: list[Call] = []

    async def filter_reply(call: Call, reply: object) -> object:
        filtered.append(call)
        return reply

    shared = _SharedResult(_Cache(), "entries")
    for token in tokens:
        call = Call(IDENTITIES[token], r.KeyRequest(key="a", token=token), cast(Any, None), False, tuple)
        await _filter_once(filter_reply, call, r.IndexedDirEntries(entries=[]), shared)
    return len(filtered)


@pytest.mark.parametrize("count", [count_reads_of_response_cache, count_reads_of_read_cache, count_views, count_filtered_lists])
async def test_only_identities_with_equal_results_share_one(count: Callable[[str, str], Awaitable[int]]) -> None:
    counts = {pair: await count(*pair) for pair in combinations(IDENTITIES, 2)}
    assert {pair: reads for pair, reads in counts.items() if reads != 2} == dict.fromkeys(SHARING_PAIRS, 1)
