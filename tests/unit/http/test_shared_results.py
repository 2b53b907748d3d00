"""Blocking queries that the response cache cannot serve share the JSON of a shared result, if their URLs are the same."""

import asyncio
import gzip
import json
from typing import Any

import pytest

from discovery.http.request import context
from discovery.http.response.long_json import encode_within
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc.delegate import WatchedReply
from discovery.model.rpc.requests import IndexedCheckServiceNodes
from discovery.server.execution import shared_results
from discovery.server.execution.shared_results import _Cache, _SharedResult
from tests.unit.http.conftest import ApiHarness
from tests.unit.http.fakes import META, FakeWatch

ROWS = 1200
"""Enough for the list to be emptied after each response, and for the body to be compressed in a thread."""


def _instance(number: int) -> CheckServiceNode:
    check = HealthCheck(check_id="up", status="critical" if number % 2 else "passing")
    return CheckServiceNode(Node(node=f"n{number}"), NodeService(id="web", service="web", port=number), [check])


async def test_only_equal_urls_share_a_body(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_results, "_GENERATION_SECONDS", 3600.0)
    rows, shared, encoded = list(map(_instance, range(ROWS))), _SharedResult(_Cache(), "nodes"), []

    async def read_outdated(_method: str, _request: object) -> WatchedReply[Any]:
        """Return a result that has changed again already, as during a deploy."""
        watch = FakeWatch()
        watch.fired = True
        return WatchedReply(IndexedCheckServiceNodes(nodes=list(rows), **META | {"index": 100}), watch, shared)

    async def encode_and_record(share: Any, value: Any, **options: Any) -> Any:
        encoded.append(len(value))
        return await encode_within(share, value, **options)

    async def count_rows(query: str, index: int, **headers: str) -> int:
        response = await (await api.connect()).request(
            "GET", f"/v1/health/service/web?index={index}&wait={index}s&{query}", **headers
        )
        assert response.headers.get("Content-Encoding") == headers.get("Accept_Encoding")
        return len(json.loads(gzip.decompress(response.body) if headers else response.body))

    monkeypatch.setattr(api.delegate, "call_watched", read_outdated)
    monkeypatch.setattr(context, "encode_within", encode_and_record)
    expected = {"": ROWS, "passing": ROWS // 2, "filter=Service.Port==1": 1, "filter=Service.Port!=1": ROWS - 1}
    for query, count in expected.items():
        assert await asyncio.gather(*(count_rows(query, index) for index in (1, 2, 3))) == [count] * 3
    assert [await count_rows("", index, Accept_Encoding="gzip") for index in (4, 5)] == [ROWS] * 2
    assert encoded == [*expected.values(), ROWS]
