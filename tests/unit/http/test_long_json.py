"""JSON that is encoded in parts equals the JSON that is encoded at once."""

import hashlib
import tracemalloc
from typing import Any

import pytest

from discovery.http.response import long_json
from discovery.http.response.long_json import encode_json
from discovery.http.response.reply import to_json
from discovery.model.records import CheckServiceNode, DirEntry, HealthCheck, Node, NodeService
from discovery.model.rpc import methods
from discovery.model.rpc.requests import (
    IndexedDirEntries,
    NodeInfo,
    NodeServiceList,
    NodeServices,
    TxnError,
    TxnResponse,
    TxnResult,
)
from tests.unit.http.conftest import ApiHarness, encode_request


def instance(number: int) -> CheckServiceNode:
    service = NodeService(service=f"s{number % 7}", tags=["a", "&"][: number % 3])
    return CheckServiceNode(Node(node=f"n<{number}"), service, [HealthCheck(status="passing")] * (number % 3))


def node_info(number: int) -> NodeInfo:
    services = [NodeService(id=str(service)) for service in range(number % 5 * 20)]
    return NodeInfo(
        node=f"n{number}", services=services, checks=None if number % 2 else [HealthCheck()] * number, meta={"a": "b"}
    )


VALUES: dict[str, Any] = {
    "empty list": [],
    "empty map": {},
    "null": None,
    "keys": [f"key{number}" for number in range(1000)],
    "entries": [DirEntry(key=f"k{number}", value=b"v") for number in range(100)],
    "instances by service": {f"s{number}": [instance(each) for each in range(number * 7 % 80)] for number in range(50)},
    "instances with many checks": [instance(2), CheckServiceNode(Node(), NodeService(), [HealthCheck(notes="<")] * 300)] * 2,
    "nodes of different sizes": [node_info(number) for number in range(90)],
    "node with many services": NodeServices(Node(node="x"), {f"s{number}": NodeService(id=str(number)) for number in range(200)}),
    "list of the services of a node": NodeServiceList(Node(node="x"), [NodeService(id=str(number)) for number in range(200)]),
    "tags by service": {f"s{number}": ["a", "b"][: number % 3] for number in range(100)},
    "map with one long list": {"a": [], "b": {}, "c": ["x"] * 40},
    "transaction": TxnResponse(results=[TxnResult(kv=DirEntry(key="k"))] * 100),
    "failed transaction": TxnResponse(errors=[TxnError(1, "text")] * 50),
    "text that is used as a placeholder": NodeServiceList(
        Node(node="\0placeholder for a long value\0"), [NodeService(id=str(number)) for number in range(200)]
    ),
}


@pytest.mark.parametrize("pretty", [False, True])
@pytest.mark.parametrize("name", VALUES)
async def test_json_in_parts_equals_json_at_once(name: str, pretty: bool) -> None:
    assert b"".join(await encode_json(VALUES[name], pretty=pretty)) == to_json(VALUES[name], pretty=pretty)


async def test_very_long_list_is_sent_without_being_held(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_json, "_MAX_HELD_BYTES", 1 << 20)
    entries = [DirEntry(key="k", value=bytes(10_000))] * 2000
    expected = to_json(entries)
    api.delegate.replies[methods.KVS_LIST] = IndexedDirEntries(index=1, entries=entries)
    client, digest, size = await api.connect(), hashlib.sha256(), 0
    tracemalloc.start()
    try:
        client.send(encode_request("GET", "/v1/kv/?recurse", headers={"Accept-Encoding": "gzip"}))
        assert (await client.receive(body=False)).headers["Content-Length"] == str(len(expected))
        while size < len(expected) and (data := await client.reader.read(1 << 16)):
            digest.update(data)
            size += len(data)
        assert tracemalloc.get_traced_memory()[1] < len(expected) / 3
    finally:
        tracemalloc.stop()
    assert digest.digest() == hashlib.sha256(expected).digest()
