"""A client agent encodes each row of a watched list once."""

import asyncio
import gzip
from typing import Any
from unittest import mock

import pytest

from discovery.http.endpoints import health
from discovery.http.response import watched_lists
from discovery.http.response.reply import Reply, to_json
from discovery.http.response.watched_lists import WatchedLists
from discovery.model.records import CheckServiceNode, HealthCheck, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.delegate import ROW_BYTES
from discovery.model.rpc.requests import IndexedCheckServiceNodes
from discovery.model.selection.instances import Selection, select_instances
from tests.unit.http.conftest import ApiHarness


def instance(number: int) -> CheckServiceNode:
    check = HealthCheck(status="passing" if number % 4 else "critical")
    return CheckServiceNode(Node(node=f"n<{number}"), NodeService(service="web"), [check])


@pytest.fixture
def encoded(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    rows: list[Any] = []

    def record(row: Any) -> bytes:
        rows.append(row)
        return to_json(row)

    monkeypatch.setattr(watched_lists, "to_json", record)
    return rows


async def encode(lists: WatchedLists, rows: list[Any], index: int, key: str = "") -> bytes | None:
    reply = Reply(index=index)
    return b"".join(reply.parts) if await lists.set_body(reply, key, rows, compress=False) else None


@pytest.mark.parametrize("query", ["index=1", "index=1&stale", "index=1&passing", "cached"])
async def test_watchers_share_the_encoding(api: ApiHarness, encoded: list[Any], query: str) -> None:
    api.agent.server, api.delegate.has_lease, api.delegate.contact = False, False, None
    rows = list(map(instance, range(400)))
    api.delegate.replies[methods.HEALTH_SERVICE_NODES] = IndexedCheckServiceNodes(index=7, nodes=rows)
    expected = [row for row in rows if "passing" not in query or row.checks[0].status == "passing"]
    clients = [(await api.connect(), coding) for coding in ("gzip", "identity") * 3]
    target = f"/v1/health/service/web?{query}"
    for response in await asyncio.gather(*(client.request("GET", target, Accept_Encoding=coding) for client, coding in clients)):
        assert (gzip.decompress(response.body) if "Content-Encoding" in response.headers else response.body) == to_json(expected)
    assert encoded == expected


async def test_watchers_share_a_selection_from_equal_rows(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    api.agent.server, api.delegate.has_lease, api.delegate.contact = False, False, None
    monkeypatch.setattr(health, "select_instances", select := mock.Mock(wraps=select_instances))
    client, rows = await api.connect(), list(map(instance, range(1200)))
    # The index is the same after a restore. Lists of this length are emptied after each response.
    for current in (rows, [rows[0], instance(-4), *rows[2:]]):
        passing = [row for row in current if row.checks[0].status == "passing"]
        for query, expected in [("passing", passing), ("filter=", current), ("passing&filter=Service.Port==1", [])] * 3:
            api.delegate.replies[methods.HEALTH_SERVICE_NODES] = IndexedCheckServiceNodes(index=7, nodes=list(current))
            assert (await client.request("GET", f"/v1/health/service/web?index=1&{query}")).body == to_json(expected)
    assert select.call_count == 4


async def test_rows_of_a_selection_count_as_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    rows, select = list(map(instance, range(40))), mock.AsyncMock(return_value=Selection([]))
    monkeypatch.setattr(watched_lists, "MAX_BYTES", 2 * len(rows) * ROW_BYTES)
    lists = WatchedLists()
    for key in "abcca":
        await lists.select_once(key, rows, 1, select)
    assert select.await_count == 4
    lists.close()


async def test_only_new_rows_are_encoded(encoded: list[Any]) -> None:
    lists, rows = WatchedLists(), list(map(instance, range(100)))
    await encode(lists, rows, 1)
    encoded.clear()
    # The index is the same for other permissions.
    for changed in (rows[1:], [instance(-1), *rows[1:-1]], rows[-2:0:-1]):
        assert await encode(lists, changed, 1) == to_json(changed)
    assert encoded == [instance(-1)]


async def test_equal_values_of_another_type_are_encoded() -> None:
    lists = WatchedLists()
    for index, value in enumerate((1, True)):
        rows = [{"a": value}] * 40
        assert await encode(lists, rows, index) == to_json(rows)


async def test_memory_is_bounded(encoded: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    rows = list(map(instance, range(40)))
    monkeypatch.setattr(watched_lists, "MAX_BYTES", len(to_json(rows)) * 2)
    lists = WatchedLists()
    for key in "abcca":
        await encode(lists, rows, 1, key)
    assert len(encoded) == 4 * len(rows)
    assert await encode(lists, rows * 3, 2) is None
