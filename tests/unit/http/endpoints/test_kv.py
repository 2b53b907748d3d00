"""Endpoint of the KV store."""

import asyncio
import gzip
from typing import Any

import pytest

from discovery.model.records import DirEntry
from discovery.model.rpc import methods
from discovery.model.rpc.requests import IndexedDirEntries, IndexedKeyList
from tests.unit.http.conftest import ApiHarness, encode_request
from tests.unit.http.fakes import META

ENTRY = DirEntry(key="a", value=b"hello", create_index=3, modify_index=4)
LIMIT = 512 * 1024


async def test_get_returns_entry_with_index_header(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[ENTRY], **META)
    response = await api.get("/v1/kv/a")
    assert response.text == '[{"LockIndex":0,"Key":"a","Flags":0,"Value":"aGVsbG8=","CreateIndex":3,"ModifyIndex":4}]'
    assert response.headers["X-Consul-Index"] == "7"
    assert "X-Consul-Effective-Consistency" not in response.headers


async def test_get_returns_null_for_empty_value(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[DirEntry(key="a")], **META)
    assert (await api.get("/v1/kv/a")).json()[0]["Value"] is None


async def test_get_missing_key_returns_empty_404(api: ApiHarness) -> None:
    response = await api.get("/v1/kv/a")
    assert (response.status, response.body, response.headers["X-Consul-Index"]) == (404, b"", "7")
    assert "Content-Type" not in response.headers


async def test_stale_reply_that_is_too_old_is_read_again_from_leader(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[ENTRY], **META | {"last_contact": 2 * 10**9})
    await api.get("/v1/kv/a?max_stale=1s")
    assert [request.allow_stale for _, request in api.delegate.calls][-1] is False


async def test_get_raw_returns_value_with_security_headers(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[ENTRY], **META)
    response = await api.get("/v1/kv/a?raw")
    assert response.body == b"hello"
    assert response.headers["Content-Type"] == "text/plain"
    assert response.headers["X-Content-Type-Options"] == "nosniff"
    assert response.headers["Content-Security-Policy"] == "sandbox"


async def test_recurse_ignores_raw(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_LIST] = IndexedDirEntries(entries=[ENTRY, ENTRY], **META)
    assert len((await api.get("/v1/kv/?recurse&raw")).json()) == 2
    assert api.delegate.calls[-1][0] == methods.KVS_LIST


async def test_keys_accepts_misspelled_separator(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_LIST_KEYS] = IndexedKeyList(keys=["a/", "b"], **META)
    assert (await api.get("/v1/kv/x?keys&seperator=/")).json() == ["a/", "b"]
    assert (api.delegate.last_request.prefix, api.delegate.last_request.seperator) == ("x", "/")


@pytest.mark.parametrize(("target", "status", "body"), [("/v1/kv/x?keys", 404, b""), ("/v1/kv/?keys", 200, b"[]")])
async def test_keys_without_match_returns_404_except_at_root(api: ApiHarness, target: str, status: int, body: bytes) -> None:
    api.delegate.replies[methods.KVS_LIST_KEYS] = IndexedKeyList(**META)
    response = await api.get(target)
    assert (response.status, response.body) == (status, body)


@pytest.mark.parametrize(
    ("query", "operation", "fields"),
    [
        ("", "set", {}),
        ("?flags=18446744073709551615", "set", {"flags": 2**64 - 1}),
        ("?cas=12", "cas", {"modify_index": 12}),
        ("?cas=0&flags=3", "cas", {"flags": 3}),
        ("?acquire=s1", "lock", {"session": "s1"}),
        ("?release=s1", "unlock", {"session": "s1"}),
    ],
)
async def test_put_parameters_select_operation(api: ApiHarness, query: str, operation: str, fields: dict[str, Any]) -> None:
    response = await api.put(f"/v1/kv/k{query}", b"v")
    assert (response.status, response.text, response.headers["Content-Type"]) == (200, "true", "application/json")
    assert api.delegate.last_request.op == operation
    assert api.delegate.last_request.dir_ent == DirEntry(key="k", value=b"v", **fields)


@pytest.mark.parametrize(("method", "query"), [("PUT", ""), ("PUT", "?flags=1"), ("DELETE", ""), ("DELETE", "?recurse")])
async def test_unconditional_write_returns_true_if_server_replies_false(api: ApiHarness, method: str, query: str) -> None:
    api.delegate.replies[methods.KVS_APPLY] = False
    response = await api.request(method, f"/v1/kv/k{query}")
    assert (response.status, response.text) == (200, "true")


async def test_put_with_failed_condition_returns_false(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_APPLY] = False
    response = await api.put("/v1/kv/k?cas=1")
    assert (response.status, response.text) == (200, "false")
    assert api.delegate.last_request.dir_ent.value is None


@pytest.mark.parametrize(
    ("method", "target", "status", "text"),
    [
        ("GET", "/v1/kv/", 400, "Missing key name"),
        ("GET", "/v1/kv/?raw", 400, "Missing key name"),
        ("PUT", "/v1/kv/", 400, "Missing key name"),
        ("DELETE", "/v1/kv/", 400, "Missing key name"),
        ("PUT", "/v1/kv/k?cas=1&acquire=2", 400, "Conflicting flags: acquire=2&cas=1"),
        ("PUT", "/v1/kv/k?release=a%20b&acquire=2", 400, "Conflicting flags: acquire=2&release=a+b"),
        ("DELETE", "/v1/kv/k?recurse&cas=1", 400, "Conflicting flags: cas=1&recurse="),
        ("PUT", "/v1/kv/k?cas=x", 400, 'strconv.ParseUint: parsing "x": invalid syntax'),
        ("PUT", "/v1/kv/k?cas=", 400, 'strconv.ParseUint: parsing "": invalid syntax'),
        ("PUT", "/v1/kv/k?flags=-1", 400, 'strconv.ParseUint: parsing "-1": invalid syntax'),
        ("PUT", "/v1/kv/k?flags=99999999999999999999", 400,
         'strconv.ParseUint: parsing "99999999999999999999": value out of range'),
        ("DELETE", "/v1/kv/k?cas=x", 400, 'strconv.ParseUint: parsing "x": invalid syntax'),
        ("PUT", "/v1/kv/k?acquire=", 400, "missing session"),
    ],
)  # fmt: skip
async def test_invalid_kv_request_returns_consul_error(api: ApiHarness, method: str, target: str, status: int, text: str) -> None:
    response = await api.request(method, target)
    assert (response.status, response.text) == (status, text)
    assert api.delegate.calls == []


@pytest.mark.parametrize(
    ("query", "operation", "index"),
    [("", "delete", 0), ("?recurse", "delete-tree", 0), ("?cas=5", "delete-cas", 5), ("?cas=0", "delete-cas", 0)],
)
async def test_delete_parameters_select_operation(api: ApiHarness, query: str, operation: str, index: int) -> None:
    assert (await api.request("DELETE", f"/v1/kv/k{query}")).text == "true"
    assert (api.delegate.last_request.op, api.delegate.last_request.dir_ent.modify_index) == (operation, index)


async def test_value_of_maximum_size_is_accepted(api: ApiHarness) -> None:
    assert (await api.put("/v1/kv/k", b"x" * LIMIT)).status == 200
    assert len(api.delegate.last_request.dir_ent.value) == LIMIT


async def test_too_large_value_is_rejected_and_connection_closed(api: ApiHarness) -> None:
    client = await api.connect()
    response = await client.request("PUT", "/v1/kv/k", b"x" * (LIMIT + 1))
    assert response.status == 413
    assert response.text == (
        "Request body(524289 bytes) too large, max size: 524288 bytes. "
        "See https://www.consul.io/docs/agent/config/config-files#kv_max_value_size."
    )
    assert response.headers["Connection"] == "close"
    assert api.delegate.calls == []
    assert await client.is_closed()


async def test_too_large_chunked_value_is_rejected(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/k", b"", {"Transfer-Encoding": "chunked"}))
    chunk = b"10000\r\n" + b"x" * 65536 + b"\r\n"
    client.send(chunk * 8 + b"1\r\nx\r\n0\r\n\r\n")
    assert (await client.receive()).status == 413
    assert api.delegate.calls == []


async def test_chunked_value_is_joined(api: ApiHarness) -> None:
    client = await api.connect()
    client.send(encode_request("PUT", "/v1/kv/k", b"", {"Transfer-Encoding": "chunked"}))
    client.send(b"3\r\nabc\r\n")
    await asyncio.sleep(0)
    client.send(b"2\r\nde\r\n0\r\n\r\n")
    assert (await client.receive()).text == "true"
    assert api.delegate.last_request.dir_ent.value == b"abcde"


async def test_compressed_value_is_stored_unchanged(api: ApiHarness) -> None:
    value = gzip.compress(b"v")
    await api.put("/v1/kv/k", value, Content_Encoding="gzip")
    assert api.delegate.last_request.dir_ent.value == value


async def test_long_key_is_accepted(api: ApiHarness) -> None:
    key = "k" * 40_000
    assert (await api.put(f"/v1/kv/{key}", b"v")).status == 200
    assert api.delegate.last_request.dir_ent.key == key


@pytest.mark.parametrize(
    ("verb", "target", "operation", "key"),
    [
        ("PUT", "a?flags=1&", "set", "a"),
        ("DELETE", "a?", "delete", "a"),
        ("DELETE", "a?cas=3&", "delete-cas", "a"),
        ("DELETE", "a/?recurse&", "delete-tree", "a/"),
        ("DELETE", "?recurse&", "delete-tree", ""),
    ],
)
async def test_write_names_its_key_token_and_datacenter(
    api: ApiHarness, verb: str, target: str, operation: str, key: str
) -> None:
    await (await api.connect()).request(verb, f"/v1/kv/{target}dc=dc2", X_Consul_Token="secret")
    request = api.delegate.last_request
    assert (request.op, request.dir_ent.key, request.token, request.datacenter) == (operation, key, "secret", "dc2")


async def test_reads_name_their_key_and_separator(api: ApiHarness) -> None:
    api.delegate.replies[methods.KVS_GET] = IndexedDirEntries(entries=[DirEntry(key="a")], **META)
    api.delegate.replies[methods.KVS_LIST_KEYS] = IndexedKeyList(**META)
    response = await api.get("/v1/kv/a?raw")
    assert (response.status, response.body, api.delegate.last_request.key) == (200, b"", "a")
    await api.get("/v1/kv/a?keys&separator=-")
    assert api.delegate.last_request.seperator == "-"
